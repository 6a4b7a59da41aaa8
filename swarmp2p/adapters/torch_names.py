"""The names that all members use for a PyTorch module's tensors and layers.

Every name is a key of the module's state dict, because that is what a saved model is loaded by. The paths of
`named_parameters` and `named_modules` can differ from those keys: Lightning Fabric has `0.weight` in the state dict, and
`_forward_module.0.weight` among the parameters. Parameters, buffers and layers are therefore found by their tensors.
"""

import inspect
from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Any

import torch
from torch import Tensor
from torch.nn import Module

TORCH_COMPILE_NAME_PREFIX = "_orig_mod."
"""The prefix that `torch.compile` adds to the keys of a module's state dict."""


def to_shared_name(key: str) -> str:
    """Remove the prefix of `torch.compile` from anywhere in a key, since submodules may be compiled too."""
    return key.replace(TORCH_COMPILE_NAME_PREFIX, "")


def tensors_by_shared_name(module: Module) -> dict[str, Tensor]:
    """Return the parameters and buffers in the module's state dict, with a tied tensor under each of its names."""
    paths = (*module.named_parameters(remove_duplicate=False), *module.named_buffers(remove_duplicate=False))
    by_path = dict(paths)
    by_identity = {id(tensor): tensor for tensor in by_path.values()}
    by_memory: dict[object, Tensor] | None = None
    tensors = {}
    for key, value in _read_state(module).items():
        # A module's own `state_dict` may ignore `keep_vars`, and return copies or detached tensors.
        tensor = by_identity.get(id(value), by_path.get(key))
        if tensor is None and (memory := _locate_memory(value)) is not None:
            by_memory = by_memory or {_locate_memory(each): each for each in by_identity.values()}
            tensor = by_memory.get(memory)
        if tensor is not None:
            tensors[to_shared_name(key)] = tensor
    return tensors


def _read_state(module: Module) -> Mapping[str, Any]:
    if type(module).state_dict is not Module.state_dict:
        try:
            inspect.signature(module.state_dict).bind(keep_vars=True)
        except TypeError:
            return module.state_dict()
    return module.state_dict(keep_vars=True)


def _locate_memory(value: Any) -> object:
    """Return a value that a tensor has in common with its detached self, or None if it has no memory of its own."""
    is_plain = type(value) in (Tensor, torch.nn.Parameter) and value.layout is torch.strided and not value.is_meta
    if not (is_plain and value.numel()):
        return None
    return value.device, value.data_ptr(), value.dtype, value.shape, value.stride()


class TensorNames:
    """The shared names of the tensors that a module has now. Moving the module to another device replaces its buffers."""

    def __init__(self, module: Module) -> None:
        self.tensors = tensors_by_shared_name(module)
        self._names: defaultdict[int, list[str]] = defaultdict(list)
        for name, tensor in self.tensors.items():
            self._names[id(tensor)].append(name)

    def list_names(self, tensor: object) -> list[str]:
        """Return a tensor's names in order. A tied tensor has several, and one outside the state dict has none."""
        return self._names.get(id(tensor), [])

    def collect_names(self, tensors: Iterable[Tensor]) -> set[str]:
        """Return all names of the tensors."""
        return {name for tensor in tensors for name in self.list_names(tensor)}

    def find_parameters(self) -> dict[str, torch.nn.Parameter]:
        """Return each parameter under its first name."""
        return {
            name: tensor
            for name, tensor in self.tensors.items()
            if isinstance(tensor, torch.nn.Parameter) and self.list_names(tensor)[0] == name
        }

    def find_prefixes(self, layer: Module) -> list[str]:
        """Return each prefix, such as `"encoder."`, that turns the names of a layer's own state dict into shared ones."""
        candidates = [
            [name.removesuffix(key) for name in names if f".{name}".endswith(f".{key}")]
            for key, tensor in tensors_by_shared_name(layer).items()
            if (names := self.list_names(tensor))
        ]
        return [prefix for prefix in candidates[0] if all(prefix in each for each in candidates)] if candidates else []
