"""The conversion of an experiment's models for a successor with another merge rule or training method."""

import shutil
from pathlib import Path
from typing import IO

from swarmp2p.common.files import open_atomic_write
from swarmp2p.core.tensor_schema import ModelFileSchema, TensorHeaderEntry
from swarmp2p.ml.auto_method.model_files import add_method_tensors, upgrade_recipe
from swarmp2p.ml.merge.method_tensors import has_earlier_auto, uses_auto, without_method_tensors
from swarmp2p.ml.merge.rule import Rule
from swarmp2p.ml.merge.tensors import copy_tensors, read_schema

_BLOCK_BYTES = 1 << 20


def convert_start_model(source: Path, out: Path, old_rule: Rule, new_rule: Rule, like: ModelFileSchema | None) -> None:
    """Write a successor's initial model. The state of a rule or of `auto` stays only if that rule or method does.

    `like` is a model with the successor's training method, or None to keep the method. This call blocks.
    """
    schema = read_schema(source)
    kept = schema if new_rule.NAME == old_rule.NAME else old_rule.weights_schema(schema)
    changes_method = like is not None and uses_auto(like) != uses_auto(schema)
    if changes_method:  # The rule's state has a part for each of the method's tensors.
        kept = without_method_tensors(old_rule.weights_schema(schema))
    elif has_earlier_auto(schema):
        kept = old_rule.weights_schema(schema)
    if len(kept.tensors) == len(schema.tensors):
        with source.open("rb") as original, open_atomic_write(out) as file:
            shutil.copyfileobj(original, file)
    else:
        copy_tensors(source, out, kept)
    if like is not None:
        add_method_tensors(out, like, out)
    upgrade_recipe(out)


def convert_like(source: Path, out: Path, template: Path) -> Path:
    """Return `source`, or its copy `out` with the tensors of the model `template`, which supplies any that it lacks."""
    own = read_schema(source)
    target = read_schema(template)
    if own.digest == target.digest:
        return source
    own_names = own.by_name().keys()
    with template.open("rb") as reader:

        def copy_missing(file: IO[bytes], tensor: TensorHeaderEntry) -> bool:
            if tensor.name in own_names:
                return False
            reader.seek(tensor.start)
            for start in range(tensor.start, tensor.stop, _BLOCK_BYTES):
                file.write(reader.read(min(_BLOCK_BYTES, tensor.stop - start)))
            return True

        copy_tensors(source, out, target, copy_missing)
    return out
