"""A swarm whose members accept no inbound connections, and reach each other and the chain through a relay."""

import socket
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import trio

from swarmp2p import SwarmPeer
from swarmp2p.common.home import KEY_FILE
from swarmp2p.common.identity import load_key
from swarmp2p.common.ports import free_ports
from swarmp2p.control.terms.manifest_file import load_manifest, render
from swarmp2p.core.errors import ConfigError
from swarmp2p.dataplane.content.exchange.tls import SecureStream
from swarmp2p.dataplane.relay import server as relay
from swarmp2p.dataplane.relay import stream_splicing
from swarmp2p.peer.relay.relay_node import open_relay
from swarmp2p.testing.local_swarm import LOCAL_SETTINGS, LocalSwarm, local_swarm
from tests.peer.swarm_support import Average

pytestmark = pytest.mark.integration

NAMES = ("alice", "bob", "carol")
SIZE, ROUNDS = 300_000, 2


@pytest.fixture
def closed_ports() -> Iterator[list[int]]:
    """Ports that are bound but not listening, so they refuse connections."""
    with ExitStack() as stack:
        sockets = [stack.enter_context(socket.socket()) for _ in NAMES]
        for sock in sockets:
            sock.bind(("127.0.0.1", 0))
        yield [sock.getsockname()[1] for sock in sockets]


@pytest.fixture
def swarm(chain_url: str) -> Iterator[LocalSwarm]:
    wait_for_all = {"min_updates": len(NAMES), "settings": replace(LOCAL_SETTINGS, fetch_timeout=60.0)}
    with local_swarm(
        {"mean": np.zeros(SIZE, np.float32)}, NAMES, rounds=ROUNDS, rpc=chain_url, metric="accuracy", **wait_for_all
    ) as swarm:
        yield swarm


def write_relayed_manifest(swarm: LocalSwarm, relay: str) -> Path:
    """Write a manifest whose only RPC and bootstrap address is `relay`."""
    behind = replace(load_manifest(swarm.manifest), rpc=(relay,), bootstrap=(relay,))
    path = swarm.folder / "behind.toml"
    path.write_text(render(behind), encoding="utf-8")
    return path


@pytest.fixture
def seen(monkeypatch: pytest.MonkeyPatch) -> list[bytes]:
    """Record every byte that the relay reads, both forwarded and addressed to it."""
    read: list[bytes] = []

    class Kept(stream_splicing.UserspaceBuffer):
        def fill(self, source: socket.socket, max_bytes: int) -> int:
            count = super().fill(source, max_bytes)
            read.append(bytes(self._data))
            return count

    class Heard(SecureStream):
        async def receive_some(self, max_bytes: int | None = None) -> bytes:
            read.append(await super().receive_some(max_bytes))
            return read[-1]

    monkeypatch.setattr(stream_splicing, "make_transfer_buffer", Kept)
    monkeypatch.setattr(relay, "SecureStream", Heard)
    return read


async def test_unreachable_members_train_through_a_relay_that_cannot_read_their_traffic(
    swarm: LocalSwarm, closed_ports: list[int], seen: list[bytes]
) -> None:
    merged: dict[str, list[tuple[str, int]]] = {name: [] for name in NAMES}
    weights: set[bytes] = set()
    listening = free_ports(len(NAMES))
    async with open_relay(swarm.manifest, swarm.folder / "relay", listen=["127.0.0.1:0"]) as opened:
        manifest = write_relayed_manifest(swarm, opened.multiaddrs[0])

        async def run_learner(index: int, name: str) -> None:
            options = swarm.options(name) | {
                "listen": [f"127.0.0.1:{listening[index]}"], "announce": [f"127.0.0.1:{closed_ports[index]}"],
            }  # fmt: skip
            learner = Average(float(index), SIZE)
            async with SwarmPeer.open(manifest, learner=learner, weight=10, **options) as peer:
                async for round_ in peer.rounds():
                    merged[name].append((str(round_.merged), round_.included))
            weights.add(learner.mean[:16].tobytes())

        async with trio.open_nursery() as nursery:
            for index, name in enumerate(NAMES):
                nursery.start_soon(run_learner, index, name)
        copied = opened.stats().copied
    assert merged["alice"] == merged["bob"] == merged["carol"]
    assert [included for _, included in merged["alice"]] == [len(NAMES)] * ROUNDS
    everything = b"".join(seen)
    assert len(everything) > copied
    assert b"eth_call" in everything, "requests to the chain are for the relay to read"
    keys = [load_key(swarm.home(name) / KEY_FILE).secret for name in NAMES]
    of_messages = [b"/swarmp2p/1/messages", b"/meshsub", b"/multistream", b"/http/1.1"]
    for secret in (*keys, *(key.hex().encode() for key in keys), *of_messages, b'"mean"', *weights):
        assert secret not in everything
    assert copied > 2 * ROUNDS * 4 * SIZE, "each has at least the others' updates of each round"


async def test_relay_requires_a_direct_rpc_url(swarm: LocalSwarm) -> None:
    """Otherwise it would forward requests to itself."""
    manifest = write_relayed_manifest(
        swarm, f"/ip4/127.0.0.1/tcp/9/p2p/{load_key(swarm.home('alice') / KEY_FILE).peer_id}"
    )
    with pytest.raises(ConfigError, match="lists no direct URL of a blockchain node"):
        async with open_relay(manifest, swarm.folder / "relay", listen=["127.0.0.1:0"]):
            pass
