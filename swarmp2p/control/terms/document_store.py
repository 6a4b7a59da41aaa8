"""Storage of a home's invitations and ballots, in a directory that both the command line and a running peer write to.

A document with more signatures replaces one with fewer. No signature is ever lost, regardless of which process writes
first.
"""

import contextlib
import hashlib
import logging
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, TypeAlias

from swarmp2p.common.files import read_file_prefix
from swarmp2p.common.home import INVITATIONS_AND_BALLOTS_FOLDER
from swarmp2p.common.identity import UNWRITABLE_HOME_DIR_HINT
from swarmp2p.common.locks import open_locked
from swarmp2p.control.terms.ballot import Ballot, describe_vote
from swarmp2p.control.terms.invitation import Invitation, describe_invite
from swarmp2p.control.terms.signed_document import SignedDocument, format_timestamp
from swarmp2p.core.chain_view import View
from swarmp2p.core.errors import BallotRefused, ConfigError, InvitationRefused
from swarmp2p.core.file_detection import detect_file_kind
from swarmp2p.core.types import VoteKind

BallotOrInvitation: TypeAlias = Ballot | Invitation

_DOCUMENT_CLASSES_BY_KIND: dict[str, type[Ballot] | type[Invitation]] = {
    Ballot.KIND: Ballot,
    Invitation.KIND: Invitation,
}
_log = logging.getLogger(__name__)


def ballot_or_invitation_id(document: SignedDocument[Any]) -> str:
    """Return a short ID for a vote proposal or an invitation, derived from its content, chain and contract but not from
    its signatures.
    """
    text = repr((document.chain_id, document.contract, document.body))
    return f"{document.KIND}-{hashlib.sha256(text.encode()).hexdigest()[:32]}"


def describe_ballot_or_invitation(document: BallotOrInvitation, min_stake: int = 0) -> str:
    """Describe the effect and the deadline of a vote proposal (a ballot) or of an invitation to join the swarm, for
    those who are asked to sign it.

    `min_stake` is the stake that the manifest requires of a member.
    """
    effect = (
        describe_vote(document.vote) if isinstance(document, Ballot) else describe_invite(document.invite, min_stake)
    )
    return f"{effect}; valid until {format_timestamp(document.body.deadline)}"


def is_ballot_or_invitation_used(document: BallotOrInvitation, view: View, term: int) -> bool:
    """Return whether a vote proposal (a ballot) or an invitation is spent: a vote with the ballot's sequence number has
    been executed, or the invitation has been used.

    `view` is the contract's state, and `term` is the sequence number of the invitee's current membership in it.
    """
    return document.vote.ballot < view.ballot if isinstance(document, Ballot) else document.invite.term < term


def read_ballot_or_invitation(path: Path) -> BallotOrInvitation:
    """Read a vote proposal (a ballot) or an invitation to join a swarm, with its signatures, from a file.

    Raises:
        BallotRefused: The file is not a valid ballot and does not look like an invitation.
        InvitationRefused: The file looks like an invitation but is invalid.
    """
    document_class: type[Ballot] | type[Invitation] = Ballot
    with contextlib.suppress(OSError):
        if detect_file_kind(read_file_prefix(path)) == Invitation.NAME:
            document_class = Invitation
    return document_class.load(path)


def _require_filename_matches_id(document: BallotOrInvitation, path: Path) -> BallotOrInvitation:
    if path.stem != ballot_or_invitation_id(document):
        raise document.REFUSED(
            f"{path} contains {document.NAME} whose ID does not match the file name.",
            f"Rename the file to {ballot_or_invitation_id(document)}.json.",
        )
    return document


def _read_stored_ballot_or_invitation(document: BallotOrInvitation, path: Path) -> BallotOrInvitation | None:
    """Return the stored copy of `document`, or None if the file is absent or is not a valid document."""
    try:
        data = path.read_bytes()
    except FileNotFoundError:
        return None
    except OSError as error:
        raise document.REFUSED(
            f"Could not read {path}: {error.strerror}.", "Move it out of that directory, and try again."
        ) from None
    try:
        stored: BallotOrInvitation = type(document).from_json(data, str(path))
    except (BallotRefused, InvitationRefused) as error:
        _log.warning("Replacing an invalid stored ballot or invitation: %s", error)
        return None
    return _require_filename_matches_id(stored, path)


