"""The inviter's side of tickets: the record of issued tickets, and the server that answers their holders.

Requests are JSON POSTs over the TLS connection that identifies the caller's key. Each one has a `"proof"` field with
the result of `ticket_possession_hmac`, which shows that the caller holds a ticket.

`/ticket/step` takes `{"yes": false, "agreement": …, "invitations": […]}`, which says whether the partner has approved
and what it has signed, and returns an `MembershipOffer`. With `"declined": true`, the partner says that it will not
take part.

`/ticket/file` takes `{"file": "program", "at": 0}` and returns the next bytes of the packed training script, the first
model, the purpose document or the list of parties.

`/ticket/standing` needs no ticket. It tells a member of the roster whether it still is one.
`/ticket/history` and `/ticket/upload` take what such a member knows beyond a restored founder (see `recovery`).

The order of requests does not matter, and all progress is stored in the home directory, so either side may be killed at
any time.
"""

import json
import logging
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import asdict, replace
from pathlib import Path

import trio

from swarmp2p.common.home import INVITATIONS_AND_BALLOTS_FOLDER
from swarmp2p.common.identity import Key
from swarmp2p.common.member_names import names_file, read_names, with_names
from swarmp2p.common.urls import is_loopback_url, url_contains_secret
from swarmp2p.control.chain.interface import Control
from swarmp2p.control.terms.document_store import BallotAndInvitationStore
from swarmp2p.control.terms.invitation import Invitation, new_invitation
from swarmp2p.control.terms.manifest import SECONDS_PER_DAY, Manifest
from swarmp2p.control.terms.manifest_file import render
from swarmp2p.core.config import PeerSettings, with_swarm_facts
from swarmp2p.core.errors import AgreementMissing, InvitationRefused, MessageRefused
from swarmp2p.core.types import Address, Status
from swarmp2p.core.version import PROTOCOL, UNNUMBERED_PROTOCOL, VERSION
from swarmp2p.dataplane.relay.rpc_proxy import HttpResponse
from swarmp2p.dataplane.relay.server import ConnectionAndRpcRelay
from swarmp2p.peer.hosting.issued_tickets import (
    find_presented_ticket,
)
from swarmp2p.peer.hosting.node_settings import NodeSettings
from swarmp2p.peer.hosting.ticket_messages import (
    FILE_DOWNLOAD_CHUNK_BYTES as FILE_DOWNLOAD_CHUNK_BYTES,
)
from swarmp2p.peer.hosting.ticket_messages import (
    FILE_DOWNLOAD_ROUTE,
    HISTORY_ROUTE,
    MEMBERSHIP_OFFER_ROUTE,
    OTHER_PROTOCOL_STATUS,
    STANDING_ROUTE,
    UPLOAD_ROUTE,
    FileRequest,
    MembershipOffer,
    ProtocolRefusal,
    StandingRequest,
    StandingResponse,
    StepRequest,
    parse_ticket_message,
)
from swarmp2p.peer.hosting.ticket_store import IssuedInvitationTicket, TicketStore

_log = logging.getLogger(__name__)


class TicketRefusal(Exception):
    """An error that refuses a partner's request. Its two arguments, the problem and a hint, are sent to the partner."""


class NotReadyError(Exception):
    """An error that makes the caller try again later."""


