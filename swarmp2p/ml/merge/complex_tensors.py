"""Complex tensors, which a swarm stores as pairs of floats, so that merge rules and codecs know only real numbers.

A complex64 tensor of shape `[4, 3]` has the same bytes as an F32 tensor of shape `[4, 3, 2]`, so only headers differ. A
model's metadata lists such tensors. Readers get them as complex again, and an exported file has the dtype C64. The
safetensors format has no dtype for complex128, which stays in pairs there.
"""

import json
from collections.abc import Collection

from swarmp2p.core.tensor_schema import ModelFileSchema, canonical_model_file_schema
from swarmp2p.ml.merge.buffers import parse_json_string_list

COMPLEX_TENSORS_METADATA_KEY = "swarmp2p.complex"
"""The metadata key of a JSON list with the tensors whose last dimension holds a real and an imaginary part."""
PART_DTYPE_BY_COMPLEX_NAME = {"complex64": "F32", "complex128": "F64"}
"""The safetensors dtype of the parts, for each complex dtype of NumPy and PyTorch."""


def describe_complex_tensors(names: Collection[str]) -> dict[str, str]:
    """Return the metadata that lists these tensors, which is empty if there are none."""
    return {COMPLEX_TENSORS_METADATA_KEY: json.dumps(sorted(names))} if names else {}


def list_paired_tensors(schema: ModelFileSchema) -> set[str]:
    """Return the names of the complex tensors that a file stores as pairs. Entries that are no pairs are ignored."""
    if COMPLEX_TENSORS_METADATA_KEY not in schema.metadata:
        return set()
    listed = set(parse_json_string_list(schema.metadata[COMPLEX_TENSORS_METADATA_KEY]) or ())
    return {
        tensor.name
        for tensor in schema.tensors
        if tensor.name in listed and tensor.shape[-1:] == (2,) and tensor.dtype in PART_DTYPE_BY_COMPLEX_NAME.values()
    }


def with_paired_dtypes(schema: ModelFileSchema) -> ModelFileSchema:
    """Return the schema under which a swarm stores the tensors of a file that may have the dtype C64."""
    native = {tensor.name for tensor in schema.tensors if tensor.dtype == "C64"}
    if not native:
        return schema
    entries = (
        (each.name, "F32", (*each.shape, 2)) if each.name in native else (each.name, each.dtype, each.shape)
        for each in schema.tensors
    )
    return canonical_model_file_schema(
        entries, {**schema.metadata, **describe_complex_tensors(native | list_paired_tensors(schema))}
    )


def with_complex_dtypes(schema: ModelFileSchema) -> ModelFileSchema:
    """Return the schema of a file from which any safetensors reader gets the complex64 tensors as such."""
    paired = list_paired_tensors(schema)
    native = {tensor.name for tensor in schema.tensors if tensor.name in paired and tensor.dtype == "F32"}
    if not native:
        return schema
    entries = (
        (each.name, "C64", each.shape[:-1]) if each.name in native else (each.name, each.dtype, each.shape)
        for each in schema.tensors
    )
    return canonical_model_file_schema(entries, schema.metadata)
