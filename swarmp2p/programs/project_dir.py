"""The layout of a member's project directory, which `swarmp2p new` and `swarmp2p accept` create
(docs/tutorials/first-swarm.md).
"""

import contextlib
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from swarmp2p.common.file_names import (
    DASHBOARD_STATUS_MESSAGES_FILE,
    DATA_DICTIONARY_FILE,
    DRAFT_MANIFEST_FILE,
    MANIFEST_FILE,
    PEER_HOME_DIR,
    STUDIES_DIR,
    STUDIES_ONLY_HINT,
    TRAINING_SCRIPT_DIR,
    TRAINING_SCRIPT_FILE,
)
from swarmp2p.common.files import is_os_generated_file, read_text
from swarmp2p.common.state_files import read_saved_command_state, save_command_state
from swarmp2p.core.errors import ConfigError, QuotaExceeded
from swarmp2p.core.untrusted_toml import parse_untrusted_toml

DATA_DIR, RESULTS_DIR = "data", "results"
TRAINING_SCRIPT_VERSIONS_DIR = "programs"
"""The directory in a home that holds the training scripts that members have agreed on or proposed."""
SIMULATED_RESULTS_DIR = "simulated"
"""The directory for the results of each simulated member.

It is outside `results/`, where a training script could replace them with links.
"""
COMPLIANCE_REVIEW_FILE = "REVIEW.md"
COMPLIANCE_REVIEW_ARCHIVE_DIR = "reviews"
"""The directory that keeps every version of every review, each in a subdirectory named after its code."""
BASELINE_MODEL_FILE = "alone_model.safetensors"
STATEFUL_BEST_MODEL_FILE = "best_with_state.safetensors"
"""The best model in the home of a study's run, with the state tensors that `best_model.safetensors` omits."""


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


BASELINE_METRICS_FILE = "alone.json"
"""A file in a home with the metrics of training on local data only."""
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
