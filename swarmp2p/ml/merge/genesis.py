"""The genesis, a swarm's initial model: the founder's weights plus any state that the merge rule stores in models."""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np

from swarmp2p.core.errors import ConfigError, InvalidUpdate, SchemaMismatch
from swarmp2p.core.tensor_schema import ModelFileSchema
from swarmp2p.ml.merge.chunk_layout import (
    MemoryMappedModelFile,
    iter_tensor_element_batches,
    require_mergeable_dtype,
    tensors_by_name,
)
from swarmp2p.ml.merge.complex_tensors import with_paired_dtypes
from swarmp2p.ml.merge.floats import LIMITS
from swarmp2p.ml.merge.rule import Rule
from swarmp2p.ml.merge.tensors import copy_tensors, read_schema
from swarmp2p.ml.merge.validate import validate_model_update_file


@contextmanager
def initial_model_file(rule: Rule, model: Path) -> Iterator[Path]:
    """Provide the file of the swarm's initial model. The same weights always produce the same bytes.

    Args:
        rule: The swarm's merge rule.
        model: The founder's safetensors file.

    Yields:
        `model` itself, or a temporary copy that also contains the merge rule's state, and complex tensors as pairs.

    Raises:
        SchemaMismatch: The rule cannot merge this model.
        ConfigError: The file cannot be read.
    """
    try:
        stored = read_schema(model)
    except OSError as error:
        raise ConfigError(
            f"Could not read the initial model {model}: {error.strerror}.",
            "Pass the model's safetensors file with --initial-model, or set `file` in the [model] "
            "section of the draft swarm.toml.",
        ) from None
    weights = with_paired_dtypes(stored)
    for tensor in weights.tensors:
        require_mergeable_dtype(tensor)
    target = rule.model_schema(rule.weights_schema(weights))
    if weights is stored and (target.head == weights.head or {*tensors_by_name(target)} == {*tensors_by_name(weights)}):
        yield model
        return
    with TemporaryDirectory(prefix="swarmp2p-") as folder:
        genesis = Path(folder) / "genesis.safetensors"
        copy_tensors(model, genesis, target, partial(rule.write_state, weights))
        yield genesis


def validated_initial_model_schema(genesis: Path, rule: Rule, max_abs: float) -> ModelFileSchema:
    """Validate the initial model (the genesis) produced by `initial_model_file`, and return its tensor layout.

    Raises:
        SchemaMismatch: Members could not merge this model with `rule` and the value limit `max_abs`.
    """
    schema = read_schema(genesis)
    rule.check_schema(schema)
    try:
        validate_model_update_file(genesis, schema, max_abs)
    except InvalidUpdate as error:  # Members would train from such a model, and none of their updates could be merged.
        raise SchemaMismatch(
            f"The initial model cannot be used for aggregation: {error.args[0]}",
            "Use finite weights no larger in magnitude than the setting `max_abs` in the [merge] section of "
            "swarm.toml. Exclude any mask tensor, such as an attention mask, with register_buffer(…, persistent=False). "
            "For quantization-aware training, first pass one batch through the model, so that its observers have a range.",
        ) from error
    _require_values_fit_codec(genesis, schema, rule)
    return schema


def _require_values_fit_codec(genesis: Path, schema: ModelFileSchema, rule: Rule) -> None:
    """Raise `SchemaMismatch` if updates are encoded as float16 and the initial model has a value beyond its limit of
    65504.

    No member could ever send an update of such a model.
    """
    update_tensors = tensors_by_name(rule.update_schema(schema))
    with genesis.open("rb") as file:
        values = MemoryMappedModelFile(schema, file)
        for part in iter_tensor_element_batches(schema):
            name, dtype = part.tensor.name, part.tensor.dtype
            narrowed = dtype in ("F32", "F64") and name in update_tensors and update_tensors[name].dtype == "F16"
            if narrowed and np.abs(values.read(part)).max() > LIMITS["F16"]:
                raise SchemaMismatch(
                    f"Tensor {part.tensor} of the initial model has a value outside the float16 range of the "
                    f"update codec (wire=f16).",
                    "Use wire=bf16. If the tensor is a mask, you can instead exclude it with register_buffer(…, "
                    "persistent=False).",
                )
