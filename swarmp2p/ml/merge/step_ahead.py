"""Step-ahead error feedback for the update codec `topk` (docs/concepts/aggregation.md, "Sparse updates").

A member that resumes training from the merged model learns its unsent changes again in every round, so that its
residual fills with duplicates. Instead, it resumes from the merged model plus a share of its residual. This is a local
choice of the sender: the format of updates and the merge are the same.
"""

from pathlib import Path

import numpy as np

from swarmp2p.common.files import open_atomic_write
from swarmp2p.core.errors import MalformedModel
from swarmp2p.core.tensor_schema import ModelFileSchema
from swarmp2p.ml.merge.apply_rules import MergedModelAdoptionRule
from swarmp2p.ml.merge.chunk_layout import TensorElementRange, iter_tensor_element_batches
from swarmp2p.ml.merge.codecs import TensorRangesWithEncodedElements, TopKCodec, error_feedback_residual_schema
from swarmp2p.ml.merge.floats import TensorElementArray
from swarmp2p.ml.merge.quantization import reshape_to_padded_blocks
from swarmp2p.ml.merge.rule import Rule
from swarmp2p.ml.merge.tensors import memory_map_model_file, read_schema
from swarmp2p.ml.merge.top_k import TOP_K_BLOCK_ELEMENTS, decode_top_k, encode_top_k

STEP_AHEAD_SHARE = 0.7
"""The share of the residual that is added to the merged model. With all of it, the members drift apart."""
MAX_ENLARGEMENT = 1.0
"""The fraction by which sent changes are enlarged if nearly all of their block's change stays unsent.

The mean counts a change that the other members omit as zero for them, and their residuals decay. The enlargement makes up
for that, so it is not taken out of the residual.
"""
STEP_AHEAD_ENTRIES_PER_BLOCK = 112
"""The number of a block's 128 entries that are used, which trades part of the gain for a smaller merged model."""
_STEPPED_DTYPES = ("F32", "F64")
"""The dtypes that step ahead. In 16-bit weights, much of the residual would be lost to rounding."""


def uses_step_ahead(rule: Rule, apply_rule: MergedModelAdoptionRule) -> bool:
    """Return whether the members of a swarm with these rules step ahead. Together with momentum, it lowers accuracy."""
    return isinstance(rule.wire, TopKCodec) and rule.NAME == "weighted_mean" and apply_rule.replaces_weights


def is_usable_residual(residual: Path, weights: ModelFileSchema) -> bool:
    """Return whether the file `residual` exists and is a residual of weights with the given schema."""
    try:
        return read_schema(residual) == error_feedback_residual_schema(weights)
    except (FileNotFoundError, MalformedModel):
        return False


def add_residual_share(residual: Path, model: Path, out: Path) -> None:
    """Write `model` plus `STEP_AHEAD_SHARE` of `residual` to `out`, one batch of elements at a time.

    Encode the weights that are trained from the result with `STEP_AHEAD_ENCODER`.
    """
    unsent, weights = memory_map_model_file(residual), memory_map_model_file(model)
    with open_atomic_write(out, flush=False) as file:
        file.write(weights.schema.head)
        for part in iter_tensor_element_batches(weights.schema):
            values = weights.read(part)
            if part.tensor.dtype in _STEPPED_DTYPES:
                values = values + unsent.read(part) * values.dtype.type(STEP_AHEAD_SHARE)
            file.write(np.ascontiguousarray(values).data)


class _StepAheadEncoder(TopKCodec):
    def quantize(
        self, target: TensorElementArray, head: TensorElementArray
    ) -> tuple[TensorElementArray, TensorElementArray]:
        return encode_top_k(target - head, STEP_AHEAD_ENTRIES_PER_BLOCK)

    def _encode_with_feedback(
        self,
        part: TensorElementRange,
        weights: TensorElementArray,
        head: TensorElementArray,
        previous_residual: TensorElementArray | None,
        *,
        again: bool,
    ) -> tuple[TensorRangesWithEncodedElements, TensorElementArray]:
        if previous_residual is None or part.tensor.dtype not in _STEPPED_DTYPES:
            return super()._encode_with_feedback(part, weights, head, previous_residual, again=again)
        weights = weights - previous_residual * weights.dtype.type(STEP_AHEAD_SHARE)
        encoded, remainder = super()._encode_with_feedback(part, weights, head, previous_residual, again=again)
        if again:
            return encoded, remainder
        (_, stored), (_, scales) = encoded
        return self._to_encoded_parts(part, stored, _enlarge_scales(stored, scales, remainder)), remainder


def _enlarge_scales(
    stored: TensorElementArray, scales: TensorElementArray, remainder: TensorElementArray
) -> TensorElementArray:
    """Enlarge each block's scale in proportion to the share of the block's squared change that stays unsent."""
    sent, unsent = (
        np.square(reshape_to_padded_blocks(values, TOP_K_BLOCK_ELEMENTS), dtype=np.float64).sum(axis=1)
        for values in (decode_top_k(stored, scales), remainder)
    )
    unsent_share = np.divide(unsent, sent + unsent, out=np.zeros_like(unsent), where=unsent > 0)
    with np.errstate(over="ignore"):
        enlarged: TensorElementArray = (scales * (1 + MAX_ENLARGEMENT * unsent_share)).astype(np.float32)
    return enlarged


STEP_AHEAD_ENCODER = _StepAheadEncoder()
"""The encoder of `topk` updates for weights that already contain `STEP_AHEAD_SHARE` of the residual."""
