"""The questions that the runner asks Git about the checkout in the current directory."""

import stat
import subprocess
import tarfile
from collections.abc import Mapping
from io import BytesIO
from pathlib import Path
from typing import NamedTuple


class File(NamedTuple):
    """The properties of a file that Git tracks."""

    content: bytes
    is_executable: bool = False


Snapshot = Mapping[str, File]
"""All files of a checkout or a commit, by their paths from its root."""


def _git(*arguments: str | Path) -> bytes:
    return subprocess.run(["git", *arguments], stdout=subprocess.PIPE, check=True).stdout


def find_commit(revision: str) -> str | None:
    """Return the full hash of `revision`, or None if this clone has no such commit."""
    try:
        return _git("rev-parse", "--verify", "--quiet", "--end-of-options", f"{revision}^{{commit}}").decode().strip()
    except subprocess.CalledProcessError:
        return None


def current_commit() -> str:
    """Return the full hash of the checked-out commit."""
    return _git("rev-parse", "HEAD").decode().strip()


def uncommitted_changes() -> str:
    """Return a line for each changed or untracked file that Git does not ignore."""
    return _git("status", "--porcelain", "--untracked-files=normal").decode()


def read_checkout(root: Path = Path()) -> Snapshot:
    """Return the files that Git does not ignore, with their uncommitted changes."""
    names = _git("-C", root, "ls-files", "-z", "--cached", "--others", "--exclude-standard").decode().split("\0")
    return {
        name: File(path.read_bytes(), bool(path.stat().st_mode & stat.S_IXUSR))
        for name in names
        if (path := root / name).is_file()
    }


def read_commit(commit: str) -> Snapshot:
    """Return the files of a commit."""
    with tarfile.open(fileobj=BytesIO(_git("archive", "--format=tar", commit))) as archive:
        return {
            member.name: File(file.read(), bool(member.mode & stat.S_IXUSR))
            for member in archive
            if member.isfile() and (file := archive.extractfile(member))
        }