class TicketServer:
    """The server through which the holders of one member's invitation tickets download the swarm's files and obtain
    invitations.

    Args:
        manifest: The path of the member's `swarm.toml`, next to which the holders' names are stored.
        home: The member's home directory.
        key: The member's key.
        terms: The swarm's manifest.
        report: Prints a progress message.
    """

    _SECOND_KEY_HINT = "Each member needs its own ticket. If you have not used this one before, notify the founder."
    _SHARED_KEY_HINT = "Use a separate home directory for each member, so that each has its own key."

    def __init__(self, manifest: Path, home: Path, key: Key, terms: Manifest, report: Callable[[str], object]) -> None:
        self._names_file = names_file(manifest)
        self._home = home
        self._key = key
        self._terms = terms
        self._report = report
        self._tickets = TicketStore(home)
        self._documents = BallotAndInvitationStore(home / INVITATIONS_AND_BALLOTS_FOLDER)
        self._genesis = NodeSettings.load(home).genesis or None
        self._contract: Control | None = None
        self._now: Callable[[], float] = float
        self._lock = trio.Lock()
        self._reported_mismatches: set[str] = set()
        self.last_request_times: dict[Address, float] = {}
        """The time of each ticket holder's latest request, on trio's clock."""
        self.changed = trio.Event()
        """An event that is set when a partner makes progress. The waiter replaces it with a new one."""

    def set_founded(self, manifest: Manifest, contract: Control, now: Callable[[], float]) -> None:
        """Switch to serving a swarm whose contract is now deployed, given its manifest, its contract and the
        blockchain's clock.
        """
        self._terms, self._contract, self._now = manifest, contract, now

    def attach(self, relay: ConnectionAndRpcRelay) -> None:
        """Serve the holders of invitation tickets on the relay's port, and let them query the blockchain through it.

        Call this again once the relay has started to serve the blockchain.
        """
        previous_check = relay.check_invitation

        async def may_query_chain(address: Address, invitation: bytes | None) -> bool:
            if self._holds_open_ticket(address):
                self.last_request_times[address] = trio.current_time()
                return True
            return previous_check is not None and await previous_check(address, invitation)

        relay.desk, relay.check_invitation = self.answer, may_query_chain

    def _holds_open_ticket(self, address: Address) -> bool:
        return any(
            item.address == address and _is_ticket_unused_and_unexpired(item) for item in self._tickets.all().values()
        )

    def mark_joined(self, owners: Iterable[Address]) -> None:
        """Mark the invitation tickets of the accounts `owners`, which have joined the swarm, as used. They stay invalid
        even if the membership ends.
        """
        members = set(owners)
        for issued in self._tickets.all().values():
            if not issued.used and issued.address in members:
                with suppress(MessageRefused):
                    self._tickets.put(replace(issued, used=True), is_update=True)
                self._report(f"{issued.name} has joined the swarm.")

    # Invitations

    async def _get_or_create_invitation(self, invitee: Address, days: float, max_weight: int) -> Invitation | None:
        """Return a valid stored invitation for `invitee` to join the swarm, or create and sign one.

        Return None if `invitee` has ever been a member.
        """
        assert self._contract is not None
        member = await self._contract.member(invitee)
        if member.term or member.status is not Status.NONE:
            return None
        documents = await trio.to_thread.run_sync(self._documents.documents)
        now, wanted = self._now(), (self._terms.contract, invitee, 0, max_weight)
        for document in (stored for stored in documents.values() if isinstance(stored, Invitation)):
            invite = document.invite
            is_timely = (
                now < min(invite.deadline, invite.expires) and invite.expires <= now + (days + 1) * SECONDS_PER_DAY
            )
            if is_timely and (document.contract, invite.invitee, invite.term, invite.max_weight) == wanted:
                return document
        new = new_invitation(self._terms, member, max_weight=max_weight, days=days, now=self._now())
        new = new.signed(self._key, await self._contract.domain())
        await trio.to_thread.run_sync(self._documents.add, new)
        return new

    async def _exchange_invitations(
        self, issued: IssuedInvitationTicket, holder: Address, signed: list[str]
    ) -> list[Invitation]:
        """Return the invitations to send to a prospective member: its own, or those of all founders if it is a founder
        of the swarm.

        A founder's signatures in `signed` are first added to the stored invitations.
        """
        assert self._contract is not None
        founders, domain = self._terms.founders, await self._contract.domain()
        invitees = founders if holder in founders else (holder,)
        candidates = [await self._get_or_create_invitation(item, issued.days, issued.max_weight) for item in invitees]
        open_ = {item.body: item for item in candidates if item is not None}
        for received in map(Invitation.from_json, signed[: len(open_)] if holder in founders else ()):
            stored, signature = open_.get(received.body), received.by_signer(domain).get(holder)
            if stored is not None and signature is not None and holder not in stored.signers(domain):
                open_[stored.body] = stored.with_signatures([signature])
                await trio.to_thread.run_sync(self._documents.add, open_[stored.body])
                self.changed.set()
        return [*open_.values()]

    # Request handling

    async def answer(self, caller: Address, target: bytes, body: bytes) -> HttpResponse:
        """Answer one HTTP request from the key `caller`, and return the status, headers and body.

        The status is 403 for a refused ticket, 400 for a malformed request, 426 for another protocol number, and 503
        for a local error.
        """
        try:
            if target in (HISTORY_ROUTE, UPLOAD_ROUTE):
                return 200, {}, await self._receive_history(caller, target, body)
            request = _parse_request(target, body)
            if isinstance(request, StandingRequest):
                return 200, {}, json.dumps(asdict(await self._answer_standing(caller, request))).encode()
            if isinstance(request, StepRequest) and (refusal := self._refuse_other_protocol(caller, request)):
                return refusal
            async with self._lock:
                issued = self._authenticate(caller, request.proof)
                self.last_request_times[caller] = trio.current_time()
                if isinstance(request, StepRequest):
                    return 200, {}, (await self._handle_step(issued, caller, request)).encode()
                # Listing the files leaves reference cycles, which would keep the result of the same thread call alive.
                files = await trio.to_thread.run_sync(self._list_files)
                if request.file not in files or request.at > files[request.file][0]:
                    raise ValueError("the offer has no such file or offset")
                return 200, {}, await trio.to_thread.run_sync(self._read_piece, request.file, request.at)
        except TicketRefusal as error:
            return 403, {}, json.dumps(error.args).encode()
        except NotReadyError:
            return 503, {}, b""
        except (ValueError, InvitationRefused, AgreementMissing) as error:
            hint = "Check that you and the inviter use the same version of swarmp2p."
            return 400, {}, json.dumps([f"Could not process the request: {error!s:.100}.", hint]).encode()
        except Exception as error:  # No request may stop this node.
            _log.warning("Could not answer a request from an invited partner: %s", error)
            return 503, {}, b""

    def _refuse_other_protocol(self, caller: Address, request: StepRequest) -> HttpResponse | None:
        """Return the response to a holder with another protocol number. Its ticket is neither bound nor used."""
        protocol = request.protocol
        if protocol is None and request.can_validate:
            protocol = UNNUMBERED_PROTOCOL
        if protocol is None or protocol == PROTOCOL or request.declined:
            return None
        issued = find_presented_ticket(self._tickets.all().values(), caller, request.proof)
        if issued is not None and issued.name not in self._reported_mismatches:
            self._reported_mismatches.add(issued.name)
            if protocol < PROTOCOL:
                self._report(f"{issued.name} must upgrade swarmp2p to join. Its ticket stays valid.")
            else:
                self._report(f"{issued.name} runs a newer swarmp2p, and can join once you have upgraded this node.")
        if request.protocol is None:  # Such a holder prints only this form of refusal.
            raise TicketRefusal(
                f"You must upgrade swarmp2p, because the inviter runs {VERSION} with protocol {PROTOCOL}.",
                "Then try again. The ticket stays valid.",
            )
        return OTHER_PROTOCOL_STATUS, {}, json.dumps(asdict(ProtocolRefusal(PROTOCOL))).encode()

    def _authenticate(self, caller: Address, presented_proof: str) -> IssuedInvitationTicket:
        """Return the invitation ticket whose secret the caller has proved to know. On first use, the ticket is bound to
        the caller's key.
        """
        tickets = self._tickets.all().values()
        issued = find_presented_ticket(tickets, caller, presented_proof)
        if issued is None:
            raise TicketRefusal(
                "This invitation ticket is unknown to the inviter or has been revoked.",
                "Ask the inviter for a new ticket.",
            )
        if issued.address not in (None, caller):
            self._report(
                f"Rejected an attempt to use the invitation ticket for {issued.name} with a second key, 0x{caller.hex()}."
            )
            raise TicketRefusal(
                "This invitation ticket has already been used with a different key.",
                self._SECOND_KEY_HINT,
            )
        if not _is_ticket_unused_and_unexpired(issued):
            raise TicketRefusal(
                f"This invitation ticket has {'already been used' if issued.used else 'expired'}.",
                "Ask the inviter for a new ticket.",
            )
        if issued.address is None:
            if caller == self._key.address or any(ticket.address == caller for ticket in tickets):
                raise TicketRefusal(
                    "Your key already belongs to another member or invited partner of this swarm.",
                    self._SHARED_KEY_HINT,
                )
            with_names(self._names_file, {f"0x{caller.hex()}": issued.name})
            issued = self._tickets.put(replace(issued, holder=caller.hex()), is_update=True)
            self._report(self._describe_arrival(issued.name, caller))
            self.changed.set()
        return issued

    def _describe_arrival(self, name: str, holder: Address) -> str:
        return f"{name} has presented its ticket with the key 0x{holder.hex()}."

    def _record_decline(self, issued: IssuedInvitationTicket, request: StepRequest) -> IssuedInvitationTicket:
        """Record that an invitee declines to join, which also withdraws its signature on the draft manifest, or that it
        approves after all.
        """
        declined = request.declined or (issued.declined and not request.yes)
        if declined != issued.declined and not issued.used:
            issued = self._tickets.put(replace(issued, declined=declined, agreement=None), is_update=True)
            self._report(
                f"{issued.name} has "
                f"{'declined to join the swarm' if declined else 'agreed to join the swarm after previously declining'}."
            )
            self.changed.set()
        return issued

    async def _handle_step(
        self, issued: IssuedInvitationTicket, caller: Address, request: StepRequest
    ) -> MembershipOffer:
        """Store the signatures in a prospective member's request, and return the current offer to join the swarm."""
        issued = self._record_decline(issued, request)
        if self._genesis and request.protocol is None:
            raise TicketRefusal(
                "The members of this swarm run its blockchain together, which a minimal client cannot do.",
                "Join with swarmp2p.",
            )
        names = {f"0x{item.hex()}": name for item, name in read_names(self._names_file).items()}
        files = await trio.to_thread.run_sync(self._list_files)
        offer = MembershipOffer(
            "", issued.name, names, issued.days, issued.max_weight, files, genesis=self._genesis, protocol=PROTOCOL
        )
        return await self._complete_offer(offer, issued, caller, request)

    async def _complete_offer(
        self, offer: MembershipOffer, issued: IssuedInvitationTicket, caller: Address, request: StepRequest
    ) -> MembershipOffer:
        """Add the swarm's terms to an offer, and the invitations if the holder has approved."""
        invitations = await self._exchange_invitations(issued, caller, request.invitations) if request.yes else []
        return replace(offer, terms=render(self._shared_terms()), invitations=[item.to_json() for item in invitations])

    async def _answer_standing(self, caller: Address, request: StandingRequest) -> StandingResponse:
        raise ValueError("the route is unknown")

    async def _receive_history(self, caller: Address, target: bytes, body: bytes) -> bytes:
        raise ValueError("the route is unknown")

    def _shared_terms(self, terms: Manifest | None = None) -> Manifest:
        terms = terms or self._terms
        facts = with_swarm_facts(PeerSettings(), terms.settings)
        return replace(terms, rpc=(*filter(_is_for_all, terms.rpc),), settings=facts)

    def _list_files(self) -> dict[str, tuple[int, str]]:
        """Return the size and digest of each file that ticket holders can download. This runs in a worker thread."""
        return {}

    def _read_piece(self, name: str, offset: int) -> bytes:
        """Read a piece of a file that `_list_files` includes. This runs in a worker thread."""
        raise ValueError("the offer has no such file")


def _parse_request(target: bytes, body: bytes) -> FileRequest | StandingRequest | StepRequest:
    if target == STANDING_ROUTE:
        return parse_ticket_message(StandingRequest, body)
    if target == FILE_DOWNLOAD_ROUTE:
        return parse_ticket_message(FileRequest, body)
    if target == MEMBERSHIP_OFFER_ROUTE:
        return parse_ticket_message(StepRequest, body)
    raise ValueError("the route is unknown")


def _is_ticket_unused_and_unexpired(issued: IssuedInvitationTicket) -> bool:
    """Return whether an invitation ticket is unused and has not expired."""
    return not issued.used and not issued.has_expired


def _is_for_all(url: str) -> bool:
    """Return whether an RPC URL may be given to partners, because it has no secret and is not a loopback address."""
    return not url_contains_secret(url) and not is_loopback_url(url)
