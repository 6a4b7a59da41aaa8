"""A peer's home directory, which only one process may use at a time.

It holds `key`, `lock`, `journal.sqlite`, `sent.sqlite`, `content/`, `papers/`, `evidence/`, `sites/`, `record/`,
`models/`, `personal/`, `receipts.sqlite`, `residual.safetensors`, `status.json`, `status.asked` and `answered.sqlite`.
docs/reference/files-and-environment.md describes them.
"""

import json
import logging
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from pathlib import Path

from swarmp2p.common.file_names import DEFAULT_PEER_HOME_DIR, HOME_ENV_VAR
from swarmp2p.common.files import expand_user
from swarmp2p.common.git_ignore import keep_secrets_out_of_git
from swarmp2p.common.identity import KEY_FILE as KEY_FILE
from swarmp2p.common.identity import UNWRITABLE_HOME_DIR_HINT, Key, load_key, save_key
from swarmp2p.common.journal import CrashRecoveryJournal
from swarmp2p.common.locks import open_locked
from swarmp2p.core.errors import ConfigError, HomeLocked

_log = logging.getLogger(__name__)

CONTENT_STORE_FOLDER = "content"
SAVED_MODELS_FOLDER = "models"
"""The directory with the latest and the best merged model, which can be read without a peer."""
PERSONAL_WEIGHTS_FOLDER = "personal"
"""The directory with the tensors that the member trains, but does not share."""
EQUIVOCATION_EVIDENCE_FOLDER = "evidence"
"""The directory for proofs of contradictory signatures, with one file per member and round."""
JOURNAL_FILE = "journal.sqlite"
INVITATIONS_AND_BALLOTS_FOLDER = "papers"
"""The directory for invitations and ballots. Other processes may add to it while a peer runs."""
RECORD_FOLDER = "record"
"""The directory for the local record of each swarm's history, which can be read without the chain."""
SCAN_CHECKPOINTS_FOLDER = "scans"
"""The directory for cached summaries of each swarm's history."""
DOWNLOAD_RECEIPTS_DB_FILE = "receipts.sqlite"
"""The database of other members' receipts for content that this peer served."""
LOCAL_MODEL_FILE = "own.safetensors"
"""The file in `shared_evaluations_folder` with the weights that this member trained last, if it reports its test results."""
MODEL_TO_CROSS_EVALUATE_DIGEST_FILE = "lent"
"""The file in `shared_evaluations_folder` with the digest of the model that this member has stored for others to evaluate."""
SEATS_FILE = "seats.json"
"""The file with the members that run a validator, and their addresses."""

_current_peer_home_dir: ContextVar[Path | None] = ContextVar("home", default=None)


@contextmanager
def use_peer_home_dir(home: Path) -> Iterator[None]:
    """Make `load_default_key` read the key from the peer directory `home` within the `with` block.

    The directory is not locked, so a running peer may be using it.
    """
    token = _current_peer_home_dir.set(home)
    try:
        yield
    finally:
        _current_peer_home_dir.reset(token)


def current_peer_home_dir() -> Path | None:
    """Return the directory that `use_peer_home_dir` has selected, if any."""
    return _current_peer_home_dir.get()


def read_seat_addresses(founders: tuple[bytes, ...]) -> list[str]:
    """Return the addresses of the validators that the current command's home knows for a swarm with these founders."""
    with suppress(OSError, ValueError, LookupError):
        if home := _current_peer_home_dir.get():
            state = json.loads((home.expanduser() / SEATS_FILE).read_bytes())
            if any(state["genesis"].startswith(founder.hex()) for founder in founders):
                return [address for addresses in state["occupied"].values() for address in addresses]
    return []


def shared_evaluations_folder(home: Path, contract: bytes) -> Path:
    """Return the directory for the evaluation results that the members of one swarm have signed and shared.

    `contract` is the address of the swarm's contract. Other processes may add to the directory while a peer runs.
    """
    return home / "sites" / f"0x{contract.hex()}"


