"""A member that prints JSON lines on its merges and sessions: `python roaming_member.py OPTIONS`. It also runs on 0.4.0.

Each member's update marks its own element of the tensor "authors", so a merged model shows whose updates it includes.
Training waits while the file `hold` exists, and the founder stops the swarm when the file `stop` appears.
"""

import json
import logging
import os
import sys
import time

import numpy as np
import trio

from swarmp2p import PeerSettings, SwarmPeer

POLL_INTERVAL = 0.25


def report(kind, **fields):
    os.write(1, f"{json.dumps({'kind': kind, 'at': time.time(), **fields})}\n".encode())


class Learner:
    weight = 1

    def __init__(self, names, name, size):
        self._mark = np.array([each == name for each in names], np.float32)
        self._size = size
        self._weights = {"authors": 0 * self._mark, "noise": np.zeros(size, np.float32)}

    def train(self, interval):
        time.sleep(POLL_INTERVAL)
        if os.path.exists("hold"):
            report("held")
        while os.path.exists("hold"):
            time.sleep(POLL_INTERVAL)
        self._weights = {
            "authors": self._mark,
            "noise": np.random.default_rng().standard_normal(self._size, np.float32),
        }

    def evaluate(self):
        return None

    def get_weights(self):
        return self._weights

    def set_weights(self, weights):
        self._weights = {key: np.array(value) for key, value in weights.items()}


async def report_seals(peer):
    async for event in peer.events():
        if event.kind == "phase" and event.data["phase"] == "merging":
            report("sealed", round=event.round)


async def report_sessions(peer):
    """Report when each session begins and ends, and when it was last heard."""
    dialer = peer._ctx.tls.dialer
    known = {}
    while True:
        states = getattr(dialer, "_states", {})
        current = {session: f"0x{key.hex()}" for key, state in states.items() for session in state.sessions}
        for session in current.keys() - known.keys():
            report("connected", to=current[session], is_direct=session.socket not in dialer._relayed)
        for session in known.keys() - current.keys():
            heard_at = time.time() - (trio.current_time() - session.heartbeat.received_at)
            report("disconnected", to=known[session], heard_at=heard_at, is_lost=session.lost_at is not None)
        known = current
        await trio.sleep(POLL_INTERVAL)


async def stop_on_request(peer):
    while not await trio.Path("stop").exists():
        await trio.sleep(1)
    peer.stop_swarm()


async def main(names, name, size, ticket=None, **terms):
    options = {"home": "state", "learner": Learner(names, name, size), "settings": PeerSettings(overlap=False)}
    opening = (
        SwarmPeer.join(ticket, **options)
        if ticket
        else SwarmPeer.create(members=len(names), metric="accuracy", **options, **terms)
    )
    async with opening as peer, trio.open_nursery() as nursery:
        nursery.start_soon(report_sessions, peer)
        if not ticket:
            nursery.start_soon(report_seals, peer)
            nursery.start_soon(stop_on_request, peer)
        report(
            "opened", address=peer.address.lower(), tickets=[peer.ticket(other) for other in names[1:] if not ticket]
        )
        async for model in peer.models():
            authors = [each for each, share in zip(names, model.weights["authors"], strict=True) if share > 0.05]
            report("merged", round=model.round, authors=authors, relayed=len(peer.status().relayed_members))
        report("finished", head=str(peer.head), cpu_seconds=time.process_time())
        nursery.cancel_scope.cancel()


if __name__ == "__main__":
    logging.basicConfig(format="%(created).1f %(levelname)s %(message)s")
    logging.getLogger("swarmp2p").setLevel(logging.INFO)
    trio.run(lambda: main(**json.loads(sys.argv[1])))
