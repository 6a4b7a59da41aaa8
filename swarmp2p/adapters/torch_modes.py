"""The training and evaluation modes of a PyTorch model's submodules, and the buffers that training mode updates."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager

import torch
from torch import Tensor
from torch.nn import Module

MAX_COUNTER_VALUES = 65_536
"""The size above which a buffer of integers is taken for quantized weights or a mask, which are not worth a copy."""


class TrainingModes:
    """The submodules that a user keeps in evaluation mode while the rest of a model trains."""

    def __init__(self, model: Module) -> None:
        self._model = model
        self._kept = _modules_kept_in_evaluation_mode(model)
        self._kept_by_model: set[Module] = set()
        """The modules that an overridden `train` has left in evaluation mode. It may release them later."""

    def enter_training(self) -> None:
        """Call the model's `train`, and return the kept submodules to evaluation mode."""
        # Code that predicts between two intervals may leave the whole model in evaluation mode, which hides the choice.
        if not _is_in_evaluation_mode(self._model):
            self._kept = _modules_kept_in_evaluation_mode(self._model)
        self._kept -= self._kept_by_model
        self._model.train()
        self._kept_by_model = {module for module in self._model.modules() if not module.training}
        _set_modes({module: module.training and module not in self._kept for module in self._model.modules()})


def normalization_layers_kept_in_evaluation_mode(model: Module) -> dict[str, Module]:
    """Return the layers with running statistics that a user has evidently put in evaluation mode, by name."""
    as_loaded = _modules_as_loaded(model)
    return {
        name: module
        for name, module in model.named_modules()
        if _has_running_statistics(module) and not module.training and module not in as_loaded
    }


@contextmanager
def preserving_modes(model: Module) -> Iterator[None]:
    """Restore the mode of every submodule at the end of the block."""
    modes = {module: module.training for module in model.modules()}
    try:
        yield
    finally:
        _set_modes(modes)


@contextmanager
def preserving_buffers(model: Module) -> Iterator[None]:
    """Restore the saved buffers at the end of the block, so that running statistics learn nothing from its data."""
    saved = [
        (layer, name, buffer, buffer.detach().clone())
        for layer in model.modules()
        for name, buffer in layer.named_buffers(recurse=False, remove_duplicate=False)
        if name not in layer._non_persistent_buffers_set and _may_follow_data(buffer)
    ]
    try:
        yield
    finally:
        for layer, name, buffer, values in saved:
            current = layer._buffers.get(name)
            if current is None or (current.shape, current.device, current.dtype) != (
                values.shape,
                values.device,
                values.dtype,
            ):
                continue  # The block has rebuilt a cache, or moved the model.
            layer._buffers[name] = buffer  # Some layers assign a new tensor instead of updating theirs.
            if not torch.equal(buffer, values):
                buffer.data.copy_(values)


def _may_follow_data(buffer: Tensor) -> bool:
    is_plain = type(buffer) is Tensor and buffer.layout is torch.strided and not (buffer.is_meta or buffer.is_quantized)
    is_continuous = (buffer.is_floating_point() or buffer.is_complex()) and buffer.element_size() > 1
    return is_plain and (is_continuous or (not buffer.is_floating_point() and buffer.numel() <= MAX_COUNTER_VALUES))


def _modules_kept_in_evaluation_mode(model: Module) -> set[Module]:
    switched = {module for module in _modules_as_loaded(model) if not _has_frozen_statistics(module)}
    return {module for module in model.modules() if not module.training} - switched


def _modules_as_loaded(model: Module) -> set[Module]:
    """Return the modules whose evaluation mode tells nothing about how they should train.

    They belong to a model that is in evaluation mode as a whole, or to a trainable part from `from_pretrained`.
    """
    parts = [model] if _is_in_evaluation_mode(model) else filter(_is_loaded_for_fine_tuning, model.modules())
    return {module for part in parts for module in part.modules()}


def _set_modes(modes: Mapping[Module, bool]) -> None:
    """Set the modes of modules, which must be listed before their submodules."""
    for module, training in modes.items():
        if module.training != training:
            module.train(training)  # Some layers do more than set the flag, such as merging LoRA weights.
    for module, training in modes.items():  # A module with two parents may have been switched again.
        module.training = training


def _is_in_evaluation_mode(model: Module) -> bool:
    """Return whether all layers with parameters are in evaluation mode. Containers and wrappers do not count."""
    return not any(module.training and [*module.parameters(recurse=False)] for module in model.modules())


def _is_loaded_for_fine_tuning(module: Module) -> bool:
    is_pretrained = hasattr(type(module), "from_pretrained") and not module.training
    return is_pretrained and any(parameter.requires_grad for parameter in module.parameters())


def _has_running_statistics(module: Module) -> bool:
    return bool(getattr(module, "track_running_stats", False))


def _has_frozen_statistics(module: Module) -> bool:
    parameters = [*module.parameters()] if _has_running_statistics(module) else []
    return bool(parameters) and not any(parameter.requires_grad for parameter in parameters)
