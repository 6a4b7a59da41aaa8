"""The acceptance targets, and the files on which their results depend."""

import tomllib
from collections.abc import Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path

TARGETS_FILE = Path("interop/acceptance/targets.toml")


def is_documentation(path: str) -> bool:
    """Return whether a file is only documentation. The package's Markdown templates and docs/chains/ are not."""
    if path.startswith("docs/"):
        return path.endswith((".md", ".png", ".svg", ".css"))
    return path.endswith(".md") and not path.startswith("swarmp2p/")


@dataclass(frozen=True)
class Target:
    """A Make target, as `TARGETS_FILE` describes it."""

    name: str
    pages: Sequence[str] = ()
    has_long_form: bool = False

    def depends_on(self, path: str) -> bool:
        """Return whether a change to the file `path` can change this target's result."""
        return not is_documentation(path) or any(fnmatchcase(path, pattern) for pattern in self.pages)


def load_targets(file: Path = TARGETS_FILE) -> dict[str, Target]:
    """Return the targets by name, in the order in which they run."""
    return {name: Target(name, **entry) for name, entry in tomllib.loads(file.read_text(encoding="utf-8")).items()}
