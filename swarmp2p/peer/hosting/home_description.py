"""What a home directory says about its member: which swarm it belongs to, and what it runs for that swarm.

This module only reads files, so commands can use it while a peer is running, and without the member's key.
"""

import os
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum
from pathlib import Path

from swarmp2p.common.files import expand_user
from swarmp2p.common.project_dir import (
    ACCEPTED_MEMBERSHIP_OFFER_FILE,
    MANIFEST_FILE,
    read_saved_command_state,
    save_command_state,
)
from swarmp2p.control.audit.record import record_path
from swarmp2p.control.terms.invitation import Invitation
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.control.validator.program import Genesis
from swarmp2p.core.errors import SwarmError
from swarmp2p.peer.hosting.node_settings import DEVICE_STATE_FILE, INVITATION_FILE, NODE_SETTINGS_FILE, NodeSettings

MANIFEST_LOCATION_FILE = "manifest.json"
"""A file in a home that records where its `swarm.toml` was at the last start, unless that is in the home itself."""


class Role(Enum):
    """How a home was prepared for a swarm."""

    FOUNDER = "founder"
    """By `SwarmPeer.create` or `swarmp2p fleet`."""
    TICKET_HOLDER = "ticket holder"
    """By `SwarmPeer.join` or `swarmp2p run --ticket`."""
    PARTNER = "partner"
    """By `swarmp2p open` or `swarmp2p accept`."""
    MANUAL = "manual"
    """Not at all. The home supplies only a key, which may be a member of several swarms."""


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
        """Whether the member has agreed to the revocations, renewals and stop that a sole founder may order."""
        return self.role in (Role.FOUNDER, Role.TICKET_HOLDER)

    @property
    def holds_listed_seat(self) -> bool:
        """Whether the member runs a validator because the founder has given it a seat."""
        return self.follows_orders and bool(self.settings.validator_port)

    @property
    def holds_consortium_seat(self) -> bool:
        """Whether the member's site runs a validator as one of the partners, behind the port of the site's service."""
        return not self.follows_orders and bool(self.settings.validator_port)


def describe_home(home: str | Path, manifest: str | Path) -> HomeDescription:
    """Read what a home runs for the swarm in `manifest`. Neither has to exist.

    Raises:
        SwarmError: If the manifest, or a file that decides the member's duties, is damaged.
    """
    path = expand_user(home).absolute()
    manifest = expand_user(manifest).absolute()
    terms = load_manifest(manifest) if os.path.exists(manifest) else None
    invitation = _read_invitation(path)
    settings = NodeSettings.load(path) if os.path.exists(path / NODE_SETTINGS_FILE) else NodeSettings()
    has_joined = os.path.exists(path / DEVICE_STATE_FILE)
    is_founder = bool(settings.listen) and not settings.partners and _has_sole_founder(terms, invitation)
    if terms is not None and invitation is not None and not _invites_to(invitation, terms):
        # A later ticket has replaced the invitation, or the key was invited manually. Only the first leaves duties.
        invitation = None
        has_taken_part = record_path(path, terms).exists() and len(terms.founders) == 1
        if not (has_joined and has_taken_part):
            return HomeDescription(path, manifest, Role.MANUAL, NodeSettings(), None)
    if is_founder and not os.path.exists(path / ACCEPTED_MEMBERSHIP_OFFER_FILE):
        role = Role.FOUNDER
    elif has_joined:
        role = Role.TICKET_HOLDER
        is_own_chain = settings.genesis and (
            terms is None or Genesis.parse(settings.genesis).chain_id == terms.chain_id
        )
        seat = NodeSettings(genesis=settings.genesis, validator_port=settings.validator_port)
        settings = seat if is_own_chain else NodeSettings()  # Any other settings are those of a swarm that it founded.
    elif settings.partners or os.path.exists(path / ACCEPTED_MEMBERSHIP_OFFER_FILE):
        role = Role.PARTNER
    else:
        role = Role.MANUAL
    return HomeDescription(path, manifest, role, settings, invitation)


def _read_invitation(home: Path) -> Invitation | None:
    if not os.path.exists(home / INVITATION_FILE):
        return None
    try:
        return Invitation.load(home / INVITATION_FILE)
    except SwarmError:
        if any((home / name).exists() for name in (NODE_SETTINGS_FILE, DEVICE_STATE_FILE)):
            raise
        return None  # A user may keep any file in a home that only supplies a key.


def _invites_to(invitation: Invitation, terms: Manifest) -> bool:
    return (invitation.chain_id, invitation.contract) == (terms.chain_id, terms.contract)


def _has_sole_founder(terms: Manifest | None, invitation: Invitation | None) -> bool:
    """Return whether the home's member founded the swarm alone. It invites itself just after founding."""
    if terms is None:
        return True
    return len(terms.founders) == 1 and (invitation is None or invitation.invite.invitee == terms.founders[0])


def find_manifest(home: str | Path) -> Path | None:
    """Return the absolute path of the `swarm.toml` with which a home was prepared or last started, if it can be found."""
    path = expand_user(home).absolute()
    if os.path.exists(path / MANIFEST_FILE):
        return path / MANIFEST_FILE
    return next((manifest for manifest in _candidate_manifests(path) if is_manifest_of(path, manifest)), None)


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
