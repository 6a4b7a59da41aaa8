"""Reads the imports and the pytest markers of Python files, without importing the files and their frameworks."""

import ast
import re
from collections.abc import Collection
from functools import cache
from importlib.util import resolve_name
from pathlib import PurePosixPath

from interop.acceptance.runner.repository import Snapshot

_MODULE_IN_STRING = re.compile(r"(?:^|-m )(\w+(?:\.\w+)+)(?=$|[: ])")
"""A module that another process runs or loads, as in `-m a.b` or `a.b:Learner`."""


def _parse(source: bytes) -> ast.Module:
    try:
        return ast.parse(source)
    except SyntaxError:  # The file is still an input, and running it reports the error.
        return ast.Module([], [])


def _possible_files(module: str, *, is_run: bool) -> list[str]:
    parts = module.split(".")
    stems = ["/".join(parts[: length + 1]) for length in range(len(parts))]
    candidates = [stem + ending for stem in stems for ending in (".py", "/__init__.py")]
    if is_run:
        candidates.append(f"{stems[-1]}/__main__.py")
    return candidates


def files_of_module(module: str, files: Snapshot, *, is_run: bool) -> list[str]:
    """Return the files that Python executes to import `module`, or with `is_run`, to run it with `-m`."""
    return [path for path in _possible_files(module, is_run=is_run) if path in files]


@cache
def _find_possible_imports(path: str, source: bytes) -> frozenset[str]:
    package = ".".join(PurePosixPath(path).parent.parts)
    modules = {(".".join(PurePosixPath(path).with_suffix("").parts), False)}
    for node in ast.walk(_parse(source)):
        if isinstance(node, ast.Import):
            modules |= {(alias.name, False) for alias in node.names}
        elif isinstance(node, ast.ImportFrom):
            parent = resolve_name("." * node.level + (node.module or ""), package)
            modules |= {(f"{parent}.{alias.name}", False) for alias in node.names}
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):
            modules |= {(module, True) for module in _MODULE_IN_STRING.findall(node.value)}
    return frozenset(file for module, is_run in modules for file in _possible_files(module, is_run=is_run))


def files_imported_by(path: str, files: Snapshot) -> set[str]:
    """Return the files of the modules that a Python file imports or names in a string, and of its own package."""
    return files.keys() & _find_possible_imports(path, files[path].content)


def _find_markers(statement: ast.stmt) -> set[str]:
    markers = set()
    for node in ast.walk(statement):
        if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Attribute) and node.value.attr == "mark":
            markers.add(node.attr)
        elif isinstance(node, ast.Name) and node.id == "long_cases":
            markers.add("long")
    return markers


@cache
def _markers_by_statement(source: bytes) -> list[set[str]]:
    body = _parse(source).body
    of_module = set()
    for statement in body:
        if isinstance(statement, ast.Assign) and ast.unparse(statement.targets[0]) == "pytestmark":
            of_module = _find_markers(statement)
    return [of_module | _find_markers(statement) for statement in body]


def has_marked_cases(source: bytes, marker: str, except_markers: Collection[str] = ()) -> bool:
    """Return whether a test file has a case with `marker` and with none of `except_markers`."""
    if f"mark.{marker}".encode() not in source and b"long_cases" not in source:  # Parsing every test takes seconds.
        return False
    return any(marker in markers and markers.isdisjoint(except_markers) for markers in _markers_by_statement(source))
