"""The conversion of an exported model to a directory that `from_pretrained` of Transformers or PEFT loads.

The founder's adapter has stored the configurations in the initial model's header. Transformers writes a whole model of one
of its own classes. The tensors are only renamed here where no library can build the model: for an adapter, whose base may be
any module, for a user's own class, and on a machine without Transformers.
"""

import json
import re
import tempfile
from collections.abc import Mapping
from dataclasses import asdict, dataclass, fields
from pathlib import Path
from typing import Any, get_origin

from swarmp2p.common.extras import install_command
from swarmp2p.common.files import move_file
from swarmp2p.core.errors import ConfigError, MalformedModel
from swarmp2p.core.tensor_schema import canonical_model_file_schema
from swarmp2p.core.untrusted_json import nesting_depth
from swarmp2p.ml.extra_state import STATE_FILE, parse_state_header
from swarmp2p.ml.merge.buffers import parse_json_string_list
from swarmp2p.ml.merge.dataset_labels import is_complete
from swarmp2p.ml.merge.tensors import FRAMEWORK_METADATA_KEY, read_schema, write_weights
from swarmp2p.ml.merge.weights_description import (
    CLASS_NAMES_METADATA_KEY,
    LABELS_METADATA_KEY,
    PRETRAINED_METADATA_KEY,
    parse_json_object,
)
from swarmp2p.ml.pretrained_saving import (
    MANUAL_EXPORT_HINT,
    find_model_class,
    import_transformers,
    save_with_transformers,
)
from swarmp2p.ml.tied_tensors import TIED_TENSORS_METADATA_KEY, copy_renamed_tensors

LAYOUT_VERSION = 1
MAX_LAYOUT_DEPTH = 32
EXPORTABLE_PEFT_TYPES = ("LORA", "IA3", "LOHA", "LOKR", "PROMPT_TUNING")
"""The methods whose saved tensors are known to be the trained ones under other names. Some others compute theirs."""
MODEL_FILE = "model.safetensors"
ADAPTER_FILE = "adapter_model.safetensors"
_CODE_SETTING_NAME = re.compile(
    r"auto_map(ping)?|custom_pipelines|megatron_(core|config)|trust_remote_code"
    r"|_?(attn|experts)_implementation\w*|transformers_weights|configuration_files"
)
"""The settings with which another site's configuration could make a loader import or download code, or read other files."""
_UNCONVERTED_WARNING = (
    "Transformers is not installed, so the tensors keep the names that they had in memory. Other releases of Transformers "
    f"than the one that trained the model may load random layers instead. Run `{install_command('transformers')}`, and "
    "export again."
)


@dataclass(frozen=True, slots=True)
class PretrainedLayout:
    """The place of a Transformers or PEFT model among a swarm's tensors, and its configurations.

    Attributes:
        prefix: The start of its tensors' names, such as "model." inside a Lightning module.
        is_peft_model: Whether a `PeftModel` wraps it. Adapters can also be injected without one.
        unshared: The first tensors that the directory would need but the swarm does not share, if there are any.
        config: The Transformers configuration, which for adapters is that of their base.
        generation: The settings for generating text.
        adapters: The PEFT configurations by adapter name.
        transformers: The founder's release of Transformers, or an empty string if the model does not name it.
    """

    prefix: str
    is_peft_model: bool
    unshared: str
    config: dict[str, Any]
    generation: dict[str, Any]
    adapters: dict[str, dict[str, Any]]
    transformers: str

    def to_json(self) -> str:
        """Return the value for `PRETRAINED_METADATA_KEY`. Keys keep their order, which matters in `alpha_pattern`."""
        return json.dumps({"version": LAYOUT_VERSION, **asdict(self)}, separators=(",", ":"))