class BallotAndInvitationStore:
    """A directory of vote proposals (ballots) and invitations that are collecting signatures. It is created on first
    use. All methods block.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._logged_errors: set[str] = set()

    def is_unused(self) -> bool:
        """Return whether the directory has not been created yet. This is quick enough for the event loop."""
        return not os.path.lexists(self._folder)

    def documents(self) -> dict[str, BallotOrInvitation]:
        """Return all vote proposals and invitations in the directory by ID. Invalid ones are skipped, and each is
        logged once.

        Raises:
            ConfigError: The directory cannot be read.
        """
        by_id: dict[str, BallotOrInvitation] = {}
        try:
            paths = sorted(self._folder.glob("*.json")) if self._folder.is_dir() else []
        except OSError as error:
            raise ConfigError(
                f"Could not read the directory {self._folder}: {error.strerror}.", UNWRITABLE_HOME_DIR_HINT
            ) from None
        for path in paths:
            document_class = _DOCUMENT_CLASSES_BY_KIND.get(path.name.partition("-")[0])
            try:
                if document_class is not None:
                    by_id[path.stem] = _require_filename_matches_id(document_class.load(path), path)
            except (BallotRefused, InvitationRefused) as error:
                if str(error) not in self._logged_errors:
                    _log.warning("Skipping an invalid stored ballot or invitation: %s", error)
                    self._logged_errors.add(str(error))
        return by_id

    def get(self, id_: str) -> BallotOrInvitation:
        """Return the stored vote proposal or invitation with the given ID, or raise `ConfigError` if there is none."""
        document = self.documents().get(id_)
        if document is None:
            raise ConfigError(
                f"There is no ballot or invitation with the ID {id_} in {self._folder}.",
                "Run `swarmp2p vote list` to see the available IDs.",
            )
        return document

    def add(self, document: BallotOrInvitation) -> BallotOrInvitation:
        """Store a vote proposal or an invitation, combine its signatures with those of a stored copy, and return the
        result.

        An existing file that is not a valid document is replaced.

        Raises:
            ConfigError: The directory cannot be created or locked.
            SwarmError: There are too many signatures, the file cannot be read or written, or it holds a different
                document. The error is of the document's `REFUSED` class.
        """
        with self._locked():
            path = self._folder / f"{ballot_or_invitation_id(document)}.json"
            stored = _read_stored_ballot_or_invitation(document, path)
            joined = (stored or document).with_signatures(document.signatures)
            if stored is None or joined.signatures != stored.signatures:
                joined.save(path)
            return joined

    def remove(self, id_: str) -> None:
        """Delete the stored vote proposal or invitation with the given ID, if it exists."""
        with self._locked():
            try:
                (self._folder / f"{id_}.json").unlink(missing_ok=True)
            except OSError as error:
                raise ConfigError(
                    f"Could not remove {id_} from {self._folder}: {error.strerror}.", UNWRITABLE_HOME_DIR_HINT
                ) from None

    @contextmanager
    def _locked(self) -> Iterator[None]:
        try:
            self._folder.mkdir(parents=True, exist_ok=True)
            lock = open_locked(self._folder / ".lock")
        except OSError as error:
            raise ConfigError(
                f"Could not create or lock the directory {self._folder}: {error.strerror}.", UNWRITABLE_HOME_DIR_HINT
            ) from None
        try:
            yield
        finally:
            os.close(lock)


def has_ballot_to_continue(home: Path, view: View) -> bool:
    """Return whether a home holds a ballot that may have reopened or changed a swarm since it was in the state `view`."""
    documents = BallotAndInvitationStore(home / INVITATIONS_AND_BALLOTS_FOLDER).documents().values()
    votes = (document.vote for document in documents if isinstance(document, Ballot))
    return any(vote.kind is not VoteKind.STOP and vote.ballot >= view.ballot for vote in votes)
