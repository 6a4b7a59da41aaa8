"""The scaler that `swarm_scaler` creates, wrapped as a layer of a PyTorch model."""

from collections.abc import Callable
from typing import Any, Self

import torch

from swarmp2p.adapters.feature_scaler import SwarmScaler
from swarmp2p.ml.tabular.scaling import MAX_STANDARD_SCORE


class ScalerLayer(torch.nn.Module):
    """An input layer that standardizes raw rows with the swarm's column statistics.

    Create one with `swarm_scaler`. The statistics are buffers, so they are merged, saved, loaded and exported with the
    model. They stay float64 even if the model is converted to another dtype.

    Args:
        scaler: The `SwarmScaler` that holds the statistics. It is available as the `scaler` attribute.
    """

    _mean: torch.Tensor
    _scale: torch.Tensor

    def __init__(self, scaler: SwarmScaler) -> None:
        super().__init__()
        self.scaler = scaler
        self._is_unused = True
        for name, value in scaler.numbers.items():
            self.register_buffer(name, torch.from_numpy(value.copy()))
        self.register_buffer("_mean", torch.from_numpy(scaler.mean_), persistent=False)
        self.register_buffer("_scale", torch.from_numpy(scaler.scale_), persistent=False)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """Standardize a batch of raw rows.

        Args:
            x: The rows, with one value per column in the last dimension.

        Returns:
            The standardized rows in the dtype of `x`, or in the default float dtype for integer input.
        """
        if self.training and self._is_unused:
            self._is_unused = False
            self.scaler.used()
            self.get_buffer("first").zero_()
        scaled = (x - self._mean) / self._scale
        if self.scaler.robust:
            scaled = scaled.clamp(-MAX_STANDARD_SCORE, MAX_STANDARD_SCORE)
        if self.scaler.fill_missing:
            scaled = torch.where(torch.isnan(scaled), 0.0, scaled)
        return scaled.to(x.dtype if x.is_floating_point() else torch.get_default_dtype())

    def _load_from_state_dict(self, state_dict: dict[str, Any], prefix: str, *rest: Any) -> None:
        """Pass the column statistics that PyTorch's `load_state_dict` loads on to this layer's underlying `SwarmScaler`."""
        super()._load_from_state_dict(state_dict, prefix, *rest)
        if all(prefix + name in state_dict for name in self.scaler.numbers):
            self.scaler.take_over({name: self.get_buffer(name).cpu().numpy().copy() for name in self.scaler.numbers})
            self._is_unused = False
            self._sync_buffers()

    def _apply(self, fn: Callable[[torch.Tensor], torch.Tensor], recurse: bool = True) -> Self:
        """Restore the buffers' original dtypes after a conversion such as `to` or `half`."""
        super()._apply(fn, recurse)
        self._sync_buffers()
        return self

    def _sync_buffers(self) -> None:
        """Copy the scaler's statistics into the buffers, keeping each buffer's device."""
        numbers = {**self.scaler.numbers, "_mean": self.scaler.mean_, "_scale": self.scaler.scale_}
        for name, value in numbers.items():
            self._buffers[name] = torch.from_numpy(value.copy()).to(self.get_buffer(name).device)

    def extra_repr(self) -> str:
        return f"{self.scaler.mean_.size} columns"
