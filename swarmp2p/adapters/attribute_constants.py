"""The arrays in a model's plain attributes that its predictions depend on, such as a random projection or a mean.

No framework saves these, so members cannot share them, and must have the same values. The layers' code tells them from
attributes that may differ: an example input is never read, a hidden state or a cached output is assigned again, and
class weights reach only the loss.
"""

import dis
import inspect
from collections.abc import Mapping
from functools import cache
from typing import Any

import numpy as np

from swarmp2p.adapters.attribute_flow import list_applied_attributes, list_attributes_around_model, list_methods


def find_attribute_constants(layers: Mapping[str, object], entry: str, array_types: tuple[type, ...]) -> dict[str, Any]:
    """Return the arrays that the layers apply to their inputs or outputs without assigning them, by name.

    A matrix counts if the method `entry` reads it at all, because it may define the targets of the training.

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
        if type(array) in array_types
    }
    if not arrays:
        return {}
    kinds = {*map(type, layers.values())}
    accesses = {access for kind in kinds for access in _list_accesses(kind, entry)}
    applied = {kind: _list_applied(kind, entry) for kind in kinds}
    # A layer may read another's attribute. Built-in layers read parameters under these two names, also those of others.
    foreign = {name for names in applied.values() for name in names} - {".weight", ".bias"}
    return {
        f"{prefix}{attribute}{suffix}": array
        for (prefix, attribute, suffix), array in arrays.items()
        if ("STORE_ATTR", attribute) not in accesses
        and (
            f"self.{attribute}" in applied[type(layers[prefix])]
            or f".{attribute}" in foreign
            or (("LOAD_ATTR", attribute) in accesses and sum(size > 1 for size in array.shape) > 1)
        )
    }


def _list_applied(kind: type, entry: str) -> set[str]:
    return set(list_applied_attributes(kind, entry)).union(
        name
        for method, names in list_attributes_around_model(kind).items()
        for name in names
        if ("STORE_ATTR", name.partition(".")[2]) not in _list_accesses(kind, method)
    )


def _list_items(value: Any) -> dict[str, Any]:
    """Return a list's items by the suffixes of their names, or else the value itself. A list of floats is one array."""
    if not isinstance(value, list | tuple):
        return {"": value}
    if value and all(isinstance(item, float) for item in value):
        return {"": np.array(value)}
    return {f".{index}": item for index, item in enumerate(value)}


@cache
def _list_accesses(kind: type, entry: str) -> frozenset[tuple[str, str]]:
    """Return the operation and the name of each attribute access in a method, and in the class's methods that it uses."""
    accesses: set[tuple[str, str]] = set()
    pending = [entry]
    while pending:
        name = pending.pop()
        codes = [method.__code__ for method in list_methods(kind, name)]
        for code in codes:
            codes += filter(inspect.iscode, code.co_consts)  # Nested functions and generator expressions.
            found = {(each.opname, each.argval) for each in dis.get_instructions(code) if each.opname.endswith("_ATTR")}
            pending += [used for _, used in found - accesses]
            accesses |= found
    return frozenset(accesses)
