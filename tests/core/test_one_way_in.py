"""Only `core.facts.step` and the functions of `core.peer_action_outcomes` change a peer's `LocalState`.

The check follows local variables and attributes that stand for a part of the state, and calls of the core's other functions.
"""

import ast
import re
from dataclasses import fields
from pathlib import Path

import pytest

import swarmp2p
from swarmp2p.core.local_state import LocalState

PACKAGE = Path(swarmp2p.__file__).parent
ENTRANCES = ("facts.py", "peer_action_outcomes.py")
STATE_TYPES = re.compile(r"\b(LocalState|RoundMergeState|WaitRecord|PendingSubmission|StatusHistory)\b")
STATE_FIELDS = {field.name for field in fields(LocalState)}
READERS = {"get", "sealed_round", "values", "items"}
MUTATORS = {
    "add", "advance", "append", "charge", "clear", "difference_update", "discard", "extend", "insert",
    "intersection_update", "pop", "popitem", "remove", "setdefault", "update",
}  # fmt: skip


def is_state(node, aliases):
    """Return whether an expression is a `LocalState`, or an object inside one."""
    match node:
        case ast.Name(id=name):
            return name in aliases
        case ast.Attribute(value=ast.Name(id="store"), attr=name) if name in STATE_FIELDS:
            return True
        case ast.Attribute(value=owner, attr=name):
            return name == "store" or ast.unparse(node) in aliases or is_state(owner, aliases)
        case ast.Subscript(value=owner):
            return is_state(owner, aliases)
        case ast.Call(func=ast.Attribute(value=owner, attr=name)):
            return name in READERS and is_state(owner, aliases)
        case ast.BoolOp(values=values):
            return any(is_state(value, aliases) for value in values)
    return False


def find_aliases(scope, inherited=()):
    aliases = set(inherited)
    for node in ast.walk(scope):
        match node:
            case ast.arg(arg=name, annotation=annotation) if annotation and STATE_TYPES.match(ast.unparse(annotation)):
                aliases.add(name)
            case ast.Assign(targets=[ast.Tuple(elts=targets)], value=ast.Tuple(elts=values)):
                pairs = zip(targets, values, strict=False)
                aliases |= {ast.unparse(target) for target, value in pairs if is_state(value, aliases)}
            case ast.Assign(targets=[target, *_], value=value) | ast.NamedExpr(target=target, value=value):
                if is_state(value, aliases):
                    aliases.add(ast.unparse(target))
    return aliases


def find_changes(tree, changing_functions=()):
    """Yield each function's name with each of its nodes that changes the state."""
    attributes = {alias for alias in find_aliases(tree) if alias.startswith("self.")}
    for function in ast.walk(tree):
        if not isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef):
            continue
        aliases = find_aliases(function, attributes)
        for node in ast.walk(function):
            match node:
                case ast.Attribute(ctx=ast.Store() | ast.Del()) | ast.Subscript(ctx=ast.Store() | ast.Del()):
                    is_change = is_state(node.value, aliases)
                case ast.Call(func=ast.Attribute(value=owner, attr=name)) if name in MUTATORS:
                    is_change = is_state(owner, aliases)
                case ast.Call(func=ast.Name(id="setattr"), args=[owner, *_]):
                    is_change = is_state(owner, aliases)
                case ast.Name(id=name) | ast.Attribute(attr=name):
                    is_change = name in changing_functions
                case _:
                    is_change = False
            if is_change:
                yield function.name, node


def parse(folder):
    texts = {path: path.read_text(encoding="utf-8") for path in (PACKAGE / folder).rglob("*.py")}
    return {path: ast.parse(text) for path, text in texts.items() if "store" in text or STATE_TYPES.search(text)}


@pytest.fixture(scope="module")
def changing_functions():
    """The core's functions that change the state, directly or through others, apart from the two entrances."""
    trees = [tree for path, tree in parse("core").items() if path.name not in ENTRANCES]
    found = set()
    while more := {name for tree in trees for name, _ in find_changes(tree, found)} - found:
        found |= more
    return found


@pytest.mark.integration
@pytest.mark.parametrize("folder", ["peer", "testing/protocol_sim"])
def test_real_and_simulated_peers_use_only_the_two_entrances(folder, changing_functions):
    assert {"update_state_from_contract", "record_presence", "record_progress"} <= changing_functions
    changes = [
        f"{path.relative_to(PACKAGE)}:{node.lineno}"
        for path, tree in parse(folder).items()
        for _, node in find_changes(tree, changing_functions)
    ]
    assert changes == []


@pytest.mark.parametrize(
    ("body", "is_change"),
    [
        ("self._ctx.store.weight = 1", True),
        ("ctx.store.held |= more", True),
        ("del ctx.store.capacities[author]", True),
        ("wait = ctx.store.wait; wait.own_phase = phase", True),
        ("view, ready = ctx.view, ctx.store.ready_rounds; ready[author] = 3", True),
        ("self._rounds = ctx.store.finished_rounds; self._rounds.clear()", True),
        ("ctx.store.sealed_round(3).leaf_lists.add(1)", True),
        ("current.add(message)", True),
        ("record_presence(view, ctx.store)", True),
        ("held = set(ctx.store.held); held.add(digest)", False),
        ("self._weight = ctx.store.weight", False),
    ],
)
def test_the_check_finds_each_kind_of_change(body, is_change):
    tree = ast.parse(f"def handle(self, ctx, current: RoundMergeState | None): {body}")
    assert any(find_changes(tree, {"record_presence"})) == is_change
