"""The arrays in a model's plain attributes that its forward pass reads, such as a random projection.

No framework saves these, so members cannot share them, and must have the same values. The layers' code tells them from
attributes that may differ: an example input is never read, and a hidden state or a cached output is assigned again.
"""

import dis
import inspect
import math
from collections.abc import Mapping
from functools import cache
from typing import Any

MAX_GUESSABLE_VALUES = 4
"""The size up to which an array is left out, because its digest would reveal it, and it may hold a site's prevalence."""


def find_attribute_constants(layers: Mapping[str, object], entry: str, array_types: tuple[type, ...]) -> dict[str, Any]:
    """Return the arrays that the layers' method `entry` reads and never assigns, by name.

    Args:
        layers: The model and its layers, by the prefix for the names of their attributes.
        entry: The name of the method that computes a layer's output.
        array_types: The classes of the arrays to find, without their subclasses, which include parameters.
    """
    arrays = {
        (prefix, attribute, suffix): array
        for prefix, layer in layers.items()
        for attribute, value in vars(layer).items()
        for suffix, array in _list_items(value).items()
        if type(array) in array_types and math.prod(array.shape) > MAX_GUESSABLE_VALUES
    }
    if not arrays:
        return {}
    accesses = {access for kind in {*map(type, layers.values())} for access in _list_accesses(kind, entry)}
    return {
        f"{prefix}{attribute}{suffix}": array
        for (prefix, attribute, suffix), array in arrays.items()
        if ("LOAD_ATTR", attribute) in accesses and ("STORE_ATTR", attribute) not in accesses
    }


def _list_items(value: Any) -> dict[str, Any]:
    """Return a list's items by the suffixes of their names, or else the value itself."""
    return {f".{index}": item for index, item in enumerate(value)} if isinstance(value, list | tuple) else {"": value}


@cache
def _list_accesses(kind: type, entry: str) -> frozenset[tuple[str, str]]:
    """Return the operation and the name of each attribute access in a method, and in the class's methods that it uses."""
    accesses: set[tuple[str, str]] = set()
    pending = [entry]
    while pending:
        name = pending.pop()
        methods = (getattr(vars(base).get(name), "fget", vars(base).get(name)) for base in kind.__mro__)
        codes = [inspect.unwrap(method).__code__ for method in methods if inspect.isfunction(method)]
        for code in codes:
            codes += filter(inspect.iscode, code.co_consts)  # Nested functions and generator expressions.
            found = {(each.opname, each.argval) for each in dis.get_instructions(code) if each.opname.endswith("_ATTR")}
            pending += [used for _, used in found - accesses]
            accesses |= found
    return frozenset(accesses)
