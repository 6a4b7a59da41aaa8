"""The questions that the runner asks Git about the checkout in the current directory."""

import subprocess
from functools import cache


def _git(*arguments: str) -> str:
    return subprocess.run(["git", *arguments], stdout=subprocess.PIPE, text=True, check=True).stdout


def current_commit() -> str:
    """Return the full hash of the checked-out commit."""
    return _git("rev-parse", "HEAD").strip()


def uncommitted_changes() -> str:
    """Return a line for each changed or untracked file that Git does not ignore."""
    return _git("status", "--porcelain", "--untracked-files=normal")


@cache
def files_changed_since(ancestor: str, commit: str) -> list[str] | None:
    """Return the paths that differ between two commits, or None if `commit` does not descend from `ancestor`."""
    if ancestor not in _git("rev-list", commit).split():
        return None
    # With rename detection, moving a source file into docs/ would look like a change of documentation.
    return _git("diff", "--name-only", "--no-renames", "-z", ancestor, commit).split("\0")[:-1]
