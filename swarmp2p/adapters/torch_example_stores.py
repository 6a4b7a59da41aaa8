"""The check that a PyTorch module's shared buffers store no single examples."""

from collections.abc import Collection
from typing import Any

import torch
from numpy.typing import NDArray

from swarmp2p.adapters.example_stores import ExampleStoreCheck, checksum_slots
from swarmp2p.adapters.torch_frozen import CHECKSUM_DTYPE_BY_ITEM_SIZE
from swarmp2p.adapters.torch_names import TensorNames


class BufferStoreCheck(ExampleStoreCheck):
    """An `ExampleStoreCheck` that finds buffers through their layers, because training may assign new tensors."""

    def __init__(self) -> None:
        super().__init__()
        self._places: dict[str, tuple[torch.nn.Module, str]] = {}

    def observe(self, module: torch.nn.Module, names: Collection[str]) -> None:
        """Observe the buffers among the tensors `names`, apart from the running statistics of normalization layers."""
        places = [
            (layer, key, buffer)
            for layer in module.modules()
            if not getattr(layer, "track_running_stats", False)
            for key, buffer in layer.named_buffers(recurse=False)
            if type(buffer) is torch.Tensor and not buffer.is_meta
        ]
        if places:
            named = TensorNames(module)
            self._places = {
                name: (layer, key)
                for layer, key, buffer in places
                for name in named.list_names(buffer)
                if name in names
            }
            self.start({name: getattr(*place).shape for name, place in self._places.items()})

    def count_batch(self) -> None:
        """Record the writes of the batch that has just been trained."""
        if self.names:
            self.names = [name for name in self.names if getattr(*self._places[name], None) is not None]
            self.after_batch({name: _version(getattr(*self._places[name])) for name in self.names})

    def _checksum(self, name: str) -> list[NDArray[Any]]:
        buffer = getattr(*self._places[name]).detach().resolve_conj()
        buffer = buffer if buffer.ndim else buffer[None]
        values = buffer.real if buffer.is_complex() else buffer
        bits = values.view(CHECKSUM_DTYPE_BY_ITEM_SIZE[values.element_size()])
        return [sums.cpu().numpy() for sums in checksum_slots(bits.int() if bits.element_size() < 4 else bits)]


def _version(buffer: torch.Tensor) -> object:
    return buffer.data_ptr(), None if buffer.is_inference() else buffer._version
