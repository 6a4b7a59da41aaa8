"""Whom a standalone relay connects, and what it can see. All members are on loopback, but know no address of each other."""

import shutil
import socket
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
import trio

from swarmp2p.common.identity import Key
from swarmp2p.dataplane.content.exchange.tls import ALPN_HTTP, SecureStream
from swarmp2p.dataplane.dialing import dialer as dialer_module
from swarmp2p.dataplane.dialing.dialer import MAX_DIALED_ADDRESSES, Dialer, NoRouteError, WrongPeerError
from swarmp2p.dataplane.dialing.relay_listener import RelayListener
from swarmp2p.dataplane.relay import stream_splicing
from swarmp2p.peer.relay.standalone_relay import open_standalone_relay
from tests.harness.clocks import WATCHDOG_SECONDS

ARCHIVE = Path(__file__).parents[3] / "interop/released/relays/1"
NAMES = ("founder", "member", "other", "revoked", "rival", "stranger")
FOUNDER, MEMBER, OTHER, REVOKED, RIVAL, STRANGER = (Key.from_seed(name) for name in NAMES)
SECRET = b"weights and transactions"


def dialer_with(key, *relays):
    dialer = Dialer(key.secret)
    dialer.book.relays = relays
    return dialer


class Swarm:
    """Listeners that answer every TLS connection with `SECRET`, as a member without any check of its own would."""

    def __init__(self, relay, nursery):
        self.relay, self._nursery = relay, nursery
        self.relay_pass = relay.string.pass_for(FOUNDER.address)

    @property
    def members(self):
        return self.relay._server.swarms[FOUNDER.address].members

    async def listen(self, key, *, takes_guests=False, relay_pass=None):
        dialer, before = dialer_with(key, relay_pass or self.relay_pass), self.relay.stats().connected

        async def greet(raw):
            with await trio.to_thread.run_sync(
                partial(dialer.pins.wrap_socket, raw, server=True, timeout=WATCHDOG_SECONDS)
            ) as secure:
                await SecureStream(secure).send_all(SECRET)
                await SecureStream(secure).receive_some()

        listener = RelayListener(
            dialer, key.address, partial(self._nursery.start_soon, greet), takes_guests=takes_guests
        )
        self._nursery.start_soon(listener.run)
        await until(lambda: self.relay.stats().connected > before)
        return listener

    async def call(self, caller, callee, *relays):
        secure = await dialer_with(caller, *(relays or [self.relay_pass])).connect(callee.address, ALPN_HTTP)
        async with SecureStream(secure) as stream:
            answer = await stream.receive_some()
            await stream.send_all(b"thanks")
            return answer


async def until(condition):
    while not condition():
        await trio.sleep(0.01)


@asynccontextmanager
async def open_swarm(home, **options):
    async with open_standalone_relay(home, listen=["127.0.0.1:0"], **options) as relay, trio.open_nursery() as nursery:
        yield Swarm(relay, nursery)
        nursery.cancel_scope.cancel()


async def test_only_the_founders_members_are_connected(tmp_path):
    async with open_swarm(tmp_path) as swarm:
        founder = await swarm.listen(FOUNDER, takes_guests=True)
        for key in (MEMBER, STRANGER):
            await swarm.listen(key)
        founder.set_members([MEMBER.address, REVOKED.address])
        await until(lambda: REVOKED.address in swarm.members)
        assert await swarm.call(REVOKED, MEMBER) == SECRET
        founder.set_members([MEMBER.address, OTHER.address])
        await until(lambda: REVOKED.address not in swarm.members)
        assert await swarm.call(OTHER, MEMBER) == await swarm.call(STRANGER, FOUNDER) == SECRET

        rivals = swarm.relay.string.pass_for(RIVAL.address)
        for caller, callee, relay_pass, reason in [
            (REVOKED, MEMBER, swarm.relay_pass, "only members"),
            (REVOKED, STRANGER, swarm.relay_pass, "only members"),
            (STRANGER, FOUNDER, replace(swarm.relay_pass, token=bytes(16)), "refuses this swarm's pass"),
            (RIVAL, MEMBER, rivals, "is not connected"),
            (RIVAL, MEMBER, replace(rivals, founder=FOUNDER.address), "refuses this swarm's pass"),
            (REVOKED, MEMBER, replace(swarm.relay_pass, founder=REVOKED.address), "refuses this swarm's pass"),
        ]:
            with pytest.raises(NoRouteError, match=reason):
                await swarm.call(caller, callee, relay_pass)


