"""Selection of the tensors that a model shares with the swarm, and checks of weights and callback arguments."""

import logging
from collections.abc import Callable, Collection, Iterable, Mapping
from fnmatch import fnmatchcase
from typing import Any, TypeAlias

import numpy as np

from swarmp2p.core.errors import ConfigError, SchemaMismatch

_log = logging.getLogger(__name__)

SharedTensorSelector: TypeAlias = str | Iterable[str] | Callable[[str], bool] | None
"""A selection of the tensors to share with the swarm.

`None` selects all tensors. `"trainable"` selects the parameters that are not frozen, and running statistics. A function
selects the names for which it returns true. With one or more glob patterns, such as `"encoder.*"`, the last matching
pattern decides, and a leading `!` excludes the tensor. If the first pattern is an exclusion, unmatched tensors are
shared.
"""


def select_shared_tensor_names(
    names: Iterable[str], trainable: Collection[str], share: SharedTensorSelector
) -> list[str]:
    """Return the tensor names that `share` selects, in their original order.

    Args:
        names: The names of all tensors in the model.
        trainable: The names of the tensors that are not frozen.
        share: The selection to apply.

    Raises:
        ConfigError: If no tensor is selected.
    """
    names = list(names)
    selected = list(filter(_make_shared_tensor_name_filter(trainable, share), names))
    if not selected:
        examples = ", ".join(names[:3])
        raise ConfigError(
            f"share={share!r} selects none of the model's tensors to share with the swarm.",
            f"Change `share` to match at least one tensor name. The model's tensors include {examples}.",
        )
    return selected


def with_or_without_prefix(share: SharedTensorSelector, prefix: str, names: Collection[str]) -> SharedTensorSelector:
    """Return a selector for `names` that also understands a `share` which expects them to start with `prefix`.

    A tensor that either reading excludes is not shared, so that a personal layer never leaves its site by mistake.
    """
    if share is None or share == "trainable":
        return share
    is_shared = _make_shared_tensor_name_filter((), share)
    readings = [{name for name in names if is_shared(start + name)} for start in ("", prefix)]
    return set.intersection(*filter(None, readings)).__contains__ if any(readings) else share


def is_excluded_by_name(name: str, share: SharedTensorSelector) -> bool:
    """Return whether `share` has a pattern with a leading `!` that matches the name of an unshared tensor."""
    patterns = [] if share is None or callable(share) else [share] if isinstance(share, str) else share
    return any(pattern.startswith("!") and fnmatchcase(name, pattern[1:]) for pattern in patterns)


def _make_shared_tensor_name_filter(trainable: Collection[str], share: SharedTensorSelector) -> Callable[[str], bool]:
    if share is None:
        return lambda _: True
    if callable(share):
        return share
    if share == "trainable":
        return trainable.__contains__
    patterns = [share] if isinstance(share, str) else list(share)

    def is_shared(name: str) -> bool:
        selected = bool(patterns) and patterns[0].startswith("!")
        for pattern in patterns:
            if fnmatchcase(name, pattern.removeprefix("!")):
                selected = not pattern.startswith("!")
        return selected

    return is_shared


class NormalizationRunningStatistics:
    """The running means and variances of normalization layers, which `share="trainable"` sends to the swarm along with
    the trainable parameters.

    They are optional, because a stored swarm's initial model may lack them.
    """

    def __init__(self, names: Iterable[str], share: SharedTensorSelector) -> None:
        self.names = frozenset(names if share == "trainable" else ())
        self._has_warned = False

    def warn_if_missing(self, missing: Collection[str]) -> None:
        """Warn once that the swarm's model lacks the given running statistics of normalization layers."""
        if missing and not self._has_warned:
            self._has_warned = True
            _log.warning(
                "The swarm's model does not include the running statistics of normalization layers, such as %s. "
                "If local training changes these statistics, the swarm's saved model will differ from the model "
                "evaluated at this site. "
                "Keep normalization "
                "layers in evaluation mode. Alternatively, save the initial model again with this version of "
                "swarmp2p, and create a new swarm from it.",
                min(missing),
            )


_SCALAR_SHAPES = {(), (1,)}
"""The two interchangeable shapes of a single number."""


def require_matching_shapes(model_arrays: Mapping[str, Any], weights: Mapping[str, Any]) -> None:
    """Check that `weights` has an array of the right shape for each of the model's arrays.

    Without this check, NumPy would broadcast one row into all rows of a larger array. Different dtypes and extra
    weights are allowed.

    Raises:
        SchemaMismatch: If an array is missing from `weights` or has a different shape.
    """
    for name, array in model_arrays.items():
        if name not in weights:
            raise SchemaMismatch(
                f"Cannot load the weights, because the tensor {name} is missing.",
                "Pass weights from a model with the same architecture.",
            )
        actual, expected = tuple(np.shape(weights[name])), tuple(np.shape(array))
        if actual != expected and {actual, expected} != _SCALAR_SHAPES:
            raise SchemaMismatch(
                f"Cannot load the weights: tensor {name} has the shape {actual}, but the local model expects {expected}.",
                "Use the same model at every site, with the same numbers of input columns, classes and units.",
            )


def require_callback_argument[ArgumentT](value: ArgumentT | None, name: str) -> ArgumentT:
    """Return the value of a required callback argument, or raise `ConfigError` if it is `None`.

    Such an argument defaults to `None` only because it comes after the optional `manifest` parameter in the signature.
    """
    if value is None:
        raise ConfigError(
            f"The callback is missing the required argument `{name}`.", f"Pass {name}=… when you create the callback."
        )
    return value


def require_callable[ArgumentT](name: str, value: ArgumentT) -> ArgumentT:
    """Return `value` if it is callable or `None`, and otherwise raise `ConfigError`.

    This catches mistakes such as `evaluate=accuracy()` when training starts instead of at the first merge.
    """
    if value is not None and not callable(value):
        raise ConfigError(
            f"`{name}` must be callable, but got {value!r:.60}.",
            f"Pass the function itself, without parentheses: {name}=my_function.",
        )
    return value
