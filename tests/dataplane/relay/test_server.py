"""Access control and limits of the relay server."""

import json
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from unittest.mock import Mock

import h11
import pytest
import trio
import trio.testing

from swarmp2p.common.identity import Key
from swarmp2p.core.errors import PeerUnreachable
from swarmp2p.core.types import Address
from swarmp2p.dataplane.content.exchange import PinnedCertificates
from swarmp2p.dataplane.content.exchange.tls import ALPN_HTTP, SecureStream
from swarmp2p.dataplane.dialing.sockets import send_connect_request
from swarmp2p.dataplane.network.peer_ids import create_member_tls_certificate
from swarmp2p.dataplane.relay import server as relay
from swarmp2p.dataplane.relay.rpc_proxy import MEMBER_INVITATION_HTTP_HEADER, RpcProxy
from swarmp2p.dataplane.relay.server import ConnectionAndRpcRelay
from swarmp2p.dataplane.relay.stream_splicing import RelayLimits

RELAY, ALICE, BOB, STRANGER = (Key.from_seed(name) for name in ("relay", "alice", "bob", "stranger"))
MEMBERS = {ALICE.address, BOB.address}
CHAIN_ID = b'{"jsonrpc":"2.0","id":1,"method":"eth_chainId","params":[]}'


class RelayHarness:
    """A relay with helpers that connect clients to it."""

    def __init__(self, limits: RelayLimits | None = None, *, answers: bool = True) -> None:
        self.relay = ConnectionAndRpcRelay(self._ring, MEMBERS.__contains__, limits=limits)
        self.relay.rpc_proxy = RpcProxy(self._forward)
        self.relay.check_invitation = self._invited
        self.called = trio.Event()
        self.came, self._coming = trio.open_memory_channel[socket.socket](10)
        """The sockets of callees that answered."""
        self._answers = answers

    async def _forward(self, body: bytes) -> tuple[int, bytes]:
        return 200, b'{"jsonrpc":"2.0","id":1,"result":"0x1"}'

    async def _invited(self, account: Address, paper: bytes | None) -> bool:
        return account == STRANGER.address and paper == b"good"

    async def _ring(self, member: Address, token: bytes) -> None:
        if member != BOB.address:
            raise PeerUnreachable(f"0x{member.hex()} is not connected.")
        self.called.set()
        if self._answers:
            self.nursery.start_soon(self._come, token.decode())

    async def _come(self, token: str) -> None:
        await self.came.send(await self.call(BOB, token))

    async def theirs(self) -> socket.socket:
        """Return the callee's socket of the last call."""
        return await self._coming.receive()

    async def connect(self, key: Key) -> SecureStream:
        """Connect to the relay over TLS with this key."""
        with socket.create_server(("127.0.0.1", 0)) as server:
            here = socket.create_connection(server.getsockname())
            there, _ = server.accept()

        async def secure(raw: socket.socket, own: Key, server: bool) -> SecureStream:
            pins, protocol = (
                PinnedCertificates(create_member_tls_certificate(own.secret)[1]),
                b"" if server else ALPN_HTTP,
            )
            shake = partial(pins.wrap_socket, raw, server=server, timeout=600, protocol=protocol)
            return await trio.to_thread.run_sync(shake)

        async def serve() -> None:
            self.relay.handle_connection(await secure(there, RELAY, True))

        async with trio.open_nursery() as nursery:  # The relay gets its connections in the order of the calls.
            nursery.start_soon(serve)
            return SecureStream(await secure(here, key, False))

    async def call(self, key: Key, target: str) -> socket.socket:
        """Request a connection to `target`. Raises PeerUnreachable with the relay's message."""
        async with await self.connect(key) as stream:
            await send_connect_request(stream, target)
            plain = await stream.unwrap()
            plain.setblocking(True)
            return plain

    async def ask_chain(self, key: Key, body: bytes = CHAIN_ID, *headers: tuple[str, str]) -> tuple[int, bytes]:
        http, said = h11.Connection(h11.CLIENT), b""
        fields = [("Host", "relay"), ("Content-Length", str(len(body))), *headers]
        request = h11.Request(method="POST", target="/", headers=fields)
        async with await self.connect(key) as stream:
            for event in (request, h11.Data(data=body), h11.EndOfMessage()):
                await stream.send_all(http.send(event) or b"")
            status = 0
            while not isinstance(event := http.next_event(), h11.EndOfMessage):
                if event is h11.NEED_DATA:
                    http.receive_data(await stream.receive_some())
                elif isinstance(event, h11.Response):
                    status = event.status_code
                elif isinstance(event, h11.Data):
                    said += event.data
            return status, said


@asynccontextmanager
async def running(limits: RelayLimits | None = None, *, answers: bool = True) -> AsyncIterator[RelayHarness]:
    harness = RelayHarness(limits, answers=answers)
    async with trio.open_nursery() as harness.nursery:
        await harness.nursery.start(harness.relay.run)
        yield harness
        harness.nursery.cancel_scope.cancel()


