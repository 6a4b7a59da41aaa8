"""The modules, optimizers and loaders inside the wrappers of other libraries.

Most wrappers of modules need no unwrapping, because they keep the keys of the state dict (see `torch_names`). The few that
add a prefix look like any model with one submodule, so they are listed by the names of their classes.
"""

from collections.abc import Iterator
from typing import Any

from torch.nn import Module
from torch.optim import Optimizer
from torch.utils.data import DataLoader

from swarmp2p.adapters.torch_names import TORCH_COMPILE_NAME_PREFIX
from swarmp2p.ml.merge.wrapped_names import OPACUS_NAME_PREFIX

_OPACUS_WRAPPER = "AbstractGradSampleModule"
_PREFIX_BY_WRAPPER = {
    "OptimizedModule": TORCH_COMPILE_NAME_PREFIX,
    "DataParallel": "module.",
    "DistributedDataParallel": "module.",
    "DifferentiallyPrivateDistributedDataParallel": "module.",
    _OPACUS_WRAPPER: OPACUS_NAME_PREFIX,
}


def inherits(item: object, class_name: str) -> bool:
    """Return whether the class of `item`, or one of its bases, has this name."""
    return any(base.__name__ == class_name for base in type(item).__mro__)


def unwrap_module(module: Module) -> Module:
    """Return the module inside any wrappers that add a prefix. Its tensors have the same names at all members."""
    *_, inner = _peel(module)
    return inner


def has_opacus_wrapper(module: Module) -> bool:
    """Return whether the user's own `PrivacyEngine` has wrapped the module."""
    return any(inherits(layer, _OPACUS_WRAPPER) for layer in _peel(module))


def _peel(module: Module) -> Iterator[Module]:
    """Yield `module` and the modules inside it, from the outside in."""
    yield module
    for wrapper, prefix in _PREFIX_BY_WRAPPER.items():
        if inherits(module, wrapper) and (inner := getattr(module, prefix.removesuffix("."), None)) is not None:
            yield from _peel(inner)
            return


def unwrap_optimizer[WrappedT](optimizer: WrappedT) -> WrappedT:
    """Return the optimizer that takes the steps. A wrapper presents that one's parameters and state as its own."""
    outer: Any = optimizer
    for inner in _list_attributes(outer, Optimizer):
        if all(getattr(outer, name, None) is getattr(inner, name) for name in ("param_groups", "state")):
            return unwrap_optimizer(inner)  # type: ignore[no-any-return]
    return optimizer


def unwrap_loader(loader: Any) -> Any:
    """Return the `DataLoader` inside an object that presents its dataset and its sampler, or else the object itself."""
    if not isinstance(loader, DataLoader):
        for inner in _list_attributes(loader, DataLoader):
            if all(getattr(loader, name, None) is getattr(inner, name) for name in ("dataset", "sampler")):
                return inner
    return loader


def _list_attributes(item: object, kind: type) -> list[Any]:
    return [value for value in getattr(item, "__dict__", {}).values() if isinstance(value, kind) and value is not item]
