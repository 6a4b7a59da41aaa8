"""Downloading and verifying what a ticket's sender proposes. Nothing reaches the member's folder before it is verified."""

import hashlib
import math
import re
import shutil
from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import dataclass, replace
from pathlib import Path

import trio

from swarmp2p.common.file_names import DRAFT_MANIFEST_FILE, INITIAL_MODEL_FILE, MANIFEST_FILE, TRAINING_SCRIPT_DIR
from swarmp2p.common.files import open_atomic_write, write_file_readable_by_others
from swarmp2p.common.identity import parse_address
from swarmp2p.common.member_names import MAX_NAME_LENGTH
from swarmp2p.common.urls import url_contains_secret
from swarmp2p.control.admin.founding import (
    check_genesis_model_file,
    complete_draft_manifest,
    terms_of_participation_cid,
)
from swarmp2p.control.terms.founder_agreement import require_all_founders_signed
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.manifest_file import parse_manifest, render
from swarmp2p.control.terms.program_bundle import (
    MAX_SERIALIZED_BUNDLE_BYTES,
    TrainingScriptBundle,
    TrainingScriptChangeProposal,
)
from swarmp2p.control.validator.program import Genesis, require_program
from swarmp2p.core.errors import ConfigError
from swarmp2p.core.types import Address
from swarmp2p.peer.hosting.invitation_ticket import InvitationTicket
from swarmp2p.peer.hosting.offered_terms import (
    CONTACT_INVITER_HINT,
    OFFERED_TERMS_NAME,
    OfferedTermsParser,
    require_swarm_on_chain,
)
from swarmp2p.peer.hosting.ticket_messages import MAX_MEMBER_AGGREGATION_WEIGHT, MAX_MEMBERSHIP_DAYS, MembershipOffer
from swarmp2p.programs.project_dir import COMPLIANCE_REVIEW_ARCHIVE_DIR, ProjectDir
from swarmp2p.project.founding.partner_ticket_server import (
    MAX_SWARM_PURPOSE_FILE_BYTES,
    SWARM_PURPOSE_FILE_STEM,
    file_digest,
)
from swarmp2p.project.program_versions import TrainingScriptStore, back_up_edited_training_script
from swarmp2p.project.reviews.document import MembershipConditions
from swarmp2p.project.reviews.party_contacts import MAX_MEMBER_CONTACTS_FILE_BYTES, MEMBER_CONTACTS_FILE
from swarmp2p.sandbox.dry_run import placeholder_founder_address, strip_derived_manifest_fields

INITIAL_MODEL_FILE_KEY = "model"
"""The name of the first model in `MembershipOffer.files`."""
MAX_NAMED_MEMBERS_PER_OFFER = 1024
_SWARM_PURPOSE_FILE_NAME_PATTERN = re.compile(rf"{SWARM_PURPOSE_FILE_STEM}(\.\w{{1,8}})?")
_DOWNLOAD_STAGING_DIR = Path(COMPLIANCE_REVIEW_ARCHIVE_DIR, ".download")

FileChunkReader = Callable[[str, int], Awaitable[bytes]]
"""A function that returns the next bytes of an offered file, given its name and an offset."""


