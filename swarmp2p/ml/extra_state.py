"""The form in which fitted state from outside a model, such as a normalizer, is merged and exported.

In a swarm's model, each array is a non-trainable float64 tensor `swarmp2p.state/NAME`, which gets the weighted mean.

The mean of the sites' variances lacks the spread between their means. A variance that has a mean beside it is therefore
sent as two tensors: `NAME:shift` is the site's mean minus the mean in the model that it loaded, and `NAME:variance` is its
variance plus the square of that shift. After a merge, the second minus the square of the first is the pooled variance. For
example, two sites with the means 10 and 20 and a variance of 1 load a mean of 10. They send (0, 1) and (10, 101), which merge
into (5, 51) and give 51 - 25 = 26. A standard deviation is squared first, and sent as `NAME:deviation`.
Scalers give a constant column the deviation 1, so exactly 1 is sent as 0, and a merged 0 becomes 1.

A running mean moves by the share that the new rows have in its count. If all sites went on from one count, a site that sees
three times as many rows would move three times as far, on top of its weight. Each site therefore trains with the count times
its own pace: the rows of its last round, divided by their merged value `NAME:pace`. Counts and paces are sent as their
arcsinh, which keeps them within the range of every codec.

An export must load into the model alone, so it has these tensors in its header, as a safetensors file in base64.
"""

import base64
import re
from collections.abc import Mapping
from pathlib import Path
from typing import IO, TypeAlias

import numpy as np
import safetensors
import safetensors.numpy
from numpy.typing import NDArray

from swarmp2p.core.errors import MalformedModel
from swarmp2p.core.tensor_schema import ModelFileSchema, TensorHeaderEntry, canonical_model_file_schema
from swarmp2p.ml.merge.buffers import (
    EXTRA_STATE_PREFIX,
    NON_TRAINABLE_METADATA_KEY,
    is_state_tensor,
    mark_tensors_non_trainable,
    non_trainable_tensor_names,
)
from swarmp2p.ml.merge.tensors import (
    Weights,
    copy_tensors,
    infer_weights_schema,
    read_schema,
    read_weights,
    tensor_to_little_endian_bytes,
)
from swarmp2p.ml.merge.weights_description import EXTRA_STATE_METADATA_KEY, get_metadata

Arrays: TypeAlias = dict[str, NDArray[np.float64]]

FITTED_TENSOR = f"{EXTRA_STATE_PREFIX}:fitted"
"""A tensor that is 0 in a new swarm's initial model, and 1 in an update."""
STATE_FILE = "extra_state.safetensors"
"""The file with the tensors in a directory for `from_pretrained`."""
MAX_NUMBERS = 2**19
"""The most numbers that fit into an export's header, even if all of them are sent as two."""

_MEAN_WORD = re.compile(r"(?<![a-z])(means?|mu|avg|average)(?![a-z])(?!.*\.)")
_COUNT_NAME = re.compile(r"_?(count|n|n(um)?_samples(_seen)?)_?")
_MAX_ENCODED_COUNT = 40
_ROUNDING_ERROR = 1e-12
"""The deviation, relative to the mean, up to which a column counts as constant."""
_SPREAD_WORDS = {
    "variance": ("var", "vars", "variance", "variances"),
    "deviation": ("std", "stds", "stddev", "sd", "sigma", "scale"),
}


def is_mean(name: str) -> bool:
    return _MEAN_WORD.search(name) is not None


def is_moment(name: str) -> bool:
    """Return whether an attribute's name is that of a mean, a spread or a number of rows."""
    words = set(name.split("_"))
    is_spread = any(words.intersection(known) for known in _SPREAD_WORDS.values())
    return is_spread or is_mean(name) or _COUNT_NAME.fullmatch(name) is not None


def _find_spreads(state: Arrays) -> dict[str, tuple[str, str]]:
    """Return the kind and the mean of each variance or deviation. Their names differ in one word, as `x_var` and `x_mean`."""
    spreads = {}
    for mean in filter(is_mean, state):
        for kind, words in _SPREAD_WORDS.items():
            for name in {_MEAN_WORD.sub(word, mean) for word in words} & state.keys():
                if state[name].shape == state[mean].shape:
                    spreads[name] = kind, mean
    return spreads


def find_counts(state: Arrays) -> list[str]:
    """Return the names of the numbers of rows that objects keep beside their means."""
    owners = {name.rpartition(".")[0] for name in filter(is_mean, state)}
    parts = {name: name.rpartition(".") for name in state}
    return [name for name, (owner, _, key) in parts.items() if owner in owners and _COUNT_NAME.fullmatch(key)]


def encode_state(state: Arrays, loaded: Arrays | None = None, paces: Arrays | None = None) -> Arrays:
    """Return the tensors of an update that started from the state `loaded`, or without that, of an initial model.

    `paces` has the number of rows by which each count has grown.
    """
    tensors = dict(state)
    for name, (kind, mean) in _find_spreads(state).items():
        shift = state[mean] - (loaded or {}).get(mean, state[mean])
        spread = tensors.pop(name)
        variance = np.where(spread == 1, 0, spread**2) if kind == "deviation" else spread
        tensors[f"{name}:shift"] = shift
        tensors[f"{name}:{kind}"] = variance + shift**2
    for name in find_counts(state):
        tensors[f"{name}:count"] = np.arcsinh(tensors.pop(name))
        tensors[f"{name}:pace"] = np.arcsinh((paces or {}).get(name, np.zeros_like(state[name])))
    fitted = np.zeros(1) if loaded is None else np.ones(1)
    return {EXTRA_STATE_PREFIX + name: np.array(values) for name, values in tensors.items()} | {FITTED_TENSOR: fitted}


