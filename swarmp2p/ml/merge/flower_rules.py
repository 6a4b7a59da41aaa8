"""FedAdam and FedYogi with the formulas of Flower 1.42, which differ from those of the paper."""

import math
from collections.abc import Sequence
from functools import lru_cache
from typing import IO

from swarmp2p.core.errors import SchemaMismatch
from swarmp2p.core.tensor_schema import ModelFileSchema, TensorHeaderEntry, canonical_model_file_schema
from swarmp2p.ml.merge.chunk_layout import SameDtypeElementRun, TensorElementRange, tensors_by_name
from swarmp2p.ml.merge.floats import TensorElementArray
from swarmp2p.ml.merge.mean_rules import FedAdam, FedYogi
from swarmp2p.ml.merge.rule import RoundMerge

STEP_COUNT_TENSOR = ":steps"
MAX_STEP_COUNT = 2**32


class FlowerFedYogi(FedYogi):
    """Rule `flower_fedyogi/1`, which is `fedyogi/2` with v = 0 in the initial model."""

    NAME = "flower_fedyogi"
    VERSION = 1

    def initial_second_moment(self) -> float:
        return 0.0


class FlowerFedAdam(FedAdam):
    """Rule `flower_fedadam/1`, which is `fedadam/2` with v = 0 in the initial model, and with bias correction.

    Merge number t, counted from 1, uses the rate (rate sqrt(1 - beta2^(t+1))) / (1 - beta1^(t+1)), computed in float64.
    The model stores the number of merges so far in the int64 tensor `:steps`, so a rollback restores it too.
    """

    NAME = "flower_fedadam"
    VERSION = 1

    def initial_second_moment(self) -> float:
        return 0.0

    def step_size(self, merge: RoundMerge) -> float:
        exponent = _read_step_count(merge) + 2
        first, second = (1.0 - _power(self.number(name), exponent) for name in ("beta1", "beta2"))
        return self.number("rate") * math.sqrt(second) / first

    def model_schema(self, weights: ModelFileSchema) -> ModelFileSchema:
        if STEP_COUNT_TENSOR in tensors_by_name(weights):
            raise SchemaMismatch(
                f"The merge rule {self.NAME} reserves the tensor name {STEP_COUNT_TENSOR!r}.", "Rename the tensor."
            )
        return _set_step_count_tensor(super().model_schema(weights), is_present=True)

    def weights_schema(self, model: ModelFileSchema) -> ModelFileSchema:
        return _set_step_count_tensor(super().weights_schema(model), is_present=False)

    def write_state(self, weights: ModelFileSchema, out: IO[bytes], tensor: TensorHeaderEntry) -> bool:
        if tensor.name != STEP_COUNT_TENSOR or tensor.name in tensors_by_name(weights):
            return super().write_state(weights, out, tensor)
        out.write(bytes(tensor.stop - tensor.start))
        return True

    def weight_parts(self, parts: Sequence[TensorElementRange]) -> Sequence[TensorElementRange]:
        return super().weight_parts([part for part in parts if part.tensor.name != STEP_COUNT_TENSOR])

    def run(self, merge: RoundMerge, run: SameDtypeElementRun, out: TensorElementArray) -> None:
        if run.dtype != "I64":
            super().run(merge, run, out)
            return
        position = 0
        for part in run.parts:
            if part.tensor.name == STEP_COUNT_TENSOR:
                out[position] = _read_step_count(merge) + 1
            else:
                merge.mean([part], out[position : position + part.count])
            position += part.count


def _read_step_count(merge: RoundMerge) -> int:
    """Return the head's step count. It is clamped, because a founder can put any value in the initial model."""
    tensor = tensors_by_name(merge.inputs.schema)[STEP_COUNT_TENSOR]
    return min(max(int(merge.heads([TensorElementRange(tensor, 0, 1)])[0][0]), 0), MAX_STEP_COUNT)


def _power(base: float, exponent: int) -> float:
    """Square and multiply from the highest bit down, because the last bit of `pow` depends on the C library."""
    result = 1.0
    for bit in f"{exponent:b}":
        result *= result
        if bit == "1":
            result *= base
    return result


@lru_cache(maxsize=8)
def _set_step_count_tensor(schema: ModelFileSchema, *, is_present: bool) -> ModelFileSchema:
    others = [(each.name, each.dtype, each.shape) for each in schema.tensors if each.name != STEP_COUNT_TENSOR]
    return canonical_model_file_schema(others + [(STEP_COUNT_TENSOR, "I64", (1,))] * is_present, schema.metadata)