@dataclass(frozen=True, slots=True)
class VerifiedMembershipProposal:
    """A proposal to join a swarm, whose files have been downloaded from the inviting member and verified.

    Attributes:
        offer: The inviter's response.
        terms: The swarm's configuration as it follows from the downloaded files, with this site's own settings.
        program: The training script.
        files: The current location of each other file, by its name in the project directory.
        names: The members' names.
        own_address: This site's address.
        inviter: The address of the member who sent the invitation ticket.
    """

    offer: MembershipOffer
    terms: Manifest
    program: TrainingScriptBundle
    files: Mapping[str, Path]
    names: Mapping[Address, str]
    own_address: Address
    inviter: Address

    def other_founders(self) -> set[int]:
        """Return the indices, in the swarm's list of founding parties, of all founders except this site and its inviter."""
        return {
            position
            for position, founder in enumerate(self.terms.founders)
            if founder not in (self.own_address, self.inviter)
        }

    def pending_founders(self) -> set[int]:
        """Return the indices, in the swarm's list of founding parties, of those whose keys the inviter does not know
        yet.
        """
        return {
            position
            for position, founder in enumerate(self.terms.founders)
            if founder == placeholder_founder_address(position)
        }

    def _placeholders(self, pending: Collection[int]) -> dict[Address, Address]:
        return {
            self.terms.founders[position]: placeholder_founder_address(position)
            for position in self.other_founders() & {*pending}
        }

    def terms_with_placeholders(self, pending: Collection[int]) -> Manifest:
        """Return the proposed swarm configuration, with placeholder addresses for the other founders at the indices
        `pending`.
        """
        placeholders = self._placeholders(pending)
        return replace(
            self.terms, founders=tuple(placeholders.get(founder, founder) for founder in self.terms.founders)
        )

    def membership(self, pending: Collection[int]) -> MembershipConditions:
        """Return the conditions that this site's operator reviews before joining the swarm.

        The addresses of the founders at the indices `pending` are replaced by placeholders.
        """
        terms, text = self.terms_with_placeholders(pending), self.offer.terms
        for address, placeholder in self._placeholders(pending).items():
            text = text.replace(address.hex(), placeholder.hex())
        names = {
            masked: self.names.get(real, "unnamed")
            for real, masked in zip(self.terms.founders, terms.founders, strict=True)
        }
        received = {"terms": hashlib.sha256(text.encode(errors="surrogatepass")).hexdigest()}
        received |= {
            name: self.offer.files[INITIAL_MODEL_FILE_KEY if name == INITIAL_MODEL_FILE else name][1]
            for name in self.files
        }
        return MembershipConditions(
            terms,
            self.program,
            self.files[INITIAL_MODEL_FILE],
            {**self.names, **names} if terms.founded else names,
            self.own_address,
            self.offer.days,
            self.offer.max_weight,
            self.inviter,
            _find_swarm_purpose_document(self.files),
            self.files.get(MEMBER_CONTACTS_FILE),
            received,
        )

    def is_installed(self, folder: ProjectDir) -> bool:
        """Return whether the project directory already has exactly this proposal's swarm configuration and files."""
        file = folder / (MANIFEST_FILE if self.terms.founded else DRAFT_MANIFEST_FILE)
        if any(path.parent != folder.path for path in self.files.values()) or not file.exists():
            return False
        try:
            program = TrainingScriptBundle.read(folder / TRAINING_SCRIPT_DIR, self.program.digest)
            installed, proposed = (
                parse_manifest(text) for text in (file.read_text(encoding="utf-8"), self._terms_text())
            )
        except (ConfigError, UnicodeError):
            return False
        return program == self.program and installed == replace(proposed, founders=self._founders_known_to(installed))

    def _founders_known_to(self, earlier: Manifest) -> tuple[Address, ...]:
        return self.terms_with_placeholders(
            [
                position
                for position, founder in enumerate(earlier.founders)
                if founder == placeholder_founder_address(position)
            ]
        ).founders

    def _terms_text(self) -> str:
        terms = replace(self.terms, rpc=tuple(url for url in self.terms.rpc if not url_contains_secret(url)))
        return render(terms if terms.founded else strip_derived_manifest_fields(terms))

    def install(self, folder: ProjectDir, home: Path) -> "VerifiedMembershipProposal":
        """Put the proposed swarm configuration and its files into the project directory, replacing those of an earlier
        proposal.

        Returns:
            A copy of this proposal whose `files` are at their new locations.
        """
        programs, files = TrainingScriptStore(home), {name: folder / name for name in self.files}
        for name, path in self.files.items():
            if path != files[name]:
                path.replace(files[name])
        for stale in home.glob(f"{SWARM_PURPOSE_FILE_STEM}*"):
            stale.unlink()
            if stale.name not in files:
                (folder / stale.name).unlink(missing_ok=True)
        if MEMBER_CONTACTS_FILE not in files:
            (folder / MEMBER_CONTACTS_FILE).unlink(missing_ok=True)
        if (document := _find_swarm_purpose_document(files)) is not None:
            shutil.copyfile(document, home / document.name)
        programs.keep(self.program)
        back_up_edited_training_script(folder, lambda digest: programs.get(digest) is not None)
        programs.install(folder, self.program.digest)
        write_file_readable_by_others(
            folder / (MANIFEST_FILE if self.terms.founded else DRAFT_MANIFEST_FILE), self._terms_text()
        )
        shutil.rmtree(folder.path / _DOWNLOAD_STAGING_DIR, ignore_errors=True)
        return replace(self, files=files)


