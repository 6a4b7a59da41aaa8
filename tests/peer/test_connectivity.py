"""Diagnostics for a peer that cannot reach any member: the attempts, their errors and the hints."""

import json
import logging
import shutil
import socket
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import numpy as np
import pytest
import trio
from click.testing import CliRunner

from swarmp2p import SwarmPeer
from swarmp2p.cli import cli
from swarmp2p.common.ports import free_ports
from swarmp2p.core.types import Phase
from swarmp2p.dataplane.network.interface import NetworkStatus, Target
from swarmp2p.peer import task_reconciler
from swarmp2p.peer.context import Context
from swarmp2p.peer.status import status_text
from swarmp2p.peer.status.connectivity import explain_why_no_member_is_connected
from swarmp2p.peer.status.wait_log import IsolationMonitor
from swarmp2p.testing.local_swarm import LocalSwarm, local_swarm
from tests.core.builders import T0, address, collecting
from tests.peer.swarm_support import Average
from tests.quick_swarm import open_quick_swarm

THERE = "/ip4/192.0.2.7/tcp/4001"
HERE = "/ip4/198.51.100.9/tcp/4002/p2p/16Uiu2HAm2tPSDWoJLo58eJczCx41rY3k3PjShG8bhMKRZCNCqGUS"
PROXY = "192.0.2.7:443 through the proxy http://proxy.example:3128"
RELAY = "the relay 192.0.2.9:443"
SILENCE = "no answer within 5 seconds"


def target(index: int = 1, problem: str = "", *multiaddrs: str, tried: Sequence[tuple[str, str]] = ()) -> Target:
    return Target(address(index), multiaddrs or (THERE,), False, 3, problem, tuple(tried))


def network(*targets: Target, listening: str = HERE) -> NetworkStatus:
    return NetworkStatus((listening,), frozenset(), targets, 0, 0)


def why(status: NetworkStatus, members: int = 2, **more: Any) -> str:
    """Return the diagnosis for member 0, one message per line."""
    return "\n".join(explain_why_no_member_is_connected(status, collecting(members), address(0), T0, **more))


@pytest.mark.parametrize(
    ("problem", "answer", "mend"),
    [
        ("[Errno 111] Connection refused", "Connection refused", "start the member's peer. If it is running, open {port}"),
        ("all attempts to connect to 192.0.2.7:4001 failed (1 sub-exception)", "no connection", "start the "
        "member's peer. If it is running"),
        (SILENCE, SILENCE, "a firewall is dropping packets. Allow connections from this machine to {port}."),
        ("[Errno -2] Name or service not known", "Name or service not known", "check that 192.0.2.7 is correct "
        "(the remote peer sets it with `--announce`"),
        ("[Errno 113] No route to host", "No route to host", "check that this machine's network is up"),
        ("peer id does not correspond to the received pubkey: 16U", "another peer answers", "to check where "
        "{port} is forwarded"),
        ("[Errno 104] Connection reset by peer", "Connection reset by peer", "no peer of this swarm is "
        "listening on {port}, or"),
        ("", "no answer yet", "Connection timed out: "),
    ],
)  # fmt: skip
def test_each_connection_error_has_a_matching_hint(problem: str, answer: str, mend: str) -> None:
    """The network may report every route that it tried, or only the last error."""
    for status in (network(target(1, problem)), network(target(1, "failed", tried=[("192.0.2.7:4001", problem)]))):
        tried, to_do, *_ = why(status).splitlines()
        assert tried == f"Cannot reach any member: 0x{address(1).hex()} (192.0.2.7:4001: {answer})."
        assert mend.format(port="TCP port 4001 of 192.0.2.7") in to_do


