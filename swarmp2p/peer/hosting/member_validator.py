"""The validator of a member with a seat. It reaches the others through the peer's own connections, so it needs no port."""

import json
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping
from contextlib import aclosing, asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import trio

from swarmp2p import timeouts
from swarmp2p.common.home import Home
from swarmp2p.common.identity import parse_address
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.control.validator.departure import (
    HANDOVER_TIMEOUT,
    has_membership_ended,
    wait_for_commands,
    wait_for_handover,
)
from swarmp2p.control.validator.diagnosis import assess_chain
from swarmp2p.control.validator.messages import Account
from swarmp2p.control.validator.monitor import ProblemLog
from swarmp2p.control.validator.node import POLL_INTERVAL, ValidatorNode
from swarmp2p.control.validator.routes import TunnelRoutes
from swarmp2p.control.validator.seat import SeatConnection, hold_seat
from swarmp2p.core.chain_view import View
from swarmp2p.core.errors import ConfigError, MessageRefused, NotAMember, PeerUnreachable
from swarmp2p.core.types import Address
from swarmp2p.core.untrusted_json import parse_untrusted_json
from swarmp2p.dataplane.content.exchange.tls import ALPN_HTTP, ALPN_VALIDATOR, SecureSocket, SecureStream
from swarmp2p.dataplane.dialing.dialer import NoRouteError
from swarmp2p.dataplane.network.interface import PREFIX, Stream
from swarmp2p.dataplane.network.peer_ids import account_from_certificate
from swarmp2p.dataplane.network.streams import receive_until_eof, send_request_and_read_response, send_with_eof
from swarmp2p.dataplane.relay.loopback import CONNECTION_ERRORS, LOOPBACK, copy_both_ways
from swarmp2p.peer.chain.chain_watcher import update_network_allowlist
from swarmp2p.peer.connections.transfers import TlsConnectionManager
from swarmp2p.peer.context import Context
from swarmp2p.peer.files.roster_file import RosterFile
from swarmp2p.peer.hosting.node_settings import NodeSettings
from swarmp2p.peer.hosting.seats import Seats

_log = logging.getLogger(__name__)

GREETING_PROTOCOL_ID = f"{PREFIX}/validator-greeting"
"""The libp2p protocol whose request is a validator's public key as text, and whose response is a JSON greeting."""
TUNNEL_PROTOCOL_ID = f"{PREFIX}/validator-tunnel"
"""The libp2p protocol that carries one connection between two validators that have no direct path."""
_DIRECT_TUNNEL_TIMEOUT = 5.0
_MAX_GREETING_BYTES = 1 << 14
_CONFIRMATION_TIME = 8.0
"""Seconds for which a former holder stays connected, to learn that it is no longer needed."""


