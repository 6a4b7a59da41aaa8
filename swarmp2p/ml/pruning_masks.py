"""Pruning masks, which a swarm stores as the mean of the members' masks, and which every reader rounds to 0 and 1.

Fractions would only scale the weights down, and PyTorch prunes further only where a mask is exactly 1.
"""

import json
from collections.abc import Collection, Mapping

from swarmp2p.core.tensor_schema import ModelFileSchema
from swarmp2p.ml.merge.buffers import parse_json_string_list
from swarmp2p.ml.merge.tensors import Array
from swarmp2p.ml.merge.weights_description import MASKS_METADATA_KEY


def describe_masks(names: Collection[str]) -> dict[str, str]:
    """Return the metadata that lists these masks, which is empty if there are none."""
    return {MASKS_METADATA_KEY: json.dumps(sorted(names))} if names else {}


def list_masks(schema: ModelFileSchema) -> set[str]:
    """Return the names of the masks that a model lists and stores."""
    listed = parse_json_string_list(schema.metadata.get(MASKS_METADATA_KEY, "[]")) or []
    return schema.by_name().keys() & listed


def with_rounded_masks(weights: Mapping[str, Array], masks: Collection[str]) -> Mapping[str, Array]:
    """Return `weights` with the mask of the members' weighted majority in place of each mean. A tie keeps a weight."""
    rounded = {name: _round_mask(weights[name]) for name in masks if name in weights}
    return {**weights, **rounded} if rounded else weights


def _round_mask(mean: Array) -> Array:
    is_kept = mean >= 0.5
    return is_kept.astype(mean.dtype) if hasattr(is_kept, "astype") else is_kept.to(mean.dtype)