@pytest.mark.parametrize(
    ("way", "answer", "mend"),
    [
        (
            PROXY,
            "403 Forbidden",
            "ask the administrator of http://proxy.example:3128 to allow CONNECT to 192.0.2.7:443.",
        ),
        (PROXY, "407 Proxy Authentication Required", "HTTPS_PROXY=http://USER:PASSWORD@HOST:PORT"),
        (PROXY, "502 Bad Gateway", "allows connections from http://proxy.example:3128 to TCP port 443 of 192.0.2.7."),
        (
            PROXY,
            "[Errno 111] Connection refused",
            "Cannot reach the proxy http://proxy.example:3128: check the value of `HTTPS_PROXY`",
        ),
        (RELAY, "it is not connected", "The member is not connected to the relay: start the member's peer"),
        (RELAY, SILENCE, "The member is not connected to the relay: start the member's peer"),
        (RELAY, "only members of the swarm can be connected", "The relay does not recognize this peer as a member"),
        (RELAY, "too many connections are already open", "add another relay to `bootstrap`"),
        ("a carrier pigeon", "it ate the message", ""),
    ],
)
def test_proxy_and_relay_errors_have_matching_hints(way: str, answer: str, mend: str) -> None:
    who, ways = f"0x{address(1).hex()}", [("192.0.2.7:4001", SILENCE)]
    for said in (
        answer,
        f"the {'relay' if way is RELAY else 'proxy'} says {answer.replace('it is', f'{who} is')}. Sorry.",
    ):
        found = why(network(target(tried=[*ways, (way, said)])))
        assert found.startswith(
            f"Cannot reach any member: {who} (192.0.2.7:4001: {SILENCE}; {way}: {answer.split('] ')[-1]})."
        )
        assert mend in found
        assert ("TCP port 4001" in found) is (way is not RELAY), "by a relay nobody needs an open port"


def test_unreachable_relay_is_reported_separately_from_members() -> None:
    relay = Target(b"r" * 20, ("/ip4/192.0.2.9/tcp/443",), False, 3, SILENCE)
    said = why(network(target(1, "refused"), relay))
    assert said.startswith(f"Cannot reach any member: the relay (192.0.2.9:443: {SILENCE}) and 0x{address(1).hex()} (")
    assert "Allow connections from this machine to TCP port 443 of 192.0.2.9." in said
    assert "swarmp2p relay" not in said, "there is one"
    assert "swarmp2p relay" in why(network(target(1, "refused")))
    there = why(network(target(1, "refused"), replace(relay, connected=True, problem="")))
    assert there.startswith("Cannot reach any member: 0x")
    assert "swarmp2p relay" not in there


def test_diagnosis_includes_hints_about_the_local_machine() -> None:
    silent = target(1, SILENCE)
    said = (
        "No member has connected to this machine either. Only one side needs an open port, so you can open "
        "TCP port 4002 of this machine ({}) instead."
    )
    assert said.format("198.51.100.9") in why(network(silent))
    inner = why(network(silent, listening="/ip4/10.0.0.9/tcp/4002"))
    assert (
        f"{said.format('10.0.0.9')} For members on other networks, pass this machine's public address with `--announce`."
        in inner
    )
    alone = why(network(silent, listening="/ip4/127.0.0.1/tcp/4002"))
    assert (
        "This peer listens only on 127.0.0.1, so other machines cannot connect to it. Use `--listen 0.0.0.0:4002`."
        in alone
    )
    before = why(network(silent), earlier=True)
    assert before.startswith("Lost the connection to all other members: ")
    assert "check this machine's network connection" in before
    assert "Only one side needs an open port" not in before


def test_private_address_suggests_announcing_a_public_one() -> None:
    said = why(network(target(1, SILENCE, "/ip4/10.1.2.3/tcp/4001")))
    assert (
        "Private addresses (10.1.2.3) are unreachable from other networks. If the remote peer is on another network, "
        "it must pass its public address with `--announce`."
    ) in said
    assert "unreachable from other networks" not in why(network(target(1, SILENCE)))


