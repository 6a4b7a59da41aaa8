"""What the operator of a standalone relay can limit, see and change while it runs."""

import os
import socket
import sys
from contextlib import AsyncExitStack
from functools import partial

import httpx
import pytest
import trio
import trio.testing
from click.testing import CliRunner

from swarmp2p.cli.relay import _prints_to_journal, relay_command
from swarmp2p.common.identity import Key
from swarmp2p.core.errors import ConfigError
from swarmp2p.dataplane.dialing.dialer import NoRouteError
from swarmp2p.dataplane.dialing.relay_access import read_relay_strings
from swarmp2p.dataplane.relay import access_policy, standalone, stream_splicing
from swarmp2p.dataplane.relay.stream_splicing import HALF_CLOSED_TIMEOUT, RelayLimits, SocketPairForwarder, Throttle
from tests.dataplane.relay.test_standalone import (
    ARCHIVE,
    FOUNDER,
    MEMBER,
    REVOKED,
    RIVAL,
    SECRET,
    STRANGER,
    dialer_with,
    open_swarm,
    until,
)
from tests.harness.clocks import WATCHDOG_SECONDS

NAME = f"0x{FOUNDER.address.hex()}"


@pytest.fixture(autouse=True)
def quick_polls(monkeypatch):
    monkeypatch.setattr(standalone, "POLICY_POLL_INTERVAL", 0.02)


async def list_members(swarm, *keys):
    founder = await swarm.listen(FOUNDER, takes_guests=True)
    founder.set_members([key.address for key in keys])
    await until(lambda: keys[0].address in swarm.members)
    return founder


async def operate(swarm, home, *words):
    before = swarm.relay._server.policy
    result = CliRunner().invoke(relay_command, ["--standalone", "--home", str(home), *words], catch_exceptions=False)
    assert result.exit_code == 0, result.output
    await until(lambda: swarm.relay._server.policy != before)
    return result.output


