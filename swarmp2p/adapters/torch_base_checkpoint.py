"""The frozen tensors of a Transformers model that its checkpoint cannot supply, such as the rows of added tokens.

They are random, so they differ between members, and whoever loads an exported adapter would get yet other values.
Transformers itself says which ones they are, when it loads the checkpoint again on the meta device.
"""

import copy
import logging
import sys
import threading
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any

import torch
from torch.nn import Module

from swarmp2p.adapters.torch_names import tensors_by_shared_name
from swarmp2p.adapters.torch_wrappers import inherits
from swarmp2p.ml.pretrained_saving import quiet_transformers

_log = logging.getLogger(__name__)

_PEFT_WRAPPER_NAMES = ("base_layer", "token_adapter")
"""The parts that PEFT inserts into the name of a layer that it wraps."""
_loading_lock = threading.Lock()
"""Transformers patches PyTorch while it loads."""


def find_unsupplied_tensors(module: Module, shared_names: Collection[str]) -> frozenset[str]:
    """Return the names of the frozen and unshared parameters that the checkpoint lacks, or has in another shape.

    A model that was built from a configuration, or whose checkpoint is out of reach, has none.
    """
    tensors = tensors_by_shared_name(module)
    shared = {id(tensors[name]) for name in tensors.keys() & shared_names}
    unsupplied: set[int] = set()
    for base in _find_loaded_models(module):
        frozen = {
            ".".join(part for part in name.split(".") if part not in _PEFT_WRAPPER_NAMES): id(parameter)
            for name, parameter in tensors_by_shared_name(base).items()
            if isinstance(parameter, torch.nn.Parameter)
            if not (parameter.requires_grad or parameter.is_meta or id(parameter) in shared)
            if parameter.is_floating_point() and parameter.element_size() > 1  # The others are quantized.
        }
        if frozen:
            unsupplied.update(frozen[name] for name in _list_absent_keys(base) & frozen.keys())
    return frozenset(
        name for name, tensor in tensors.items() if id(tensor) in unsupplied and ".original_module." not in name
    )


def _find_loaded_models(module: Module) -> Iterator[Any]:
    """Yield the outermost Transformers models that name a checkpoint."""
    if inherits(module, "PreTrainedModel"):
        if getattr(module, "name_or_path", None):
            yield module
        return
    for child in module.children():
        yield from _find_loaded_models(child)


def _list_absent_keys(base: Any) -> set[str]:
    # FSDP gives a model a class of its own.
    model_class: Any = next(each for each in type(base).__mro__ if not each.__name__.startswith("FSDP"))
    try:
        config = copy.deepcopy(base.config)
        vars(config).pop("quantization_config", None)
        with _without_side_effects():
            _, report = model_class.from_pretrained(
                base.name_or_path,
                config=config,
                device_map="meta",
                revision=getattr(config, "_commit_hash", None) or "main",
                local_files_only=True,
                use_kernels=False,
                ignore_mismatched_sizes=True,
                output_loading_info=True,
            )
    except Exception as error:  # The user may have passed further arguments, or have moved the checkpoint.
        _log.debug("Cannot load the base checkpoint again", exc_info=error)
        _warn_of_unchecked_checkpoint(base.name_or_path)
        return set()
    mismatched = (entry if isinstance(entry, str) else entry[0] for entry in report["mismatched_keys"])
    return {*report["missing_keys"], *mismatched}


@cache  # A simulation builds the same model many times.
def _warn_of_unchecked_checkpoint(checkpoint: str) -> None:
    _log.warning(
        "Cannot load the checkpoint %s again, to check that it has all of the model's frozen tensors. If you passed "
        "`cache_dir`, set HF_HUB_CACHE to that directory instead. Otherwise, if you have added tokens or frozen layers, "
        "save the changed base with save_pretrained() and load it from there, or an exported adapter will lack them.",
        checkpoint,
    )


@contextmanager
def _without_side_effects() -> Iterator[None]:
    with (
        _loading_lock,
        quiet_transformers(sys.modules["transformers"]),
        torch.random.fork_rng(devices=()),
        torch.device("cpu"),
    ):
        yield
