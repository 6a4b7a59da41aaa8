"""The inviter's side of tickets: the record of issued tickets, and the server that answers their holders.

Requests are JSON POSTs over the TLS connection that identifies the caller's key. Each one has a `"proof"` field with
the result of `ticket_possession_hmac`, which shows that the caller holds a ticket.

`/ticket/step` takes `{"yes": false, "agreement": …, "invitations": […]}`, which says whether the partner has approved
and what it has signed, and returns an `MembershipOffer`. With `"declined": true`, the partner says that it will not
take part.

`/ticket/file` takes `{"file": "program", "at": 0}` and returns the next bytes of the packed training script, the first
model, the purpose document or the list of parties.

The holder of a device ticket sends one step with `"yes": true`, and is offered no files.

The order of requests does not matter, and all progress is stored in the home directory, so either side may be killed at
any time.
"""

import hashlib
import json
import logging
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import KW_ONLY, asdict, dataclass, replace
from functools import cached_property
from pathlib import Path

import trio

from swarmp2p.common.home import INVITATIONS_AND_BALLOTS_FOLDER
from swarmp2p.common.identity import Key
from swarmp2p.common.project_dir import (
    INITIAL_MODEL_FILE,
    MANIFEST_FILE,
    TRAINING_SCRIPT_DIR,
    ProjectDir,
    save_command_state,
)
from swarmp2p.common.urls import is_loopback_url, url_contains_secret
from swarmp2p.control.chain.interface import Control
from swarmp2p.control.terms.document_store import BallotAndInvitationStore
from swarmp2p.control.terms.founder_agreement import Agreement, founders_yet_to_sign, manifest_with_founder_signatures
from swarmp2p.control.terms.invitation import Invitation, new_invitation, require_enough_inviter_signatures
from swarmp2p.control.terms.manifest import SECONDS_PER_DAY, Manifest
from swarmp2p.control.terms.manifest_file import render
from swarmp2p.core.config import Knobs
from swarmp2p.core.errors import AgreementMissing, ConfigError, InvitationRefused
from swarmp2p.core.types import Address, Digest, Status
from swarmp2p.dataplane.relay.rpc_proxy import HttpResponse
from swarmp2p.dataplane.relay.server import ConnectionAndRpcRelay
from swarmp2p.project.invitation_ticket import (
    address_set_fingerprint,
)
from swarmp2p.project.issued_tickets import TICKETS_DIR, IssuedTicket, find_presented_ticket, read_issued_tickets
from swarmp2p.project.node_settings import NodeSettings
from swarmp2p.project.party_contacts import MEMBER_CONTACTS_FILE
from swarmp2p.project.program_versions import TrainingScriptStore
from swarmp2p.project.ticket_messages import (
    FILE_DOWNLOAD_CHUNK_BYTES,
    FILE_DOWNLOAD_ROUTE,
    MEMBER_NAME_PATTERN,
    MEMBERSHIP_OFFER_ROUTE,
    FileRequest,
    MembershipOffer,
    StepRequest,
    parse_ticket_message,
)
from swarmp2p.reporting.member_names import names_file, read_names, with_names
from swarmp2p.sandbox.dry_run import placeholder_founder_address, strip_derived_manifest_fields

_log = logging.getLogger(__name__)

SWARM_PURPOSE_FILE_STEM = "purpose"
"""The stem of the swarm's optional purpose document in a home directory."""
MAX_SWARM_PURPOSE_FILE_BYTES = 32 * 2**20
"""The size limit for the document that states a swarm's purpose."""


def require_valid_member_name(name: str) -> str:
    """Return `name`, or raise `ConfigError` if it is not a valid member name."""
    if not MEMBER_NAME_PATTERN.fullmatch(name):
        raise ConfigError(
            f"Invalid member name: {name!r}.",
            "Use 1 to 40 letters, digits, underscores, dots or dashes, and do not start with a dot or a dash.",
        )
    return name


