"""The file `parties.toml`, which lists the institution and contact person behind each member's name for the reviews."""

from collections.abc import Mapping
from dataclasses import dataclass, fields
from pathlib import Path

from swarmp2p.common.files import read_toml
from swarmp2p.common.terminal import escape_to_single_line
from swarmp2p.core.errors import ConfigError

MEMBER_CONTACTS_FILE = "parties.toml"
MAX_MEMBER_CONTACTS_FILE_BYTES = 64 * 1024
_CONTACTS_FILE_FORMAT_HINT = (
    'Write one line for each member, such as: south = { institution = "South Hospital", contact = "dpo@south.example" }'
)


@dataclass(frozen=True, slots=True)
class MemberContactDetails:
    """The institution and contact that the swarm's founder lists for one member. Nothing verifies them."""

    institution: str = ""
    contact: str = ""


def read_member_contacts(path: Path | None) -> Mapping[str, MemberContactDetails]:
    """Read each member's institution and contact from a TOML file, and return them by member name. A missing file gives
    an empty mapping.

    Raises:
        ConfigError: The file is too large, or has an invalid entry.
    """
    if path is None or not path.exists():
        return {}
    if path.stat().st_size > MAX_MEMBER_CONTACTS_FILE_BYTES:
        raise ConfigError(
            f"{MEMBER_CONTACTS_FILE} exceeds the limit of {MAX_MEMBER_CONTACTS_FILE_BYTES >> 10} KiB.",
            _CONTACTS_FILE_FORMAT_HINT,
        )
    entries, keys = (
        read_toml(path, "a list of parties", _CONTACTS_FILE_FORMAT_HINT),
        {item.name for item in fields(MemberContactDetails)},
    )
    for name, entry in entries.items():
        if not (
            isinstance(entry, dict) and entry.keys() <= keys and all(isinstance(item, str) for item in entry.values())
        ):
            raise ConfigError(
                f"Invalid entry {escape_to_single_line(name[:80])} in {MEMBER_CONTACTS_FILE}: expected a table "
                f"with only the string keys `institution` and `contact`.",
                _CONTACTS_FILE_FORMAT_HINT,
            )
    return {name: MemberContactDetails(**entry) for name, entry in entries.items()}
