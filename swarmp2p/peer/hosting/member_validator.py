"""The validator of a member with a seat. It reaches the others through the peer's own connections, so it needs no port."""

import json
import logging
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import aclosing, asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import trio

from swarmp2p.common.home import Home
from swarmp2p.common.identity import parse_address, public_keys_by_address
from swarmp2p.common.member_names import read_names
from swarmp2p.control.validator.diagnosis import ProblemMonitor, describe_chain
from swarmp2p.control.validator.messages import Account
from swarmp2p.control.validator.node import POLL_INTERVAL, ValidatorNode
from swarmp2p.control.validator.routes import TunnelRoutes
from swarmp2p.core.errors import ConfigError, MessageRefused, PeerUnreachable
from swarmp2p.core.types import Address
from swarmp2p.core.untrusted_json import parse_untrusted_json
from swarmp2p.dataplane.network.host import Libp2pHost, find_host_using_same_key
from swarmp2p.dataplane.network.interface import PREFIX, Stream
from swarmp2p.dataplane.network.messages import receive_until_eof, send_request_and_read_response, send_with_eof
from swarmp2p.dataplane.relay.loopback import CONNECTION_ERRORS, LOOPBACK, copy_both_ways
from swarmp2p.peer.hosting.seats import Seats

_log = logging.getLogger(__name__)

GREETING_PROTOCOL_ID = f"{PREFIX}/validator-greeting"
"""The libp2p protocol whose request is a validator's public key as text, and whose response is a JSON greeting."""
TUNNEL_PROTOCOL_ID = f"{PREFIX}/validator-tunnel"
"""The libp2p protocol that carries one connection between two validators."""
_MAX_GREETING_BYTES = 1 << 14


class MemberRoutes(TunnelRoutes):
    """The routes of a validator whose sites are the members with a seat."""

    def __init__(self, host: Libp2pHost, seats: Seats, nursery: trio.Nursery) -> None:
        super().__init__(f"0x{host.address.hex()}", nursery)
        self._host = host
        self._seats = seats

    def sites(self) -> Collection[Account]:
        return [f"0x{holder.hex()}" for holder in self._seats.occupied]

    def abstains(self, site: Account) -> bool:
        return False

    async def _request_greeting(self, site: Account, key: str) -> dict[str, Any]:
        try:
            response = await send_request_and_read_response(
                self._host, parse_address(site), GREETING_PROTOCOL_ID, key.encode(), _MAX_GREETING_BYTES
            )
            greeting = parse_untrusted_json(response)
        except (ValueError, *CONNECTION_ERRORS) as error:
            raise PeerUnreachable(f"The validator of {site} did not answer: {error!r}.") from None
        if not isinstance(greeting, dict):
            raise MessageRefused("The greeting is not a JSON object.")
        return greeting

    async def _connect(self, site: Account, local: trio.SocketStream) -> None:
        async with aclosing(await self._host.open_stream(parse_address(site), TUNNEL_PROTOCOL_ID)) as stream:
            await copy_both_ways(stream, local)

    async def _can_dial(self, site: Account) -> bool:
        holder = parse_address(site)
        while holder not in self._host.connected():
            await trio.sleep(POLL_INTERVAL)
        if holder in self._host.relays():
            return True
        key = public_keys_by_address(self._seats.occupied).get(holder)
        return key is not None and await find_host_using_same_key(key, self._seats.occupied[holder]) is not None

    def serve(self, node: ValidatorNode) -> None:
        """Let the other holders of a seat reach this member's node."""
        self._host.handle(GREETING_PROTOCOL_ID, partial(self._answer, node))
        self._host.handle(TUNNEL_PROTOCOL_ID, partial(self._accept, node))

    async def _answer(self, node: ValidatorNode, stream: Stream, member: Address) -> None:
        if member in self._seats.occupied:
            key = (await receive_until_eof(stream, _MAX_GREETING_BYTES)).decode()
            await send_with_eof(stream, json.dumps(await self._answer_greeting(node, key)).encode())

    async def _accept(self, node: ValidatorNode, stream: Stream, member: Address) -> None:
        if member in self._seats.occupied:
            async with await trio.open_tcp_stream(LOOPBACK, node.p2p_port) as local:
                await copy_both_ways(stream, local)


@asynccontextmanager
async def run_member_validator(
    home: Home, host: Libp2pHost, seats: Seats, port: int, names_file: Path, report: Callable[[str], object]
) -> AsyncIterator[ValidatorNode]:
    """Run a member's validator with its JSON-RPC on `port`, and enter the block once it has caught up and registered."""
    host.set_members(frozenset(seats.occupied))  # The other members are admitted once the chain can be read.
    for multiaddr in reversed(seats.multiaddrs):
        with suppress(ConfigError):
            host.know([multiaddr])
    async with trio.open_nursery() as nursery:
        routes = MemberRoutes(host, seats, nursery)
        node = ValidatorNode(home.path, home.key, seats.genesis, routes, port)
        routes.serve(node)
        nursery.start_soon(node.run)
        nursery.start_soon(_report_state, node, ProblemMonitor(node, routes), names_file, report)
        while node.status is None or not node.is_ready or node.status.is_ahead_of_clock:
            await trio.sleep(POLL_INTERVAL / 4)
        yield node
        nursery.cancel_scope.cancel()


async def _report_state(
    node: ValidatorNode, monitor: ProblemMonitor, names_file: Path, report: Callable[[str], object]
) -> None:
    summary = ""
    shown: set[str] = set()
    names: dict[Account, str] = {}
    while True:
        with suppress(ConfigError):
            names = {f"0x{address.hex()}": name for address, name in read_names(names_file).items()}
        problems = {*monitor.find_lasting_problems(names).values()}
        for problem in sorted(problems - shown):
            _log.warning("%s", problem)
        shown = problems
        if node.status and node.is_ready and summary != (summary := describe_chain(node.status, names)):
            report(summary)
        await trio.sleep(POLL_INTERVAL)
