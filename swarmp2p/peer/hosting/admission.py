"""The ticket server of a sole founder, which admits the holders of its tickets and answers the roster's members."""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import trio

from swarmp2p.common.experiment_names import current_experiment
from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.terms.invitation import Invitation
from swarmp2p.control.terms.manifest_file import render
from swarmp2p.control.terms.roster import Standing
from swarmp2p.control.terms.roster_facts import Revocation
from swarmp2p.core.chain_view import Member
from swarmp2p.core.errors import SwarmError
from swarmp2p.core.round_rules import count_awaited_members
from swarmp2p.core.types import Address, Status
from swarmp2p.peer.context import Context
from swarmp2p.peer.hosting.experiments import other_experiments
from swarmp2p.peer.hosting.founder_duties import sign_invitation
from swarmp2p.peer.hosting.founder_records import FounderRecords
from swarmp2p.peer.hosting.issued_tickets import find_presented_ticket
from swarmp2p.peer.hosting.roster_exchange import RosterExchange
from swarmp2p.peer.hosting.seats import Seats
from swarmp2p.peer.hosting.ticket_messages import (
    FILE_DOWNLOAD_CHUNK_BYTES,
    MODEL_HEADER_FILE,
    ROSTER_REVISION,
    MembershipOffer,
    StandingRequest,
    StandingResponse,
    StepRequest,
)
from swarmp2p.peer.hosting.ticket_server import NotReadyError, TicketRefusal, TicketServer
from swarmp2p.peer.hosting.ticket_store import IssuedInvitationTicket, unused_ticket_names

_NEW_TICKET_HINT = "Ask the founder for a new ticket, and use it with a new home directory."


