"""The modules and optimizers inside the wrappers of `torch.compile`, data parallelism, Accelerate, Lightning and Opacus.

Wrappers are recognized by the names of their classes, so that their packages need not be imported.
"""

from collections.abc import Iterator, Mapping
from typing import Any, TypeVar, cast

import torch

from swarmp2p.adapters.torch_names import TORCH_COMPILE_NAME_PREFIX
from swarmp2p.ml.merge.wrapped_names import OPACUS_NAME_PREFIX

WrappedT = TypeVar("WrappedT")

_OPACUS_WRAPPER = "AbstractGradSampleModule"
_MODULE_ATTRIBUTE_BY_WRAPPER = {
    "OptimizedModule": TORCH_COMPILE_NAME_PREFIX.removesuffix("."),
    "DataParallel": "module",
    "DistributedDataParallel": "module",
    "DifferentiallyPrivateDistributedDataParallel": "module",
    _OPACUS_WRAPPER: OPACUS_NAME_PREFIX.removesuffix("."),
}
_OPTIMIZER_ATTRIBUTE_BY_WRAPPER = {
    "AcceleratedOptimizer": "optimizer",
    "LightningOptimizer": "optimizer",
    "DPOptimizer": "original_optimizer",
}


def inherits(item: object, class_name: str) -> bool:
    """Return whether the class of `item`, or one of its bases, has this name."""
    return any(base.__name__ == class_name for base in type(item).__mro__)


def unwrap_module(module: torch.nn.Module) -> torch.nn.Module:
    """Return the module inside any wrappers. Its tensors have the same names at all members."""
    *_, inner = _peel(module, _MODULE_ATTRIBUTE_BY_WRAPPER)
    return inner


def unwrap_optimizer(optimizer: WrappedT) -> WrappedT:
    """Return the optimizer inside any wrappers, which have neither step hooks nor state of their own."""
    *_, inner = _peel(optimizer, _OPTIMIZER_ATTRIBUTE_BY_WRAPPER)
    return inner


def has_opacus_wrapper(module: torch.nn.Module) -> bool:
    """Return whether the user's own `PrivacyEngine` has wrapped the module."""
    return any(inherits(layer, _OPACUS_WRAPPER) for layer in _peel(module, _MODULE_ATTRIBUTE_BY_WRAPPER))


def _peel(item: WrappedT, attribute_by_wrapper: Mapping[str, str]) -> Iterator[WrappedT]:
    """Yield `item` and everything inside it, from the outside in."""
    current: Any = item
    while True:
        yield cast(WrappedT, current)
        attribute = next((name for wrapper, name in attribute_by_wrapper.items() if inherits(current, wrapper)), None)
        if attribute is None or not hasattr(current, attribute):
            return
        current = getattr(current, attribute)