async def test_former_members_and_new_keys_share_one_budget(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(standalone, "MAX_GUEST_CONNECTIONS", 3)
    async with open_swarm(tmp_path) as swarm, AsyncExitStack() as stack:
        founder = await list_members(swarm, MEMBER, REVOKED)
        state = swarm.relay._server.swarms[FOUNDER.address]
        refusals = swarm.relay._server.refusals.counts

        async def connect(key, purpose):
            await stack.enter_async_context(await dialer_with(key).open_relay_stream(swarm.relay_pass, purpose))

        for key in [MEMBER, REVOKED] * 5:
            await connect(key, b"c")
        assert not refusals
        founder.set_members([MEMBER.address])
        await until(lambda: refusals[NAME, "guest_limit"] == 2)
        for purpose in (b"c", b"l", b"g"):
            await connect(Key.generate(), purpose)
        await until(lambda: refusals[NAME, "guest_limit"] == 5)
        assert state.count_guest_connections() == 3
        assert sum(each.key == MEMBER.address for each in state.connections) == 5
        for key in (MEMBER, STRANGER, RIVAL):
            assert await swarm.call(key, FOUNDER) == SECRET
        assert len(state.relay.splicer.traffic) == 2
    assert caplog.text.count("too many keys that are not members") == 1


@pytest.mark.parametrize("line", ["POST /", f"CONNECT {NAME}"])
async def test_a_request_with_a_body_is_refused_before_it_has_arrived(tmp_path, line):
    async with (
        open_swarm(tmp_path) as swarm,
        await dialer_with(REVOKED).open_relay_stream(swarm.relay_pass, b"c") as stream,
    ):
        await stream.send_all(f"{line} HTTP/1.1\r\nhost: x\r\ncontent-length: 500000\r\n\r\nfirst".encode())
        assert (await stream.receive_some()).startswith(b"HTTP/1.1 405")


async def test_a_dropped_swarm_is_cut_off_and_shows_in_the_metrics(tmp_path):
    async with open_swarm(tmp_path, metrics="127.0.0.1:0") as swarm:
        await list_members(swarm, MEMBER)
        rivals = swarm.relay.string.pass_for(RIVAL.address)
        await swarm.listen(RIVAL, takes_guests=True, relay_pass=rivals)
        await operate(swarm, tmp_path, "--drop", NAME)
        await until(lambda: swarm.relay.stats().connected == 1)
        with pytest.raises(NoRouteError, match="refuses"):
            await swarm.call(MEMBER, FOUNDER)
        assert await swarm.call(STRANGER, RIVAL, rivals) == SECRET

        page = await trio.to_thread.run_sync(
            partial(httpx.get, swarm.relay.metrics_url, trust_env=False, timeout=WATCHDOG_SECONDS)
        )
        values = dict(line.removeprefix("swarmp2p_relay_").rsplit(" ", 1) for line in page.text.splitlines())
        assert float(values[f'refusals_total{{reason="dropped",swarm="{NAME}"}}']) >= 2
        assert float(values[f'bytes_total{{swarm="{NAME}"}}']) == 0
        assert float(values[f'bytes_total{{swarm="0x{RIVAL.address.hex()}"}}']) > 1000

        await operate(swarm, tmp_path, "--allow", NAME)
        await until(lambda: swarm.relay.stats().connected == 2)
        with pytest.raises(ConfigError, match=STRANGER.address.hex()):
            access_policy.set_dropped(tmp_path, STRANGER.address, is_dropped=True)


async def test_the_previous_secret_serves_only_listed_members_and_only_for_a_while(tmp_path, monkeypatch):
    async with open_swarm(tmp_path) as swarm:
        await list_members(swarm, MEMBER)
        output = await operate(swarm, tmp_path, "--new-secret")
        (new,) = read_relay_strings(tmp_path / "relay.txt")
        assert new.relay == swarm.relay.string.relay
        assert str(new) not in output
        assert not any((tmp_path / name).stat().st_mode & 0o077 for name in ("relay.txt", "access.json"))
        assert await swarm.call(MEMBER, FOUNDER) == SECRET
        assert await swarm.call(STRANGER, FOUNDER, new.pass_for(FOUNDER.address)) == SECRET
        for key, founder in ((REVOKED, FOUNDER), (RIVAL, RIVAL)):
            with pytest.raises(NoRouteError, match="refuses"):
                await swarm.call(key, FOUNDER, swarm.relay.string.pass_for(founder.address))
        monkeypatch.setattr(access_policy, "RETIREMENT_SECONDS", 0)
        await until(lambda: not swarm.relay.stats().connected)
    async with open_swarm(tmp_path) as restarted:
        assert restarted.relay.string.secret == new.secret


def test_the_archived_policy_opens():
    policy = access_policy.AccessPolicy.load(ARCHIVE.with_name("2"), Key.from_seed("relay"))
    assert policy.secret == read_relay_strings(ARCHIVE.with_name("2") / "relay.txt")[0].secret
    assert policy.previous_secret == read_relay_strings(ARCHIVE / "relay.txt")[0].secret
    assert policy.dropped == {FOUNDER.address}


def test_the_journal_is_told_from_a_redirection_inside_a_service(tmp_path, monkeypatch):
    with (tmp_path / "journal").open("w") as journal, (tmp_path / "relay.txt").open("w") as file:
        status = os.fstat(journal.fileno())
        monkeypatch.setenv("JOURNAL_STREAM", f"{status.st_dev}:{status.st_ino}")
        for output in (journal, file):
            with monkeypatch.context() as patch:
                patch.setattr(sys, "stdout", output)
                assert _prints_to_journal() == (output is journal)


async def test_swarms_share_the_total_rate_and_a_half_closed_call_expires(autojump_clock):
    total = Throttle(1000)

    async def forward():
        forwarder = SocketPairForwarder(RelayLimits(), lambda _: True)
        forwarder.total = total
        with socket.create_server(("127.0.0.1", 0)) as port:
            sender = socket.create_connection(port.getsockname())
            first, _ = port.accept()
            receiver = socket.create_connection(port.getsockname())
            second, _ = port.accept()
        with sender, receiver:
            sender.sendall(bytes(4000))
            sender.shutdown(socket.SHUT_WR)
            first.recv(4001, socket.MSG_PEEK | socket.MSG_WAITALL)  # The virtual clock must not outrun the data.
            await forwarder.copy(MEMBER.address, first, second)
        assert forwarder.total_bytes_copied() == 4000

    async with trio.open_nursery() as nursery:
        for _ in range(3):
            nursery.start_soon(forward)
    assert trio.current_time() - HALF_CLOSED_TIMEOUT == pytest.approx(12, abs=0.5)


def test_another_user_cannot_write_a_policy_that_the_relay_could_not_read(tmp_path, monkeypatch):
    for name in (access_policy.KEY_FILE, access_policy.STRING_FILE):
        (tmp_path / name).touch()
    monkeypatch.setattr(os, "geteuid", lambda: tmp_path.stat().st_uid + 1)
    with pytest.raises(ConfigError, match="another user"):
        access_policy.change_secret(tmp_path)


async def test_only_a_few_calls_of_guests_get_large_kernel_buffers(nursery):
    forwarder = stream_splicing.SocketPairForwarder(stream_splicing.RelayLimits(), lambda _: True)
    small = []
    with socket.create_server(("127.0.0.1", 0)) as server:
        for account in [stream_splicing.GUESTS] * 6 + [b"member"] * 6:
            end = socket.create_connection(server.getsockname())
            nursery.start_soon(forwarder.copy, account, end, server.accept()[0])
            await trio.testing.wait_all_tasks_blocked()
            small.append(end.getsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF) <= 2 * stream_splicing.GUEST_BUFFER_BYTES)
    assert small == [False] * 4 + [True] * 2 + [False] * 6
