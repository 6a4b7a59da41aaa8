"""The layout of a member's project directory, which `swarmp2p new` and `swarmp2p accept` create
(docs/tutorials/first-swarm.md).
"""

import contextlib
import json
import re
import time
import zlib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from swarmp2p.common.damaged_files import DAMAGED_FILES_GUIDE, DamagedFile, damaged_file_error, set_aside
from swarmp2p.common.files import open_atomic_write, read_text, write_atomically
from swarmp2p.common.locks import locked
from swarmp2p.core.errors import ConfigError, QuotaExceeded
from swarmp2p.core.untrusted_toml import parse_untrusted_toml

TRAINING_SCRIPT_DIR, TRAINING_SCRIPT_FILE, DATA_DICTIONARY_FILE = "program", "train.py", "data.toml"
DATA_DIR, RESULTS_DIR, PEER_HOME_DIR = "data", "results", "me"
TRAINING_SCRIPT_VERSIONS_DIR = "programs"
"""The directory in a home that holds the training scripts that members have agreed on or proposed."""
BUILTIN_BLOCKCHAIN_DIR = "chain"
"""The directory of the embedded chain, in the home of a founder who opened a swarm without naming a node."""
SIMULATED_RESULTS_DIR = "simulated"
"""The directory for the results of each simulated member.

It is outside `results/`, where a training script could replace them with links.
"""
MANIFEST_FILE, DRAFT_MANIFEST_FILE, COMPLIANCE_REVIEW_FILE = "swarm.toml", "draft.toml", "REVIEW.md"
COMPLIANCE_REVIEW_ARCHIVE_DIR = "reviews"
"""The directory that keeps every version of every review, each in a subdirectory named after its code."""
INITIAL_MODEL_FILE, BEST_MODEL_FILE, BASELINE_MODEL_FILE = (
    f"{which}_model.safetensors" for which in ("first", "best", "alone")
)
STATEFUL_BEST_MODEL_FILE = "best_with_state.safetensors"
"""The best model in the home of a study's run, with the state tensors that `best_model.safetensors` omits."""

_OS_GENERATED_FILE_PATTERN = re.compile(
    r".*[:\uf03a](Zone\.Identifier|com\.dropbox\.\w+|SmartScreen|sec\.endpointdlp)|(eh)?thumbs(_vista)?\.db(:.*)?|desktop\.ini"
    r"|~\$.*|\$RECYCLE\.BIN|System Volume Information|__MACOSX|Icon\r|lost\+found|@eaDir",
    re.IGNORECASE,
)


def is_os_generated_file(name: str) -> bool:
    """Return whether an operating system or an office program creates a file of this name by itself, as with `Thumbs.db`."""
    return _OS_GENERATED_FILE_PATTERN.fullmatch(name) is not None


STUDIES_DIR = "studies"
STUDIES_ONLY_HINT = (
    "Use `swarmp2p serve` and `swarmp2p study` here. Simulate in studies/NAME, and use a trained model in "
    "studies/NAME/runs/LABEL."
)


@dataclass(frozen=True, slots=True)
class ProjectDir:
    """A member's project directory. `path` is absolute, and `project / DATA_DIR` is the member's data directory."""

    path: Path

    @classmethod
    def detect(cls, path: Path) -> "ProjectDir | None":
        """Return the swarm project directory at `path`, or None if it is not one.

        It must have a `program` directory and a configuration file (`swarm.toml` or `draft.toml`). Older setups may
        have an unrelated directory of that name, so the configuration must also refer to a training script in it,
        unless the peer's home directory already stores versions of the script.
        """
        if not (path / TRAINING_SCRIPT_DIR).is_dir() or not (
            (path / MANIFEST_FILE).is_file() or (path / DRAFT_MANIFEST_FILE).is_file()
        ):
            return None
        is_known = (
            path / PEER_HOME_DIR / TRAINING_SCRIPT_VERSIONS_DIR
        ).is_dir()  # This also holds while the script's files are being replaced.
        return (
            cls(path.resolve())
            if is_known
            or ((path / TRAINING_SCRIPT_DIR / TRAINING_SCRIPT_FILE).is_file() and _manifest_uses_training_script(path))
            else None
        )

    @classmethod
    def require(cls, path: Path, alternative: str = "") -> "ProjectDir":
        """Return the project directory at `path`, or raise `ConfigError` if it is not one.

        `alternative` describes what else the command accepts, for the hint.
        """
        project = cls.detect(path)
        if project is None and (path / PEER_HOME_DIR / STUDIES_DIR).is_dir():
            raise ConfigError(f"The site in {path.absolute()} trains only in studies.", STUDIES_ONLY_HINT)
        if project is None:
            raise ConfigError(
                f"{path.absolute()} is not a swarm project directory: expected "
                f"{TRAINING_SCRIPT_DIR}/{TRAINING_SCRIPT_FILE} and a {MANIFEST_FILE} or {DRAFT_MANIFEST_FILE} "
                f"that refers to that script.",
                f"Change to the directory that `swarmp2p new` or `swarmp2p accept` "
                f"created{alternative and f', or {alternative}'}.",
            )
        return project

    def __truediv__(self, name: str) -> Path:
        return self.path / name

    @property
    def own_data(self) -> list[Path]:
        """The entries that the member has put into `data/`, without settings, the README, and hidden or system files."""
        entries = sorted((self / DATA_DIR).glob("[!.~]*"))
        return [
            path
            for path in entries
            if path.name not in ("own.toml", "README.md") and not is_os_generated_file(path.name)
        ]

    def link_data(self, file: Path, *, may_replace: bool = True) -> None:
        """Make `file` the project's data, through a link in `data/`. It `may_replace` a link to an earlier file.

        Raises:
            ConfigError: If `data/` has anything else.
        """
        target, entries = file.resolve(), self.own_data
        if target in [entry.resolve() for entry in entries]:
            return
        if len(entries) > int(may_replace) or any(entry.is_dir() or not entry.is_symlink() for entry in entries):
            raise ConfigError(
                f"{self / DATA_DIR} already contains {entries[0].name}.", "Move it elsewhere, or omit --data to use it."
            )
        for entry in entries:
            entry.unlink()
        (self / DATA_DIR / file.name.lstrip(".~")).symlink_to(target)