def decode_state(tensors: Arrays) -> Arrays:
    """Return the arrays that the tensors of `encode_state`, or their weighted means, stand for."""
    state = {name.removeprefix(EXTRA_STATE_PREFIX): values for name, values in tensors.items() if name != FITTED_TENSOR}
    for key in [*state]:
        name, _, kind = key.rpartition(":")
        if kind in _SPREAD_WORDS and f"{name}:shift" in state:
            state[name] = np.maximum(state.pop(key) - state.pop(f"{name}:shift") ** 2, 0)
        elif kind == "count" and f"{name}:pace" in state:
            state[name] = _decode_count(state.pop(key))
            del state[f"{name}:pace"]
    for name, (kind, mean) in _find_spreads(state).items():
        if kind == "deviation":
            deviation = np.sqrt(state[name])
            state[name] = np.where(deviation <= _ROUNDING_ERROR * np.abs(state[mean]), 1.0, deviation)
    return state


def _decode_count(values: NDArray[np.float64]) -> NDArray[np.float64]:
    return np.sinh(np.clip(values, 0, _MAX_ENCODED_COUNT))


def compare_paces(own: Arrays, tensors: Arrays) -> Arrays:
    """Return the factor for each count with which a site trains, given its `own` paces and a merged model's tensors."""
    merged = {name: _decode_count(tensors[f"{EXTRA_STATE_PREFIX}{name}:pace"]) for name in own}
    return {name: own[name] / merged[name] for name in own if (own[name] > 0).all() and (merged[name] >= 1).all()}


def find_state_tensors(weights: Weights) -> Arrays:
    """Return copies of the state's tensors in a swarm's model, in an export or in a result of `load_weights`.

    Raises:
        MalformedModel: If the state in an export's header is damaged.
        SchemaMismatch: If the weights are not tensors by name.
    """
    names = [*filter(is_state_tensor, infer_weights_schema(weights).by_name())]
    if isinstance(weights, Path):
        weights = read_weights(weights, names=names)
    tensors = {name: weights[name] for name in names} or parse_state_header(get_metadata(weights))
    return {name: np.asarray(values).astype(np.float64) for name, values in tensors.items()}


def parse_state_header(metadata: Mapping[str, str]) -> Arrays:
    """Return the state's tensors in an export's `metadata`, which may be none."""
    if EXTRA_STATE_METADATA_KEY not in metadata:
        return {}
    try:
        tensors = safetensors.numpy.load(base64.b64decode(metadata[EXTRA_STATE_METADATA_KEY], validate=True))
    except (ValueError, KeyError, safetensors.SafetensorError) as error:
        raise MalformedModel(
            f"The extra state in the model's header is damaged: {error}.", "Export it again."
        ) from None
    return {name: values for name, values in tensors.items() if is_state_tensor(name)}


def move_state_to_header(model: Path, schema: ModelFileSchema) -> ModelFileSchema:
    """Return the schema of an export, given the `schema` of those tensors of the file `model` that users get."""
    if FITTED_TENSOR not in schema.by_name():
        return schema
    tensors = find_state_tensors(model)
    entries = [(each.name, each.dtype, each.shape) for each in schema.tensors if each.name not in tensors]
    text = base64.b64encode(safetensors.numpy.save(tensors)).decode()
    exported = canonical_model_file_schema(entries, {**schema.metadata, EXTRA_STATE_METADATA_KEY: text})
    if NON_TRAINABLE_METADATA_KEY not in schema.metadata:
        return exported
    return mark_tensors_non_trainable(exported, non_trainable_tensor_names(schema) - tensors.keys())


def add_state_tensors(model: Path, own: Arrays, out: Path) -> Path:
    """Return `model`, or its copy `out` that can start the swarm of a founder whose state has the tensors `own`.

    An export gets the state in its header back, and any other model without state gets the founder's.
    """
    if not own or FITTED_TENSOR in (schema := read_schema(model)).by_name():
        return model
    tensors = parse_state_header(schema.metadata) or own
    entries = [(each.name, each.dtype, each.shape) for each in schema.tensors]
    entries += [(name, "F64", values.shape) for name, values in tensors.items()]
    metadata = {key: text for key, text in schema.metadata.items() if key != EXTRA_STATE_METADATA_KEY}

    def write_state(file: IO[bytes], tensor: TensorHeaderEntry) -> bool:
        if tensor.name in tensors:
            file.write(tensor_to_little_endian_bytes(tensors[tensor.name].astype(np.float64)))
        return tensor.name in tensors

    copy_tensors(model, out, canonical_model_file_schema(entries, metadata), write_state)
    return out
