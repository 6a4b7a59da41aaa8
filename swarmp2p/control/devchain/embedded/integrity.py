"""The check of the embedded chain's database, which no other member could rebuild. It does not import py-evm."""

import os
import sqlite3
from contextlib import closing, suppress
from pathlib import Path

from swarmp2p.common.damaged_files import (
    DAMAGED_FILES_GUIDE,
    DamagedFile,
    damaged_file_error,
    find_database_damage,
    is_empty_file,
)
from swarmp2p.common.identity import keccak256

CHAIN_DATABASE_FILE = "chain.sqlite"


def require_intact_chain(folder: Path) -> None:
    """Raise `DamagedFile` if the chain in `folder` is damaged. This reads the whole database."""
    if reason := find_database_damage(folder / CHAIN_DATABASE_FILE, _check_hashes):
        raise _damaged_chain_error(folder, reason)


def require_chain_not_emptied(folder: Path) -> None:
    """Raise `DamagedFile` if the database is empty. Call this only for a chain that is known to have a swarm."""
    if is_empty_file(folder / CHAIN_DATABASE_FILE):
        raise _damaged_chain_error(folder, "it is empty")


def fold_in_log(folder: Path) -> None:
    """Move a stopped chain's write-ahead log into its database. Damage to the log would silently drop the last blocks."""
    path = folder / CHAIN_DATABASE_FILE
    if os.path.exists(f"{path}-wal"):
        with suppress(sqlite3.Error), closing(sqlite3.connect(path, timeout=0)) as db:
            db.execute("PRAGMA wal_checkpoint")


def _check_hashes(db: sqlite3.Connection) -> str:
    """Check the state, the contracts' code and the headers, each of which is stored under its hash."""
    if not db.execute("SELECT 1 FROM sqlite_master WHERE name = 'kv'").fetchone():
        return ""
    for key, value in db.execute("SELECT k, v FROM kv WHERE length(k) = 32"):
        if not isinstance(value, bytes) or keccak256(value) != key:
            return "an entry does not match its hash"
    return ""


def _damaged_chain_error(folder: Path, reason: str) -> DamagedFile:
    return damaged_file_error(
        folder / CHAIN_DATABASE_FILE,
        reason,
        f"It holds the swarm's blockchain. Replace the directory {folder} with its backup, and start the founder with "
        f"recover=True or `swarmp2p fleet --recover`. If the swarm has got more rounds or a new experiment since then, "
        "move the whole home away instead, and restore all of the backup. "
        f"For a project, or without a backup, see {DAMAGED_FILES_GUIDE}.",
    )
