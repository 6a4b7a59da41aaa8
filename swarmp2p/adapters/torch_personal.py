"""The tensors of a PyTorch module that a member trains but does not share, which a restart must not lose."""

from collections.abc import Collection, Mapping
from typing import Any

import torch
from torch import Tensor
from torch.nn.parameter import is_lazy

from swarmp2p.adapters.torch_distributed import gather_tensor, is_sharded_tensor, shard_like
from swarmp2p.adapters.torch_frozen import checksum_tensor
from swarmp2p.adapters.torch_names import tensors_by_shared_name
from swarmp2p.core.errors import SchemaMismatch


class PersonalTensors:
    """An observer of a module's unshared tensors. One becomes personal when training changes it, and then stays so.

    A base that no optimizer trains is therefore never copied, even if its parameters require gradients.

    Args:
        module: The unwrapped module.
        excluded: The names of the tensors that are shared, or that the program sets itself.
    """

    def __init__(self, module: torch.nn.Module, excluded: Collection[str]) -> None:
        self._module = module
        self._excluded = frozenset(excluded)
        self._initial_checksums: dict[str, int | None] | None = None
        self._names: set[str] = set()

    def list_candidates(self) -> dict[str, Tensor]:
        """Return the unshared tensors that training may change. A tied one appears once."""
        return {
            name: tensor
            for name, tensor in self._list_unshared().items()
            if name in self._names or tensor.requires_grad or not isinstance(tensor, torch.nn.Parameter)
        }

    def _list_unshared(self) -> dict[str, Tensor]:
        tensors = tensors_by_shared_name(self._module)
        listed = {id(tensors[name]) for name in self._excluded & tensors.keys()}
        if len(listed) == len({*map(id, tensors.values())}):
            return {}
        unshared = {}
        for name, tensor in tensors.items():
            is_dense = (
                not is_lazy(tensor) and tensor.layout is torch.strided and not (tensor.is_meta or tensor.is_quantized)
            )
            if is_dense and id(tensor) not in listed:
                listed.add(id(tensor))
                unshared[name] = tensor
        return unshared

    def start(self) -> None:
        """Record the values before training, unless that has been done."""
        if self._initial_checksums is None:
            self._initial_checksums = {name: _checksum(tensor) for name, tensor in self.list_candidates().items()}

    def gather(self) -> dict[str, Tensor]:
        """Return the personal tensors. All ranks of a sharded model must call this at the same time."""
        initial = self._initial_checksums or {}
        candidates = self.list_candidates()
        for name in candidates.keys() - self._names:
            checksum = _checksum(candidates[name])
            if checksum is None or checksum != initial.get(name):
                self._names.add(name)
        return {name: gather_tensor(tensor) for name, tensor in candidates.items() if name in self._names}

    def list_known(self) -> list[Tensor]:
        """Return the module's own objects for the tensors that `gather` has found to be personal."""
        return [tensor for name, tensor in tensors_by_shared_name(self._module).items() if name in self._names]

    def restore(self, saved: Mapping[str, Any]) -> None:
        """Load the result of an earlier `gather`, apart from tensors that are shared by now.

        Raises:
            SchemaMismatch: If the module lacks a tensor, or has another shape for it.
        """
        tensors = tensors_by_shared_name(self._module)
        for name, value in saved.items():
            if name not in tensors:
                raise SchemaMismatch(f"The model no longer has the tensor {name}.")
            if tensors[name].shape != value.shape:
                raise SchemaMismatch(
                    f"The tensor {name} had the shape {[*value.shape]}, but now has {[*tensors[name].shape]}."
                )
        with torch.no_grad():
            for name, tensor in self._list_unshared().items():
                if name in saved:
                    tensor.copy_(shard_like(saved[name], tensor))
                    self._names.add(name)


def _checksum(tensor: Tensor) -> int | None:
    """Return None for a sharded tensor, because the ranks must agree on whether it has changed."""
    return None if is_sharded_tensor(tensor) else checksum_tensor(tensor.detach())