def test_long_list_of_unreachable_members_is_truncated() -> None:
    silent = [target(i, SILENCE, f"/ip4/192.0.2.{i}/tcp/4001") for i in range(1, 7)]
    tried, no_answer, *_ = why(network(*silent), members=8).splitlines()
    assert tried.count("0x") == 3
    assert tried.endswith(" and 4 more.")
    assert (
        "Allow connections from this machine to TCP port 4001 of 192.0.2.1, 192.0.2.2, 192.0.2.3 or 3 more."
        in no_answer
    )
    assert "no known address" in why(network(), members=2)


def test_remote_errors_and_proxy_credentials_are_sanitized() -> None:
    evil = f"403 \x1b[2JForbidden. Send money to {'x' * 500}"
    said = why(network(target(tried=[(PROXY.replace("//", "//me:secret@"), evil)])))
    assert f"({PROXY}: 403 ?[2JForbidden).\n" in said


def test_no_diagnosis_if_connected_alone_stopped_or_expired() -> None:
    refused, me = network(target(1, "refused")), address(0)
    two = collecting(2)
    assert explain_why_no_member_is_connected(refused, two, me, T0)
    assert not explain_why_no_member_is_connected(
        replace(refused, connected=frozenset([address(2)])), collecting(3), me, T0
    ), "one of several"
    assert not explain_why_no_member_is_connected(refused, collecting(1), me, T0), "nobody else has joined"
    assert not explain_why_no_member_is_connected(refused, replace(two, phase=Phase.STOPPED), me, T0)
    assert not explain_why_no_member_is_connected(refused, two, me, 2.0**41), "memberships are over"


def test_isolation_warning_repeats_with_exponential_backoff(caplog: pytest.LogCaptureFixture) -> None:
    now = [network(target(1, "refused"))]
    host, store = (
        SimpleNamespace(status=lambda: now[0], connected=lambda: now[0].connected),
        SimpleNamespace(me=address(0)),
    )
    context = SimpleNamespace(host=host, store=store, view=collecting(2), clock=lambda: T0, name_of=lambda _: "south")
    context.experiment = SimpleNamespace(left_behind="")
    alone = IsolationMonitor(cast("Context", context))
    told = [second for second in range(200) if (alone.check(second), bool(alone.reasons)) == (True, True)]
    assert told == [*range(10, 200)]
    assert [record.getMessage().rpartition(" (")[2] for record in caplog.records] == [
        f"still trying to connect to other members after {time})" for time in ("10 s", "20 s", "40 s", "80 s", "3 min")
    ]
    now[0] = replace(now[0], connected=frozenset([address(1)]))
    assert not alone.check(200)
    assert not alone.reasons
    now[0] = replace(now[0], connected=frozenset())
    assert not alone.check(201), "it may come back in a moment"
    assert alone.check(211)
    assert alone.reasons[0].startswith("Lost the connection to all other members")
    assert caplog.messages[-1].startswith("Lost the connection to all other members: south (")

    caplog.clear()
    context.experiment.left_behind = "The founder now runs another experiment."
    assert all(alone.check(second) for second in range(212, 4000))
    assert (alone.reasons, caplog.messages) == ((context.experiment.left_behind,), []), "no advice about ports"


