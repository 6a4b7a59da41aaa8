"""The mutants that Cosmic Ray's operators make of the code in scope.toml."""

import re
import tomllib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from cosmic_ray.ast import ast_nodes, get_ast
from cosmic_ray.operators.provider import OperatorProvider

SCOPE = tomllib.loads(Path(__file__).with_name("scope.toml").read_text())
OPERATORS = {name: OperatorProvider()[name]() for name in SCOPE["operators"]}


@dataclass(frozen=True)
class Mutant:
    """One change to a module, and the patterns of the test files that should notice it."""

    path: str
    line: int
    node_number: int
    operator: str
    variant: int
    tests: tuple[str, ...]

    def apply(self, source: str) -> str:
        """Return the module's source with this change."""
        tree = get_ast(source)
        node = list(ast_nodes(tree))[self.node_number]
        siblings = node.parent.children
        position = next(index for index, sibling in enumerate(siblings) if sibling is node)
        siblings[position] = OPERATORS[self.operator].mutate(node, self.variant)
        if (
            node.type == "number"
        ):  # The operator drops the line break before a number, which would move the later lines.
            siblings[position].prefix = node.prefix
            siblings[position].value = siblings[position].value.strip()
        return str(tree.get_code())


def list_mutants(root: Path, prefixes: tuple[str, ...]) -> Iterator[Mutant]:
    """Yield the mutants of the modules whose paths start with one of `prefixes`, always in the same order."""
    listed = {path for subject in SCOPE["subjects"] for path in subject["modules"]}
    for module in root.glob("swarmp2p/core/**/[!_]*.py"):
        if module.relative_to(root).as_posix() not in listed:
            raise SystemExit(f"core/{module.name} has no subject. Add it to tools/mutations/scope.toml.")
    for subject in SCOPE["subjects"]:
        for path in subject["modules"]:
            if path.startswith(prefixes):
                yield from _list_module_mutants(root, path, subject)


def _list_module_mutants(root: Path, path: str, subject: dict[str, Any]) -> Iterator[Mutant]:
    selected = set(subject.get("only", ()))
    unseen = set(selected)
    for number, node in enumerate(ast_nodes(get_ast((root / path).read_text()))):
        lineage = list(_lineage(node))
        definitions = {each.name.value for each in lineage if each.type in ("funcdef", "classdef")}
        unseen -= definitions
        if node.type in ("name", "string", "newline") or (selected and not selected & definitions):
            continue
        for name, operator in OPERATORS.items():
            for variant, (start, _) in enumerate(operator.mutation_positions(node)):
                if not any(map(_is_left_out, lineage)):
                    yield Mutant(path, start[0], number, name, variant, tuple(subject["tests"]))
    if unseen:
        raise SystemExit(f"{path} does not define {', '.join(sorted(unseen))}. Update tools/mutations/scope.toml.")


def _lineage(node: Any) -> Iterator[Any]:
    """Yield a node and its ancestors, except the module."""
    while node.parent is not None:
        yield node
        node = node.parent


def _is_left_out(node: Any) -> bool:
    """Return whether a node is an annotation, a decorator, the wording of a message, or the `*` or `/` of a signature."""
    parent = node.parent
    if node.type in ("decorator", "tfpdef", "raise_stmt"):
        return True
    if node.type == "simple_stmt":
        return re.match(r"_log\.|\w+: TypeAlias\b", node.get_code(include_prefix=False)) is not None
    if parent.type == "funcdef":
        return node is parent.annotation
    if parent.type == "annassign":
        return node is parent.children[1]
    return bool(parent.type == "parameters" and node.type == "operator")
