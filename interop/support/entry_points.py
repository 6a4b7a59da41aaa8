"""Programs for the test of entry points: an app that starts a home in a given way, and a probe of a member's duties.

`entry_points.py create|join|open|asyncio HOME MANIFEST` starts the member, whose learner never finishes a round.
`entry_points.py tickets HOME MANIFEST` prints whether it answers tickets, and `renewal … TIME` waits until
its membership lasts that long.
"""

import asyncio
import json
import logging
import os
import sys
import threading
from contextlib import AsyncExitStack
from dataclasses import replace
from pathlib import Path

import trio

from swarmp2p import BlockingSwarmPeer, ConfigError, SwarmPeer, load_weights
from swarmp2p.common.home import key_of
from swarmp2p.common.identity import Key
from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.core.errors import PeerUnreachable
from swarmp2p.dataplane.network.addresses import host_and_port, parse_listen_address
from swarmp2p.peer.hosting.invitation_ticket_client import TicketClient
from swarmp2p.peer.hosting.ticket_store import IssuedInvitationTicket


class Stalled:
    """A learner with the model of the home in the variable MODEL_HOME."""

    weight = 1

    def __init__(self):
        self.weights = load_weights(os.environ["MODEL_HOME"], framework="numpy")

    def train(self, interval):
        threading.Event().wait()

    def evaluate(self):
        return None

    def get_weights(self):
        return self.weights

    def set_weights(self, weights):
        self.weights = dict(weights)


async def answers_tickets(home):
    """Present a ticket that was never issued, which only a ticket server can refuse."""
    address = json.loads((home / "status.json").read_text())["listens"][0].partition("/p2p/")[0]
    endpoint = host_and_port(parse_listen_address(address))
    ticket = replace(IssuedInvitationTicket("probe", 1, 1).ticket("probe", key_of(home), [endpoint]), for_device=True)
    async with AsyncExitStack() as stack:
        try:
            await TicketClient(ticket, Key.generate(), stack).step()
        except (ConfigError, PeerUnreachable) as error:
            answer = str(error)
    assert "refused the request" in answer or "not accepting invitation tickets" in answer, answer
    return "refused the request" in answer


async def wait_for_renewal(home, manifest, until):
    terms, key = load_manifest(manifest), key_of(home)
    async with RpcClient.of(terms, key=key) as rpc:
        while (await SwarmContract(rpc, terms.contract, key).member(key.address)).expires < until:
            await trio.sleep(0.2)


async def open_under_asyncio(home, manifest, learner):
    async with SwarmPeer.open(manifest, home=home, learner=learner) as peer:
        print("started", flush=True)
        await peer.run()


def main(action, home, manifest, until=0):
    logging.basicConfig()
    home, manifest = Path(home), Path(manifest)
    if action == "tickets":
        print(trio.run(answers_tickets, home))
    elif action == "renewal":
        trio.run(wait_for_renewal, home, manifest, int(until))
    else:
        # A fleet's founder does not train, and a project trains only its script.
        start(action, home, manifest, None if action == "create" or Path("program").exists() else Stalled())


def start(action, home, manifest, learner):
    if action == "asyncio":
        asyncio.run(open_under_asyncio(home, manifest, learner))
    else:
        with getattr(BlockingSwarmPeer, action)(manifest=manifest, home=home, learner=learner) as peer:
            print("started", flush=True)
            peer.run()


if __name__ == "__main__":
    main(*sys.argv[1:])
