"""The names that all members use for a PyTorch module's tensors, whichever wrappers they have applied."""

import torch

TORCH_COMPILE_NAME_PREFIX = "_orig_mod."
"""The prefix that `torch.compile` adds to the names of a module's tensors."""
CHECKPOINT_WRAPPER_NAME_PREFIX = "_checkpoint_wrapped_module."
"""The prefix that activation checkpointing adds to the names of parameters, but not to the keys of the state dict."""


def to_shared_name(name: str) -> str:
    """Remove the prefixes of `torch.compile` and activation checkpointing from anywhere in a name, since submodules may
    be wrapped too.
    """
    return name.replace(TORCH_COMPILE_NAME_PREFIX, "").replace(CHECKPOINT_WRAPPER_NAME_PREFIX, "")


def tensors_by_shared_name(module: torch.nn.Module) -> dict[str, torch.Tensor]:
    """Return the module's parameters and buffers, with a tied tensor under each of its names."""
    tensors = (*module.named_parameters(remove_duplicate=False), *module.named_buffers(remove_duplicate=False))
    return {to_shared_name(name): tensor for name, tensor in tensors}
