"""The tunnels between the validators of members with a seat."""

from contextlib import AsyncExitStack
from types import SimpleNamespace

import pytest
import trio

from swarmp2p.common.identity import Key
from swarmp2p.dataplane.network.host import open_host
from swarmp2p.dataplane.relay.loopback import LOOPBACK, serve_on_loopback
from swarmp2p.peer.connections.transfers import open_tls_connection_manager
from swarmp2p.peer.hosting.member_validator import MemberRoutes

NORTH, SOUTH = Key.from_seed("north"), Key.from_seed("south")


async def echo(stream):
    await stream.send_all(await stream.receive_some())


@pytest.mark.integration
@pytest.mark.parametrize("has_seat", [True, False])
@pytest.mark.parametrize("path", ["direct", "relayed"])
async def test_only_the_holder_of_a_seat_reaches_a_validator(monkeypatch, has_seat, path):
    async with AsyncExitStack() as stack:
        managers = []
        for key in NORTH, SOUTH:
            host = await stack.enter_async_context(open_host(key.secret))
            managers.append(await stack.enter_async_context(open_tls_connection_manager(host, key.secret)))
        north, south = managers
        south.host.know(north.host.multiaddrs())
        await south.host.wait_connected([NORTH.address])
        monkeypatch.setattr(south, "path_to", lambda _: path)
        node = SimpleNamespace(p2p_port=await stack.enter_async_context(serve_on_loopback(echo)))
        nursery = await stack.enter_async_context(trio.open_nursery())
        seats = SimpleNamespace(occupied=[NORTH.address, SOUTH.address] if has_seat else [NORTH.address])
        nursery.start_soon(MemberRoutes(north, seats, nursery).serve, node)
        routes = MemberRoutes(south, seats, nursery)
        direct = await routes._open_direct_tunnel(NORTH.address)
        assert (direct is not None) == (path == "direct")
        if direct is not None:
            await direct.aclose()
        async with await trio.open_tcp_stream(LOOPBACK, await routes.port_of(f"0x{NORTH.address.hex()}")) as local:
            await local.send_all(b"vote")
            try:
                answer = await local.receive_some()
            except trio.BrokenResourceError:
                answer = b""
        assert answer == (b"vote" if has_seat else b"")
        nursery.cancel_scope.cancel()
