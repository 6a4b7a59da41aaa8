"""The conversion between an ordinary model file, such as an export, and one for a swarm that uses `auto`."""

from collections.abc import Collection
from pathlib import Path
from typing import IO

from swarmp2p.core.tensor_schema import ModelFileSchema, TensorHeaderEntry, canonical_model_file_schema
from swarmp2p.ml.auto_method.momentum_limits import MomentumBudget
from swarmp2p.ml.merge.buffers import NON_TRAINABLE_METADATA_KEY, mark_tensors_non_trainable, non_trainable_tensor_names
from swarmp2p.ml.merge.method_tensors import (
    AUTO_TENSORS,
    BUDGET_TENSOR,
    FLOOR_METADATA_KEY,
    has_earlier_auto,
    uses_auto,
    without_method_tensors,
)
from swarmp2p.ml.merge.tensors import copy_tensors, read_schema


def add_method_tensors(model: Path, like: ModelFileSchema, out: Path, untrained: Collection[str] | None = None) -> Path:
    """Return `model`, or its copy `out` with zeros for the tensors of `auto` if the schema `like` has that method,
    and the model lacks it or has an earlier version of it.

    `untrained` names the non-trainable tensors, unless `like` lists them.
    """
    if not uses_auto(like):
        return model
    schema = read_schema(model)
    is_outdated = has_earlier_auto(schema) and not has_earlier_auto(like)
    if uses_auto(schema) and not is_outdated:
        return model
    tensors = schema.by_name() | {each.name: each for each in like.tensors if each.name in AUTO_TENSORS}
    floor = {key: text for key, text in like.metadata.items() if key == FLOOR_METADATA_KEY}
    target = canonical_model_file_schema(
        ((each.name, each.dtype, each.shape) for each in tensors.values()), {**schema.metadata, **floor}
    )

    def write_zeros(file: IO[bytes], tensor: TensorHeaderEntry) -> bool:
        if tensor.name in AUTO_TENSORS:
            file.write(bytes(tensor.stop - tensor.start))
        return tensor.name in AUTO_TENSORS

    untrained = tensors.keys() & (untrained or non_trainable_tensor_names(like))
    copy_tensors(model, out, mark_tensors_non_trainable(target, untrained), write_zeros)
    return out


def upgrade_recipe(model: Path) -> None:
    """Give a new swarm's initial model the current version of `auto`, in place, if it has an earlier one."""
    if has_earlier_auto(schema := read_schema(model)):
        entries = [(each.name, each.dtype, each.shape) for each in schema.tensors]
        like = canonical_model_file_schema([*entries, (BUDGET_TENSOR, "I64", (len(MomentumBudget._fields),))], {})
        add_method_tensors(model, like, model, {*non_trainable_tensor_names(schema), BUDGET_TENSOR})


def match_method(model: Path, like: ModelFileSchema, out: Path, untrained: Collection[str] | None = None) -> Path:
    """Return `model`, or its copy `out` that has the tensors of `auto` if and only if the schema `like` has them."""
    if uses_auto(like):
        return add_method_tensors(model, like, out, untrained)
    if not uses_auto(schema := read_schema(model)):
        return model
    copy_tensors(model, out, without_method_tensors(schema))
    return out


def match_recipe_version(model: Path, like: ModelFileSchema, out: Path) -> Path:
    """Return `model`, or its copy `out` in the layout `like` if that only lacks some or all tensors of `auto`, or treats
    other tensors as running statistics.

    A founder's program may write its initial model at every start, and its swarm keeps the method that it was founded with.
    """
    schema = read_schema(model)
    own = {(each.name, each.dtype, each.shape) for each in schema.tensors}
    earlier = {(each.name, each.dtype, each.shape) for each in like.tensors}
    if own == earlier:
        other_keys = {key for key, _ in schema.metadata.items() ^ like.metadata.items()}
        has_other_recipe = bool(other_keys) and other_keys <= {FLOOR_METADATA_KEY, NON_TRAINABLE_METADATA_KEY}
    else:
        has_other_recipe = earlier < own and {name for name, _, _ in own - earlier} <= AUTO_TENSORS
    if not has_other_recipe:
        return model
    copy_tensors(model, out, like)
    return out
