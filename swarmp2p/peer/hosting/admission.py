"""The ticket server of a hosting founder, which admits the holders of its tickets and answers the roster's members."""

import json
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path

import trio

from swarmp2p.common.experiment_names import current_experiment
from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.terms.invitation import Invitation
from swarmp2p.control.terms.manifest_file import render
from swarmp2p.control.terms.roster import Standing
from swarmp2p.control.terms.roster_facts import Admission, Deletion, Move, Origin, Release, Revocation, WeightLimit
from swarmp2p.core.chain_view import Member
from swarmp2p.core.errors import MessageRefused, SwarmError
from swarmp2p.core.round_rules import count_awaited_members
from swarmp2p.core.types import Address, Status
from swarmp2p.dataplane.relay.rpc_proxy import HttpResponse
from swarmp2p.dataplane.relay.server import ConnectionAndRpcRelay
from swarmp2p.peer.context import Context
from swarmp2p.peer.files.release_files import NEWEST_RELEASE
from swarmp2p.peer.hosting.founder_contact import NO_SECRET
from swarmp2p.peer.hosting.founder_records import FounderRecords
from swarmp2p.peer.hosting.granted_invitations import complete_invitation
from swarmp2p.peer.hosting.invitation_ticket import ticket_possession_hmac
from swarmp2p.peer.hosting.issued_tickets import find_presented_ticket
from swarmp2p.peer.hosting.member_histories import MemberHistories
from swarmp2p.peer.hosting.roster_exchange import RosterExchange
from swarmp2p.peer.hosting.seats import MAX_SEATS, Seats
from swarmp2p.peer.hosting.succession import find_expelled
from swarmp2p.peer.hosting.ticket_messages import (
    FILE_DOWNLOAD_CHUNK_BYTES,
    MEMBER_NAME_PATTERN,
    MODEL_HEADER_FILE,
    UPLOAD_ROUTE,
    HistoryRequest,
    MembershipOffer,
    StandingRequest,
    StandingResponse,
    StepRequest,
    UploadRequest,
    parse_ticket_message,
)
from swarmp2p.peer.hosting.ticket_server import NotReadyError, TicketRefusal, TicketServer
from swarmp2p.peer.hosting.ticket_store import IssuedInvitationTicket, unused_ticket_names

_NEW_TICKET_HINT = "Ask the founder for a new ticket, and use it with a new home directory."


