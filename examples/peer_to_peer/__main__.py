"""Train as a star and then k-way, and follow each model from gossip to the contract and to IPFS.

Run `make peer-to-peer`, or `python -m examples.peer_to_peer [PATH OF ipfs]`. See docs/tutorials/peer-to-peer.md.
"""

import shutil
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from queue import Queue
from typing import Any

import numpy as np
import safetensors.numpy
from numpy.typing import NDArray

from examples.peer_to_peer.kubo import Kubo, run_kubo
from swarmp2p import BlockingSwarmPeer, Event, PeerSettings, SwarmError
from swarmp2p.adapters.web3_contracts import open_contracts

SITES = {"north": 2.0, "south": 4.0, "east": 10.0, "west": 16.0}
"""Each site's private number. The swarm learns their mean, which is 8."""
ROUNDS = 2
TIMEOUT = 120.0


class MeanLearner:
    """A learner that moves its weights halfway to its site's number in each round."""

    weight = 1

    def __init__(self, number: float, may_train: threading.Semaphore) -> None:
        self.number = number
        self.may_train = may_train
        # A slice has at least one chunk of 256 KiB, so four leaders need a model of about 1 MiB.
        self.mean: NDArray[Any] = np.zeros((512, 512), np.float32)

    def train(self, interval: int) -> None:
        self.may_train.acquire(timeout=TIMEOUT)
        self.mean = (self.mean + self.number) / 2

    def evaluate(self) -> None:
        return None

    def get_weights(self) -> dict[str, Any]:
        return {"mean": self.mean}

    def set_weights(self, weights: Mapping[str, Any]) -> None:
        self.mean = np.array(weights["mean"])


def start_peers(
    stack: ExitStack, folder: Path, leaders: int, kubo: Kubo, may_train: threading.Semaphore
) -> dict[str, BlockingSwarmPeer]:
    """Start north, and then the other sites and the subscriber, whose tickets hold only north's address."""

    def options(name: str) -> dict[str, Any]:
        return {
            "home": folder / name,
            "learner": MeanLearner(SITES[name], may_train) if name in SITES else None,
            "listen": "127.0.0.1:0",
            "settings": PeerSettings(gossip=True),
        }

    north = BlockingSwarmPeer.create(
        members=len(SITES), rounds=ROUNDS, leaders=leaders, public=True, ipfs=kubo.api, **options("north")
    )
    peers = {"north": stack.enter_context(north)}
    for name in ("south", "east", "west", "subscriber"):
        peers[name] = stack.enter_context(BlockingSwarmPeer.join(north.ticket(name), **options(name)))
    return peers


def wait_until_connected(peers: Mapping[str, BlockingSwarmPeer]) -> None:
    """Wait until each peer has found all the others."""
    deadline = time.monotonic() + TIMEOUT
    while any(len(peer.status().connected) < len(peers) - 1 for peer in peers.values()):
        if time.monotonic() > deadline:
            raise TimeoutError("The peers did not find each other.")
        time.sleep(0.1)


def subscribe_to_cids(peer: BlockingSwarmPeer) -> Queue[Event]:
    """Return a queue of the CIDs that `peer` hears by gossip. Unlike `events`, a queue can wait with a timeout."""
    announcements: Queue[Event] = Queue()

    def listen(events: Iterator[Event]) -> None:
        with suppress(SwarmError):  # The peer has closed.
            for event in events:
                if event.kind == "announced":
                    announcements.put(event)

    threading.Thread(target=listen, args=[peer.events()], daemon=True).start()
    return announcements


def run_swarm(folder: Path, leaders: int, kubo: Kubo) -> None:
    """Train a new swarm with this number of leaders, and print where each merged model appears."""
    # A peer keeps only the latest and the best model on IPFS, so each round waits until the last one has been shown.
    may_train = threading.Semaphore(0)
    with ExitStack() as stack:
        peers = start_peers(stack, folder, leaders, kubo, may_train)
        names = {peer.address.lower(): name for name, peer in peers.items()}
        announcements = subscribe_to_cids(peers["subscriber"])
        wait_until_connected(peers)
        print("  bootstrap peer: north, at", peers["north"].multiaddrs[0])
        found = sorted(names[address.lower()] for address in peers["subscriber"].status().connected)
        print("  the subscriber found:", ", ".join(found))

        contracts = open_contracts(folder / "subscriber")
        for _ in range(ROUNDS):
            may_train.release(len(SITES))
            heard = announcements.get(timeout=TIMEOUT)
            elected = [names[address.lower()] for address in contracts.leaders(heard.round)]
            recorded = contracts.cid(contracts.swarm.functions.result(heard.round).call().merged)
            file = kubo.cat(str(recorded))
            mean = safetensors.numpy.load(file)["mean"].mean()
            print(f"  round {heard.round}, led by {', '.join(elected)}")
            print(f"    gossip    {heard.data['cid']}")
            print(f"    contract  {recorded}")
            print(f"    ipfs cat  {len(file):,} bytes of safetensors, with the mean {mean:g}", flush=True)
        for peer in peers.values():
            peer.run()  # North runs the chain, so it stays until every peer has the final model.


def main(program: str = "ipfs") -> None:
    """Run both swarms, each with a new node of the Kubo executable `program`."""
    if shutil.which(program) is None:
        sys.exit(f"Cannot find the Kubo program {program}. Run `make peer-to-peer`, which installs it.")
    for topology, leaders in (("star", 1), ("k-way", len(SITES))):
        print(f"{topology}, with leaders={leaders}", flush=True)
        with tempfile.TemporaryDirectory() as folder, run_kubo(program, Path(folder, "ipfs")) as kubo:
            run_swarm(Path(folder), leaders, kubo)


if __name__ == "__main__":
    main(*sys.argv[1:2])
