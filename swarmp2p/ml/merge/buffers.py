"""Non-trainable tensors (buffers) of a model, such as the running statistics of a BatchNorm (docs/concepts/aggregation.md).

Changes to buffers are not optimizer steps, and applying momentum to a variance can make it negative. Rules with
`TRAINED_ONLY` therefore give buffers their weighted mean, and the codec `int8.2` sends them unquantized. The genesis
lists them in its header, whose hash the contract stores, so all members agree on the list.
"""

import json
import math
from collections.abc import Iterable
from difflib import get_close_matches
from functools import lru_cache

from swarmp2p.core.errors import SchemaMismatch
from swarmp2p.core.tensor_schema import ModelFileSchema, canonical_model_file_schema
from swarmp2p.core.untrusted_json import nesting_depth
from swarmp2p.ml.merge.floats import FLOATS

NON_TRAINABLE_METADATA_KEY = "swarmp2p.untrained"
"""The key in a model's header metadata that holds the names of non-trainable tensors as a JSON list."""
EXTRA_STATE_PREFIX = "swarmp2p.state/"
"""The prefix of the tensors of fitted state from outside the model (see `swarmp2p.ml.extra_state`)."""
MIN_LARGE_TENSOR_ELEMENTS = 4096
"""The size from which rounding a tensor saves enough. Smaller ones often hold coefficients that differ in their units."""


def is_state_tensor(name: str) -> bool:
    return name.startswith(EXTRA_STATE_PREFIX)


@lru_cache(maxsize=8)
def non_trainable_tensor_names(schema: ModelFileSchema) -> frozenset[str]:
    """Return the names of a model's non-trainable tensors: those that its header lists, and those of its extra state.

    If the header has no such list, they are the float tensors with fewer than two dimensions, unless the model has no
    other float tensors.

    Raises:
        SchemaMismatch: The list is malformed or names a tensor that does not exist.
    """
    return _find_own_non_trainable_names(schema).union(filter(is_state_tensor, schema.by_name()))


@lru_cache(maxsize=8)
def large_trained_tensor_names(schema: ModelFileSchema) -> frozenset[str]:
    """Return the names of the tensors that the default codecs round. All others are exact."""
    untrained = non_trainable_tensor_names(schema)
    large = (each for each in schema.tensors if math.prod(each.shape) >= MIN_LARGE_TENSOR_ELEMENTS)
    return frozenset(each.name for each in large if each.dtype in FLOATS and each.name not in untrained)


def _find_own_non_trainable_names(schema: ModelFileSchema) -> frozenset[str]:
    if NON_TRAINABLE_METADATA_KEY not in schema.metadata:
        floats = [tensor for tensor in schema.tensors if tensor.dtype in FLOATS and not is_state_tensor(tensor.name)]
        low_rank = frozenset(tensor.name for tensor in floats if len(tensor.shape) < 2)
        return low_rank if len(low_rank) < len(floats) else frozenset()
    names = parse_json_string_list(schema.metadata[NON_TRAINABLE_METADATA_KEY])
    if names is None:
        raise SchemaMismatch(
            f"The model's metadata entry {NON_TRAINABLE_METADATA_KEY!r} is not a list of tensor names.",
            'Use a JSON list, such as ["norm.running_var"].',
        )
    tensors = schema.by_name()
    for name in names:
        if name not in tensors:
            suggestions = get_close_matches(name, tensors, n=1)
            raise SchemaMismatch(
                f"The tensor {name!r} is listed as non-trainable, but the model has no tensor with that name.",
                f"Did you mean {suggestions[0]!r}?" if suggestions else "Use the exact tensor names of the model.",
            )
    return frozenset(names)


def parse_json_string_list(text: str) -> list[str] | None:
    """Parse a metadata value as a JSON list of strings, and return None if it is not one."""
    try:
        names = json.loads(text) if nesting_depth(text.encode()) == 1 else None
    except ValueError:
        return None
    return names if isinstance(names, list) and all(isinstance(name, str) for name in names) else None


def mark_tensors_non_trainable(schema: ModelFileSchema, names: Iterable[str]) -> ModelFileSchema:
    """Return the canonical schema of the same tensors, with `names` listed as non-trainable in its metadata.

    Raises:
        SchemaMismatch: One of the names is not a tensor of the schema.
    """
    text = json.dumps(sorted(set(names)), ensure_ascii=False, separators=(",", ":"))
    tensors = ((tensor.name, tensor.dtype, tensor.shape) for tensor in schema.tensors)
    marked = canonical_model_file_schema(tensors, {**schema.metadata, NON_TRAINABLE_METADATA_KEY: text})
    non_trainable_tensor_names(marked)
    return marked


def require_same_extra_state(own: ModelFileSchema, swarm: ModelFileSchema) -> None:
    """Raise `SchemaMismatch` if only a member or only its swarm's model has extra state."""
    has_own, has_swarm = (any(map(is_state_tensor, schema.by_name())) for schema in (own, swarm))
    if has_own != has_swarm:
        raise SchemaMismatch(
            f"Only {'this member' if has_own else 'the model of the swarm'} has `extra_state`.",
            "Pass the same kind of `extra_state` at every site, and to `save_initial_model` if the founder calls it.",
        )
