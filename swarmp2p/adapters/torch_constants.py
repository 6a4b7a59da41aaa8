"""The state of a PyTorch model that training does not change: constant buffers, plain attributes and quantized layers."""

from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor

from swarmp2p.adapters.attribute_constants import find_attribute_constants
from swarmp2p.adapters.torch_names import tensors_by_shared_name, to_shared_name
from swarmp2p.ml.merge.constant_digests import (
    constants_metadata,
    describe_constant,
    is_comparable_constant,
    sample_constant,
    select_constants,
)

QUANTIZED_LAYER_PACKAGES = ("torch.ao.nn.quantized.", "torch.ao.nn.intrinsic.quantized.", "torch.ao.nn.sparse.")


def quantized_state(module: torch.nn.Module, state: Mapping[str, Any]) -> dict[str, Any]:
    """Return the entries of the module's `state` dict that quantized layers pack themselves.

    They are neither parameters nor buffers, and those layers fail to load a state dict that lacks them.
    """
    suffixes = tuple(
        f".{key}"
        for key in {key for layer in module.modules() if _is_quantized_layer(layer) for key in layer.state_dict()}
    )
    if not suffixes:
        return {}
    registered = tensors_by_shared_name(module)
    return {
        key: value
        for key, value in state.items()
        if f".{key}".endswith(suffixes) and to_shared_name(key) not in registered
    }


def _is_quantized_layer(layer: torch.nn.Module) -> bool:
    return any(base.__module__.startswith(QUANTIZED_LAYER_PACKAGES) for base in type(layer).__mro__)


def find_plain_tensors(layers: Mapping[str, torch.nn.Module]) -> dict[str, Tensor]:
    """Return the tensors and NumPy arrays that the layers, given by their paths, read from plain attributes."""
    # Pruning and weight normalization compute a layer's `weight` attribute in a hook.
    unhooked = {f"{path}.".lstrip("."): layer for path, layer in layers.items() if not layer._forward_pre_hooks}
    arrays = find_attribute_constants(unhooked, "forward", (Tensor, np.ndarray))
    return {
        to_shared_name(name): array if isinstance(array, Tensor) else torch.from_numpy(array.astype(np.float32))
        for name, array in arrays.items()
        if (not array.requires_grad if isinstance(array, Tensor) else array.dtype.kind in "biuf")
    }


def describe_constants(values: Mapping[str, Any]) -> dict[str, str]:
    """Return the metadata with which members compare entries of their state dicts. Unreadable ones are left out."""
    # A quantized linear layer stores its weight and its bias as a pair.
    unpacked = {name: value[0] if isinstance(value, tuple) and value else value for name, value in values.items()}
    tensors = {name: value for name, value in unpacked.items() if _is_comparable(value)}
    names = select_constants({name: tensor.shape for name, tensor in tensors.items()})
    return constants_metadata(_describe(name, tensors[name]) for name in names)


def _is_comparable(value: Any) -> bool:
    is_plain = type(value) is Tensor and value.layout is torch.strided and not value.is_meta
    return is_plain and is_comparable_constant(_dtype_name(value), value.numel())


def _dtype_name(tensor: Tensor) -> str:
    return str(tensor.dtype).removeprefix("torch.")


def _describe(name: str, tensor: Tensor) -> str:
    values = tensor.int_repr() if tensor.is_quantized else tensor.detach()
    sample = sample_constant(values.reshape(-1)).cpu()
    sample = sample.float() if sample.is_floating_point() else sample
    return describe_constant(name, tensor.shape, _dtype_name(values), sample.numpy())
