"""Routing through relays that are unresponsive, outdated or not ready."""

import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
import trio
from multiaddr import Multiaddr

from swarmp2p.common.identity import Key
from swarmp2p.core.errors import PeerUnreachable
from swarmp2p.dataplane.content.exchange import tls
from swarmp2p.dataplane.content.exchange.tls import SecureSocket
from swarmp2p.dataplane.dialing import dialer, key_state
from swarmp2p.dataplane.network.addresses import host_and_port
from swarmp2p.dataplane.network.host import open_host
from swarmp2p.dataplane.relay import routes
from swarmp2p.peer.connections.transfers import TlsConnectionManager, open_tls_connection_manager

MEMBER, RELAY, OTHER = (Key.from_seed(name) for name in ("member", "relay", "other"))


@asynccontextmanager
async def connected() -> AsyncIterator[tuple[routes.ProxyAndRelayRouter, TlsConnectionManager]]:
    """Yield a member's router and the connection manager of its relay."""
    async with (
        open_host(RELAY.secret) as there,
        open_tls_connection_manager(there, RELAY.secret) as relay,
        open_host(MEMBER.secret) as here,
        open_tls_connection_manager(here, MEMBER.secret) as member,
    ):
        here.know(there.multiaddrs())
        await here.wait_connected([RELAY.address])
        while not here.relays():
            await trio.sleep(0.01)
        made: Any = member.dialer.neighbors
        yield made, relay


@pytest.mark.usefixtures("capped")
async def test_connection_through_a_silent_relay_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each accepted relay call holds one of a few slots, and only this timeout frees it."""
    monkeypatch.setattr(dialer, "RELAY_CONNECT_TIMEOUT", 0.2)
    taken: list[SecureSocket] = []
    async with connected() as (router, relay):
        monkeypatch.setattr(relay.relay, "handle_connection", taken.append)
        with pytest.raises(TimeoutError, match="did not respond within"):
            await router._dialer._call(RELAY.address, OTHER.address, "request")
    taken[0].close()


async def test_relay_rejects_everyone_until_it_knows_the_members() -> None:
    """A peer may wait long for the chain, or for money to enrol with."""
    async with connected() as (router, _):
        with pytest.raises(PeerUnreachable, match="only members"):
            await router._dialer._call(RELAY.address, OTHER.address, "request")


async def test_relay_is_not_asked_again_at_once_for_an_offline_member(monkeypatch: pytest.MonkeyPatch) -> None:
    asked: list[SecureSocket] = []
    async with connected() as (router, relay):
        relay.host.set_members(frozenset(key.address for key in (MEMBER, RELAY, OTHER)))
        take = relay.relay.handle_connection
        monkeypatch.setattr(relay.relay, "handle_connection", lambda secure: [asked.append(secure), take(secure)])
        for _ in range(2):
            with pytest.raises(PeerUnreachable, match=r"the relay says 0x.* is not connected"):
                await router._dialer._call(RELAY.address, OTHER.address, "session")
        assert len(asked) == 1


@pytest.mark.integration
async def test_absent_member_costs_one_request_and_calls_through_the_relay_when_it_returns(monkeypatch) -> None:
    monkeypatch.setattr(key_state, "OFFLINE_MEMBER_RETRY_DELAY", 0)
    asked: list[SecureSocket] = []
    async with connected() as (router, relay):
        here = router._host
        relay.host.set_members(frozenset(key.address for key in (MEMBER, RELAY, OTHER)))
        take = relay.relay.handle_connection
        monkeypatch.setattr(relay.relay, "handle_connection", lambda secure: [asked.append(secure), take(secure)])
        for _ in range(3):
            with pytest.raises(PeerUnreachable, match="is not connected"):
                await router._dialer._call(RELAY.address, OTHER.address, "session")
        with pytest.raises(dialer.NoRouteError, match="is not connected"):
            await router._dialer.connect(OTHER.address, tls.ALPN_HTTP)
        assert len(asked) == 1

        here.activity.become_idle()
        woken = here.activity.woken
        async with open_host(OTHER.secret) as other, open_tls_connection_manager(other, OTHER.secret):
            with socket.socket() as closed:
                closed.bind(("127.0.0.1", 0))
                unreachable = f"/ip4/127.0.0.1/tcp/{closed.getsockname()[1]}/p2p/{here.peer_id}"
                other.know([*relay.host.multiaddrs(), unreachable])
                await woken.wait()
            assert OTHER.address in here.connected()
            while not router._dialer.session_for_requests(OTHER.address):
                await trio.sleep(0.01)
            (await router._dialer.connect(OTHER.address, tls.ALPN_HTTP)).close()


@pytest.mark.integration
@pytest.mark.parametrize("is_port_open", [True, False])
async def test_transfers_leave_a_relay_that_has_only_won_a_race(monkeypatch, is_port_open) -> None:
    members = frozenset(key.address for key in (MEMBER, RELAY, OTHER))
    async with (
        connected() as (router, relay),
        open_host(OTHER.secret) as there,
        open_tls_connection_manager(there, OTHER.secret) as other,
    ):
        own = router._dialer
        for manager in relay, other:
            manager.host.set_members(members)
            manager.set_members(members)
        own.pins.retain(members)
        there.know(relay.host.multiaddrs())
        await relay.host.wait_connected([OTHER.address])
        hints = [host_and_port(Multiaddr(there.multiaddrs()[0]))]
        has_relay_won, is_checked = trio.Event(), trio.Event()
        dial, check_port = dialer.dial, own._check_port

        async def lose_first_packet(*endpoint, **options):
            if endpoint == hints[0]:
                await has_relay_won.wait()
                if not is_port_open:
                    raise ConnectionRefusedError
            return await dial(*endpoint, **options)

        async def check_and_report(*arguments):
            await check_port(*arguments)
            is_checked.set()

        monkeypatch.setattr(dialer, "dial", lose_first_packet)
        monkeypatch.setattr(own, "_check_port", check_and_report)
        with await own.connect(OTHER.address, tls.ALPN_CONTENT, hints) as first:
            assert own.is_relayed(first)
            has_relay_won.set()
            await is_checked.wait()
            assert own.can_improve(OTHER.address, first) == is_port_open
        with await own.connect(OTHER.address, tls.ALPN_CONTENT, hints) as second:
            assert own.is_relayed(second) != is_port_open