class MemberTicketServer(TicketServer):
    """The ticket server of a running founder. It offers no code, and of the model only the header."""

    def __init__(
        self,
        ctx: Context,
        manifest: Path,
        records: FounderRecords,
        exchange: RosterExchange,
        seats: Seats | None,
        report: Callable[[str], object],
    ) -> None:
        super().__init__(manifest, ctx.home.path, ctx.key, ctx.manifest, report)
        self._ctx = ctx
        self._records = records
        self._exchange = exchange
        self._seats = seats
        self._tickets = records.tickets
        self._stored_tickets = {issued.digest for issued in self._tickets.all().values()}
        """The tickets that may be from a backup."""
        self.set_founded(ctx.manifest, ctx.contract, ctx.clock)

    def awaited_names(self) -> list[str]:
        """Return the names on the unused tickets, for as long as the first round waits for members to join."""
        ctx = self._ctx
        with suppress(SwarmError, OSError):  # A status must not fail over a damaged file.
            if count_awaited_members(ctx.view, ctx.config):
                return unused_ticket_names(self._home, ctx.view, ctx.roster)
        return []

    def _holds_open_ticket(self, address: Address) -> bool:
        return False  # A holder needs the chain only once the roster has admitted it.

    def _authenticate(self, caller: Address, presented_proof: str) -> IssuedInvitationTicket:
        presented = find_presented_ticket(self._tickets.all().values(), caller, presented_proof)
        roster = self._ctx.roster.current
        if roster.standing(caller, None, self._now()) is Standing.REVOKED:
            raise TicketRefusal("This key has been revoked.", _NEW_TICKET_HINT)
        if (admission := roster.admissions.get(caller)) is not None:
            if presented is not None and presented.digest != admission.ticket:
                raise TicketRefusal(f"Your key already belongs to the member {admission.name}.", self._SHARED_KEY_HINT)
            return IssuedInvitationTicket.of(admission)
        if presented is not None:
            if presented.is_revoked:
                raise TicketRefusal("This ticket has been revoked.", "Ask the founder for a new ticket.")
            if not presented.used and any(item.name == presented.name for item in roster.current_admissions):
                raise TicketRefusal(f"{presented.name} has already joined with another ticket.", self._SECOND_KEY_HINT)
            if not presented.used and presented.digest in self._stored_tickets and not self._exchange.has_caught_up:
                raise NotReadyError
        return super()._authenticate(caller, presented_proof)

    def _record_decline(self, issued: IssuedInvitationTicket, request: StepRequest) -> IssuedInvitationTicket:
        return issued if issued.used else super()._record_decline(issued, request)

    async def _complete_offer(
        self, offer: MembershipOffer, issued: IssuedInvitationTicket, caller: Address, request: StepRequest
    ) -> MembershipOffer:
        ctx = self._ctx
        has_roster = request.revision >= ROSTER_REVISION
        if issued.seat and not (has_roster or (request.revision and self._seats and self._seats.can_list(caller))):
            raise TicketRefusal("The holder of this ticket runs one of the swarm's validators.", "Upgrade swarmp2p.")
        member = await self._read_member(caller)
        if issued.used and ctx.roster.current.standing(caller, member, self._now()) is Standing.EXPIRED:
            raise TicketRefusal("Your membership has expired.", "Ask the founder to extend the memberships.")
        max_weight = 0 if request.observer else issued.max_weight
        offer = replace(
            offer,
            terms=render(self._shared_terms()),
            max_weight=member.max_weight if member.status.enrolled else max_weight,
            experiment=current_experiment(self._home) if has_roster else "",
        )
        if request.yes:
            if not issued.used and not member.term and member.status is Status.NONE:
                await trio.to_thread.run_sync(self._records.admit, issued)
                self._exchange.apply()
            invitations = [invitation.to_json() for invitation in self._invite(member, offer.max_weight)]
            entries = ctx.roster.current.entries.values() if has_roster and invitations else ()
            offer = replace(offer, invitations=invitations, roster=[entry.to_json() for entry in entries])
        if self._seats is not None:
            if issued.seat and offer.invitations:
                self._seats.grant(caller, self._key)
            offer = replace(offer, seat=issued.seat, seats=str(self._seats.signed))
        return offer

    async def _answer_standing(self, caller: Address, request: StandingRequest) -> StandingResponse:
        ctx = self._ctx
        standing = ctx.roster.refresh().standing(caller, None, self._now())
        if standing is Standing.STRANGER:  # A successful request would exempt its connection from the limits.
            raise TicketRefusal("This key has not joined with a ticket.", "Ask the founder for one.")
        if standing is Standing.REVOKED:
            return StandingResponse(standing.value)
        if request.contract != ctx.manifest.contract.hex():
            entries = ctx.roster.current.entries.values()
            revocations = [entry.to_json() for entry in entries if isinstance(entry.fact, Revocation)]
            return StandingResponse(standing.value, experiment=current_experiment(self._home), roster=revocations)
        member = await self._read_member(caller)
        standing = ctx.roster.current.standing(caller, member, self._now())
        max_weight = member.max_weight if member.status.enrolled else ctx.roster.current.admissions[caller].max_weight
        is_needed = standing is Standing.ADMITTED
        invitations = (
            self._invite(member, 0 if request.observer and not member.term else max_weight) if is_needed else []
        )
        return StandingResponse(standing.value, [invitation.to_json() for invitation in invitations])

    async def _read_member(self, key: Address) -> Member:
        """Return the contract's entry for a key. An expulsion from another experiment counts for this one too."""
        contract = self._ctx.contract
        member = await contract.member(key)
        if not member.term and isinstance(contract, SwarmContract):
            for other in await trio.to_thread.run_sync(other_experiments, self._home):
                if (
                    await SwarmContract(contract.rpc, other.contract, self._key.secret).member(key)
                ).status is Status.BARRED:
                    return replace(member, status=Status.BARRED)
        return member

    def _invite(self, member: Member, max_weight: int) -> list[Invitation]:
        roster = self._ctx.roster.current
        standing = roster.standing(member.owner, member, self._now())
        is_entitled = member.owner in roster.admissions and standing in (Standing.MEMBER, Standing.ADMITTED)
        return [sign_invitation(self._ctx, member, max_weight)] if is_entitled else []

    def _list_files(self) -> dict[str, tuple[int, str]]:
        schema = trio.from_thread.run(self._ctx.models.schema)
        return {MODEL_HEADER_FILE: (len(schema.head), schema.digest.hex())}

    def _read_piece(self, name: str, offset: int) -> bytes:
        return trio.from_thread.run(self._ctx.models.schema).head[offset : offset + FILE_DOWNLOAD_CHUNK_BYTES]
