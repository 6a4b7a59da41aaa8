"""The server for light devices and readers on a member's port (docs/reference/protocol/light-devices.md).

It trades tickets for passes at the founder, and checks the pass of every other request. Extensions add routes. Only the
founder and members with such routes serve merged models, because the others have not agreed to answer anyone but members.
"""

import logging
import math
from contextlib import suppress
from dataclasses import replace
from http import HTTPStatus

import trio

from swarmp2p.common.damaged_files import DamagedFile
from swarmp2p.control.terms.manifest import SECONDS_PER_DAY
from swarmp2p.control.terms.roster_facts import CONTINUE, RETURN
from swarmp2p.core.errors import ConfigError, ContentUnavailable, SwarmError
from swarmp2p.core.types import Address, Phase
from swarmp2p.dataplane.relay.rpc_proxy import HttpResponse
from swarmp2p.device.protocol import (
    DEFAULT_RETURN_SECONDS,
    MODEL_ROUTE,
    PASS_ROUTE,
    ROUTE_PREFIX,
    VERSION,
    DeviceRefusal,
    Message,
)
from swarmp2p.peer.context import Context
from swarmp2p.peer.devices.activity import Contact, DeviceActivity, ignore_record_errors, open_activity
from swarmp2p.peer.devices.merged_models import MergedModelDownloads
from swarmp2p.peer.devices.passes import (
    DEVICE_TICKETS_FILE,
    NEW_TICKET_HINT,
    RENEWABLE_PASS_DAYS,
    DevicePass,
    DeviceTickets,
    read_signed_pass,
    sign_pass,
)

_log = logging.getLogger(__name__)

CHECK_INS_PER_SECOND = 5
"""The rate to which a member slows its devices down, however fast the swarm's pace is."""
RECORD_INTERVAL = 5.0
"""Seconds within which a device's further requests count as the same contact."""
ROSTER_TIMEOUT = 20.0
"""Seconds after its start for which a founder holds requests back. A device waits three times as long for an answer."""
ROSTER_POLL_INTERVAL = 0.1


