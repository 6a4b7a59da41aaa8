"""The ticket server of a project, which also offers the training script and the other files that a partner reviews."""

import hashlib
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cached_property
from pathlib import Path

from swarmp2p.common.file_names import INITIAL_MODEL_FILE, MANIFEST_FILE, TRAINING_SCRIPT_DIR
from swarmp2p.common.identity import Key
from swarmp2p.control.terms.invitation import Invitation, require_enough_inviter_signatures
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.manifest_file import render
from swarmp2p.core.errors import ConfigError, InvitationRefused
from swarmp2p.core.types import Address, Digest
from swarmp2p.dataplane.relay.server import ConnectionAndRpcRelay
from swarmp2p.peer.hosting.founding_session import FoundingSession
from swarmp2p.peer.hosting.home_description import describe_home
from swarmp2p.peer.hosting.invitation_ticket import (
    address_set_fingerprint,
)
from swarmp2p.peer.hosting.ticket_messages import (
    FILE_DOWNLOAD_CHUNK_BYTES,
    MembershipOffer,
    StepRequest,
)
from swarmp2p.peer.hosting.ticket_store import IssuedInvitationTicket
from swarmp2p.programs.project_dir import ProjectDir
from swarmp2p.project.program_versions import TrainingScriptStore
from swarmp2p.project.reviews.party_contacts import MEMBER_CONTACTS_FILE
from swarmp2p.project.reviews.training_data import ANSWER_DESCRIPTIONS
from swarmp2p.sandbox.dry_run import placeholder_founder_address, strip_derived_manifest_fields

SWARM_PURPOSE_FILE_STEM = "purpose"
"""The stem of the swarm's optional purpose document in a home directory."""
MAX_SWARM_PURPOSE_FILE_BYTES = 32 * 2**20
"""The size limit for the document that states a swarm's purpose."""


class PartnerTicketServer(FoundingSession):
    """A ticket server for partners who review a project's files, before or after the swarm is founded.

    Args:
        folder: The project directory.
        home: The member's home directory.
        key: The member's key.
        terms: The manifest of a founded swarm, or a completed draft of it whose founders are `key` and placeholders for
            `founders`.
        report: Prints a progress message.
        founders: The names of the other founders, if the swarm is not founded yet.
    """

    _SECOND_KEY_HINT = (
        "Run the command in the folder where you first used the ticket. If nobody at your site has used it, notify "
        "the inviter."
    )
    _SHARED_KEY_HINT = "Use a separate project folder for each member, so that each has its own key."

    def __init__(
        self,
        folder: ProjectDir,
        home: Path,
        key: Key,
        terms: Manifest,
        report: Callable[[str], None],
        founders: Sequence[str] = (),
    ) -> None:
        super().__init__(folder / MANIFEST_FILE, home, key, terms, report, founders)
        self._folder = folder
        self._programs = TrainingScriptStore(home)
        self._packed_program: tuple[Digest, bytes] = b"", b""
        self._answers: dict[str, str] = {}
        if terms.founded and describe_home(home, folder / MANIFEST_FILE).has_listed_seats:
            self._genesis = None  # After a move, a newcomer has no seat, and reads the chain through this site.

    def attach(self, relay: ConnectionAndRpcRelay) -> None:
        super().attach(relay)
        if self._genesis and relay.rpc_proxy is not None:  # A forwarded transaction counts toward this site's quota.
            relay.rpc_proxy.may_transact = self._holds_open_ticket

    def current_draft(self) -> Manifest:
        """Return the draft of the swarm's manifest, with the address of each founder who has contacted this server and
        placeholders for the rest.
        """
        tickets = self._tickets.all()
        others = [
            tickets[name].address or placeholder_founder_address(position)
            for position, name in enumerate(self._cofounders, 1)
        ]
        return replace(self._terms, founders=(self._key.address, *others))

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

    def _describe_arrival(self, name: str, holder: Address) -> str:
        return (
            f"{name} has connected with their invitation ticket. Verify this key fingerprint with them by phone: "
            f"{address_set_fingerprint(self._key.address, holder)}"
        )

    async def _complete_offer(
        self, offer: MembershipOffer, issued: IssuedInvitationTicket, caller: Address, request: StepRequest
    ) -> MembershipOffer:
        if (answer := ANSWER_DESCRIPTIONS.get(request.table_answer)) and self._answers.get(issued.name) != answer:
            self._answers[issued.name] = answer
            self._report(f"{issued.name} {answer}")
            certain = self._terms.initial_members - [*self._answers.values()].count(ANSWER_DESCRIPTIONS["stays_out"])
            if self._terms.masked and not self._terms.founded and certain < self._terms.f + 2:
                self._report(
                    "Too few sites may train for masks to hide them. The others will then be asked for consent."
                )
        if change := self._programs.read_state().active_change:
            offer = replace(offer, change=change.to_json())
        if self._terms.founded:
            return await super()._complete_offer(offer, issued, caller, request)
        draft = self.current_draft()
        self._record_agreement(draft, caller, request)
        names = dict(zip(draft.founders[1:], self._cofounders, strict=True))
        agreements = self.read_agreements(draft)
        return replace(
            offer,
            terms=render(strip_derived_manifest_fields(replace(self._shared_terms(), founders=draft.founders))),
            names=offer.names | {f"0x{key.hex()}": name for key, name in names.items()},
            waits_for=[name for key, name in names.items() if key not in agreements],
        )

    def _list_files(self) -> dict[str, tuple[int, str]]:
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
        paths = {"model": find_first_model(self._folder, self._home)} | documents
        return {name: (path.stat().st_size, file_digest(path)) for name, path in paths.items()}

    def _read_piece(self, name: str, offset: int) -> bytes:
        """Read a piece of a file. The caller must have checked that `_list_files` includes `name`."""
        if name == TRAINING_SCRIPT_DIR:
            return self._packed_program[1][offset : offset + FILE_DOWNLOAD_CHUNK_BYTES]
        in_folder = {
            "model": find_first_model(self._folder, self._home),
            MEMBER_CONTACTS_FILE: self._folder / MEMBER_CONTACTS_FILE,
        }
        with in_folder.get(name, self._home / name).open("rb") as file:
            file.seek(offset)
            return file.read(FILE_DOWNLOAD_CHUNK_BYTES)


def find_first_model(folder: ProjectDir, home: Path) -> Path:
    """Return the file of the present contract's initial model. That of a later contract is in the home."""
    return later if (later := home / INITIAL_MODEL_FILE).exists() else folder / INITIAL_MODEL_FILE


def find_swarm_purpose_file(home: Path) -> str | None:
    """Return the path of the swarm's purpose document in a home directory, or None if there is none."""
    return next(map(str, home.glob(f"{SWARM_PURPOSE_FILE_STEM}*")), None)


def file_digest(path: Path) -> str:
    """Return the SHA-256 digest of a file in hexadecimal."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