@dataclass(frozen=True, slots=True)
class IssuedInvitationTicket(IssuedTicket):
    """The inviter's record of one invitation ticket.

    Its holder may become a swarm member for `days` days, with an aggregation weight of at most `max_weight`.
    """

    days: float
    max_weight: int
    _: KW_ONLY
    holder: str = ""
    """The hexadecimal address of the first key that presented the ticket, or an empty string."""
    agreement: tuple[str, str] | None = None
    """The CID of the terms that the holder has signed as a founder, and its signature."""
    used: bool = False
    """Whether the holder has become a member."""
    declined: bool = False
    """Whether its holder has said that it will not take part. A later approval withdraws that."""

    @property
    def address(self) -> Address | None:
        """The Ethereum address of the invitation ticket's holder, or None if no key has presented the ticket yet."""
        return bytes.fromhex(self.holder) or None


class TicketStore:
    """The invitation tickets that a member has issued to prospective members, stored as one file each in its home
    directory.
    """

    def __init__(self, home: Path) -> None:
        self._folder = home / TICKETS_DIR

    def all(self) -> dict[str, IssuedInvitationTicket]:
        """Return all issued invitation tickets, keyed by the invitee's name."""
        return read_issued_tickets(self._folder, IssuedInvitationTicket)

    def put(self, issued: IssuedInvitationTicket) -> IssuedInvitationTicket:
        """Store an invitation ticket, replacing any for the same invitee name, and return it."""
        save_command_state(self._folder / f"{require_valid_member_name(issued.name)}.json", asdict(issued))
        return issued

    def remove(self, name: str) -> None:
        """Revoke the invitation ticket of the invitee `name`, if there is one."""
        (self._folder / f"{name}.json").unlink(missing_ok=True)


class _RequestRefused(Exception):
    """An error that refuses a partner's request. Its two arguments, the problem and a hint, are sent to the partner."""


