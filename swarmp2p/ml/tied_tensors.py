"""Tied tensors, such as GPT-2's input and output embeddings, which have several names but are stored and sent only once.

A learner returns a tied tensor under all its names, and marks the further names (the aliases) as optional. A new swarm's
initial model omits the aliases and lists them in its metadata, so that an exported model can have all names again.
"""

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import IO

from swarmp2p.common.files import pread_all
from swarmp2p.core.tensor_schema import (
    SAFETENSORS_METADATA_KEY,
    ModelFileSchema,
    TensorHeaderEntry,
    canonical_model_file_schema,
)
from swarmp2p.ml.merge.buffers import NON_TRAINABLE_METADATA_KEY, non_trainable_tensor_names, parse_json_string_list
from swarmp2p.ml.merge.complex_tensors import with_complex_dtypes
from swarmp2p.ml.merge.tensors import (
    COPY_BUFFER_BYTES,
    FRAMEWORK_METADATA_KEY,
    Array,
    Weights,
    copy_tensors,
    detect_array_framework,
    infer_weights_schema,
    read_schema,
    read_weights,
    tensor_to_little_endian_bytes,
    write_weights,
    write_weights_with_framework_metadata,
)
from swarmp2p.ml.merge.weights_description import OPTIONAL_TENSORS_METADATA_KEY, WeightsWithMetadata, parse_json_object
from swarmp2p.ml.pruning_masks import list_masks, with_rounded_masks

TIED_TENSORS_METADATA_KEY = "swarmp2p.tied"
"""The metadata key of a JSON object that maps each alias to the name under which the tensor is stored."""
LOCAL_TENSORS_METADATA_KEY = "swarmp2p.local"
"""The metadata key under which a learner lists other optional tensors that a new swarm omits, such as class weights."""


def _listed_names(schema: ModelFileSchema, key: str) -> list[str]:
    return parse_json_string_list(schema.metadata.get(key, "")) or []


def _parse_aliases(schema: ModelFileSchema) -> dict[str, str]:
    """Return the aliases that a header lists for its own tensors. Malformed entries are ignored."""
    listed = parse_json_object(schema.metadata.get(TIED_TENSORS_METADATA_KEY, "{}"))
    stored = schema.by_name().keys() - listed.keys()
    return {
        alias: name
        for alias, name in listed.items()
        if isinstance(name, str) and name in stored and alias != SAFETENSORS_METADATA_KEY
    }


def omitted_aliases(schema: ModelFileSchema) -> dict[str, str]:
    """Return the aliases that a model lists but does not store, each with the name of its stored tensor."""
    stored = schema.by_name()
    return {alias: name for alias, name in _parse_aliases(schema).items() if alias not in stored}


def with_aliases(weights: Mapping[str, Array], schema: ModelFileSchema) -> dict[str, Array]:
    """Return the `weights` of a model with the header `schema`, with rounded masks, and tied tensors under all names."""
    weights = with_rounded_masks(weights, list_masks(schema))
    return {**weights, **{alias: weights[name] for alias, name in omitted_aliases(schema).items()}}


def write_initial_model(
    weights: Weights, path: str | Path, untrained: Iterable[str] | None = None, *, keeps_aliases: bool = False
) -> None:
    """Write a swarm's initial model like `write_weights_with_framework_metadata`, but omit the tensors that are marked
    as local, and store each tied tensor only once unless `keeps_aliases` is set.
    """
    schema = infer_weights_schema(weights)
    original = read_schema(weights) if isinstance(weights, Path) else schema
    aliases = {} if keeps_aliases else _parse_aliases(original)
    if not (omitted := {*aliases, *_listed_names(original, LOCAL_TENSORS_METADATA_KEY)}):
        write_weights_with_framework_metadata(weights, path, untrained)
        return
    metadata = {key: text for key, text in schema.metadata.items() if key != LOCAL_TENSORS_METADATA_KEY}
    if aliases:
        metadata[TIED_TENSORS_METADATA_KEY] = original.metadata[TIED_TENSORS_METADATA_KEY]
    if untrained is None and NON_TRAINABLE_METADATA_KEY in metadata:
        untrained = non_trainable_tensor_names(schema)
    untrained = None if untrained is None else set(untrained) - omitted
    if original.metadata.get(FRAMEWORK_METADATA_KEY) == "pt" or detect_array_framework(weights) == "torch":
        metadata[FRAMEWORK_METADATA_KEY] = "pt"
    entries = ((tensor.name, tensor.dtype, tensor.shape) for tensor in schema.tensors if tensor.name not in omitted)
    write_weights(weights, path, canonical_model_file_schema(entries, metadata), untrained)


def copy_without_aliases(source: Path, path: Path, schema: ModelFileSchema) -> None:
    """Copy a model file to the swarm's `schema` like `write_weights`, without aliases and local tensors that it omits."""
    omitted = [*omitted_aliases(schema), *_listed_names(schema, OPTIONAL_TENSORS_METADATA_KEY)]
    write_weights(WeightsWithMetadata(read_weights(source), optional=omitted) if omitted else source, path, schema)


def is_loadable_as_stored(schema: ModelFileSchema) -> bool:
    """Return whether a framework can load a file with this header, so that `copy_with_aliases` would change nothing."""
    return not (omitted_aliases(schema) or list_masks(schema)) and with_complex_dtypes(schema) is schema


def copy_with_aliases(source: Path, path: Path, schema: ModelFileSchema) -> None:
    """Copy the tensors of `schema` out of a swarm's model file, and store each tied tensor under all its names.

    Complex tensors get their own dtype, and pruning masks are rounded, so the result can be passed to `load_state_dict`.
    """
    aliases, stored = omitted_aliases(schema), read_schema(source).by_name()
    if aliases:
        names: Mapping[str, str] = {name: name for name in schema.by_name()} | aliases
        entries = ((alias, stored[name].dtype, stored[name].shape) for alias, name in names.items())
        schema = canonical_model_file_schema(entries, schema.metadata)
    copy_renamed_tensors(source, path, with_complex_dtypes(schema), aliases)


def copy_renamed_tensors(source: Path, path: Path, schema: ModelFileSchema, stored_names: Mapping[str, str]) -> None:
    """Copy tensors like `copy_tensors`. `stored_names` maps names in `schema` to other names in `source`.

    Pruning masks are rounded.
    """
    stored, masks = read_schema(source).by_name(), list_masks(read_schema(source))
    with source.open("rb") as reader:

        def write_renamed(file: IO[bytes], tensor: TensorHeaderEntry) -> bool:
            if (name := stored_names.get(tensor.name, tensor.name)) in masks:
                rounded = with_rounded_masks(read_weights(source, names=[name]), masks)
                file.write(tensor_to_little_endian_bytes(rounded[name]))
                return True
            if tensor.name in stored_names:
                original = stored[stored_names[tensor.name]]
                for offset in range(original.start, original.stop, COPY_BUFFER_BYTES):
                    file.write(pread_all(reader.fileno(), min(COPY_BUFFER_BYTES, original.stop - offset), offset))
            return tensor.name in stored_names

        copy_tensors(source, path, schema, write_renamed)
