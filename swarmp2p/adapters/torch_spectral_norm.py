"""The singular vectors of spectral normalization, which must be derived from merged weights instead of being averaged."""

import logging
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.nn.functional import normalize
from torch.nn.utils.parametrizations import _SpectralNorm
from torch.nn.utils.parametrize import ParametrizationList
from torch.nn.utils.spectral_norm import SpectralNorm

from swarmp2p.adapters.torch_distributed import gather_tensor
from swarmp2p.adapters.torch_modes import preserving_modes
from swarmp2p.adapters.torch_names import TensorNames, tensors_by_shared_name

_log = logging.getLogger(__name__)

POWER_ITERATIONS = 100
MAX_RELATIVE_NORM_ERROR = 0.05
"""The error of a norm in the swarm's model above which users are warned to estimate it again after loading a file."""


@dataclass(frozen=True, slots=True)
class _NormalizedWeight:
    """The tensors of a layer that estimates the norm of its weight matrix W as u · W v, by their shared names."""

    weight_names: tuple[str, ...]
    u_name: str
    v_name: str
    to_matrix: Callable[..., Tensor]
    """A function that builds W from the tensors that `weight_names` lists."""

    @torch.no_grad()
    def estimate(self, state: Mapping[str, Any]) -> tuple[dict[str, Tensor], bool]:
        """Return the vectors that suit the weights in `state` by name, and whether those in `state` are nearly as good.

        All ranks must call this for a sharded model.
        """
        weights = [gather_tensor(_to_tensor(state[name])) for name in self.weight_names]
        with torch.autocast(weights[0].device.type, enabled=False):
            matrix = self.to_matrix(*weights)
            matrix = matrix.to(torch.promote_types(matrix.dtype, torch.float32))
            # A fixed start gives all members the same vectors, and does not advance the script's generator.
            v = torch.randn(matrix.shape[1], generator=torch.Generator().manual_seed(0), device="cpu").to(matrix)
            for _ in range(POWER_ITERATIONS):
                u = normalize(matrix @ v, dim=0)
                v = normalize(matrix.mH @ u, dim=0)
            old_u, old_v = (_to_tensor(state[name]).to(matrix) for name in (self.u_name, self.v_name))
            norm, old_norm = torch.vdot(u, matrix @ v), torch.vdot(old_u, matrix @ old_v)
        vectors = {self.u_name: u.to(weights[0].dtype), self.v_name: v.to(weights[0].dtype)}
        return vectors, bool((norm - old_norm).abs() <= MAX_RELATIVE_NORM_ERROR * norm.abs())


class SpectralNormEstimates:
    """The vectors of a model's spectrally normalized layers whose weights the swarm trains.

    Args:
        model: The model.
        shared_names: The names of the tensors that are shared with the swarm.
    """

    def __init__(self, model: torch.nn.Module, shared_names: Collection[str]) -> None:
        self._model = model
        trained = {name for name, tensor in tensors_by_shared_name(model).items() if tensor.requires_grad}
        trained.intersection_update(shared_names)
        self._layers = [layer for layer in _find_normalized_weights(model) if trained.intersection(layer.weight_names)]
        self.vector_names = {name for layer in self._layers for name in (layer.u_name, layer.v_name)}
        self._has_warned = False

    def estimate(self, state: Mapping[str, Any]) -> dict[str, Tensor]:
        """Return the vectors that suit the weights in a state dict, by name."""
        return {name: vector for layer in self._layers for name, vector in layer.estimate(state)[0].items()}

    def refresh(self, loaded_names: Collection[str]) -> dict[str, Tensor]:
        """Replace the model's vectors after the swarm's tensors `loaded_names` were loaded, and return copies by name."""
        state = tensors_by_shared_name(self._model) if self._layers else {}
        refreshed: dict[str, Tensor] = {}
        for layer in self._layers:
            vectors, was_accurate = layer.estimate(state)
            if not (self._has_warned or (was_accurate and layer.u_name in loaded_names)):
                self._has_warned = True
                _log.warning(
                    "The swarm's model lacks an accurate estimate of the spectral norm of %s. This member computes its "
                    "own, but a safetensors file of the model will not have it. After you load such a file, call "
                    "swarmp2p.adapters.torch.refresh_spectral_norm(model).",
                    layer.weight_names[0],
                )
            refreshed |= vectors
        for name, vector in refreshed.items():
            state[name].copy_(vector)
        return refreshed


def refresh_spectral_norm(model: torch.nn.Module) -> None:
    """Estimate the norms of a model's spectrally normalized layers again, from their current weights.

    Call this after loading a swarm's saved model into a model that uses `spectral_norm`. The file's estimates are from
    the round before its weights. Learners and callbacks do this themselves after every merge.

    Args:
        model: The model. Nothing changes if it has no spectral normalization.
    """
    tensors = tensors_by_shared_name(model)
    for layer in _find_normalized_weights(model):
        for name, vector in layer.estimate(tensors)[0].items():
            tensors[name].copy_(vector)


def _find_normalized_weights(model: torch.nn.Module) -> Iterator[_NormalizedWeight]:
    """Yield the layers of both `torch.nn.utils.spectral_norm` and `torch.nn.utils.parametrizations.spectral_norm`."""
    named = TensorNames(model)
    for module in model.modules():
        for hook in module._forward_pre_hooks.values():
            if isinstance(hook, SpectralNorm):
                for prefix in named.find_prefixes(module):
                    weight = prefix + hook.name
                    yield _NormalizedWeight(
                        (f"{weight}_orig",), f"{weight}_u", f"{weight}_v", hook.reshape_weight_to_matrix
                    )
        if isinstance(module, ParametrizationList):
            originals = ["original"] if module.is_tensor else [f"original{index}" for index in range(module.ntensors)]
            for index, step in enumerate(module):
                if isinstance(step, _SpectralNorm) and hasattr(step, "_u"):  # A one-dimensional weight has no vectors.
                    for prefix in named.find_prefixes(module):
                        yield _NormalizedWeight(
                            tuple(prefix + original for original in originals),
                            f"{prefix}{index}._u",
                            f"{prefix}{index}._v",
                            partial(_parametrized_matrix, module, index),
                        )


def _parametrized_matrix(steps: ParametrizationList, index: int, *inputs: Tensor) -> Tensor:
    """Apply the parametrizations before the spectral normalization at `index`, and return the matrix that it sees."""
    with preserving_modes(steps):
        for step in [*steps.eval()][:index]:
            inputs = (step(*inputs),)
    norm: Any = steps[index]
    matrix: Tensor = norm._reshape_weight_to_matrix(*inputs)
    return matrix


def _to_tensor(value: Any) -> torch.Tensor:
    """Convert an array. A tensor keeps its device, whatever the default device is."""
    return value if isinstance(value, torch.Tensor) else torch.as_tensor(value, device="cpu")