class DeviceDesk:
    """The handler of all requests below `/device/` in one contract."""

    def __init__(self, ctx: Context) -> None:
        self._ctx = ctx
        self._models = MergedModelDownloads(ctx.site.home.path, ctx.content.scratch)
        self._deleted = ctx.site.roster.current.deleted
        self._tickets: DeviceTickets | None = None
        self._activity: DeviceActivity | None = None
        self._heard: dict[str, float] = {}
        """The time of each ticket's last recorded contact."""
        self._logged_errors: set[type[Exception]] = set()
        self._started_at = trio.current_time()

    async def answer(self, caller: Address, target: bytes, body: bytes) -> HttpResponse:
        """Answer one request from the key `caller`. No request stops this member."""
        try:
            route = target.decode().removeprefix(ROUTE_PREFIX)
            return HTTPStatus.OK, {}, (await self._answer(caller, route, Message.decode(body))).encode()
        except DeviceRefusal as error:
            refusal = error
        except ValueError as error:
            refusal = DeviceRefusal(HTTPStatus.BAD_REQUEST, f"The request is malformed: {error!s:.100}.")
        except Exception as error:
            if type(error) not in self._logged_errors:  # Devices must not be able to flood the log.
                self._logged_errors.add(type(error))
                _log.warning("Could not answer a light device: %.200r", error)
            refusal = DeviceRefusal(HTTPStatus.SERVICE_UNAVAILABLE, "It has a local error, which its log describes.")
        return refusal.status, {}, Message({"problem": refusal.problem, "hint": refusal.hint}).encode()

    async def _answer(self, caller: Address, route: str, request: Message) -> Message:
        hooks = self._ctx.extensions
        if (version := request.get("version", int)) != VERSION:
            raise DeviceRefusal(
                HTTPStatus.BAD_REQUEST,
                f"The device speaks version {version} of the exchange, and the swarm version {VERSION}.",
                "Use the same release of swarmp2p on both sides.",
            )
        await self._wait_for_revocations()
        if self._ctx.site.roster.needs_refresh:  # A revocation by command must hold as soon as that has returned.
            with suppress(SwarmError, OSError):  # The peer's own refresh reports the error.
                await trio.to_thread.run_sync(self._ctx.site.roster.refresh)
        if route == PASS_ROUTE:
            return Message({"pass": await self._trade_ticket(caller, request), **self._list_routes()})
        founder = self._ctx.site.roster.founder
        pass_ = read_signed_pass(Message(request.get("pass", dict)), founder, caller)
        self._require_valid(pass_)
        if route == MODEL_ROUTE and (self._ctx.store.me == founder or hooks.device_routes):
            answer = await self._read_model(request)
        elif (handler := hooks.device_routes.get(route)) is not None:
            answer = await handler(pass_, request)
        else:
            raise DeviceRefusal(HTTPStatus.NOT_FOUND, "It is not a gateway.")
        await self._record_contact(pass_)
        answer = replace(answer, head={**answer.head, **self._describe_pace()})
        days_left = (pass_.expires - self._ctx.clock()) / SECONDS_PER_DAY
        should_renew = pass_.is_renewable and days_left < RENEWABLE_PASS_DAYS / 2
        return replace(answer, head={**answer.head, **self._list_routes(), "should_renew": should_renew})

    async def _wait_for_revocations(self) -> None:
        """Let a starting founder hear from a member first, because its home may be from a backup."""
        ctx = self._ctx
        if ctx.store.me == ctx.site.roster.founder:
            with trio.move_on_at(self._started_at + ROSTER_TIMEOUT):
                while not ctx.experiment.has_current_roster():
                    await trio.sleep(ROSTER_POLL_INTERVAL)

    def _list_routes(self) -> dict[str, list[str]]:
        tls = self._ctx.tls
        relays = () if tls is None else tls.dialer.book.relays
        return {"servers": self._ctx.extensions.device_servers, "relays": [relay.to_bytes().hex() for relay in relays]}

    async def _record_contact(self, pass_: DevicePass) -> None:
        ctx = self._ctx
        now = ctx.clock()
        if abs(now - self._heard.get(pass_.ticket, 0)) < RECORD_INTERVAL:
            return
        self._heard[pass_.ticket] = now
        contact = Contact(pass_.ticket, pass_.name, pass_.max_weight > 0, ctx.store.me, now)
        with ignore_record_errors():
            self._activity = self._activity or await trio.to_thread.run_sync(open_activity, ctx.site.home.path)
            await trio.to_thread.run_sync(self._activity.add, [contact])

    def _describe_pace(self) -> dict[str, object]:
        seconds = max(self._ctx.manifest.every or DEFAULT_RETURN_SECONDS, len(self._heard) / CHECK_INS_PER_SECOND)
        return {"return_after": math.ceil(seconds), "has_ended": self._has_ended()}

    def _has_ended(self) -> bool:
        """Return whether this member has the last model of a stopped swarm, and the founder has ordered no more."""
        ctx = self._ctx
        if ctx.view.phase is not Phase.STOPPED or ctx.store.applied != ctx.view.head:
            return False
        roster, contract = ctx.site.roster.current, ctx.manifest.contract
        order = roster.open_order(contract)
        is_reopening = order is not None and order.action in (CONTINUE, RETURN)
        return not (is_reopening or roster.raised_limit(contract, ctx.view) or roster.successors(contract))

    def _require_valid(self, pass_: DevicePass) -> None:
        if pass_.ticket in self._ctx.site.roster.current.revoked_tickets:
            raise DeviceRefusal(HTTPStatus.FORBIDDEN, f"The founder has revoked {pass_.name}.", NEW_TICKET_HINT)
        if pass_.expires <= self._ctx.clock():
            raise DeviceRefusal(HTTPStatus.UNAUTHORIZED, f"The pass of {pass_.name} has expired.", NEW_TICKET_HINT)

    async def _trade_ticket(self, caller: Address, request: Message) -> dict[str, object]:
        ctx = self._ctx
        home = ctx.site.home.path
        if ctx.store.me != ctx.site.roster.founder or not (home / DEVICE_TICKETS_FILE).exists():
            raise DeviceRefusal(HTTPStatus.FORBIDDEN, "This member has issued no such ticket.", NEW_TICKET_HINT)
        secret = bytes.fromhex(request.get("secret", str))
        tickets = self._tickets = self._tickets or await trio.to_thread.run_sync(DeviceTickets, home)
        pass_ = await trio.to_thread.run_sync(tickets.trade, secret, caller, ctx.clock())
        self._require_valid(pass_)
        return sign_pass(pass_, ctx.site.key)

    async def _read_model(self, request: Message) -> Message:
        ctx = self._ctx
        if (deleted := ctx.site.roster.current.deleted) != self._deleted:
            self._deleted = deleted
            self._models = MergedModelDownloads(ctx.site.home.path, ctx.content.scratch)
        try:
            return await self._models.read_piece(request)
        except DamagedFile:  # Another member may have the model, and the path is not for a reader to see.
            raise
        except ConfigError as error:
            raise DeviceRefusal(HTTPStatus.BAD_REQUEST, error.args[0], error.hint) from None
        except (ContentUnavailable, FileNotFoundError):  # A newer model may just have replaced the file.
            raise DeviceRefusal(HTTPStatus.SERVICE_UNAVAILABLE, "It has no such model yet.") from None
