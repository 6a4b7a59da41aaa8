"""Personal layers, which are the tensors that a member trains but does not share, and their names in a model's metadata.

A model that is read from a home includes them. An exported file may be published, so it only lists them as missing.
"""

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from swarmp2p.core.errors import SchemaMismatch
from swarmp2p.ml.merge.buffers import parse_json_string_list
from swarmp2p.ml.merge.tensors import read_schema
from swarmp2p.ml.merge.weights_description import PERSONAL_LAYERS_METADATA_KEY, get_metadata, with_saved_description

PERSONAL_MODEL_PREFIX = "swarmp2p.ditto/"
"""The prefix of the tensors of Ditto's second model. The shared model is complete without them."""
MAX_NAMED_TENSORS = 3


def list_personal_layers(path: Path) -> tuple[str, ...]:
    """Return the names of the model's tensors in a file that `save_personal_weights` has written."""
    return tuple(name for name in read_schema(path).by_name() if not name.startswith(PERSONAL_MODEL_PREFIX))


def with_personal_names(metadata: Mapping[str, str], names: Sequence[str]) -> dict[str, str]:
    """Return a model's metadata with `names` as its only personal layers."""
    others = {key: text for key, text in metadata.items() if key != PERSONAL_LAYERS_METADATA_KEY}
    return others | ({PERSONAL_LAYERS_METADATA_KEY: json.dumps(sorted(names))} if names else {})


def read_personal_names(metadata: Mapping[str, str]) -> list[str]:
    """Return the personal layers that a model's metadata lists."""
    return parse_json_string_list(metadata.get(PERSONAL_LAYERS_METADATA_KEY, "[]")) or []


def split_personal_layers(weights: Mapping[str, Any]) -> tuple[Mapping[str, Any], dict[str, Any]]:
    """Return the shared and the personal tensors of a result of `load_weights`."""
    metadata = get_metadata(weights)
    personal = {name: weights[name] for name in read_personal_names(metadata) if name in weights}
    if not personal:
        return weights, {}
    shared = {name: value for name, value in weights.items() if name not in personal}
    return with_saved_description(shared, with_personal_names(metadata, ())), personal


def describe_missing_layers(subject: str | Path, names: Sequence[str]) -> str:
    """Return a sentence that names the personal layers which a file lacks, or "" if there are none."""
    if not names:
        return ""
    listed = ", ".join(f"{name!r:.80}" for name in sorted(names)[:MAX_NAMED_TENSORS])
    if len(names) > MAX_NAMED_TENSORS:
        listed += f" and {len(names) - MAX_NAMED_TENSORS} more"
    return f"{subject} is not a complete model, because it lacks the personal layers ({listed})."


def require_complete_model(path: Path, hint: str) -> None:
    """Raise `SchemaMismatch` with `hint` if an exported file lists personal layers that it lacks."""
    if problem := describe_missing_layers(path, read_personal_names(read_schema(path).metadata)):
        raise SchemaMismatch(problem, hint)
