"""A search for the objects in which a learner may keep its weights, which calls none of the learner's methods.

It errs toward finding too much, because an object that two learners have in common only leads to a closer look.
"""

import gc
import types
from collections.abc import Hashable, Iterator
from typing import Any

import numpy as np

from swarmp2p.peer.training.learner_capabilities import LearnerCapabilities

MAX_DEPTH = 60
"""The longest chain of references that is followed. Each level of a nested PyTorch module takes three."""
MAX_ITEMS = 1000
"""The number of a container's items that are searched, because a model may refer to its dataset."""
MAX_OBJECTS = 200_000

_ANY_ATTRIBUTE_NAMES = {"getattr", "vars", "__dict__"}
_SKIPPED_TYPES = (str, bytes, int, float, np.generic, type, types.ModuleType, types.CodeType, types.FrameType)


def find_weight_holders(learner: object) -> set[Hashable]:
    """Return a key for each array that a learner's `get_weights` can reach, and for each object on the way to it."""
    holders: set[Hashable] = set()
    visited: set[int] = set()

    def leads_to_array(value: object, key: Hashable, depth: int) -> bool:
        if id(value) not in visited and depth < MAX_DEPTH and len(visited) < MAX_OBJECTS:
            visited.add(id(value))
            found = [leads_to_array(each, each_key, depth + 1) for each_key, each in _list_references(value)]
            if _is_array(value):
                holders.update([id(value), *_list_addresses(value)])
            elif any(found):
                holders.add(id(value))
        if id(value) in holders:
            holders.add(key)
        return id(value) in holders

    learner = LearnerCapabilities(learner).unwrapped
    visited.add(id(learner))
    for key, value in [*_list_used_objects(learner, "get_weights")]:
        leads_to_array(value, key, 0)
    return holders


def _is_array(value: object) -> bool:
    return hasattr(type(value), "shape") and not issubclass(type(value), _SKIPPED_TYPES)


def _list_addresses(array: Any) -> list[Hashable]:
    """Return a key for the array's memory, which another object may use too, as after `torch.nn.Parameter(tensor)`."""
    try:
        address = array.ctypes.data if isinstance(array, np.ndarray) else array.data_ptr()
    except Exception:  # Sparse tensors and those of other frameworks have none.
        return []
    return [("address", address)] if address else []


def _list_references(value: Any) -> list[tuple[Hashable, object]]:
    if type(value) is types.FunctionType:  # `isinstance` would run the code of a proxy object.
        return [*_list_outer_variables(value)]
    if issubclass(type(value), np.ndarray):
        return [(id(value.base), value.base)]
    if issubclass(type(value), _SKIPPED_TYPES) or _is_array(value):
        return []
    return [(id(each), each) for each in gc.get_referents(value)[:MAX_ITEMS]]


def _list_used_objects(owner: object, method: str) -> Iterator[tuple[Hashable, object]]:
    """Yield the attributes and outer variables that a method names, or another method or property that it names."""
    # Any attribute may come from `__getattr__`, as a wrapper's methods and a PyTorch module's layers do.
    pending, names = [method, "__getattr__"], set()
    while pending:
        if (name := pending.pop()) in names:
            continue
        names.add(name)
        for base in type(owner).__mro__:
            member = vars(base).get(name)
            function = member.fget if isinstance(member, property) else getattr(member, "__func__", member)
            if isinstance(function, types.FunctionType):
                pending.extend(_list_names(function.__code__))
                yield id(function), function
            elif isinstance(member, types.MemberDescriptorType):
                yield (id(owner), name), getattr(owner, name, None)
            elif member is not None:
                yield (id(base), name), member
    for name, value in [*getattr(owner, "__dict__", {}).items()]:
        if name in names or names & _ANY_ATTRIBUTE_NAMES:
            yield id(value), value


def _list_outer_variables(function: types.FunctionType) -> Iterator[tuple[Hashable, object]]:
    """Yield a function's free and global variables. A global one has a key of its own, because its value may be replaced."""
    for cell in function.__closure__ or ():
        yield id(cell), cell
    for name in _list_names(function.__code__) & function.__globals__.keys():
        yield (id(function.__globals__), name), function.__globals__[name]


def _list_names(code: types.CodeType) -> set[str]:
    inner = (_list_names(each) for each in code.co_consts if isinstance(each, types.CodeType))
    return set(code.co_names).union(*inner)
