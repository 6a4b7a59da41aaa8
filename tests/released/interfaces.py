"""Describe the commands, JSON keys, event names and HTTP routes of the package, and compare two descriptions.

Commands are read from `swarmp2p.cli:cli`. Everything else is recognized by its shape in the syntax trees of all files, so
files, functions and classes can be moved and renamed freely. Each item is one line of words:

* `objects`: the keys of a dict literal in a function, or the fields of a class that is serialized by name.
* `events`: an event name, followed by the keys of its data. An event is a call with a literal name to a method of the
  form `(self, name: str, ..., **data)`, or to a method that passes its first argument on to such a method, or to a
  callback parameter.
* `class_names`: a member of a large union of classes. The actions in `Status.doing` and the contract events are reported
  by the names of their classes.
* `routes`: a literal that looks like the path of a URL or like a libp2p protocol ID.

This is a static approximation with these limits:

* It does not see keys and routes that are computed, keys in module-level tables or passed as `**data`, the nesting of
  objects, or the types and meanings of values. It does not see the flags of commands that parse their own arguments.
* It does not know where an object is written. A renamed key goes unnoticed if another dict literal or class still has all
  keys of the old object, which is likely for objects with one or two common keys.
* It cannot tell JSON from a dict that never leaves the process, so a record also contains some internal items.

`tools/record_interfaces.py` runs this file as a script against a release, so it must not import other test modules.
"""

import ast
import json
import re
import sys
from collections.abc import Collection, Iterable, Iterator
from pathlib import Path
from typing import Any

import click

KEY = re.compile(r"[a-z_][\w.-]*")
"""Excludes environment variables, HTTP headers and dtypes, which start with a capital letter."""
ROUTE = re.compile(r"/[a-z][^\s]*")
NOT_A_ROUTE = re.compile(
    r"/(ip[46]|dns\w*|p2p|tcp|tls|proc|sys|dev|etc|usr|s?bin|lib\w*|opt|run|tmp|var|check|block|memfd)\b"
)
"""Multiaddresses, paths of files, the streams of the conformance checks, and the routes of Kubo."""
MIN_UNION_SIZE = 8
FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)
ScopedNode = tuple[ast.AST, set[str] | None]
"""A node and the parameters of the innermost function around it, or None outside any function."""


def describe_commands(command: click.Command, path: str = "") -> dict[str, str]:
    """Map `command` and each of its subcommands to its arguments, in order, followed by its options."""
    arguments = [str(each.name) for each in command.params if isinstance(each, click.Argument)]
    options = [each for each in command.params if isinstance(each, click.Option)]
    flags = sorted(flag for option in options for flag in (*option.opts, *option.secondary_opts))
    commands = {path: " ".join([*arguments, *flags])}
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            subcommand = command.get_command(context, name)
            assert subcommand is not None
            commands |= describe_commands(subcommand, f"{path} {name}".strip())
    return commands


def command_incompatibilities(released: dict[str, str], current: dict[str, str]) -> list[str]:
    """List the commands and options of `released` that `current` lacks, and the commands whose arguments differ."""
    problems = []
    for path, parameters in released.items():
        name = f"swarmp2p {path}".strip()
        if path not in current:
            problems.append(f"{name} is gone")
            continue
        before, now = parameters.split(), current[path].split()
        if [word for word in before if word[0] != "-"] != [word for word in now if word[0] != "-"]:
            problems.append(f"{name}: the arguments have changed")
        problems += [f"{name}: {word} is gone" for word in before if word[0] == "-" and word not in now]
    return problems


def parse_package(package: Path) -> list[ast.Module]:
    """Parse every Python file below the directory `package`."""
    return [ast.parse(path.read_bytes()) for path in sorted(package.rglob("*.py"))]


def describe_source(modules: Iterable[ast.Module], serialized: Collection[str] | None = None) -> dict[str, list[str]]:
    """Extract the objects, events, class names and routes of a package.

    Args:
        modules: The syntax trees of all files of the package.
        serialized: The dataclasses whose fields are written by name, each as its name and one of its fields, such as
            `Status.doing`. Pydantic models and typed dicts are added to them. By default, every class counts.
    """
    modules = list(modules)
    nodes = list(_walk(modules))
    functions = [node for node, _ in nodes if isinstance(node, FUNCTIONS)]
    classes = [node for node, _ in nodes if isinstance(node, ast.ClassDef)]
    assignments = [node for module in modules for node in module.body if isinstance(node, ast.Assign | ast.AnnAssign)]
    objects = [*_dict_keys(nodes), *_class_fields(classes, serialized)]
    unions = [_union_members(assignment.value) for assignment in assignments]
    union_members = {name for union in unions if len(union) >= MIN_UNION_SIZE for name in union}
    strings = _strings(node for node, _ in nodes)
    return {
        "objects": sorted({" ".join(sorted(keys)) for keys in objects if keys}),
        "events": sorted(set(_events(nodes, functions, assignments))),
        "class_names": sorted(union_members & {each.name for each in classes}),
        "routes": sorted({text for text in strings if ROUTE.fullmatch(text) and not NOT_A_ROUTE.match(text)}),
    }