def _manifest_uses_training_script(path: Path) -> bool:
    """Return whether the swarm configuration in the directory `path` refers to a shared training script.

    A draft does so if its initial model comes from the script. A founded swarm does so if its agreed files are more
    than a description of the data's columns.
    """
    founded = (path / MANIFEST_FILE).is_file()
    try:
        terms = parse_untrusted_toml(read_text(path / (MANIFEST_FILE if founded else DRAFT_MANIFEST_FILE)))
        program = terms.get("program", {})
        if founded:
            return "files" in program and not (path / DATA_DICTIONARY_FILE).exists()
        return "folder" in program or {"file", "initial_model"}.isdisjoint([*terms, *terms.get("model", {})])
    except (OSError, ValueError, TypeError):
        return not founded  # The code that reads the draft will report what is wrong with it.


def write_file_readable_by_others(path: Path, text: str | bytes | Iterator[str]) -> None:
    """Write a file atomically, and make it readable by others as far as the umask allows."""
    with open_atomic_write(path, mode=0o666, temporary=path.with_name(f".{path.name}.part")) as file:
        for piece in [text] if isinstance(text, str | bytes) else text:
            file.write(piece.encode() if isinstance(piece, str) else piece)


_CHECKSUM_KEY = "crc32"


def _checksum(state: dict[str, Any]) -> str:
    return f"{zlib.crc32(json.dumps(state).encode()):08x}"


def _pop_and_compare_checksum(state: dict[str, Any]) -> bool:
    """Remove the checksum from a parsed state, and return whether it matches. A state may have none."""
    if _CHECKSUM_KEY in state:
        return bool(state.pop(_CHECKSUM_KEY) == _checksum(state))
    for key in [*state][:1]:  # The damage may be in the checksum's own name.
        if state[key] == _checksum({name: value for name, value in state.items() if name != key}):
            del state[key]
    return True


def is_later_version(document: object) -> bool:
    """Return whether a parsed JSON file states a format version that only a later release can read."""
    return isinstance(document, dict) and type(version := document.get("version")) is int and version > 1


def read_saved_command_state(path: Path) -> dict[str, Any]:
    """Read the JSON state that a CLI command saved for its next run, or return an empty dict if there is no file.

    Raises:
        DamagedFile: The file cannot be parsed, or has a checksum that does not match.
        ConfigError: The file comes from a later release.
    """
    try:
        state = json.loads(path.read_bytes())
    except FileNotFoundError:
        return {}
    except ValueError:
        raise damaged_file_error(path, "it is not valid JSON") from None
    if is_later_version(state):
        raise ConfigError(
            f"The state file {path} was written by a newer release.",
            "Upgrade swarmp2p, or restore the file from a backup.",
        )
    if not isinstance(state, dict) or state.pop("version", None) != 1:
        raise damaged_file_error(path, "it has no format version")
    if not _pop_and_compare_checksum(state):
        hint = f'If you have edited it, delete its line with "{_CHECKSUM_KEY}". Otherwise, restore it from a backup.'
        raise damaged_file_error(path, "it does not match its checksum", f"{hint} See {DAMAGED_FILES_GUIDE}.")
    return state