async def test_relay_connects_caller_and_callee() -> None:
    async with running() as harness:
        mine = await harness.call(ALICE, f"0x{BOB.address.hex()}")
        with mine, await harness.theirs() as theirs:
            for one, other in ((mine, theirs), (theirs, mine)):
                one.sendall(b"hello")
                assert await trio.to_thread.run_sync(other.recv, 9) == b"hello"
        assert harness.relay.splicer.traffic[ALICE.address].bytes_copied == 10


async def test_relay_rejects_calls_from_or_to_non_members() -> None:
    async with running() as harness:
        for key, target, said in (
            (STRANGER, f"0x{BOB.address.hex()}", "only members"),
            (STRANGER, "00" * 16, "only members"),
            (ALICE, "example.org:80", "only members"),
            (ALICE, f"0x{STRANGER.address.hex()}", "not connected"),
        ):
            with pytest.raises(PeerUnreachable, match=said):
                await harness.call(key, target)
        assert not harness.relay.splicer.traffic


async def test_call_token_is_valid_once_and_only_for_the_callee() -> None:
    async with running(answers=False) as harness:
        tokens: list[str] = []
        ring = harness.relay._notify_callee

        async def overheard(member: Address, token: bytes) -> None:
            tokens.append(token.decode())
            await ring(member, token)

        async def calls() -> None:
            (await harness.call(ALICE, f"0x{BOB.address.hex()}")).close()

        harness.relay._notify_callee = overheard
        async with trio.open_nursery() as nursery:
            nursery.start_soon(calls)
            await harness.called.wait()
            for key in (STRANGER, ALICE):
                with pytest.raises(PeerUnreachable, match="only members"):
                    await harness.call(key, tokens[0])
            await harness._come(tokens[0])
            (await harness.theirs()).close()
            with pytest.raises(PeerUnreachable, match="only members"):
                await harness.call(BOB, tokens[0])


async def test_pairs_are_limited_per_member_and_in_total() -> None:
    bob = f"0x{BOB.address.hex()}"
    for limits in (RelayLimits(max_pairs_per_member=1), RelayLimits(max_pairs=1)):
        async with running(limits) as harness:
            mine, theirs = await harness.call(ALICE, bob), await harness.theirs()
            with mine, theirs, pytest.raises(PeerUnreachable, match="too many"):
                await harness.call(ALICE, bob)
            while True:  # once the relay has noticed that both have left
                with suppress(PeerUnreachable):
                    (await harness.call(ALICE, bob)).close()
                    (await harness.theirs()).close()
                    break


async def test_removed_member_is_disconnected() -> None:
    async with running() as harness:
        mine = await harness.call(ALICE, f"0x{BOB.address.hex()}")
        with mine, await harness.theirs() as theirs:
            MEMBERS.remove(ALICE.address)
            try:
                assert await trio.to_thread.run_sync(theirs.recv, 1) == b""
            finally:
                MEMBERS.add(ALICE.address)


@pytest.mark.integration
async def test_connections_are_limited_per_key(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(relay, "_MAX_MEMBER_CONNECTIONS", 1)
    monkeypatch.setattr(relay, "_MAX_NON_MEMBER_CONNECTIONS", 1)
    async with running() as harness:
        for key in (ALICE, STRANGER):
            async with await harness.connect(key), await harness.connect(key) as second:
                assert await second.receive_some() == b""


async def test_connection_during_shutdown_is_closed() -> None:
    asked, sent_away, late = trio.Event(), trio.Event(), Mock()

    async def slow(_: bytes) -> tuple[int, bytes]:
        with trio.CancelScope(shield=True):
            asked.set()
            await sent_away.wait()
        return 200, b"{}"

    async def until_ended(*, task_status: trio.TaskStatus[None]) -> None:
        with ending:
            await harness.relay.run(task_status=task_status)

    harness, ending = RelayHarness(), trio.CancelScope()
    harness.relay.rpc_proxy = RpcProxy(slow)
    async with trio.open_nursery() as harness.nursery:
        await harness.nursery.start(until_ended)
        body = b"POST / HTTP/1.1\r\nHost: relay\r\nContent-Length: %d\r\n\r\n%s" % (len(CHAIN_ID), CHAIN_ID)
        async with await harness.connect(ALICE) as stream:
            await stream.send_all(body)
            await asked.wait()
            ending.cancel()
            await trio.testing.wait_all_tasks_blocked()
            try:
                harness.relay.handle_connection(late)
            finally:
                sent_away.set()
    late.close.assert_called_once()


async def test_unanswered_call_times_out() -> None:
    async with running(RelayLimits(call_timeout=0.1), answers=False) as harness:
        with pytest.raises(PeerUnreachable, match="did not answer the relay's connection request"):
            await harness.call(ALICE, f"0x{BOB.address.hex()}")


async def test_rpc_proxy_serves_only_members_and_invitees() -> None:
    async with running() as harness:
        assert await harness.ask_chain(ALICE) == (200, b'{"jsonrpc":"2.0","id":1,"result":"0x1"}')
        assert (await harness.ask_chain(STRANGER, CHAIN_ID, (MEMBER_INVITATION_HTTP_HEADER, "good")))[0] == 200
        for headers in ([], [(MEMBER_INVITATION_HTTP_HEADER, "bad")]):
            status, said = await harness.ask_chain(STRANGER, CHAIN_ID, *headers)
            assert status == 403
            assert "only members" in json.loads(said)["error"]["message"]
