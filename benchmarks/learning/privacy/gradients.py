"""Per-sample gradients."""

from collections.abc import Callable
from typing import Any, TypeAlias

import torch
from torch.func import functional_call, grad, vmap

Loss: TypeAlias = Callable[[torch.Tensor, torch.Tensor], torch.Tensor]
"""A function of the model's output and the labels, such as `torch.nn.functional.cross_entropy`."""


def per_sample_gradients(
    model: torch.nn.Module, loss: Loss, x: torch.Tensor, y: torch.Tensor
) -> dict[str, torch.Tensor]:
    """Return the gradients of the trainable parameters by name, with one row per record."""
    trainable = {name: weight.detach() for name, weight in model.named_parameters() if weight.requires_grad}
    if not len(y):
        return {name: weight.new_zeros((0, *weight.shape)) for name, weight in trainable.items()}

    def sample_loss(weights: dict[str, torch.Tensor], x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
        return loss(functional_call(model, weights, (x[None],)), y[None])

    sample_gradients: dict[str, torch.Tensor] = vmap(grad(sample_loss), in_dims=(None, 0, 0))(trainable, x, y)
    return sample_gradients


def as_rows(sample_gradients: dict[str, torch.Tensor]) -> torch.Tensor:
    """Flatten and concatenate the gradients into one row per record."""
    return torch.cat([part.flatten(1) for part in sample_gradients.values()], dim=1)


def flatten_weights(model: torch.nn.Module) -> Any:
    """Return a flat copy of the trainable parameters, in the order of `as_rows`."""
    return torch.cat([weight.detach().flatten() for weight in model.parameters() if weight.requires_grad]).clone()