def missing_items(released: dict[str, Any], current: dict[str, list[str]]) -> list[str]:
    """List each item of `released` that no item of `current` contains, as `section: item`."""
    missing = []
    for section, items in current.items():
        candidates = [_words(section, item) for item in items]
        for item in released[section]:
            if not any(map(_words(section, item).issubset, candidates)):
                missing.append(f"{section}: {item}")
    return missing


def _words(section: str, item: str) -> set[str]:
    first, *others = item.split()
    return {f"{first}:" if section == "events" else first, *others}  # An event name is distinct from a key of its data.


def _strings(nodes: Iterable[ast.AST | None]) -> Iterator[str]:
    for node in nodes:
        if isinstance(node, ast.Constant) and isinstance(node.value, str | bytes):
            yield node.value if isinstance(node.value, str) else node.value.decode("latin-1")


def _walk(modules: Iterable[ast.AST]) -> Iterator[ScopedNode]:
    stack: list[ScopedNode] = [(module, None) for module in modules]
    while stack:
        node, parameters = stack.pop()
        yield node, parameters
        if isinstance(node, (*FUNCTIONS, ast.Lambda)):
            parameters = {each.arg for each in (*node.args.args, *node.args.kwonlyargs)}
        stack += [(child, parameters) for child in ast.iter_child_nodes(node) if child._fields]


def _dict_keys(nodes: Iterable[ScopedNode]) -> Iterator[set[str]]:
    """Yield the keys of dict literals and item assignments. A dict outside any function is a lookup table."""
    for node, parameters in nodes:
        if parameters is None:
            continue
        if isinstance(node, ast.Dict):
            yield set(filter(KEY.fullmatch, _strings(node.keys)))
        elif isinstance(node, ast.Subscript) and isinstance(node.ctx, ast.Store):
            yield set(filter(KEY.fullmatch, _strings([node.slice])))


def _class_fields(classes: list[ast.ClassDef], serialized: Collection[str] | None) -> Iterator[set[str]]:
    models = {"BaseModel", "TypedDict"}
    bases = {each: {ast.unparse(base) for base in each.bases} for each in classes}
    selected: set[ast.ClassDef] = set()
    while derived := {each for each in classes if bases[each] & models} - selected:
        selected |= derived
        models |= {each.name for each in derived}
    unknown = set(serialized or ())
    own = {each: {ast.unparse(n.target) for n in each.body if isinstance(n, ast.AnnAssign)} for each in classes}
    for each, fields in own.items():
        for declaration in (node for node in each.body if isinstance(node, ast.AnnAssign)):
            for call in ast.walk(declaration):
                if isinstance(call, ast.Call) and getattr(call.func, "id", None) == "AliasChoices":
                    fields.update(_strings(call.args))
        if serialized is None:  # Some released fields may have moved to a base class.
            yield from (fields | own[base] for base in classes if base.name in bases[each])
        labels = {f"{each.name}.{field}" for field in fields}
        unknown -= labels
        if serialized is None or each in selected or labels.intersection(serialized):
            yield fields
    if unknown:
        raise LookupError(f"These serialized classes do not exist: {', '.join(sorted(unknown))}")


def _union_members(node: ast.expr | None) -> list[str]:
    if isinstance(node, ast.BinOp) and isinstance(node.op, ast.BitOr):
        return _union_members(node.left) + _union_members(node.right)
    return [node.id] if isinstance(node, ast.Name) else []


def _calls(nodes: Iterable[ScopedNode], methods: Collection[str]) -> Iterator[ast.Call]:
    """Yield the calls with positional arguments to one of `methods` or to a callback parameter."""
    for node, parameters in nodes:
        if isinstance(node, ast.Call) and node.args:
            is_callback = getattr(node.func, "id", None) in (parameters or ())
            if is_callback or getattr(node.func, "attr", None) in methods:
                yield node


def _events(nodes: list[ScopedNode], functions: list[Any], assignments: list[Any]) -> Iterator[str]:
    methods = [
        function
        for function in functions
        if isinstance(function, ast.FunctionDef)
        and len(parameters := function.args.args) > 1
        and parameters[0].arg == "self"
        and getattr(parameters[1].annotation, "id", None) == "str"
        and not function.args.vararg
    ]
    emitters = {method.name for method in methods if method.args.kwarg}
    emitters |= {
        method.name
        for method in methods
        for call in _calls(_walk([method]), emitters)
        if isinstance(call.func, ast.Attribute) and ast.unparse(call.args[0]) == method.args.args[1].arg
    }
    for call in _calls(nodes, emitters):
        name = call.args[0]
        names = [name.body, name.orelse] if isinstance(name, ast.IfExp) else [name]
        if isinstance(name, ast.Subscript):  # The name is looked up in a table.
            for table in assignments:
                if isinstance(table, ast.Assign) and ast.unparse(table.targets[0]) == ast.unparse(name.value):
                    names += getattr(table.value, "values", [])
        for kind in filter(KEY.fullmatch, _strings(names)):
            yield " ".join([kind, *sorted(keyword.arg for keyword in call.keywords if keyword.arg)])


if __name__ == "__main__":
    import swarmp2p
    from swarmp2p.cli import cli

    source = describe_source(parse_package(Path(swarmp2p.__file__).parent), json.load(sys.stdin))
    json.dump({"commands": describe_commands(cli), **source}, sys.stdout)
