"""The first step of a member's start, which sets aside the damaged files that the rest of the start replaces.

These files say who the member is, so they are read before the home is locked. The journal, the models and the other files
are checked by their owners. See `swarmp2p.common.damaged_files`.
"""

import codecs
import json
import os
import re
from contextlib import suppress
from pathlib import Path

from swarmp2p.common.damaged_files import RESTORE_HINT, DamagedFile, find_database_damage, set_aside, set_database_aside
from swarmp2p.common.file_names import INITIAL_MODEL_FILE
from swarmp2p.common.files import read_file_prefix
from swarmp2p.common.home import KEY_FILE
from swarmp2p.common.member_names import names_file, read_names
from swarmp2p.common.state_files import is_later_version, read_replaceable_state
from swarmp2p.control.chain.idempotency import TRANSACTION_JOURNAL_FILENAME
from swarmp2p.control.terms.invitation import Invitation
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.core.errors import MalformedModel, SchemaMismatch, SwarmError
from swarmp2p.dataplane.content.unixfs import hash_file
from swarmp2p.ml.merge.genesis import initial_model_file
from swarmp2p.ml.merge.registry import rule_from_id
from swarmp2p.peer.files.roster_file import ROSTER_FILE
from swarmp2p.peer.hosting.home_description import MANIFEST_LOCATION_FILE
from swarmp2p.peer.hosting.node_settings import DEVICE_STATE_FILE, INVITATION_FILE
from swarmp2p.peer.hosting.stored_role import Role, read_roles
from swarmp2p.peer.runtime.path_arguments import is_ticket_file

_SIGNATURE_PATTERN = re.compile(rb"0x[0-9a-f]{130}")
_LAST_NAME_PATTERN = re.compile(rb"""["'\n]\s*\Z""")
_MIN_GARBLED_BYTES = 8
"""The number of consecutive bytes outside UTF-8 that count as damage. A word in another encoding is shorter."""


def repair_home(home: Path, manifest: Path, ticket: str | Path | None = None) -> None:
    """Set aside the damaged files of a home that `create` or `join` has prepared.

    Args:
        home: The home, which need not exist.
        manifest: The path of its `swarm.toml`.
        ticket: The member's ticket or its file, with which the manifest can be fetched again.

    Raises:
        SwarmError: If the manifest cannot be read, and cannot be fetched either.
    """
    roles = {*read_roles(home).values()} or _guess_roles(home)
    if not roles & {Role.FOUNDER, Role.TICKET_HOLDER}:
        return
    read_replaceable_state(home / MANIFEST_LOCATION_FILE)
    if _is_invitation_damaged(home / INVITATION_FILE):
        set_aside(home / INVITATION_FILE, "The founder issues it again.")
    if _are_names_damaged(names_file(manifest)):
        set_aside(names_file(manifest), "The members keep the names on their tickets.")
    if Role.FOUNDER in roles and find_database_damage(home / TRANSACTION_JOURNAL_FILENAME):
        consequence = "Before you repeat an interrupted command that pays, check whether its transaction was mined."
        set_database_aside(home / TRANSACTION_JOURNAL_FILENAME, consequence)
    if os.path.exists(manifest):
        has_ticket = ticket is not None and (not is_ticket_file(ticket) or os.path.exists(ticket))
        _repair_manifest(manifest, can_fetch=has_ticket and Role.FOUNDER not in roles)


def _guess_roles(home: Path) -> set[Role]:
    """Do without `role.json`, and without reading the files that are about to be checked."""
    if os.path.exists(home / DEVICE_STATE_FILE):
        return {Role.TICKET_HOLDER}
    return {Role.FOUNDER} if os.path.exists(home / ROSTER_FILE) else set()


def _repair_manifest(manifest: Path, *, can_fetch: bool) -> None:
    """Only evident damage is repaired, because people edit this file, and a typing error must not cost their settings."""
    try:
        load_manifest(manifest)
    except SwarmError as error:
        remedy = "Delete it, and join again with the ticket." if can_fetch else RESTORE_HINT
        if not _is_damaged_text(manifest, _SIGNATURE_PATTERN):
            error.hint = f"{error.hint} If nobody has edited {manifest}, it is damaged. {remedy}".lstrip()
            raise
        if not can_fetch:
            raise DamagedFile(f"{manifest} is damaged: it is cut off, or is not text.", remedy) from None
        set_aside(manifest, "It is fetched from the founder, without any settings that you had changed in it.")


def _is_damaged_text(path: Path, last_part: re.Pattern[bytes]) -> bool:
    """Return whether a file has bytes that no text editor writes, or has been cut off before its `last_part`."""
    try:
        data = read_file_prefix(path)
    except OSError:
        return False
    if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        return False
    return b"\0" in data or "\ufffd" * _MIN_GARBLED_BYTES in data.decode(errors="replace") or not last_part.search(data)


def _are_names_damaged(path: Path) -> bool:
    try:
        read_names(path)
    except SwarmError:
        return _is_damaged_text(path, _LAST_NAME_PATTERN)
    return False


def _is_invitation_damaged(path: Path) -> bool:
    try:
        data = read_file_prefix(path)
        Invitation.from_json(data)
    except OSError:
        return False
    except SwarmError:
        with suppress(ValueError, RecursionError):
            return not is_later_version(json.loads(data))
        return True
    return False


def is_first_model_of(terms: Manifest, path: Path) -> bool:
    """Return whether a founder's file still gives a swarm's initial model. This call blocks."""
    try:
        with initial_model_file(rule_from_id(terms.rule), path) as genesis:
            return hash_file(genesis).digest == terms.genesis
    except (MalformedModel, SchemaMismatch):
        return False


def repair_first_model(home: Path, terms: Manifest) -> None:
    """Set aside a founder's damaged copy of its initial model. This call blocks."""
    path = home / INITIAL_MODEL_FILE
    if path.exists() and not is_first_model_of(terms, path):
        set_aside(path, "The swarm continues without this copy of its initial model.")


def other_key_error(home: Path, address: bytes, expected: bytes) -> DamagedFile:
    """Return the error for a home that was prepared for the account `expected`. A damaged key is often still a valid one."""
    return DamagedFile(
        f"{home / KEY_FILE} is damaged or was replaced: it is the key of 0x{address.hex()}, but this "
        f"home belongs to 0x{expected.hex()}.",
        RESTORE_HINT,
    )
