"""Discovery of Transformers models and PEFT adapters in any PyTorch module, without importing either library."""

import json
import logging
import os
import re
import sys
from collections.abc import Collection, Iterator
from functools import cache
from typing import Any

from torch.nn import Module
from torch.nn.parameter import is_lazy

from swarmp2p.adapters.torch_names import TensorNames, tensors_by_shared_name, to_shared_name
from swarmp2p.adapters.torch_wrappers import inherits
from swarmp2p.ml.merge.weights_description import ADAPTER_METADATA_KEY, PRETRAINED_METADATA_KEY
from swarmp2p.ml.pretrained_directory import PretrainedLayout
from swarmp2p.ml.pretrained_saving import list_tensor_names

_log = logging.getLogger(__name__)

LARGE_FROZEN_BYTES = 10_000_000
"""The size of the shared frozen tensors above which a member warns that they are sent in every round."""
PREDICTION_SETTING_NAME = re.compile(
    r"peft_type|r|(\w+_)?alpha|(alpha|rank)_pattern|use_(rslora|dora)|scaling|projection_prng_key|random_(loc_)?seed"
    r"|trainable_token_indices|layer_replication|alora_invocation_tokens"
)
"""The PEFT settings that decide what given weights predict. Others, such as dropout, may differ between sites."""


def has_peft_adapters(module: Module) -> bool:
    """Return whether the module or one of its submodules has PEFT adapters."""
    return any(_find_adapters(module))


def find_pretrained_model(module: Module) -> tuple[str, Any] | None:
    """Return the outermost Transformers or PEFT model that has all trained parameters, after its tensors' name prefix."""
    trained = {id(parameter) for parameter in module.parameters() if parameter.requires_grad}
    for name, layer in module.named_modules():
        is_pretrained = inherits(layer, "PeftModel") or inherits(layer, "PreTrainedModel") or _own_adapters(layer)
        if is_pretrained and trained <= {*map(id, layer.parameters())}:
            return _name_prefix(module, name, layer), layer
    return None


def describe_pretrained_model(
    module: Module, shared_names: Collection[str], unsupplied: Collection[str] = ()
) -> dict[str, str]:
    """Return the metadata with the settings that members compare, and with those that an exported directory needs.

    `unsupplied` names the frozen tensors that the base checkpoint lacks.
    """
    metadata = {}
    settings = {
        f"{prefix}{adapter}.{key}": value
        for prefix, adapter, config in _find_adapters(module)
        if any(name.startswith(prefix) and _belongs_to_adapter(name, adapter) for name in shared_names)
        for key, value in _to_json_object(config.to_dict()).items()
        if PREDICTION_SETTING_NAME.fullmatch(key)
    }
    if settings:
        metadata[ADAPTER_METADATA_KEY] = json.dumps(settings, sort_keys=True)
    if found := find_pretrained_model(module):
        metadata[PRETRAINED_METADATA_KEY] = _describe_layout(*found, shared_names, unsupplied).to_json()
    return metadata


def warn_if_frozen_base_is_shared(module: Module) -> None:
    """Point out the avoidable traffic of a mostly frozen module that shares all its tensors."""
    parameters = [parameter for parameter in module.parameters() if not is_lazy(parameter)]
    total = sum(each.numel() * each.element_size() for each in parameters)
    frozen = sum(each.numel() * each.element_size() for each in parameters if not each.requires_grad)
    if total / 2 < frozen < total and (frozen >= LARGE_FROZEN_BYTES or has_peft_adapters(module)):
        _warn_of_frozen_bytes(frozen, total)


def warn_if_additions_are_large(module: Module, names: Collection[str]) -> None:
    """Point out the avoidable traffic of the frozen tensors that are shared because the base checkpoint lacks them."""
    tensors = {tensor for name, tensor in tensors_by_shared_name(module).items() if name in names}
    if (size := sum(tensor.numel() * tensor.element_size() for tensor in tensors)) >= LARGE_FROZEN_BYTES:
        _warn_of_additions(list_tensor_names(names), size)


@cache
def _warn_of_additions(names: str, size: int) -> None:
    _log.warning(
        "The base checkpoint cannot supply these frozen tensors, so their %.1f MB are sent in every round: %s. To avoid "
        "that, save the changed base once with save_pretrained(), and load it at every member of a new swarm.",
        size / 1e6,
        names,
    )


