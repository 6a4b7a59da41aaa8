"""Files that a command writes under a name which the user has not chosen. They never replace somebody else's file.

A text such as a report is recognized by its content. A model has no such mark, because its bytes must keep their CID, so
a home records the digests of the files that its commands have written. A file with the bytes that are about to be written
is always replaceable, which also covers a read-only home and one without that record.

A command that a person waits for refuses another file. A node that has trained for days moves it aside instead.
"""

import filecmp
import hashlib
import itertools
import logging
import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Literal, TypeAlias

from swarmp2p.common.files import fsync_directory
from swarmp2p.common.state_files import read_saved_command_state, update_command_state
from swarmp2p.core.errors import ConfigError, SwarmError

WRITTEN_FILES_RECORD = "written.json"
"""A file in a home that lists the `digests` of the latest files that its commands have written outside it."""
MAX_RECORDED_FILES = 1000
ForeignFileAction: TypeAlias = Literal["refuse", "move aside", "replace"]
"""What becomes of somebody else's file. It is replaced only if the user has named it."""

_log = logging.getLogger(__name__)


def is_foreign_text(path: Path, mark: str) -> bool:
    """Return whether something is at `path` that lacks the `mark` of the texts that a command writes there."""
    if not path.is_file():
        return os.path.lexists(path)
    content = path.read_bytes()
    return bool(content) and mark.encode() not in content


def is_foreign_file(path: Path, home: Path) -> bool:
    """Return whether something is at `path` that no command of `home` has written in this form."""
    if not path.is_file():
        return os.path.lexists(path)
    try:
        return _digest(path) not in read_saved_command_state(home / WRITTEN_FILES_RECORD).get("digests", [])
    except (OSError, ConfigError):  # Without proof, the file is kept.
        return True


def record_written_file(path: Path, home: Path) -> None:
    """Remember that a command has written `path`, unless `home` is read-only."""
    with suppress(OSError, SwarmError):
        digest = _digest(path)

        def add(record: dict[str, list[str]]) -> dict[str, list[str]]:
            others = [each for each in record.get("digests", []) if each != digest]
            return {"digests": [*others, digest][-MAX_RECORDED_FILES:]}

        update_command_state(home / WRITTEN_FILES_RECORD, add)


def foreign_file_error(path: Path, hint: str = "") -> ConfigError:
    """Return the refusal to replace `path`. The default hint suits a command with the option `--out`."""
    return ConfigError(
        f"{path} already exists, and this command does not recognize it as its own. Nothing was changed.",
        hint or f"Choose another path with --out, or pass `--out {path}` to replace the file.",
    )


def move_aside(path: Path) -> None:
    """Give a file the first free name such as `best_model.1.safetensors`, and tell the user."""
    names = (path.with_stem(f"{path.stem}.{number}") for number in itertools.count(1))
    kept = next(name for name in names if not os.path.lexists(name))
    path.rename(kept)
    _log.warning("%s held another file, which is now %s.", path, kept.name)


@contextmanager
def staging_path(path: Path) -> Iterator[Path]:
    """Yield a temporary path on the file system of `path`, for `install_output`."""
    with tempfile.TemporaryDirectory(prefix=".swarmp2p-", dir=path.parent) as folder:
        yield Path(folder) / path.name


def install_output(staged: Path, path: Path, home: Path, if_foreign: ForeignFileAction) -> None:
    """Atomically move the file `staged` to `path`, and record it in `home`. This reads both files.

    Raises:
        ConfigError: If somebody else's file is at `path`, and `if_foreign` is "refuse".
    """
    is_replaceable = if_foreign == "replace" or (path.is_file() and filecmp.cmp(staged, path, shallow=False))
    if not is_replaceable and is_foreign_file(path, home):
        if if_foreign == "refuse":
            raise foreign_file_error(path)
        move_aside(path)
    record_written_file(staged, home)  # First, so that a crash leaves no file of ours that seems foreign.
    os.replace(staged, path)
    fsync_directory(path.parent)


def _digest(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