class MembershipProposalDownloader:
    """A downloader that fetches and verifies the files of an inviting member's offer to join a swarm.

    Args:
        folder: The member's project directory.
        home: The member's home directory.
        ticket: The invitation ticket that the site holds.
        own_address: This site's address.
        rpc: The RPC endpoints of the blockchain nodes that this site has chosen itself.
        read_piece: Downloads part of a file.
    """

    def __init__(
        self,
        folder: ProjectDir,
        home: Path,
        ticket: InvitationTicket,
        own_address: Address,
        rpc: tuple[str, ...],
        read_piece: FileChunkReader,
    ) -> None:
        self._folder, self._programs, self._ticket, self._own_address = (
            folder,
            TrainingScriptStore(home),
            ticket,
            own_address,
        )
        self._terms_parser, self._read_piece = OfferedTermsParser(ticket, rpc), read_piece

    async def read(
        self, offer: MembershipOffer, previous: VerifiedMembershipProposal | None = None
    ) -> VerifiedMembershipProposal:
        """Download and verify the files of an offer to join a swarm, reusing those that the earlier proposal `previous`
        already has.

        Raises:
            ConfigError: The offer exceeds a limit or contradicts itself.
        """
        names = _validated_member_names(offer) | {self._own_address: offer.you}
        if previous is None or previous.offer.files != offer.files:
            wanted = _validated_offer_file_names(offer)
            files = {
                name: await self._download(offered, name, *offer.files[offered]) for name, offered in wanted.items()
            }
            program = await self._download_program(*offer.files[TRAINING_SCRIPT_DIR])
        elif all(getattr(previous.offer, name) == getattr(offer, name) for name in ("terms", "change", "genesis")):
            return replace(previous, offer=offer, names=names)
        else:
            files, program = dict(previous.files), previous.program
        terms = await trio.to_thread.run_sync(self._verified_terms, offer, program, files)
        if offer.genesis:
            require_swarm_on_chain(terms, Genesis.parse(offer.genesis))
            require_program()
        return VerifiedMembershipProposal(offer, terms, program, files, names, self._own_address, self._ticket.address)

    async def _download(self, offered: str, name: str, size: int, digest: str) -> Path:
        staged = self._folder.path / _DOWNLOAD_STAGING_DIR / name
        for path in (self._folder / name, staged):
            if path.is_file() and await trio.to_thread.run_sync(file_digest, path) == digest:
                return path
        if size > (limit := shutil.disk_usage(self._folder.path).free // 2):
            raise ConfigError(
                f"Not enough disk space to download {name} ({size:,} bytes). A download may use at most "
                f"{limit:,} bytes, which is half of the free space.",
                "Free some disk space, or choose a folder on another disk with --folder.",
            )
        staged.parent.mkdir(parents=True, exist_ok=True)
        with open_atomic_write(staged, temporary=staged.with_name(f".{name}.part"), mode=0o666) as file:
            await self._copy(offered, size, file.write)
        if await trio.to_thread.run_sync(file_digest, staged) != digest:
            raise _file_changed_during_download_error(name)
        return staged

    async def _download_program(self, size: int, digest: str) -> TrainingScriptBundle:
        program = self._programs.get(bytes.fromhex(digest))
        if program is None:
            packed = bytearray()
            await self._copy(TRAINING_SCRIPT_DIR, size, packed.extend)
            program = TrainingScriptBundle.from_bytes(bytes(packed), bytes.fromhex(digest))
        return program

    async def _copy(self, name: str, size: int, write: Callable[[bytes], object]) -> None:
        offset = 0
        while offset < size:
            piece = await self._read_piece(name, offset)
            if not piece or offset + len(piece) > size:
                raise _file_changed_during_download_error(name)
            offset += len(piece)
            write(piece)

    def _verified_terms(
        self, offer: MembershipOffer, program: TrainingScriptBundle, files: Mapping[str, Path]
    ) -> Manifest:
        terms = self._terms_parser.parse(offer.terms)
        if terms.founded:
            require_all_founders_signed(terms, OFFERED_TERMS_NAME)
            check_genesis_model_file(terms, files[INITIAL_MODEL_FILE])
            change = None if offer.change is None else TrainingScriptChangeProposal.from_json(offer.change)
            if (change.body.files if change else terms.program and terms.program.raw_digest) != program.digest:
                raise ConfigError(
                    "The training script from the inviter does not match the hash in the swarm manifest.",
                    CONTACT_INVITER_HINT,
                )
        elif not terms.purpose or offer.change is not None:
            raise ConfigError(
                "The inviter's draft swarm manifest is invalid: it has no `purpose`, or it comes with a "
                "training script change, which only an existing swarm can have.",
                CONTACT_INVITER_HINT,
            )
        elif not {self._own_address, self._ticket.address} <= {*terms.founders}:
            raise ConfigError(
                "The draft swarm manifest from the inviter does not list both you and the inviter as founders.",
                CONTACT_INVITER_HINT,
            )
        else:
            terms = replace(complete_draft_manifest(terms, files[INITIAL_MODEL_FILE]), program=program.cid)
        if (document := _find_swarm_purpose_document(files)) is not None and str(
            terms_of_participation_cid(document)
        ) != terms.purpose:
            raise ConfigError(
                f"The downloaded document {document.name} does not match the hash in the swarm manifest.",
                CONTACT_INVITER_HINT,
            )
        return terms


def _validated_offer_file_names(offer: MembershipOffer) -> dict[str, str]:
    """Map the local name of each file to download to its name in the inviter's offer. Raise ConfigError if the offer
    exceeds a limit.
    """
    documents = [*filter(_SWARM_PURPOSE_FILE_NAME_PATTERN.fullmatch, offer.files)]
    if len(documents) > 1:
        raise ConfigError(
            f"The inviter offered {len(documents)} documents that state the swarm's purpose, but only one is allowed.",
            CONTACT_INVITER_HINT,
        )
    limits = {TRAINING_SCRIPT_DIR: MAX_SERIALIZED_BUNDLE_BYTES, INITIAL_MODEL_FILE_KEY: math.inf} | dict.fromkeys(
        documents, MAX_SWARM_PURPOSE_FILE_BYTES
    )
    limits |= {MEMBER_CONTACTS_FILE: MAX_MEMBER_CONTACTS_FILE_BYTES} if MEMBER_CONTACTS_FILE in offer.files else {}
    for name, limit in limits.items():
        size, digest = offer.files[name]
        if size < 0 or not re.fullmatch("[0-9a-f]{64}", digest):
            raise ConfigError(f"The inviter sent an invalid size or hash for the file {name}.", CONTACT_INVITER_HINT)
        if size > limit:
            raise ConfigError(
                f"The inviter's file {name} is too large: {size:,} bytes (limit: {limit:,} bytes).",
                CONTACT_INVITER_HINT,
            )
    return {
        INITIAL_MODEL_FILE if name == INITIAL_MODEL_FILE_KEY else name: name
        for name in limits
        if name != TRAINING_SCRIPT_DIR
    }


def _validated_member_names(offer: MembershipOffer) -> dict[Address, str]:
    """Return the member names in an inviter's offer.

    Raise ConfigError if the names, the membership's duration or its aggregation weight are out of range.
    """
    if not (0 < offer.days <= MAX_MEMBERSHIP_DAYS and 0 <= offer.max_weight <= MAX_MEMBER_AGGREGATION_WEIGHT):
        raise ConfigError(
            "The inviter sent an invalid membership duration or maximum aggregation weight.", CONTACT_INVITER_HINT
        )
    if len(offer.names) > MAX_NAMED_MEMBERS_PER_OFFER:
        raise ConfigError(
            f"The inviter's member list has more than {MAX_NAMED_MEMBERS_PER_OFFER} names.",
            CONTACT_INVITER_HINT,
        )
    readable = {
        address: "".join(filter(str.isprintable, name[:MAX_NAME_LENGTH])) for address, name in offer.names.items()
    }
    return {parse_address(address): name.strip() or "unnamed" for address, name in readable.items()}


def _find_swarm_purpose_document(files: Mapping[str, Path]) -> Path | None:
    return next((path for name, path in files.items() if _SWARM_PURPOSE_FILE_NAME_PATTERN.fullmatch(name)), None)


def _file_changed_during_download_error(name: str) -> ConfigError:
    return ConfigError(f"The inviter's file {name} changed during the download.", "Run this command again.")
