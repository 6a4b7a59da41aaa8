"""The part that each leaf of a JAX pytree plays in a model.

A pytree may hold much more than a model: a `TrainState` has an optimizer's moments, an NNX module has random keys, and an
Equinox module has functions. The containers say which is which. Flax and Optax are never imported here, because a pytree can
contain their types only if the program has imported them.
"""

import gc
import re
import sys
from collections.abc import Collection, Iterator, Sequence
from enum import IntEnum
from typing import Any, NamedTuple

import jax
import numpy as np

_LOCAL_BESIDE_PARAMS = {"opt_state", "step", "dynamic_scale", "cache", "intermediates", "perturbations", "losses"}
"""The fields of a `TrainState` and the collections of Linen that are not part of the model."""
_LINEN_BATCH_NORM = re.compile(r"(.*BatchNorm_\d+)\.(scale|bias)$")


class Role(IntEnum):
    """The way in which a leaf is merged. A leaf has the highest role of itself and its containers."""

    UNKNOWN = 0
    """An array that may be trained, or may be a running statistic."""
    PARAMETER = 1
    STATE = 2
    """A part of the model that no gradient changes, such as a running statistic."""
    LOCAL = 3


class Leaf(NamedTuple):
    """A leaf with its dotted path, such as `params.Dense_0.kernel`."""

    name: str
    value: Any
    role: Role


def is_nnx_module(node: object) -> bool:
    nnx = sys.modules.get("flax.nnx")
    return nnx is not None and isinstance(node, nnx.Module)


def list_leaves(tree: Any) -> list[Leaf]:
    """Return the leaves of a pytree in the order of `jax.tree.leaves`."""
    return list(_walk(tree, (), Role.UNKNOWN))


def _walk(node: Any, path: tuple[Any, ...], role: Role) -> Iterator[Leaf]:
    children = jax.tree_util.tree_leaves_with_path(node, is_leaf=lambda each: each is not node)
    if children and not children[0][0]:
        yield Leaf(_join(path) or "weights", node, role if _is_model_data(node) else Role.LOCAL)
        return
    role = max(role, _role_of_container(node))
    has_params = any(_join(key) == "params" for key, _ in children)
    for key, child in children:
        own = _role_beside_params(_join(key)) if has_params else Role.UNKNOWN
        if isinstance(key[0], jax.tree_util.GetAttrKey) and not isinstance(node, tuple):
            own = max(own, _role_of_attribute(child))
        yield from _walk(child, path + key, max(role, own))


def _join(path: tuple[Any, ...]) -> str:
    return jax.tree_util.keystr(path, simple=True, separator=".")


def _is_model_data(leaf: Any) -> bool:
    if not hasattr(leaf, "dtype") or not hasattr(leaf, "shape") or isinstance(leaf, type):
        return isinstance(leaf, int | float | complex)
    is_raw_key = leaf.dtype == np.uint32 and leaf.shape == (2,)  # This is the result of `jax.random.PRNGKey`.
    return not is_raw_key and (jax.numpy.issubdtype(leaf.dtype, np.number) or leaf.dtype == np.bool_)


def _role_of_container(node: Any) -> Role:
    kind = type(node)
    if kind.__module__.partition(".")[0] == "optax" and kind.__name__.endswith("State"):
        return Role.LOCAL
    nnx = sys.modules.get("flax.nnx")
    if nnx is None or not isinstance(node, nnx.Variable):
        return Role.UNKNOWN
    if isinstance(node, nnx.RngState | nnx.OptState | nnx.Intermediate | nnx.Perturbation | nnx.Cache):
        return Role.LOCAL
    if isinstance(node, nnx.metrics.MetricState):
        return Role.LOCAL
    return Role.PARAMETER if isinstance(node, nnx.Param) else Role.STATE


def _role_beside_params(name: str) -> Role:
    if name == "params":  # A user's own `params` may contain statistics.
        return Role.UNKNOWN
    return Role.LOCAL if name in _LOCAL_BESIDE_PARAMS else Role.STATE


def _role_of_attribute(value: Any) -> Role:
    """Return the role of an object's attribute. A plain number is a setting, but a float may yet become an array."""
    if isinstance(value, int):
        return Role.LOCAL
    return Role.STATE if type(value) is float else Role.UNKNOWN


def find_layer_without_statistics(leaves: Sequence[Leaf]) -> str | None:
    """Return a parameter whose layer has running statistics that are not among `leaves`, if that can be seen."""
    names = [leaf.name for leaf in leaves]
    if any(leaf.role is Role.STATE for leaf in leaves) or any("batch_stats" in name for name in names):
        return None
    for name in names:
        if (match := _LINEN_BATCH_NORM.match(name)) and f"{match[1]}.mean" not in names:
            return name
    parameters = {id(leaf.value): leaf.name for leaf in leaves if leaf.role is Role.PARAMETER}
    return next(map(parameters.get, _find_in_nnx_layers_with_statistics(parameters)), None) if parameters else None


def _find_in_nnx_layers_with_statistics(array_ids: Collection[int]) -> Iterator[int]:
    """Yield the IDs of those arrays that belong to a layer which updates running statistics.

    The parameters of a BatchNorm look like those of a LayerNorm and do not refer to their layer, so all layers are searched.
    """
    nnx = sys.modules["flax.nnx"]
    for layer in gc.get_objects():
        if issubclass(type(layer), nnx.Module) and not getattr(layer, "use_running_average", False):
            variables = [each for each in vars(layer).values() if isinstance(each, nnx.Variable)]
            if any(isinstance(each, nnx.BatchStat) for each in variables):
                yield from (id(array) for array in jax.tree.leaves(variables) if id(array) in array_ids)
