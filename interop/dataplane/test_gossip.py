"""Swarms on real libp2p and a real chain: rounds over the gossip mesh alone, and gossiped CIDs that Kubo resolves."""

import socket
import threading
from dataclasses import replace
from unittest.mock import AsyncMock

import numpy as np
import pytest
import trio

from interop.support.cli_runner import LIMIT
from interop.support.kubo_node import kubo_node, needs_kubo
from swarmp2p import SwarmPeer
from swarmp2p.common.home import key_of
from swarmp2p.common.urls import extract_host_port_string
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.core.types import CHUNK_SIZE
from swarmp2p.dataplane.content.kubo import KuboStore
from swarmp2p.dataplane.content.unixfs import parse_cid
from swarmp2p.dataplane.network.interface import topic_name
from swarmp2p.peer.notices.message_delivery import MessageDelivery
from swarmp2p.peer.round.attestations import RoundMessenger
from swarmp2p.testing.local_swarm import LOCAL_SETTINGS, local_swarm

NAMES = ["ann", "bob", "cat"]
ROUNDS = 3
SIZE = 3 * CHUNK_SIZE // 4
"""Enough float32 values for each member to lead a slice."""
PEER_SETTINGS = replace(LOCAL_SETTINGS, fetch_timeout=60.0)


class Walker:
    """A learner whose sums are exact, so that the merge does not depend on the order in which members enrolled."""

    def __init__(self, seed):
        self.step = np.random.default_rng(seed).integers(1, 1000, SIZE).astype(np.float32)
        self.weights = {"w": np.zeros(SIZE, np.float32)}
        self.may_train = threading.Event()

    def train(self, interval):
        self.may_train.wait(LIMIT)
        self.weights = {"w": self.weights["w"] + self.step}

    def evaluate(self):
        return float(self.weights["w"].mean())

    def get_weights(self):
        return self.weights

    def set_weights(self, weights):
        self.weights = {"w": np.array(weights["w"])}


def train(folder, *, peer_settings=PEER_SETTINGS, ipfs=None):
    """Run a public swarm in which ann publishes to `ipfs`. Return ann's rounds, and the CIDs that members heard."""
    rounds = {}
    announced = {}
    all_announced = trio.Event()

    async def listen(events):
        async for event in events:
            if event.kind == "announced":
                announced[event.round] = event.data["cid"]
                if len(announced) == ROUNDS:
                    all_announced.set()

    async def member(index, name, nursery):
        learner = Walker(index)
        options = swarm.options(name) | {"settings": peer_settings, "ipfs": ipfs if name == "ann" else None}
        async with SwarmPeer.open(swarm.manifest, learner=learner, weight=index or 1, **options) as peer:
            nursery.start_soon(listen, peer.events())
            manifest = peer.context.manifest
            others = [key_of(swarm.home(other)).address for other in NAMES if other != name]
            await peer.context.host.wait_subscribers(topic_name(manifest.chain_id, manifest.contract, "models"), others)
            learner.may_train.set()
            rounds[name] = [round_ async for round_ in peer.rounds()]
            await peer.export(folder / f"{name}.safetensors", "head")
            await all_announced.wait()

    async def main():
        async with trio.open_nursery() as nursery:
            for index, name in enumerate(NAMES):
                nursery.start_soon(member, index, name, nursery)

    settings = {"min_updates": len(NAMES), "k_max": len(NAMES), "f": 1, "public": True}
    with local_swarm(Walker(0).weights, NAMES, rounds=ROUNDS, folder=folder, metric="accuracy", **settings) as swarm:
        trio.run(main)
    for own in rounds.values():
        assert {round_.number: str(round_.merged) for round_ in own} == announced
    return rounds["ann"], announced


def check_gossip_alone_gives_the_same_cids(folder, monkeypatch, direct):
    send_directly = AsyncMock()
    monkeypatch.setattr(MessageDelivery, "_send_to_member", send_directly)
    monkeypatch.setattr(RoundMessenger, "_sync_with", AsyncMock())  # Nor can a member request what gossip has lost.
    rounds, gossiped = train(folder, peer_settings=replace(PEER_SETTINGS, gossip=True))
    assert gossiped == direct
    assert len({*direct.values()}) == ROUNDS
    assert {(len({*round_.leaders}), round_.included) for round_ in rounds} == {(3, 3)}
    send_directly.assert_not_called()


@needs_kubo
def test_kubo_gets_only_the_announced_models_and_gossip_alone_gives_the_same_ones(tmp_path, monkeypatch):
    monkeypatch.setattr(KuboStore, "withdraw", lambda store: False)  # The node keeps all that it was ever sent.
    with kubo_node(tmp_path / "own") as own, kubo_node(tmp_path / "other") as other:
        before = own("refs", "local").split()
        _, announced = train(tmp_path, ipfs=f"http://{extract_host_port_string(own.api)}")
        other("swarm", "connect", own.multiaddr)
        assert other.raw("cat", announced[ROUNDS]) == (tmp_path / "bob.safetensors").read_bytes()

        config = load_manifest(tmp_path / "swarm.toml").config()
        pins = own("pin", "ls", "--type=recursive", "--quiet", "--name=swarmp2p").split()
        assert {*map(parse_cid, pins)} <= {config.genesis, config.purpose, *map(parse_cid, announced.values())}
        expected = [*before, *pins, *own("refs", "--recursive", *pins).split()]
        assert {*map(parse_cid, own("refs", "local").split())} == {*map(parse_cid, expected)}
    check_gossip_alone_gives_the_same_cids(tmp_path / "gossip", monkeypatch, announced)


@pytest.mark.long
def test_training_does_not_need_the_kubo_node(tmp_path, caplog):
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        rounds, _ = train(tmp_path, ipfs=f"http://ann:secret@127.0.0.1:{reserved.getsockname()[1]}")
    assert len(rounds) == ROUNDS
    assert "ipfs daemon" in caplog.text
    assert "secret" not in caplog.text