class MemberRoutes(TunnelRoutes):
    """The routes of a validator whose sites are the members with a seat."""

    def __init__(self, tls: TlsConnectionManager, seats: Seats, nursery: trio.Nursery) -> None:
        super().__init__(f"0x{tls.host.address.hex()}", nursery)
        self._tls = tls
        self._host = tls.host
        self._dialer = tls.dialer
        self._seats = seats
        self.departing: frozenset[Address] = frozenset()

    def sites(self) -> Collection[Account]:
        return [f"0x{holder.hex()}" for holder in self.departing.union(self._seats.occupied)]

    def leavers(self) -> Collection[Account]:
        return [f"0x{holder.hex()}" for holder in self.departing]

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
        holder = parse_address(site)
        tunnel = await self._open_direct_tunnel(holder) or await self._host.open_stream(holder, TUNNEL_PROTOCOL_ID)
        async with aclosing(tunnel):
            await copy_both_ways(tunnel, local)

    async def _open_direct_tunnel(self, holder: Address) -> SecureStream | None:
        """Open a TLS connection, on which a vote takes a quarter of the CPU time that it does on a libp2p stream.

        A relayed path stays with the session, which is replaced as soon as hole punching succeeds.
        """
        if holder not in self._host.connected() or self._tls.path_to(holder) != "direct":
            return None
        with trio.move_on_after(timeouts.adapt(_DIRECT_TUNNEL_TIMEOUT)), suppress(NoRouteError):
            secure = await self._dialer.connect(holder, ALPN_VALIDATOR)
            if not self._dialer.is_relayed(secure):
                return SecureStream(secure)
            secure.close()
        return None

    async def _can_dial(self, site: Account) -> bool:
        holder = parse_address(site)
        while holder not in self._host.connected():
            await trio.sleep(POLL_INTERVAL)
        if self._dialer.book.relays or holder in self._host.relays():  # A standalone relay serves as its port.
            return True
        with suppress(NoRouteError):
            (await self._dialer.connect_to_port(holder, ALPN_HTTP)).close()
            return True
        return False

    async def serve(self, node: ValidatorNode) -> None:
        self._host.handle(GREETING_PROTOCOL_ID, partial(self._answer, node))
        self._host.handle(TUNNEL_PROTOCOL_ID, partial(self._accept, node))
        try:
            async with trio.open_nursery() as nursery:
                self._tls.on_validator_tunnel = lambda secure: nursery.start_soon(self._accept_direct, node, secure)
                await trio.sleep_forever()
        finally:
            self._tls.on_validator_tunnel = SecureSocket.close

    async def _accept_direct(self, node: ValidatorNode, secure: SecureSocket) -> None:
        async with SecureStream(secure) as stream:
            member = account_from_certificate(secure.certificate or b"")
            if member is not None and f"0x{member.hex()}" in self.sites():
                self._host.connection_rate.refund(secure.source)
                self._dialer.adopt(member, secure.raw)
                with suppress(*CONNECTION_ERRORS):
                    await self._accept(node, stream, member)

    async def _answer(self, node: ValidatorNode, stream: Stream, member: Address) -> None:
        if f"0x{member.hex()}" in self.sites():
            key = (await receive_until_eof(stream, _MAX_GREETING_BYTES)).decode()
            await send_with_eof(stream, json.dumps(await self._answer_greeting(node, key)).encode())

    async def _accept(self, node: ValidatorNode, stream: Stream | SecureStream, member: Address) -> None:
        if f"0x{member.hex()}" in self.sites():
            async with await trio.open_tcp_stream(LOOPBACK, node.p2p_port) as local:
                await copy_both_ways(stream, local)


