"""What a home directory says about its member: which swarm it belongs to, and what it runs for that swarm.

Describing a home only reads files, so commands can do it while a peer is running, and without the member's key.
"""

import os
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from swarmp2p.common.experiment_names import EXPERIMENT_FILE, EXPERIMENTS_FOLDER
from swarmp2p.common.file_names import ACCEPTED_MEMBERSHIP_OFFER_FILE, BUILTIN_BLOCKCHAIN_DIR, MANIFEST_FILE
from swarmp2p.common.files import expand_user
from swarmp2p.common.home import KEY_FILE, SEATS_FILE
from swarmp2p.common.member_names import names_file, read_names
from swarmp2p.common.state_files import read_saved_command_state, save_command_state, update_command_state
from swarmp2p.control.audit.record import record_path
from swarmp2p.control.terms.invitation import Invitation
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.control.validator.program import Genesis
from swarmp2p.core.errors import SwarmError
from swarmp2p.peer.files.roster_file import ROSTER_FILE
from swarmp2p.peer.hosting.node_settings import DEVICE_STATE_FILE, INVITATION_FILE, NODE_SETTINGS_FILE, NodeSettings
from swarmp2p.peer.hosting.stored_role import ROLE_FILE, Role, lost_file_error, read_role, write_role

MANIFEST_LOCATION_FILE = "manifest.json"
"""A file in a home that records where its `swarm.toml` was at the last start, unless that is in the home itself."""
_FILES_WITH_DUTIES = (
    KEY_FILE,
    NODE_SETTINGS_FILE,
    DEVICE_STATE_FILE,
    ACCEPTED_MEMBERSHIP_OFFER_FILE,
    ROSTER_FILE,
    SEATS_FILE,
    EXPERIMENT_FILE,
)
"""The files whose absence would otherwise mean a default, such as no chain, no revocation or no limit on the rounds."""


@dataclass(frozen=True, slots=True)
class HomeDescription:
    """One member's place in one swarm.

    Attributes:
        path: The absolute path of the home.
        manifest: The absolute path of the swarm's `swarm.toml`, which does not exist until the swarm is founded.
        settings: The stored settings, or the defaults if the home was prepared for another swarm.
        invitation: The stored invitation to this swarm.
    """

    path: Path
    manifest: Path
    role: Role
    settings: NodeSettings
    invitation: Invitation | None

    @property
    def hosts_chain(self) -> bool:
        """Whether the swarm's embedded chain is stored in this home."""
        return bool(self.settings.chain_port)

    @property
    def follows_orders(self) -> bool:
        """Whether the member has agreed to the revocations, renewals and stop that the founders may order."""
        return self.role in (Role.FOUNDER, Role.TICKET_HOLDER)

    @property
    def has_roster(self) -> bool:
        """Whether the member keeps the roster, with which it can follow to another contract.

        A site that runs its validator for a consortium stays in its contract, which identifies the consortium.
        """
        return self.role is not Role.MANUAL and not self.holds_consortium_seat

    @property
    def is_host(self) -> bool:
        """Whether the member is the founder that keeps the roster's records, and deploys the contracts."""
        return self.role is Role.FOUNDER or (
            self.has_roster and self.role is Role.PARTNER and bool(self.settings.partners)
        )

    @property
    def has_listed_seats(self) -> bool:
        """Whether the roster says who runs the chain's validators."""
        if self.role is Role.PARTNER and self.settings.genesis:  # It does once a project has moved to validators.
            return bool(read_saved_command_state(self.path / SEATS_FILE).get("genesis") == self.settings.genesis)
        return self.follows_orders and bool(self.settings.genesis)

    @property
    def holds_listed_seat(self) -> bool:
        """Whether the member runs a validator because the founder has given it a seat."""
        return self.has_listed_seats and bool(self.settings.validator_port)

    @property
    def holds_consortium_seat(self) -> bool:
        """Whether the member's site runs a validator as one of the partners, behind the port of the site's service."""
        return not self.has_listed_seats and bool(self.settings.validator_port)


def describe_home(home: str | Path, manifest: str | Path) -> HomeDescription:
    """Read what a home runs for the swarm in `manifest`. Neither has to exist.

    Raises:
        SwarmError: If the manifest, or a file that decides the member's duties, is damaged or lost.
    """
    path = expand_user(home).absolute()
    manifest = expand_user(manifest).absolute()
    terms = load_manifest(manifest) if os.path.exists(manifest) else None
    invitation = _read_invitation(path)
    settings = NodeSettings.load(path)
    if manifest.parent.parent.resolve() == (path / EXPERIMENTS_FOLDER).resolve():
        settings = settings.with_chain_of(manifest.parent)
    role = (None if terms is None else read_role(path, terms)) or _infer_role(
        path, manifest, terms, settings, invitation
    )
    if terms is not None and invitation is not None and not _invites_to(invitation, terms):
        invitation = None
        if role is Role.MANUAL:
            settings = NodeSettings()
    if role is Role.TICKET_HOLDER:
        is_own_chain = settings.genesis and (
            terms is None or Genesis.parse(settings.genesis).chain_id == terms.chain_id
        )
        seat = NodeSettings(genesis=settings.genesis, validator_port=settings.validator_port)
        settings = seat if is_own_chain else NodeSettings()  # Any other settings are those of a swarm that it founded.
    return HomeDescription(path, manifest, role, settings, invitation)