class MemberTicketServer(TicketServer):
    """The ticket server of a running founder. It offers no code, and of the model only the header.

    Attributes:
        answers_tickets: False in a project, whose newcomers get the script and their invitations from its own server.
    """

    def __init__(
        self,
        ctx: Context,
        manifest: Path,
        records: FounderRecords,
        exchange: RosterExchange,
        seats: Seats | None,
        report: Callable[[str], object],
        *,
        recovers: bool = False,
    ) -> None:
        super().__init__(manifest, ctx.site.home.path, ctx.site.key, ctx.manifest, report)
        self._ctx = ctx
        self._records = records
        self._exchange = exchange
        self._seats = seats
        self._tickets = records.tickets
        self._stored_tickets = {issued.digest for issued in self._tickets.all().values()}
        """The tickets that may be from a backup."""
        self.answers_tickets = True
        self.histories = MemberHistories(ctx, exchange, recovers=recovers)
        self.set_founded(ctx.manifest, ctx.contract, ctx.clock)

    def attach(self, relay: ConnectionAndRpcRelay) -> None:
        """Serve the relay's port. If an extension has a server there, that one keeps the requests with a ticket."""
        newcomers = relay.desk
        super().attach(relay)

        async def answer(caller: Address, target: bytes, body: bytes) -> HttpResponse:
            has_ticket = ticket_possession_hmac(NO_SECRET, caller).encode() not in body
            return await (newcomers if newcomers is not None and has_ticket else self.answer)(caller, target, body)

        relay.desk = answer

    def awaited_names(self) -> list[str]:
        """Return the names on the unused tickets, for as long as the first round waits for members to join."""
        ctx = self._ctx
        with suppress(SwarmError, OSError):  # A status must not fail over a damaged file.
            if count_awaited_members(ctx.view, ctx.config):
                return unused_ticket_names(self._home, ctx.view, ctx.site.roster)
        return []

    def _holds_open_ticket(self, address: Address) -> bool:
        return False  # A holder needs the chain only once the roster has admitted it.

    def _authenticate(self, caller: Address, presented_proof: str) -> IssuedInvitationTicket:
        presented = find_presented_ticket(self._tickets.all().values(), caller, presented_proof)
        if presented is not None and not self.answers_tickets:
            raise NotReadyError
        roster = self._ctx.site.roster.current
        if roster.standing(caller, None, self._now()) is Standing.REVOKED:
            raise TicketRefusal("This key has been revoked.", _NEW_TICKET_HINT)
        if (admission := roster.admissions.get(caller)) is not None:
            if presented is not None and presented.digest != admission.ticket:
                raise TicketRefusal(f"Your key already belongs to the member {admission.name}.", self._SHARED_KEY_HINT)
            return IssuedInvitationTicket.of(admission)
        if not self.answers_tickets:
            raise NotReadyError
        if presented is not None:
            if presented.is_revoked:
                raise TicketRefusal("This ticket has been revoked.", "Ask the founder for a new ticket.")
            if not presented.used and any(item.name == presented.name for item in roster.current_admissions):
                raise TicketRefusal(f"{presented.name} has already joined with another ticket.", self._SECOND_KEY_HINT)
            if not presented.used and presented.digest in self._stored_tickets and not self._exchange.has_caught_up:
                raise NotReadyError
        return super()._authenticate(caller, presented_proof)

    async def _complete_offer(
        self, offer: MembershipOffer, issued: IssuedInvitationTicket, caller: Address, request: StepRequest
    ) -> MembershipOffer:
        ctx = self._ctx
        has_seat = self._has_seat(issued, caller, request)
        member = await self._read_member(caller)
        if issued.used and ctx.site.roster.current.standing(caller, member, self._now()) is Standing.EXPIRED:
            raise TicketRefusal("Your membership has expired.", "Ask the founder to extend the memberships.")
        max_weight = 0 if request.observer else ctx.site.roster.current.weight_limits.get(caller, issued.max_weight)
        offer = replace(
            offer,
            terms=render(self._shared_terms()),
            max_weight=member.max_weight if member.status.enrolled else max_weight,
            experiment=current_experiment(self._home),
            merges=ctx.experiment.origin.earlier_merges,
        )
        if request.yes:
            if not issued.used and not member.term and member.status is Status.NONE:
                await trio.to_thread.run_sync(self._records.admit, issued)
                self._exchange.apply()
            if has_seat and caller not in ctx.site.roster.current.seated and self._invite(member, offer.max_weight):
                await trio.to_thread.run_sync(partial(self._records.give_seat, caller, renews=self.answers_tickets))
                self._exchange.apply()
            invitations = [invitation.to_json() for invitation in self._invite(member, offer.max_weight)]
            entries = ctx.site.roster.current.entries.values() if invitations else ()
            offer = replace(offer, invitations=invitations, roster=[entry.to_json() for entry in entries])
            if not invitations:
                offer = replace(offer, waits_for=self._name_awaited_founders(member))
        return replace(offer, seat=has_seat)

    def _name_awaited_founders(self, member: Member) -> list[str]:
        """Return the co-founders, if their signatures are all that keeps a key from its invitation."""
        roster = self._ctx.site.roster.current
        is_pending = any(admission.key == member.owner for admission in roster.proposed(Admission))
        if not (is_pending or self._is_entitled(member)):
            return []
        names = ((key, roster.names.get(key, "")) for key in roster.rule.cofounders)
        return [name if MEMBER_NAME_PATTERN.fullmatch(name) else f"0x{key.hex()[:8]}" for key, name in names]

    def _has_seat(self, issued: IssuedInvitationTicket, caller: Address, request: StepRequest) -> bool:
        if self._seats is None:
            return False
        roster = self._ctx.site.roster.current
        takes_offer = request.seat and caller in roster.offered_seats and len(self._seats.holders) < MAX_SEATS
        return issued.seat or caller in roster.seated or takes_offer

    async def _answer_standing(self, caller: Address, request: StandingRequest) -> StandingResponse:
        standing = self._ctx.site.roster.refresh().standing(caller, None, self._now())
        if standing is Standing.REVOKED:
            return StandingResponse(standing.value)
        if standing is Standing.STRANGER and caller in self._terms.founders:  # A backup may predate its admission.
            standing = Standing.ADMITTED
        if standing is not Standing.STRANGER:
            response = await self._describe_standing(caller, request, standing)
            return replace(response, wants_history=await self.histories.asks(caller, request))
        with suppress(MessageRefused):
            was_admitted = (
                caller in self._ctx.site.roster.verify(request.roster[: len(self._terms.founders)]).admissions
            )
            if was_admitted and await self.histories.asks(caller, request, is_unknown=True):
                return StandingResponse(standing.value, wants_history=True)
        # A successful request would exempt its connection from the limits.
        raise TicketRefusal("This key has not joined with a ticket.", "Ask the founder for one.")

    async def _receive_history(self, caller: Address, target: bytes, body: bytes) -> bytes:
        if target == UPLOAD_ROUTE:
            await self.histories.receive_piece(caller, parse_ticket_message(UploadRequest, body))
            return b"{}"
        response = await self.histories.answer(caller, parse_ticket_message(HistoryRequest, body))
        return json.dumps(asdict(response)).encode()

    def _point_to_experiment(self, standing: Standing) -> StandingResponse:
        ctx = self._ctx
        roster = ctx.site.roster.current
        name = current_experiment(self._home)
        kinds = Revocation | Move | Origin | Deletion | WeightLimit
        news = [item.to_json() for item in roster.entries.values() if isinstance(item.fact, kinds)]
        return StandingResponse(standing.value, experiment=name, roster=news, contract=ctx.manifest.contract.hex())

    async def _describe_standing(
        self, caller: Address, request: StandingRequest, standing: Standing
    ) -> StandingResponse:
        ctx = self._ctx
        if request.contract != ctx.manifest.contract.hex():
            return self._point_to_experiment(standing)
        member = await self._read_member(caller)
        standing = ctx.site.roster.current.standing(caller, member, self._now())
        max_weight = ctx.site.roster.current.max_weight(caller, member)
        is_needed = standing is Standing.ADMITTED or (member.status.enrolled and max_weight != member.max_weight)
        invitations = (
            self._invite(member, 0 if request.observer and not member.term else max_weight) if is_needed else []
        )
        releases = [
            entry.to_json()
            for entry in ctx.site.roster.current.entries.values()
            if isinstance(entry.fact, Release) and request.release in (NEWEST_RELEASE, entry.fact.name)
        ]
        return StandingResponse(standing.value, [invitation.to_json() for invitation in invitations], roster=releases)

    async def _read_member(self, key: Address) -> Member:
        """Return the contract's entry for a key. An expulsion from another experiment counts for this one too."""
        contract = self._ctx.contract
        member = await contract.member(key)
        if member.term or not isinstance(contract, SwarmContract):
            return member
        is_expelled = await find_expelled(contract, self._ctx.manifest, self._home, [key])
        return replace(member, status=Status.BARRED) if is_expelled else member

    def _is_entitled(self, member: Member) -> bool:
        roster = self._ctx.site.roster.current
        standing = roster.standing(member.owner, member, self._now())
        return member.owner in roster.admissions and standing in (Standing.MEMBER, Standing.ADMITTED)

    def _invite(self, member: Member, max_weight: int) -> list[Invitation]:
        ctx = self._ctx
        # A project's members invite newcomers themselves, and its founders only bring them along to the next contract.
        if not self._is_entitled(member) or not (self.answers_tickets or ctx.experiment.origin.source):
            return []
        invitation = complete_invitation(
            ctx.site.roster.current, ctx.manifest, ctx.domain, self._key, member, max_weight
        )
        return [] if invitation is None else [invitation]

    def _list_files(self) -> dict[str, tuple[int, str]]:
        schema = trio.from_thread.run(self._ctx.models.schema)
        return {MODEL_HEADER_FILE: (len(schema.head), schema.digest.hex())}

    def _read_piece(self, name: str, offset: int) -> bytes:
        return trio.from_thread.run(self._ctx.models.schema).head[offset : offset + FILE_DOWNLOAD_CHUNK_BYTES]
