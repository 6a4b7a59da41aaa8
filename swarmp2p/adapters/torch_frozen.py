"""Summaries of a PyTorch module's frozen tensors, which show whether they change, or differ between members."""

import hashlib
import json
from collections.abc import Collection

import torch

from swarmp2p.adapters.frozen_tensors import FINGERPRINT_SAMPLE_SIZE, TensorFingerprint
from swarmp2p.adapters.tensor_selection import SharedTensorSelector, is_excluded_by_name
from swarmp2p.adapters.torch_distributed import gather_tensor, is_sharded_tensor
from swarmp2p.adapters.torch_names import TensorNames, tensors_by_shared_name, to_shared_name
from swarmp2p.ml.merge.weights_description import BASE_MODEL_DIGEST_METADATA_KEY, FROZEN_DIGEST_METADATA_KEY

CHECKSUM_DTYPE_BY_ITEM_SIZE = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64, 16: torch.int64}
DIGEST_SAMPLE_SIZE = 256
"""The number of values in each part of a tensor's sample. Initial models store the digests, so it must never change."""


def checksum_tensor(tensor: torch.Tensor) -> int:
    """Return the sum of a dense tensor's bits."""
    bits = tensor.contiguous().view(-1).view(CHECKSUM_DTYPE_BY_ITEM_SIZE[tensor.element_size()])
    return int(bits.sum(dtype=bits.dtype))  # A wider dtype would need a copy of the tensor.


def fingerprint_tensors(module: torch.nn.Module, names: Collection[str]) -> dict[str, TensorFingerprint]:
    """Return the fingerprints of this rank's part of those named tensors that hold plain floats."""
    trainable = {name for name, tensor in tensors_by_shared_name(module).items() if tensor.requires_grad}
    fingerprints = {}
    for key, value in module.state_dict().items():
        if (name := to_shared_name(key)) not in names:
            continue
        tensor = value.to_local() if is_sharded_tensor(value) else value
        is_plain = type(tensor) is torch.Tensor and tensor.layout is torch.strided and not tensor.is_meta
        if is_plain and tensor.is_floating_point() and tensor.numel():
            values = tensor.contiguous().view(-1)
            sample = values[:: len(values) // FINGERPRINT_SAMPLE_SIZE | 1].to("cpu", torch.float32, copy=True)
            fingerprints[name] = TensorFingerprint(
                checksum_tensor(values), sample.numpy(), torch.finfo(tensor.dtype).eps, name in trainable
            )
    return fingerprints


def describe_frozen_base(
    module: torch.nn.Module, shared: Collection[str], additions: Collection[str], share: SharedTensorSelector
) -> dict[str, str]:
    """Return the metadata with which members compare their unshared frozen parameters, such as the base of an adapter.

    Only signs are hashed, so all precisions give the same digests. There are none if some parameters are quantized, on
    the meta device, or personal.

    Args:
        module: The unwrapped module.
        shared: The names of the shared tensors.
        additions: The frozen ones among them. They count, so that the digest does not depend on whether a swarm shares them.
        share: The user's selection. A parameter that it excludes by name is personal.
    """
    first_values = hashlib.sha256()
    whole_tensors = hashlib.sha256()
    has_frozen = False
    named = TensorNames(module)
    for path, parameter in module.named_parameters():
        name, *_ = named.list_names(parameter) or [path]  # Some models leave their base out of the state dict.
        is_unused_copy = ".original_module." in name  # PEFT keeps a layer from before training.
        if parameter.requires_grad or is_unused_copy or (name in shared and name not in additions):
            continue
        if parameter.is_meta or not parameter.is_floating_point() or is_excluded_by_name(name, share):
            return {}
        values = gather_tensor(parameter).reshape(-1)
        has_frozen = True
        first_values.update(_signs(values[:DIGEST_SAMPLE_SIZE]))
        if name not in additions:
            whole_tensors.update(_signs(values[:DIGEST_SAMPLE_SIZE]))
            whole_tensors.update(_signs(values[:: len(values) // DIGEST_SAMPLE_SIZE | 1]))
            whole_tensors.update(_signs(values[-DIGEST_SAMPLE_SIZE:]))  # The rows of added tokens are at the end.
    digests = {BASE_MODEL_DIGEST_METADATA_KEY: first_values, FROZEN_DIGEST_METADATA_KEY: whole_tensors}
    return {key: json.dumps([digest.hexdigest()]) for key, digest in digests.items() if has_frozen}


def _signs(values: torch.Tensor) -> bytes:
    return values.float().signbit().cpu().numpy().tobytes()