class MemberValidator:
    """A member's running node, and the handover of seats whose holders are no longer members."""

    def __init__(self, home: Home, node: ValidatorNode, routes: MemberRoutes, seats: Seats) -> None:
        self._seats = seats
        self.node = node
        self._home = home
        self._routes = routes
        self._members = frozenset(seats.occupied)
        self._deadlines: dict[Address, float] = {}
        self.is_revoked = False

    def find_departing(self, roster: RosterFile, view: View, members: frozenset[Address]) -> frozenset[Address]:
        """Return the validators that stay connected although they are no longer or not yet among `members`."""
        now = trio.current_time()
        awaited = self._seats.awaited(view)
        members |= awaited
        if status := self.node.status:
            for holder in self._members - members:
                account = f"0x{holder.hex()}"
                is_needed = assess_chain(self.node, {}, []).depends_on(account)
                if account in status.keys and (is_needed or holder not in roster.current.revoked):
                    self._deadlines[holder] = now + HANDOVER_TIMEOUT
            for holder, deadline in self._deadlines.items():
                if not status.counts_on(f"0x{holder.hex()}"):
                    self._deadlines[holder] = min(deadline, now + timeouts.adapt(_CONFIRMATION_TIME))
        self._members = members
        self._deadlines = {
            holder: end for holder, end in self._deadlines.items() if end > now and holder not in members
        }
        self._routes.departing = frozenset(self._deadlines)
        return self._routes.departing | awaited

    async def follow_departures(self, ctx: Context) -> None:
        """Stay connected to each former member until it has been voted out, which may need its own vote."""
        while True:
            update_network_allowlist(ctx)
            while not self._deadlines:
                await ctx.wait_for_change()
            await trio.sleep(POLL_INTERVAL)

    async def watch_inquiry[AnswerT](self, ask_founder: Callable[[], Awaitable[AnswerT]]) -> AnswerT:
        """Call `ask_founder`, and remember a revocation, which ends the peer before the chain can show it."""
        try:
            return await ask_founder()
        except NotAMember:
            self.is_revoked = True
            raise

    async def retire_if_removed(self, contract: Address) -> None:
        """If this member has left or was removed, keep its node running until the chain no longer counts on it."""
        if (status := self.node.status) is None:
            return
        is_revoked_validator = self.is_revoked and (self.node.account in status.validators or status.changing)
        if is_revoked_validator or await has_membership_ended(self.node.url, contract, self._home.key):
            self._routes.departing |= {self._home.key.address}
            async with trio.open_nursery() as nursery:
                if self.is_revoked:
                    nursery.start_soon(self._cancel_when_disconnected, nursery.cancel_scope)
                if not await wait_for_handover(self._home.path):
                    _log.warning("The other validators have not confirmed that this member has given up its seat.")
                nursery.cancel_scope.cancel()
            with trio.move_on_after(HANDOVER_TIMEOUT):
                await wait_for_commands(self.node.directory)

    async def _cancel_when_disconnected(self, scope: trio.CancelScope) -> None:
        """End a revoked member's handover if no validator answers. They stay connected only if they need its vote."""
        last_answer = trio.current_time()
        while trio.current_time() < last_answer + timeouts.adapt(_CONFIRMATION_TIME):
            await trio.sleep(POLL_INTERVAL)
            if any(peer.is_answering for peer in self.node.peers.values()):
                last_answer = trio.current_time()
        scope.cancel()


@asynccontextmanager
async def run_member_validator(
    home: Home,
    tls: TlsConnectionManager,
    seats: Seats,
    port: int,
    manifest: Path,
    read_names: Callable[[], Mapping[Address, str]],
    report: Callable[[str], object],
) -> AsyncIterator[MemberValidator]:
    """Run a member's validator with its JSON-RPC on `port`, and enter the block once it has caught up and registered."""
    validator: MemberValidator | None = None
    warnings = ProblemLog(partial(_log.warning, "%s"))

    def current_names() -> dict[Account, str]:
        names = {seats.genesis.founder: NodeSettings().name, **read_names()}
        return {f"0x{address.hex()}": name for address, name in names.items()}

    # The others disconnect a revoked member, to whose node that looks like an outage of the whole chain.
    def report_summary(summary: str) -> None:
        if validator is None or not validator.is_revoked:
            report(summary)

    def warn(_: object, problems: Mapping[str, str]) -> None:
        if validator is None or not validator.is_revoked:
            warnings.update(problems)

    host = tls.host
    host.neighborhood.partners = lambda: seats.occupied
    host.set_members(frozenset(seats.occupied))  # The other members are admitted once the chain can be read.
    for multiaddr in reversed(seats.routes(load_manifest(manifest).bootstrap if manifest.exists() else ())):
        with suppress(ConfigError):
            host.know([multiaddr])
    async with trio.open_nursery() as nursery:
        routes = MemberRoutes(tls, seats, nursery)
        connection = SeatConnection(routes, current_names, report_summary, warn)
        async with hold_seat(home.path, home.key, seats.genesis, port, connection) as node:
            while node.status is None or not node.can_read or node.status.is_ahead_of_clock:
                await trio.sleep(POLL_INTERVAL / 4)
            validator = MemberValidator(home, node, routes, seats)
            yield validator
        nursery.cancel_scope.cancel()