def read_replaceable_state(path: Path) -> dict[str, Any]:
    """Call `read_saved_command_state` for a file that its owner writes again. A damaged one is set aside as lost."""
    try:
        return read_saved_command_state(path)
    except DamagedFile:
        set_aside(path, "It is written again.")
        return {}


def save_command_state(path: Path, state: dict[str, Any], *, flush: bool = True) -> None:
    """Write a command's state atomically as JSON that only the owner can read, with a checksum."""
    path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    content = {key: value for key, value in state.items() if key != "version"}
    document = {"version": 1, _CHECKSUM_KEY: _checksum(content), **state}
    write_atomically(path, json.dumps(document, indent=1).encode(), flush=flush)


def update_command_state(path: Path, change: Callable[[dict[str, Any]], dict[str, Any]]) -> None:
    """Replace a saved state with `change(state)`, under a lock, so that no simultaneous update is lost."""
    path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    with locked(path.parent):
        save_command_state(path, change(read_saved_command_state(path)))


ACCEPTED_MEMBERSHIP_OFFER_FILE = "accepted.json"
"""A file in a partner's home directory. It holds the `ticket`, the digest of the approved proposal (`shown`), the positions
of the founders whose keys were unknown at the time of the review (`pending_founders`), and whether it has `joined`."""
BASELINE_METRICS_FILE, DASHBOARD_STATUS_MESSAGES_FILE = "alone.json", "notices.json"
"""Files in a home: the metrics of training on local data only, and the notices at the top of the dashboard."""
DASHBOARD_MESSAGE_REFRESH_INTERVAL = 5.0
"""The seconds after which notices are rewritten. Notices that are three times as old belong to a command that has ended."""

StatusMessageWithHints = Sequence[str]
"""A status message: the first string says who is waiting for what, and each further string is a remedy."""


def format_status_message_with_hints(notice: StatusMessageWithHints) -> str:
    """Format a command's status message for the terminal, with each hint on how to proceed on an indented line below it."""
    return "\n  ".join(notice)


class DashboardStatusMessageWriter:
    """A writer of the status messages, such as whom it is waiting for, that a running CLI command publishes for the
    dashboard.

    Nothing depends on the messages, so write errors such as a full disk are ignored.

    Args:
        home: The peer's home directory, in which the messages are stored.
        command: The subcommand that the user should rerun if this process is terminated.
        name: The name of the swarm.
        purpose: The purpose of the swarm.
    """

    def __init__(self, home: Path, command: str, name: str, purpose: str = "") -> None:
        self._path = home / DASHBOARD_STATUS_MESSAGES_FILE
        self.about = {"command": command, "name": name, "purpose": purpose}
        self._shown: list[StatusMessageWithHints] | None = None
        self._next_write_time = 0.0

    def show(self, *notices: StatusMessageWithHints) -> bool:
        """Publish the running command's current status messages for the dashboard, and return whether they have
        changed.

        Call this at least once per `DASHBOARD_MESSAGE_REFRESH_INTERVAL`.
        """
        is_new = [*notices] != self._shown
        if is_new or time.monotonic() >= self._next_write_time:
            self._shown, self._next_write_time = [*notices], time.monotonic() + DASHBOARD_MESSAGE_REFRESH_INTERVAL
            with contextlib.suppress(OSError, QuotaExceeded):
                save_command_state(self._path, {**self.about, "notices": self._shown, "time": time.time()}, flush=False)
        return is_new

    def end(self, *final_notices: StatusMessageWithHints) -> None:
        """Publish the status messages that the dashboard should keep showing after the command has ended."""
        with contextlib.suppress(OSError, QuotaExceeded):
            save_command_state(self._path, {**self.about, "notices": final_notices, "time": None}, flush=False)


def read_dashboard_status_messages(home: Path) -> dict[str, Any]:
    """Read what a CLI command has published for the dashboard: the swarm's `name` and `purpose`, and status messages
    under `notices`.

    The result is an empty dict if no command has left any.
    """
    try:
        state = read_saved_command_state(home / DASHBOARD_STATUS_MESSAGES_FILE)
    except (ConfigError, OSError):
        return {}
    if (
        state
        and (written_at := state.pop("time")) is not None
        and time.time() - written_at > 3 * DASHBOARD_MESSAGE_REFRESH_INTERVAL
    ):
        state["notices"] = [command_terminated_message(state["command"])]
    return state


def command_terminated_message(command: str) -> StatusMessageWithHints:
    """Return the status message that the dashboard shows for a CLI command that was terminated before it finished its
    work.
    """
    return "This member is not running, and other members may be waiting for it.", f"Run `swarmp2p {command}` again."