async def test_a_member_cannot_change_the_list_and_the_list_outlasts_the_founder(tmp_path):
    shutil.copytree(ARCHIVE / "swarms", tmp_path / "swarms")
    async with open_swarm(tmp_path) as swarm:
        await swarm.listen(MEMBER)
        assert swarm.members == {FOUNDER.address, MEMBER.address, OTHER.address}
        async with await dialer_with(REVOKED).open_relay_stream(swarm.relay_pass, b"l") as stream:
            await stream.send_all((1).to_bytes(2) + REVOKED.address)
            with suppress(trio.BrokenResourceError):
                while await stream.receive_some():
                    pass
        assert REVOKED.address not in swarm.members
        assert await swarm.call(OTHER, MEMBER) == SECRET


async def test_the_relay_forwards_only_ciphertext_and_a_second_one_takes_over(tmp_path, monkeypatch):
    forwarded = []

    class Recording(stream_splicing.UserspaceBuffer):
        def fill(self, source, max_bytes):
            count = super().fill(source, max_bytes)
            forwarded.append(bytes(self._data))
            return count

    monkeypatch.setattr(stream_splicing, "make_transfer_buffer", Recording)
    async with open_standalone_relay(tmp_path / "lost", listen=["127.0.0.1:0"]) as lost:
        pass
    async with open_swarm(tmp_path / "second") as swarm:
        await swarm.listen(FOUNDER, takes_guests=True)
        assert await swarm.call(MEMBER, FOUNDER, lost.string.pass_for(FOUNDER.address), swarm.relay_pass) == SECRET
    assert len(b"".join(forwarded)) > 1000
    assert SECRET not in b"".join(forwarded)


async def test_a_wrong_key_at_a_known_address_is_refused_and_the_relay_is_tried(tmp_path, nursery):
    impostor, received = Dialer(STRANGER.secret), []

    async def impersonate(stream):
        raw = socket.socket(fileno=stream.socket.detach())
        secure = await trio.to_thread.run_sync(
            partial(impostor.pins.wrap_socket, raw, server=True, timeout=WATCHDOG_SECONDS)
        )
        with secure, suppress(trio.BrokenResourceError):
            received.append(await SecureStream(secure).receive_some())

    (listener,) = await nursery.start(partial(trio.serve_tcp, impersonate, 0, host="127.0.0.1"))
    hints = [listener.socket.getsockname()]
    with pytest.raises(NoRouteError) as caught:
        await Dialer(MEMBER.secret).connect(FOUNDER.address, ALPN_HTTP, hints)
    assert [*map(type, caught.value.failures.values())] == [WrongPeerError]
    async with open_swarm(tmp_path) as swarm:
        await swarm.listen(FOUNDER, takes_guests=True)
        dialer = dialer_with(MEMBER, swarm.relay_pass)
        async with SecureStream(await dialer.connect(FOUNDER.address, ALPN_HTTP, hints)) as stream:
            assert await stream.receive_some() == SECRET
            await stream.send_all(b"thanks")
        assert dialer.path_to(FOUNDER.address) == "relayed"
    assert not any(received)


async def test_one_attempt_dials_a_bounded_number_of_addresses(monkeypatch):
    dialed = []

    async def refuse(host, port):
        dialed.append(port)
        raise ConnectionRefusedError

    monkeypatch.setattr(dialer_module, "dial", refuse)
    with pytest.raises(NoRouteError):
        await Dialer(MEMBER.secret).connect(FOUNDER.address, ALPN_HTTP, [("127.0.0.1", port) for port in range(1, 999)])
    assert len(dialed) == MAX_DIALED_ADDRESSES
