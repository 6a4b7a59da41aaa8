"""Describe the signatures of public names, and compare such descriptions.

A description maps a path such as `swarmp2p:SwarmPeer.open` to one line of text:

| Line | Meaning |
|---|---|
| `def(a, /, b, c=, *rest, d, **more)` | A function or method. `=` marks a parameter that has a default. |
| `async def(...)`, `static def(...)` | A coroutine function, and a method that can be called on the class. |
| `class(...)` | A class, with the parameters of its constructor. |
| `class` | A protocol or an enumeration, whose constructor is not part of its interface. |
| `value` | A constant, field, property or module. |

Names are resolved by importing them, so a description does not depend on the module that defines a name.

Run as a script, this module reads a JSON list of `module:name` from standard input and prints the description.
"""

import ast
import enum
import inspect
import json
import os
import sys
import textwrap
import warnings
from collections.abc import Iterable, Iterator
from inspect import Parameter
from typing import Any

PROTOCOL_METHODS = {"__call__", "__enter__", "__aenter__", "__iter__", "__aiter__", "__len__", "__getitem__"}
"""Special methods that programs use through Python's syntax."""
POSITIONAL = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
VARIADIC = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)


def describe(names: Iterable[str]) -> dict[str, str]:
    """Describe each `module:name` and its public members. Names that cannot be imported are left out."""
    description = {}
    for path in names:
        try:
            value = _resolve(*path.split(":"))
        except (ImportError, AttributeError):
            continue
        description |= describe_object(path, value)
    return description


def _resolve(module: str, name: str) -> Any:
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)
        return getattr(__import__(module, fromlist=[name]), name)


def describe_object(path: str, value: Any) -> dict[str, str]:
    """Describe one object under the name `path`, including its public members if it is a class."""
    if inspect.isclass(value):
        return {path: _constructor(value)} | {f"{path}.{name}": line for name, line in _members(value)}
    return {path: _function(value) if inspect.isroutine(inspect.unwrap(value)) else "value"}


def _is_ours(cls: type) -> bool:
    return cls.__module__.partition(".")[0] in ("swarmp2p", "tests")


def _constructor(cls: type) -> str:
    if issubclass(cls, enum.Enum) or getattr(cls, "_is_protocol", False):
        return "class"
    try:
        return f"class({_render(inspect.signature(cls).parameters.values())})"
    except ValueError:  # The constructor is that of a built-in type.
        return "class(*args)"


def _members(cls: type) -> Iterator[tuple[str, str]]:
    """Yield the public members that this project's classes give to `cls`, with their descriptions."""
    names: set[str] = set()
    for base in filter(_is_ours, cls.__mro__):
        names |= {*vars(base), *inspect.get_annotations(base), *_instance_attributes(base)}
    for name in sorted(names):
        if name.startswith("_") and name not in PROTOCOL_METHODS:
            continue
        member = inspect.getattr_static(cls, name, None)
        if isinstance(member, classmethod | staticmethod):
            yield name, f"static {_function(getattr(cls, name))}"
        elif inspect.isfunction(member):
            yield name, _function(member, skip=1)
        else:
            yield name, "value"


def _instance_attributes(cls: type) -> set[str]:
    """Find the attributes that the methods of `cls` assign to `self`."""
    try:
        tree = ast.parse(textwrap.dedent(inspect.getsource(cls)))
    except (OSError, IndentationError):
        return set()
    return {
        node.attr
        for node in ast.walk(tree)
        if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store) and ast.unparse(node.value) == "self"
    }


def _function(function: Any, skip: int = 0) -> str:
    parameters = [*inspect.signature(function).parameters.values()][skip:]
    return f"{'async ' if inspect.iscoroutinefunction(function) else ''}def({_render(parameters)})"


def _render(parameters: Iterable[Parameter]) -> str:
    bare = [
        each.replace(annotation=Parameter.empty, default=Parameter.empty if each.default is Parameter.empty else None)
        for each in parameters
    ]
    return str(inspect.Signature(bare))[1:-1].replace("=None", "=")


def _parse(line: str) -> list[Parameter]:
    text = line.partition("(")[2].removesuffix(")").replace("=", "=None")
    return list(inspect.signature(eval(f"lambda {text}: None")).parameters.values())


def with_forwarded(line: str, receiver: str) -> str:
    """Add to the description `line` the named parameters of `receiver`, to which it passes its `**options`."""
    *own, options = _parse(line)
    assert options.kind == Parameter.VAR_KEYWORD
    taken = {each.name for each in own}
    forwarded = [
        Parameter(each.name, Parameter.KEYWORD_ONLY, default=None)
        for each in _parse(receiver)
        if each.name not in taken and each.kind not in VARIADIC
    ]
    return f"{line.partition('(')[0]}({_render([*own, *forwarded, options])})"


def incompatibilities(released: dict[str, str], current: dict[str, str]) -> list[str]:
    """List the differences that would break a program that was written against `released`."""
    found = []
    for path, before in released.items():
        now = current.get(path)
        if now is None:
            found.append(f"{path} is gone")
        elif before != "value" and before.partition("(")[0] != now.partition("(")[0]:
            found.append(f"{path} was `{before}` and is now `{now}`")
        elif "(" in before and "(" not in now:
            found.append(f"{path} can no longer be constructed")
        elif "(" in before:
            found += [f"{path}: {problem}" for problem in _parameter_changes(_parse(before), _parse(now))]
    return found


def _parameter_changes(before: list[Parameter], now: list[Parameter]) -> Iterator[str]:
    """Yield each reason why a call that fit the parameters `before` might not fit the parameters `now`."""
    by_name = {each.name: each for each in now if each.kind not in VARIADIC}
    positional = [each for each in now if each.kind in POSITIONAL]
    matched = set()
    for position, old in enumerate(before):
        if old.kind in VARIADIC:
            if all(each.kind != old.kind for each in now):
                yield f"the parameter {old} is gone"
            elif old.kind == Parameter.VAR_POSITIONAL and len(positional) != position:
                yield f"the parameter {old} has moved"
            continue
        at_position = positional[position] if position < len(positional) else None
        new = at_position if old.kind == Parameter.POSITIONAL_ONLY else by_name.get(old.name)
        if new is None:
            yield f"the parameter {old.name} is gone"
            continue
        matched.add(new.name)
        if old.kind in POSITIONAL and new is not at_position:
            yield f"the parameter {old.name} is no longer at position {position + 1}"
        if old.kind != Parameter.POSITIONAL_ONLY and new.kind == Parameter.POSITIONAL_ONLY:
            yield f"the parameter {old.name} can no longer be passed by name"
        if old.default is not Parameter.empty and new.default is Parameter.empty:
            yield f"the parameter {old.name} has lost its default"
    for name, new in by_name.items():
        if name not in matched and new.default is Parameter.empty:
            yield f"the new parameter {name} has no default"


def main() -> None:
    """Describe the names on standard input."""
    os.environ["KERAS_BACKEND"] = "torch"
    print(json.dumps(describe(json.load(sys.stdin))))


if __name__ == "__main__":
    main()
