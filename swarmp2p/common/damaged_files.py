"""The handling of damaged files in a home, which count as lost ones.

A file that the peer can rebuild or fetch is renamed to `NAME.damaged`, and the code for a missing file does the rest. Any
other one stays where it is, and `DamagedFile` names it. A file of a later format version is not damaged.
"""

import logging
import os
import sqlite3
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path

from swarmp2p.common.files import copy_and_fsync
from swarmp2p.core.errors import ConfigError, QuotaExceeded

_log = logging.getLogger(__name__)

DAMAGED_SUFFIX = ".damaged"
DAMAGED_FILES_GUIDE = "docs/guides/operations/move-and-recover.md#repair-a-damaged-file"
RESTORE_HINT = f"Restore it from a backup. If you have none, see {DAMAGED_FILES_GUIDE}."
_SQLITE_DAMAGE_CODES = (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB)


class DamagedFile(ConfigError):
    """The error raised when a stored file no longer has the content that was written to it."""


def damaged_file_error(path: Path, reason: str, hint: str = RESTORE_HINT) -> DamagedFile:
    return DamagedFile(f"{path} is damaged: {reason}.", hint)


def damaged_copy_of(path: Path) -> Path:
    """Return the name that `set_aside` gives to a file."""
    return path.with_name(path.name + DAMAGED_SUFFIX)


def set_aside(path: Path, consequence: str) -> None:
    """Rename a damaged file, in place of any earlier one, and log the `consequence`. A read-only home keeps it."""
    with suppress(OSError):
        os.replace(path, damaged_copy_of(path))
        _log.warning("%s is damaged, and was set aside. %s If this recurs, check the disk.", path, consequence)


def spare_copy_of(path: Path) -> Path:
    return path.with_name(f"{path.name}.spare")


def keep_spare_copy(path: Path) -> None:
    """Copy a file that no other member has, if it exists and there is room."""
    if not spare_copy_of(path).exists():
        with suppress(OSError, QuotaExceeded):
            copy_and_fsync(path, spare_copy_of(path))


def verify_or_restore(path: Path, is_intact: Callable[[Path], bool]) -> bool:
    """Return whether a file is intact, if necessary after replacing it with its spare copy."""
    if is_intact(path):
        return True
    with suppress(OSError):
        if is_intact(spare_copy_of(path)):
            os.replace(spare_copy_of(path), path)
            _log.warning("%s was damaged, and has been restored from its copy. If this recurs, check the disk.", path)
            return True
    return False


def set_database_aside(path: Path, consequence: str) -> None:
    """Call `set_aside` for a SQLite file. Its log goes first, because it must never be applied to a new database."""
    for suffix in ("-wal", "-shm"):
        with suppress(OSError):
            os.replace(f"{path}{suffix}", f"{damaged_copy_of(path)}{suffix}")
    set_aside(path, consequence)


def find_database_damage(path: Path, check_rows: Callable[[sqlite3.Connection], str] = lambda db: "") -> str:
    """Describe the damage to a SQLite file, or return "" if it has none, does not exist or cannot be opened.

    SQLite finds only broken pages and indexes. `check_rows` may describe damage to the values in the same way.
    """
    if not os.path.isfile(path):
        return ""
    try:
        with closing(sqlite3.connect(path)) as db:
            db.text_factory = bytes
            (finding,) = db.execute("PRAGMA integrity_check(1)").fetchone()
            return check_rows(db) if finding == b"ok" else "its pages are inconsistent"
    except UnicodeDecodeError:  # SQLite's message quotes the damaged schema.
        return "its schema is unreadable"
    except sqlite3.DatabaseError as error:
        code = getattr(error, "sqlite_errorcode", 0)
        return str(error) if code & 0xFF in _SQLITE_DAMAGE_CODES or code == sqlite3.SQLITE_IOERR_READ else ""


def is_empty_file(path: Path) -> bool:
    """Return whether a file exists without content, which SQLite would take for a new database."""
    return os.path.isfile(path) and not os.path.getsize(path)