@cache  # A simulation builds the same model many times.
def _warn_of_frozen_bytes(frozen: int, total: int) -> None:
    _log.warning(
        "%d%% of this model's %.1f MB are frozen, but are sent in every round. To send only the trained tensors, pass "
        'share="trainable" at every member of a new swarm or experiment. If you unfreeze layers later, pass share="*".',
        100 * frozen // total,
        total / 1e6,
    )


def _name_prefix(module: Module, path: str, layer: Module) -> str:
    """Return the prefix of a layer's tensors. Its `path` stands in if the module's state dict has none of them."""
    if layer is module:
        return ""
    prefix, *_ = TensorNames(module).find_prefixes(layer) or [to_shared_name(f"{path}.")]
    return prefix


def _own_adapters(layer: Any) -> dict[str, Any]:
    """Return the PEFT configurations by adapter name. Wrappers that only forward the attribute have none."""
    configs = layer.peft_config if inherits(layer, "PeftModel") else vars(layer).get("peft_config")
    if not isinstance(configs, dict):
        return {}
    return {name: config for name, config in configs.items() if inherits(config, "PeftConfigMixin")}


def _find_adapters(module: Module) -> Iterator[tuple[str, str, Any]]:
    """Yield the prefix of its model's tensors, the name and the configuration of each adapter."""
    covered: set[Module] = set()
    for name, layer in module.named_modules():
        if layer not in covered and (adapters := _own_adapters(layer)):
            covered.update(layer.modules())
            prefix = _name_prefix(module, name, layer)
            yield from ((prefix, adapter, config) for adapter, config in adapters.items())


def _belongs_to_adapter(tensor_name: str, adapter: str) -> bool:
    parts = tensor_name.split(".")
    return adapter in parts[-3:] and "modules_to_save" not in parts


def _describe_layout(
    prefix: str, model: Any, shared_names: Collection[str], unsupplied: Collection[str]
) -> PretrainedLayout:
    adapters = {name: _to_json_object(config.to_dict()) for name, config in _own_adapters(model).items()}
    for adapter in adapters.values():
        adapter["inference_mode"] = True
        source = adapter.get("base_model_name_or_path")
        if not source or os.path.isabs(source) or os.path.exists(source):  # A local path is private, and of no use.
            adapter["base_model_name_or_path"] = None
    tensors = {prefix + to_shared_name(name): value for name, value in model.state_dict(keep_vars=True).items()}
    shared = {id(value) for name, value in tensors.items() if name in shared_names}
    unshared = [
        name
        for name, value in tensors.items()
        if id(value) not in shared and ".original_module." not in name
        if not adapters
        or getattr(value, "requires_grad", False)
        or name.endswith(".running_mean")
        or name in unsupplied
        or any(_belongs_to_adapter(name, adapter) for adapter in adapters)
    ]
    is_peft_model = inherits(model, "PeftModel")
    base = model.get_base_model() if is_peft_model else model
    config = {}
    generation = {}
    if inherits(base, "PreTrainedModel"):
        try:
            config = _to_json_object(base.config.to_diff_dict())
        except (TypeError, ValueError, AssertionError):  # A custom configuration may have no defaults to compare with.
            config = _to_json_object(base.config.to_dict())
        config["architectures"] = [type(base).__name__.removeprefix("FSDP")]
        config["dtype"] = str(base.dtype).removeprefix("torch.")
        if getattr(base, "generation_config", None) is not None:
            generation = _to_json_object(base.generation_config.to_diff_dict())
    release = str(getattr(sys.modules.get("transformers"), "__version__", "")) if config else ""
    return PretrainedLayout(prefix, is_peft_model, list_tensor_names(unshared), config, generation, adapters, release)


def _to_json_object(settings: dict[str, Any]) -> dict[str, Any]:
    """Convert a configuration to JSON values, without the entries that only describe this installation."""
    local_keys = {"_name_or_path", "transformers_version", "peft_version", "runtime_config", "compile_config"}
    text = json.dumps(settings, default=_to_json_value, skipkeys=True)
    converted: dict[str, Any] = json.loads(
        text, object_hook=lambda entries: {key: value for key, value in entries.items() if key not in local_keys}
    )
    return converted


def _to_json_value(value: Any) -> Any:
    if isinstance(value, set | frozenset):
        return sorted(value, key=str)
    if isinstance(value, os.PathLike):
        return None
    return value.tolist() if hasattr(value, "tolist") else str(value)