def remember_role(home: Path, terms: Manifest, role: Role) -> None:
    """Store the role of a complete home, so that it no longer depends on which other files exist."""
    if role is Role.MANUAL:
        return
    if role is not Role.PARTNER and not (home / ROSTER_FILE).exists():  # Its loss must differ from having no facts yet.
        update_command_state(home / ROSTER_FILE, lambda state: state)
    write_role(home, terms, role, [name for name in _FILES_WITH_DUTIES if (home / name).exists()])


def _infer_role(
    home: Path, manifest: Path, terms: Manifest | None, settings: NodeSettings, invitation: Invitation | None
) -> Role:
    """Derive a role that is not stored yet from the files that preparing the home has left."""

    def has(name: str) -> bool:
        return os.path.exists(home / name)

    has_joined = has(DEVICE_STATE_FILE)
    is_partner = bool(settings.partners) or has(ACCEPTED_MEMBERSHIP_OFFER_FILE)
    if terms is not None and invitation is not None:
        is_among_founders = invitation.invite.invitee in terms.founders
        hosts_roster = invitation.invite.invitee == terms.founders[0] and has(ROSTER_FILE)
        if not _invites_to(invitation, terms):
            # A later ticket has replaced the invitation, or the key was invited manually. Only the first leaves duties.
            if not (has_joined and record_path(home, terms).exists() and len(terms.founders) == 1):
                return Role.MANUAL
        elif is_among_founders and not has(NODE_SETTINGS_FILE) and (has(BUILTIN_BLOCKCHAIN_DIR) or hosts_roster):
            raise lost_file_error(home / NODE_SETTINGS_FILE)
        elif not (has_joined or is_partner or is_among_founders):
            has_joined = _has_traces_of_ticket(home, manifest, terms)
    if settings.listen and not is_partner and _is_first_founder(home, terms, invitation):
        return Role.FOUNDER
    if is_partner and terms is not None and len(terms.founders) > 1 and terms.program is not None:
        return Role.PARTNER
    if has_joined:
        return Role.TICKET_HOLDER
    return Role.PARTNER if is_partner else Role.MANUAL


def _has_traces_of_ticket(home: Path, manifest: Path, terms: Manifest) -> bool:
    """Recognize a ticket's holder by the roster or the names that came with its invitation.

    A restored backup may have only the names. A member that was invited manually has neither.
    """
    if len(terms.founders) != 1 or terms.program is not None:
        return False
    founder = terms.founders[0]
    has_roster = founder.hex() in read_saved_command_state(home / ROSTER_FILE)
    return has_roster or read_names(names_file(manifest)).get(founder) == NodeSettings().name


def _read_invitation(home: Path) -> Invitation | None:
    if not os.path.exists(home / INVITATION_FILE):
        return None
    try:
        return Invitation.load(home / INVITATION_FILE)
    except SwarmError:
        if any((home / name).exists() for name in (ROLE_FILE, NODE_SETTINGS_FILE, DEVICE_STATE_FILE)):
            raise
        return None  # A user may keep any file in a home that only supplies a key.


def _invites_to(invitation: Invitation, terms: Manifest) -> bool:
    return (invitation.chain_id, invitation.contract) == (terms.chain_id, terms.contract)


def _is_first_founder(home: Path, terms: Manifest | None, invitation: Invitation | None) -> bool:
    """Return whether the home's member has created the swarm. It gets its invitation just after founding."""
    if terms is None:
        return True
    if len(terms.founders) > 1 and terms.founders[0].hex() not in read_saved_command_state(home / ROSTER_FILE):
        return False  # The founders have used the manual commands.
    return invitation is None or invitation.invite.invitee == terms.founders[0]


def find_manifest(home: str | Path) -> Path | None:
    """Return the absolute path of the `swarm.toml` with which a home was prepared or last started, if it can be found."""
    path = expand_user(home).absolute()
    if os.path.exists(path / MANIFEST_FILE):
        return path / MANIFEST_FILE
    return next((manifest for manifest in _candidate_manifests(path) if is_manifest_of(path, manifest)), None)


def is_usual_manifest(home: Path, manifest: Path) -> bool:
    """Return whether a home keeps its current experiment's manifest at this path, even if a switch has moved it away."""
    relative: str = read_saved_command_state(home / MANIFEST_LOCATION_FILE).get("relative", MANIFEST_FILE)
    return manifest.resolve() == (home.resolve() / relative).resolve()


def is_manifest_of(home: Path, manifest: Path) -> bool:
    """Return whether a home has been invited to the swarm in `manifest`, or has taken part in it."""
    with suppress(SwarmError, OSError):
        terms = load_manifest(manifest)
        if record_path(home, terms).exists():
            return True
        return (invitation := _read_invitation(home)) is not None and _invites_to(invitation, terms)
    return False


def _candidate_manifests(home: Path) -> Iterator[Path]:
    with suppress(SwarmError, OSError):
        location = read_saved_command_state(home / MANIFEST_LOCATION_FILE)
        # The relative path still holds after both were moved or copied, and the absolute one after only the home was.
        for key in ("relative", "absolute"):
            if isinstance(location.get(key), str):
                yield Path(os.path.normpath(home.resolve() / location[key]))
    yield home.resolve().parent / MANIFEST_FILE
    yield Path(MANIFEST_FILE).absolute()


def remember_manifest(home: Path, manifest: Path) -> None:
    """Record where a home's manifest is, for `find_manifest`."""
    absolute = manifest.parent.resolve() / manifest.name
    relative = os.path.relpath(absolute, home.resolve())
    if relative == MANIFEST_FILE:
        return
    location = {"relative": relative, "absolute": str(absolute)}
    with suppress(SwarmError):
        if read_saved_command_state(home / MANIFEST_LOCATION_FILE) == location:
            return
    save_command_state(home / MANIFEST_LOCATION_FILE, location)
