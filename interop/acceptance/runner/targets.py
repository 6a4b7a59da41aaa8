"""The acceptance targets, as targets.toml describes them."""

import tomllib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

TARGETS_FILE = Path("interop/acceptance/targets.toml")
PATTERN_TABLES = ("groups", "stages", "subjects")
"""The tables of that file that are no targets, but give lists of patterns by name."""


@dataclass(frozen=True)
class Target:
    """A Make target. The header of `TARGETS_FILE` explains the fields."""

    name: str
    inputs: Sequence[str] = ()
    marker: str | None = None
    except_markers: Sequence[str] = ()
    release: bool = False
    has_long_form: bool = False


def _expand_groups(patterns: Sequence[str], groups: Mapping[str, Sequence[str]]) -> Iterator[str]:
    for pattern in patterns:
        if pattern.startswith("@"):
            yield from _expand_groups(groups[pattern[1:]], groups)
        else:
            yield pattern


def load_targets(file: Path = TARGETS_FILE) -> dict[str, Target]:
    """Return the targets by name, in the order in which they run."""
    entries = tomllib.loads(file.read_text(encoding="utf-8"))
    return {
        name: Target(name, **entry | {"inputs": tuple(_expand_groups(entry["inputs"], entries.get("groups", {})))})
        for name, entry in entries.items()
        if name not in PATTERN_TABLES
    }


def load_patterns(table: str, file: Path = TARGETS_FILE) -> dict[str, tuple[str, ...]]:
    """Return one of the `PATTERN_TABLES`, with its groups expanded."""
    entries = tomllib.loads(file.read_text(encoding="utf-8"))
    return {name: tuple(_expand_groups(patterns, entries["groups"])) for name, patterns in entries[table].items()}