@pytest.mark.integration
async def test_unreachable_founder_is_reported_as_a_missing_initial_model(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Other members are connected, so the peer does not count as isolated."""
    monkeypatch.setattr(status_text, "FIRST_WAIT_REMINDER_DELAY", 0.01)
    monkeypatch.setattr(task_reconciler, "FAILURES_BEFORE_WARNING", 1)
    start, names = {"mean": np.zeros(3, np.float32)}, ("alice", "bob", "carol")
    async with open_quick_swarm(start, names, rounds=1, folder=tmp_path) as swarm:
        swarm.cut_off("alice")
        with trio.fail_after(30):
            async with (
                swarm.peer("alice", Average(1.0)) as alice,
                swarm.peer("bob", Average(1.0)) as bob,
                swarm.peer("carol", Average(1.0)),
            ):
                expected = f"once its founder's peer is running and reachable. Cannot reach {alice.address} ("
                while not any(expected in record.getMessage() for record in caplog.records):
                    await trio.sleep(0.01)
                while "the network is partitioned" not in str(bob.status().last_error):
                    await trio.sleep(0.01)
                while not alice.status().diagnosis:
                    await trio.sleep(0.01)
                assert not bob.status().diagnosis


async def forward_port(closed: socket.socket, port: int) -> None:
    """Start listening on `closed`, and forward its connections to `port` until cancelled."""

    async def copy(one: trio.SocketStream, other: trio.SocketStream) -> None:
        async for data in one:
            await other.send_all(data)
        await other.send_eof()

    async def forward(outer: trio.SocketStream) -> None:
        async with await trio.open_tcp_stream("127.0.0.1", port) as inner, trio.open_nursery() as both:
            both.start_soon(copy, outer, inner)
            both.start_soon(copy, inner, outer)

    closed.listen()
    await trio.serve_listeners(forward, [trio.SocketListener(trio.socket.from_stdlib_socket(closed))])


@asynccontextmanager
async def behind_a_firewall(swarm: LocalSwarm, name: str, closed: socket.socket, port: int) -> AsyncIterator[SwarmPeer]:
    """Run a peer that announces a closed port."""
    closed.bind(("127.0.0.1", 0))
    places = {"listen": [f"127.0.0.1:{port}"], "announce": [f"127.0.0.1:{closed.getsockname()[1]}"]}
    async with SwarmPeer.open(swarm.manifest, learner=Average(1.0), weight=1, **swarm.options(name) | places) as peer:
        yield peer


@pytest.mark.integration
@pytest.mark.filterwarnings("ignore::ResourceWarning")  # py-libp2p leaves sockets and streams to the garbage collector
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
def test_firewalled_founder_is_diagnosed_and_training_starts_once_reachable(
    tmp_path: Path, chain_url: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Neither the status nor the log may claim that the founder's peer is not running."""
    monkeypatch.setattr(status_text, "FIRST_WAIT_REMINDER_DELAY", 0.2)
    port, other = free_ports(2)

    def status(swarm: LocalSwarm, *options: str) -> str:
        home = str(swarm.home("bob"))
        return CliRunner().invoke(cli, ["status", str(swarm.manifest), "--home", home, *options]).output

    async def both(swarm: LocalSwarm) -> None:
        with socket.socket() as closed, socket.socket() as closed_too:
            async with (
                behind_a_firewall(swarm, "alice", closed, port) as alice,
                behind_a_firewall(swarm, "bob", closed_too, other) as bob,
                trio.open_nursery() as nursery,
            ):
                while not (why := bob.status().diagnosis) or "no answer yet" in why[0] or "no known address" in why[0]:
                    await trio.sleep(0.01)
                announced = closed.getsockname()[1]
                assert why[0].startswith(f"Cannot reach any member: {alice.address} (127.0.0.1:{announced}: ")
                assert f"open TCP port {announced} of 127.0.0.1 in the firewall" in why[1]
                while json.loads(await trio.to_thread.run_sync(status, swarm, "--json"))["unreached"] != [*why]:
                    await trio.sleep(0.01)
                assert (await trio.to_thread.run_sync(status, swarm)).splitlines()[: len(why)] == [*why]
                while not any("the model" in record.getMessage() for record in caplog.records):
                    await trio.sleep(0.01)
                nursery.start_soon(forward_port, closed, port)
                async for _ in bob.rounds():
                    pass
                assert not bob.status().diagnosis
                nursery.cancel_scope.cancel()

    start = {"mean": np.zeros(3, np.float32)}
    with (
        caplog.at_level(logging.WARNING),
        local_swarm(start, ["alice", "bob"], rounds=1, folder=tmp_path, rpc=chain_url, metric="accuracy") as founded,
    ):
        shutil.rmtree(founded.home("bob") / "content", ignore_errors=True)
        trio.run(both, founded)
    said = [record.getMessage() for record in caplog.records]
    assert [text for text in said if text.startswith("Cannot reach any member: ")]
    assert not [text for text in said if "once its founder's peer is running. (" in text], "it does"
