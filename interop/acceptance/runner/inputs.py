"""The inputs of a target, which are everything whose change makes the target due again."""

import fnmatch
import hashlib
import json
import platform
import re
import sys
import tomllib
from collections.abc import Collection, Iterable, Iterator, Mapping
from pathlib import PurePosixPath

from interop.acceptance.runner.make_rules import definitions_used_by
from interop.acceptance.runner.python_sources import files_imported_by, files_of_module, has_marked_cases
from interop.acceptance.runner.repository import Snapshot
from interop.acceptance.runner.targets import Target

PACKAGE = "swarmp2p/"
"""Nearly every test imports most of this directory, so its files are inputs only where a target names them."""
_NOT_BUILT = (".md", "_test.go")
"""The endings of files that a rule's wildcard matches, although they do not affect the program that it builds."""
_LINTERS = ("importlinter", "mypy", "ruff")
"""The tools whose settings in pyproject.toml affect no target. A new module often changes them."""

Digests = Mapping[str, str]
"""The hash of each input, by the input's name."""


def _hash(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()[:20]


def match_patterns(patterns: Iterable[str], files: Collection[str]) -> set[str]:
    """Return the paths that match a list of patterns from targets.toml."""
    paths: set[str] = set()
    for pattern in patterns:
        if pattern.startswith("!"):
            paths -= set(fnmatch.filter(paths, pattern[1:]))
        else:
            paths |= set(fnmatch.filter(files, pattern))
    return paths


def _files_named_by_rules(rules: str, files: Snapshot) -> Iterator[str]:
    for word in set(re.findall(r"\w[\w.*/-]*", rules)):
        paths = fnmatch.filter(files, word) if "*" in word else [word]
        yield from (path for path in paths if path in files and not path.endswith(_NOT_BUILT))
    for module in re.findall(r"-m ([\w.]+)", rules):
        yield from files_of_module(module, files, is_run=True)


def _files_with_marked_cases(target: Target, files: Snapshot) -> Iterator[str]:
    if target.marker is not None:
        for path in fnmatch.filter(files, "*/test_*.py"):
            if has_marked_cases(files[path].content, target.marker, target.except_markers):
                yield path


def add_support_files(paths: Iterable[str], files: Snapshot, *, uses_pytest: bool) -> set[str]:
    """Return the files of `paths` that are outside the package, and those that they load directly or indirectly."""
    found = set()
    pending = list(paths)
    while pending:
        path = pending.pop()
        if path in found or path not in files or path.startswith(PACKAGE):
            continue
        found.add(path)
        if path.endswith(".py"):
            pending += files_imported_by(path, files)
            if uses_pytest:
                pending += [str(folder / "conftest.py") for folder in PurePosixPath(path).parents]
    return found


def find_input_files(target: Target, files: Snapshot) -> set[str]:
    """Return the paths of the target's subject, of its tests and tools, and of the modules that support them."""
    rules = "\n".join(definitions_used_by(target.name, files).values())
    subject = match_patterns(target.inputs, files)
    named = [*subject, *_files_named_by_rules(rules, files), *_files_with_marked_cases(target, files)]
    return subject | add_support_files(named, files, uses_pytest="-m pytest" in rules)


def _relevant_content(path: str, files: Snapshot) -> bytes:
    if path != "pyproject.toml":
        return files[path].content
    project = tomllib.loads(files[path].content.decode())
    for linter in _LINTERS:
        project.get("tool", {}).pop(linter, None)
    return json.dumps(project, sort_keys=True).encode()


def hash_inputs(target: Target, files: Snapshot) -> Digests:
    """Hash the target's files, its parts of the Makefiles, and the platform."""
    digests = {"platform": _hash(f"{platform.machine()} {sys.implementation.cache_tag}".encode())}
    for name, text in definitions_used_by(target.name, files).items():
        digests[f"Make {name}"] = _hash(text.encode())
    for path in find_input_files(target, files):
        digests[path] = _hash(bytes([files[path].is_executable]) + _relevant_content(path, files))
    return digests


def key_of(inputs: Digests) -> str:
    """Return one hash of the names and contents of all inputs."""
    return _hash(json.dumps(dict(inputs), sort_keys=True).encode())


def changed_inputs(old: Digests, new: Digests) -> list[str]:
    """Return the names of the inputs that were added, removed or edited."""
    return sorted(name for name in old.keys() | new.keys() if old.get(name) != new.get(name))