def write_pretrained_directory(model: Path, directory: Path) -> str:
    """Write the exported file `model` into `directory`. Other files there, such as a tokenizer's, are kept.

    Returns:
        A warning if the directory could not be checked, or else "".

    Raises:
        ConfigError: If a loader would not get the whole trained model from the directory.
        MalformedModel: If the stored configuration is invalid.
    """
    schema = read_schema(model)
    layout = _read_layout(schema.metadata)
    _require_exportable(layout)
    stored = schema.by_name()
    names = {name.removeprefix(layout.prefix): name for name in stored if name.startswith(layout.prefix)}
    model_config = _with_class_names(layout.config, schema.metadata)
    if layout.adapters:
        ((adapter, config),) = layout.adapters.items()
        tied = parse_json_object(schema.metadata.get(TIED_TENSORS_METADATA_KEY, "{}"))
        wrapper = "" if layout.is_peft_model else "base_model.model."
        names = {
            wrapper + _to_saved_adapter_name(name, adapter): source
            for name, source in names.items()
            if "original_module" not in name.split(".")
            if not (source in tied and ".token_adapter." in name)  # PEFT ties these itself.
        }
        files = {"adapter_config.json": config, "base_config.json": model_config}
    else:
        files = {"config.json": model_config, "generation_config.json": layout.generation}
    for other in (MODEL_FILE if layout.adapters else ADAPTER_FILE, f"{MODEL_FILE}.index.json"):
        if (directory / other).exists():
            raise ConfigError(f"{directory} holds another kind of model, in {other}.", "Choose a new directory.")
    entries = ((name, stored[source].dtype, stored[source].shape) for name, source in names.items())
    target = canonical_model_file_schema(entries, {FRAMEWORK_METADATA_KEY: "pt"})
    warning = ""
    with tempfile.TemporaryDirectory(prefix=".swarmp2p-export-", dir=model.parent) as scratch:
        written = Path(scratch, "renamed")
        written.mkdir()
        copy_renamed_tensors(model, written / (ADAPTER_FILE if layout.adapters else MODEL_FILE), target, names)
        for name, settings in files.items():
            if settings:
                (written / name).write_text(f"{json.dumps(_without_code(settings), indent=2)}\n", encoding="utf-8")
        if not layout.adapters:
            transformers = import_transformers()
            if transformers is None:
                warning = _UNCONVERTED_WARNING
            elif model_class := find_model_class(transformers, model_config):
                saved = Path(scratch, "saved")
                save_with_transformers(
                    transformers, model_class, written, written / MODEL_FILE, saved, layout.transformers
                )
                written = saved
        if state := parse_state_header(schema.metadata):
            write_weights(state, written / STATE_FILE)
        directory.mkdir(exist_ok=True)
        (directory / STATE_FILE).unlink(missing_ok=True)
        for file in sorted(written.iterdir()):
            move_file(file, directory / file.name, directory / f".{file.name}.tmp")
    return warning


def _read_layout(metadata: Mapping[str, str]) -> PretrainedLayout:
    if PRETRAINED_METADATA_KEY not in metadata:
        raise ConfigError(
            "The swarm's initial model has no Transformers or PEFT configuration. It gets one only if all trained "
            "layers are inside such a model, and if a release after 0.4.0 wrote it.",
            MANUAL_EXPORT_HINT,
        )
    stored: dict[str, Any] = {"transformers": ""} | parse_json_object(metadata[PRETRAINED_METADATA_KEY])
    types: dict[str, Any] = {field.name: get_origin(field.type) or field.type for field in fields(PretrainedLayout)}
    if (
        stored.get("version") != LAYOUT_VERSION
        or nesting_depth(metadata[PRETRAINED_METADATA_KEY].encode(errors="replace")) > MAX_LAYOUT_DEPTH
        or not all(isinstance(stored.get(name), kind) for name, kind in types.items())
        or not all(isinstance(config, dict) for config in stored["adapters"].values())
    ):
        raise MalformedModel(
            f"The model's {PRETRAINED_METADATA_KEY} is damaged, or comes from a later release.", MANUAL_EXPORT_HINT
        )
    return PretrainedLayout(**{name: stored[name] for name in types})


def _require_exportable(layout: PretrainedLayout) -> None:
    if len(layout.adapters) > 1:
        raise ConfigError(f"The model has several adapters: {', '.join(layout.adapters):.200}.", MANUAL_EXPORT_HINT)
    for config in layout.adapters.values():
        if (kind := config.get("peft_type")) not in EXPORTABLE_PEFT_TYPES:
            raise ConfigError(f"Cannot write a directory for adapters of the type {kind!r:.60}.", MANUAL_EXPORT_HINT)
    if layout.unshared:
        raise ConfigError(
            f"The directory would lack tensors that the swarm does not share: {layout.unshared:.600}.",
            MANUAL_EXPORT_HINT,
        )


def _with_class_names(config: dict[str, Any], metadata: Mapping[str, str]) -> dict[str, Any]:
    """Replace placeholders such as LABEL_0 with the classes that were declared or found in the dataset."""
    names = parse_json_string_list(metadata.get(CLASS_NAMES_METADATA_KEY, metadata.get(LABELS_METADATA_KEY, ""))) or []
    placeholders = {str(label): f"LABEL_{label}" for label in range(len(names))}
    if not (config and is_complete(names)) or config.get("id2label", {"0": "LABEL_0", "1": "LABEL_1"}) != placeholders:
        return config
    return config | {
        "id2label": dict(zip(placeholders, names, strict=True)),
        "label2id": {name: label for label, name in enumerate(names)},
    }


def _to_saved_adapter_name(name: str, adapter: str) -> str:
    """Remove the adapter's name from a tensor's, as `PeftModel.save_pretrained` does."""
    if name == f"prompt_encoder.{adapter}.embedding.weight":
        return "prompt_embeddings"
    if (copied_module := f".modules_to_save.{adapter}.") in name:
        return name.replace(copied_module, ".")
    if name.endswith(f".lora_magnitude_vector.{adapter}.weight"):
        name = name.removesuffix(".weight")
    return re.sub(rf"(\.(?:lora|ia3|hada|lokr|trainable_tokens)_\w+)\.{re.escape(adapter)}(?=\.|$)", r"\1", name)


def _without_code(settings: Any) -> Any:
    if not isinstance(settings, dict):
        return settings
    return {key: _without_code(value) for key, value in settings.items() if not _CODE_SETTING_NAME.fullmatch(key)}