def key_of(home: str | Path) -> Key:
    """Load the key from a home directory without locking it, so a peer may be running there.

    An encrypted key is opened with the password in the variable `SWARMP2P_PASSWORD`.

    Args:
        home: The home directory.

    Returns:
        The member's key.

    Raises:
        ConfigError: The key is missing or cannot be read.
    """
    home = expand_user(home)
    return load_key(home / KEY_FILE, os.environ.get("SWARMP2P_PASSWORD"))


def generate_and_save_member_key(home: Path) -> None:
    """Generate a member's secret key and save it in the peer's directory `home`. It is encrypted if the variable
    SWARMP2P_PASSWORD is set.
    """
    save_key(Key.generate(), home / KEY_FILE, os.environ.get("SWARMP2P_PASSWORD") or None)


def load_default_key() -> Key:
    """Load the member's secret key from the peer directory that `use_peer_home_dir` selected, or else from
    `SWARMP2P_HOME` or `~/.swarmp2p`.
    """
    return key_of(expand_user(_current_peer_home_dir.get() or os.environ.get(HOME_ENV_VAR) or DEFAULT_PEER_HOME_DIR))


class Home:
    """An open, locked home directory, which holds a peer's key, journal and files.

    Create one with `Home.open`, and use it as a context manager or call `close`.

    Args:
        path: The directory.
        key: The member's key.
        lock: The file descriptor that holds the directory's lock.

    Attributes:
        content: The directory of the content store, which holds models and updates.
        papers: The directory of signed documents, namely pending invitations and ballots.
        journal: The peer's crash-safe record of its signatures, update and transactions.
    """

    def __init__(self, path: Path, key: Key, lock: int) -> None:
        self.path = path
        self.key = key
        self.content = path / CONTENT_STORE_FOLDER
        self.papers = path / INVITATIONS_AND_BALLOTS_FOLDER
        self.journal = CrashRecoveryJournal(path / JOURNAL_FILE)
        self._lock: int | None = lock

    @classmethod
    def open(cls, path: str | Path, *, create: bool = True) -> "Home":
        """Open and lock a peer's home directory, which holds its key, its crash recovery journal and its model files.

        Args:
            path: The directory.
            create: Whether to create the directory and a key if they are missing.

        Returns:
            The open directory.

        Raises:
            HomeLocked: Another process has the directory open.
            ConfigError: The key cannot be read, or the directory cannot be used.
        """
        path = expand_user(path).absolute()
        key_file = path / KEY_FILE
        if not create and not os.path.exists(key_file):
            load_key(key_file)  # Raise the error for a missing key before any directory is created.
        try:
            path.mkdir(parents=True, exist_ok=True, mode=0o700)
            with suppress(PermissionError):  # The directory may belong to another user who lets this one use it.
                path.chmod(0o700)
            lock = open_locked(path / "lock", wait=False)
        except BlockingIOError:
            raise HomeLocked(
                f"The peer's home directory {path} is in use by another process, or by another peer in this one.",
                "Only one peer can run with a key at a time. Stop the other one, or use a different home directory.",
            ) from None
        except OSError as error:
            reason = "it is a file" if os.path.isfile(path) else error.strerror
            raise ConfigError(
                f"Cannot use {path} as the peer's home directory: {reason}.", UNWRITABLE_HOME_DIR_HINT
            ) from None
        try:
            if create and not key_file.exists():
                generate_and_save_member_key(path)
                _log.warning("No key found in %s, so a new key was generated", path)
            key = key_of(path)
            keep_secrets_out_of_git(path)
            return cls(path, key, lock)
        except BaseException:
            os.close(lock)
            raise

    def close(self) -> None:
        """Close the peer's crash recovery journal and release the lock on its directory. Calling this twice is safe."""
        if self._lock is not None:
            self.journal.close()
            os.close(self._lock)
            self._lock = None

    def __enter__(self) -> "Home":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