class TicketServer:
    """The server through which the holders of one member's invitation tickets download the swarm's files and obtain
    invitations.

    Args:
        folder: The project directory.
        home: The member's home directory.
        key: The member's key.
        terms: The manifest of a founded swarm, or a completed draft of it whose founders are `key` and placeholders for
            `founders`.
        report: Prints a progress message.
        founders: The names of the other founders, if the swarm is not founded yet.
        for_devices: Whether the tickets are for the devices of a fleet, which download no files.
    """

    def __init__(
        self,
        folder: ProjectDir,
        home: Path,
        key: Key,
        terms: Manifest,
        report: Callable[[str], None],
        founders: Iterable[str] = (),
        *,
        for_devices: bool = False,
    ) -> None:
        self._folder, self._home, self._key, self._terms, self._report = folder, home, key, terms, report
        self._founders, self._for_devices = [*founders], for_devices
        self._tickets, self._documents, self._programs = (
            TicketStore(home),
            BallotAndInvitationStore(home / INVITATIONS_AND_BALLOTS_FOLDER),
            TrainingScriptStore(home),
        )
        self._genesis = NodeSettings.load(home).genesis or None
        self._contract: Control | None = None
        self._now: Callable[[], float] = float
        self._packed_program: tuple[Digest, bytes] = b"", b""
        self._lock = trio.Lock()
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
        if self._genesis and relay.rpc_proxy is not None:  # A forwarded transaction counts toward this site's quota.
            relay.rpc_proxy.may_transact = self._holds_open_ticket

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
                self._tickets.put(replace(issued, used=True))
                self._report(f"{issued.name} has joined the swarm.")

    # Before the founding

    def current_draft(self) -> Manifest:
        """Return the draft of the swarm's manifest, with the address of each founder who has contacted this server and
        placeholders for the rest.
        """
        tickets = self._tickets.all()
        others = [
            tickets[name].address or placeholder_founder_address(position)
            for position, name in enumerate(self._founders, 1)
        ]
        return replace(self._terms, founders=(self._key.address, *others))

    def agreements(self) -> dict[str, Agreement | None]:
        """Return each other founder's signature on the current draft of the swarm's manifest, by name, or None for one
        who has not signed it.
        """
        tickets, cid = self._tickets.all(), str(self.current_draft().cid)
        signed = {name: tickets[name].agreement or ("", "") for name in self._founders}
        return {
            name: Agreement(cid, bytes.fromhex(agreement[1])) if agreement[0] == cid else None
            for name, agreement in signed.items()
        }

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

    async def own_invitation(self, days: float, max_weight: int) -> Invitation | None:
        """Return the invitation of the founder who runs this server, or None until enough founders have signed it."""
        assert self._contract is not None
        domain, view = await self._contract.domain(), await self._contract.state()
        async with self._lock:
            invitation = await self._get_or_create_invitation(self._key.address, days, max_weight)
        with suppress(InvitationRefused):
            if invitation is not None and require_enough_inviter_signatures(
                invitation, domain, self._terms.config(), view, self._now()
            ):
                return invitation
        return None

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

        The status is 403 for a refused ticket, 400 for a malformed request, and 503 for a local error.
        """
        try:
            request = _parse_request(target, body)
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
        except _RequestRefused as refusal:
            return 403, {}, json.dumps(refusal.args).encode()
        except (ValueError, InvitationRefused, AgreementMissing) as error:
            hint = "Check that you and the inviter use the same version of swarmp2p."
            return 400, {}, json.dumps([f"Could not process the request: {error!s:.100}.", hint]).encode()
        except Exception as error:  # No request may stop this node.
            _log.warning("Could not answer a request from an invited partner: %s", error)
            return 503, {}, b""

    def _authenticate(self, caller: Address, presented_proof: str) -> IssuedInvitationTicket:
        """Return the invitation ticket whose secret the caller has proved to know. On first use, the ticket is bound to
        the caller's key.
        """
        tickets = self._tickets.all().values()
        issued = find_presented_ticket(tickets, caller, presented_proof)
        if issued is None:
            raise _RequestRefused(
                "This invitation ticket is unknown to the inviter or has been revoked.",
                "Ask the inviter for a new ticket.",
            )
        if issued.address not in (None, caller):
            self._report(
                f"Rejected an attempt to use the invitation ticket for {issued.name} with a second key, 0x{caller.hex()}."
            )
            raise _RequestRefused(
                "This invitation ticket has already been used with a different key.",
                "Each device needs its own ticket. If none of your devices has used this one, notify the founder."
                if self._for_devices
                else "Run the command in the folder where you first used the ticket. If nobody at your site has used "
                "it, notify the inviter.",
            )
        if not _is_ticket_unused_and_unexpired(issued):
            raise _RequestRefused(
                f"This invitation ticket has {'already been used' if issued.used else 'expired'}.",
                "Ask the inviter for a new ticket.",
            )
        if issued.address is None:
            if caller == self._key.address or any(ticket.address == caller for ticket in tickets):
                raise _RequestRefused(
                    "Your key already belongs to another member or invited partner of this swarm.",
                    "Use a separate project folder for each member, so that each has its own key.",
                )
            with_names(names_file(self._folder / MANIFEST_FILE), {f"0x{caller.hex()}": issued.name})
            issued = self._tickets.put(replace(issued, holder=caller.hex()))
            self._report(
                f"{issued.name} has presented its ticket with the key 0x{caller.hex()}."
                if self._for_devices
                else f"{issued.name} has connected with their invitation ticket. Verify this key fingerprint with "
                f"them by phone: {address_set_fingerprint(self._key.address, caller)}"
            )
            self.changed.set()
        return issued

    def _record_decline(self, issued: IssuedInvitationTicket, request: StepRequest) -> IssuedInvitationTicket:
        """Record that an invitee declines to join, which also withdraws its signature on the draft manifest, or that it
        approves after all.
        """
        declined = request.declined or (issued.declined and not request.yes)
        if declined != issued.declined:
            issued = self._tickets.put(replace(issued, declined=declined, agreement=None))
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
        if self._genesis and not request.can_validate:
            raise _RequestRefused("The members of this swarm run its blockchain together.", "Upgrade swarmp2p.")
        names = {f"0x{item.hex()}": name for item, name in read_names(names_file(self._folder / MANIFEST_FILE)).items()}
        files, change = await trio.to_thread.run_sync(self._list_files), self._programs.read_state().active_change
        offer = MembershipOffer(
            "", issued.name, names, issued.days, issued.max_weight, files, change.to_json() if change else None,
            genesis=self._genesis,
        )  # fmt: skip
        shared_terms = replace(self._terms, rpc=(*filter(_is_for_all, self._terms.rpc),), knobs=Knobs())
        if self._terms.founded:
            invitations = await self._exchange_invitations(issued, caller, request.invitations) if request.yes else []
            return replace(offer, terms=render(shared_terms), invitations=[item.to_json() for item in invitations])
        draft = self.current_draft()
        cid, signature = request.agreement or ("", "")
        if cid == str(draft.cid) and issued.name in self._founders and self.agreements()[issued.name] is None:
            signed_draft = manifest_with_founder_signatures(draft, [Agreement(cid, bytes.fromhex(signature))])
            if caller in founders_yet_to_sign(signed_draft):
                raise ValueError("`agreement` is signed by another founder")
            self._tickets.put(replace(issued, agreement=(cid, signature)))
            self._report(f"{issued.name} has approved the swarm settings.")
            self.changed.set()
        names |= {f"0x{item.hex()}": name for item, name in zip(draft.founders[1:], self._founders, strict=True)}
        pending_names = [name for name, signed in self.agreements().items() if signed is None]
        return replace(
            offer,
            terms=render(strip_derived_manifest_fields(replace(shared_terms, founders=draft.founders))),
            waits_for=pending_names,
        )

    def _list_files(self) -> dict[str, tuple[int, str]]:
        if self._for_devices:
            return {}
        digest = self._programs.active_digest(self._terms)
        if self._packed_program[0] != digest:
            program = self._programs.get(digest)
            if program is None:
                raise ConfigError(
                    f"The stored training script in {self._programs.path(digest)} is missing or corrupted.",
                    "Restart the node to restore it from the project folder.",
                )
            self._packed_program = digest, program.to_bytes()
        files = {"program": (len(self._packed_program[1]), digest.hex()), **self._static_files}
        if (
            parties := self._folder / MEMBER_CONTACTS_FILE
        ).is_file():  # It may be edited at any time, to add a later partner.
            files[MEMBER_CONTACTS_FILE] = parties.stat().st_size, file_digest(parties)
        return files

    @cached_property
    def _static_files(self) -> dict[str, tuple[int, str]]:
        """The size and digest, by name, of each file that invitees can download and that never changes."""
        documents = {
            f"{SWARM_PURPOSE_FILE_STEM}{path.suffix}": path for path in self._home.glob(f"{SWARM_PURPOSE_FILE_STEM}*")
        }
        paths = {"model": self._folder / INITIAL_MODEL_FILE} | documents
        return {name: (path.stat().st_size, file_digest(path)) for name, path in paths.items()}

    def _read_piece(self, name: str, offset: int) -> bytes:
        """Read a piece of a file. The caller must have checked that `_list_files` includes `name`."""
        if name == TRAINING_SCRIPT_DIR:
            return self._packed_program[1][offset : offset + FILE_DOWNLOAD_CHUNK_BYTES]
        in_folder = {
            "model": self._folder / INITIAL_MODEL_FILE,
            MEMBER_CONTACTS_FILE: self._folder / MEMBER_CONTACTS_FILE,
        }
        with in_folder.get(name, self._home / name).open("rb") as file:
            file.seek(offset)
            return file.read(FILE_DOWNLOAD_CHUNK_BYTES)


def _parse_request(target: bytes, body: bytes) -> FileRequest | StepRequest:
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


def find_swarm_purpose_file(home: Path) -> str | None:
    """Return the path of the swarm's purpose document in a home directory, or None if there is none."""
    return next(map(str, home.glob(f"{SWARM_PURPOSE_FILE_STEM}*")), None)


def file_digest(path: Path) -> str:
    """Return the SHA-256 digest of a file in hexadecimal."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
