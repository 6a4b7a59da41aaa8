"""Merge rules that average all updates (docs/reference/protocol.md, section 8).

They are the weighted mean, the mean with norm clipping, and the server optimizers FedAvgM, FedAdam and FedYogi.
"""

import math
from abc import abstractmethod
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import lru_cache
from itertools import pairwise
from typing import IO

import numpy as np

from swarmp2p.core.errors import SchemaMismatch
from swarmp2p.core.tensor_schema import (
    ITEM_SIZE_BY_DTYPE,
    ModelFileSchema,
    TensorHeaderEntry,
    canonical_model_file_schema,
)
from swarmp2p.core.types import CHUNK_SIZE
from swarmp2p.ml.merge.buffers import non_trainable_tensor_names
from swarmp2p.ml.merge.chunk_layout import SameDtypeElementRun, TensorElementRange, tensors_by_name
from swarmp2p.ml.merge.distances import squared_distances
from swarmp2p.ml.merge.floats import FLOATS, LIMITS, TensorElementArray, limit, narrow, sum_of_products
from swarmp2p.ml.merge.mean_kernels import MEAN_KERNELS_BY_DTYPE, element_block_slices, shares
from swarmp2p.ml.merge.quantization import c_kernels_support_dtype, fused_adaptive_optimizer_step
from swarmp2p.ml.merge.rule import Block, RoundMerge, Rule
from swarmp2p.ml.merge.rule_parameters import Parameter


class WeightedMean(Rule):
    """Rule `weighted_mean/1`: sum(w_i x_i) / sum(w_i), with the weights that the members declared.

    This is the aggregation of federated averaging (H. B. McMahan et al., "Communication-efficient learning of deep
    networks from decentralized data", 2017). Any member can move the result as far as `max_abs` and its weight allow.
    Use a robust rule if members are not trusted that much.
    """

    NAME = "weighted_mean"
    OF_THE_MEAN = True

    def floats(self, block: Block) -> None:
        sum_of_products(block.values, shares(block.weights), block.out, block.spare)

    def run(self, merge: RoundMerge, run: SameDtypeElementRun, out: TensorElementArray) -> None:
        """Write the weighted mean of the updates for a run of adjacent tensor elements to `out`.

        The kernels convert to the arithmetic dtype and sum in a single pass.
        """
        merge.mean(run.parts, out)


class NormClipping(Rule):
    """Rule `norm_clipping/1;norm=…`, which limits the norm of each update's change before averaging.

    It computes h' = h + sum(a_i min(1, norm / |x_i - h|) (x_i - h)), where a_i = w_i / sum(w) and h is the global model
    from which the updates were trained. |x - h| is the Euclidean norm over all float elements, summed as in
    `distances`. Integers and bools get their weighted mean.

    This is the norm thresholding of Z. Sun, P. Kairouz, A. T. Suresh, H. B. McMahan, "Can you really backdoor federated
    learning?", 2019. It bounds the influence of one member in one round, but does not stop an attack spread over many
    rounds.
    """

    NAME = "norm_clipping"
    WHOLE_VECTOR = True
    HEADS = 1
    PARAMETERS = (Parameter("norm", 1.0, 0, 1e30, above=True),)

    def look(self, merge: RoundMerge) -> list[float]:
        """Return each update's averaging coefficient after norm clipping, a_i min(1, norm / |x_i - h|), computed with
        Python floats.

        Here a_i is the normalized weight of the update x_i, and h is the global model from which it was trained.
        """
        totals = squared_distances(merge, lambda block: block.heads[0])
        norm = self.number("norm")
        clipped = []
        for share, total in zip(shares(merge.inputs.weights), totals, strict=True):
            length = math.sqrt(total)
            clipped.append(share if length <= norm else share * (norm / length))
        return clipped

    def floats(self, block: Block) -> None:
        """Add the updates' weighted, norm-clipped differences to a block of the global model from which they were
        trained.

        They are added in ascending order of member address.
        """
        head = block.heads[0]
        np.copyto(block.out, head)
        for values, coefficient in zip(block.values, block.first_pass, strict=True):
            np.subtract(values, head, out=block.spare)
            np.multiply(block.spare, block.spare.dtype.type(coefficient), out=block.spare)
            np.add(block.out, block.spare, out=block.out)
        limit(block.dtype, block.out)


class FedAvgM(Rule):
    """Rule `fedavgm/2;momentum=…;rate=…`: federated averaging with server momentum.

    It computes h' = h + rate (x - h) + momentum (h - g), where x is the weighted mean of the updates, h is the global
    model from which they were trained, and g is the model before h. The initial model is its own predecessor.

    The source is T. H. Hsu, H. Qi, M. Brown, "Measuring the effects of non-identical data distribution for federated
    visual classification", 2019: v' = momentum v + (x - h), h' = h + rate v'. The velocity needs no separate state,
    since v = (h - g) / rate. The rule is therefore a function of the merged models, and anybody can recompute it. After
    a rollback, h and g are the older models. Non-trainable tensors get their weighted mean.
    """

    NAME = "fedavgm"
    OF_THE_MEAN = True
    VERSION = 2
    TRAINED_ONLY = True
    HEADS = 2
    PARAMETERS = (Parameter("momentum", 0.9, 0, 1, below=True), Parameter("rate", 1.0, 0, 10, above=True))

    def floats(self, block: Block) -> None:
        """Apply the server momentum step to a block of float elements.

        The mean of the updates and the result of every operation are rounded to the dtype used for arithmetic.
        """
        scalar_type = block.out.dtype.type
        head, previous_head = block.heads
        sum_of_products(block.values, shares(block.weights), block.out, block.spare)
        np.subtract(block.out, head, out=block.out)
        np.multiply(block.out, scalar_type(self.number("rate")), out=block.out)
        np.add(head, block.out, out=block.out)
        np.subtract(head, previous_head, out=block.spare)
        np.multiply(block.spare, scalar_type(self.number("momentum")), out=block.spare)
        np.add(block.out, block.spare, out=block.out)
        limit(block.dtype, block.out)


class FedAvgMV1(FedAvgM):
    """Rule `fedavgm/1`: the legacy version of federated averaging with server momentum.

    It applies momentum to all floats, including non-trainable ones, and can make a running variance negative.
    """

    VERSION = 1
    TRAINED_ONLY = False


FIRST_MOMENT_TENSOR_SUFFIX, SECOND_MOMENT_TENSOR_SUFFIX = ":m", ":v"
"""The suffixes that are appended to a tensor's name to name its first and second moments."""
MAX_SECOND_MOMENT = 1e38
"""The cap on the second moment, which keeps it finite in float32 for any updates."""


class AdaptiveServerOptimizer(Rule):
    """The base class of the adaptive server optimizers FedAdam and FedYogi.

    Let d = x - h, where x is the weighted mean of the updates and h is the global model from which they were trained.
    For each trainable float element, m' = beta1 m + (1 - beta1) d, the subclass computes v', and h' = h + rate m' /
    (sqrt(v') + tau). All other elements get their weighted mean. In the initial model, m = 0 and v = tau^2. There is no
    bias correction.

    The moments are stored in the model as the tensors `NAME:m` and `NAME:v`, in float64 for float64 weights and in
    float32 otherwise. A float32 model is therefore three times as large, and the rule is a function of the global model
    and the updates that anybody can recompute. Updates and learners contain only the weights.

    See S. J. Reddi et al., "Adaptive federated optimization", 2021 (algorithm 2).
    """

    VERSION = 2
    HEADS = 1
    TRAINED_ONLY = True
    OF_THE_MEAN = True
    PARAMETERS = (
        Parameter("beta1", 0.9, 0, 1, below=True),
        Parameter("beta2", 0.99, 0, 1, below=True),
        Parameter("rate", 0.01, 0, 10, above=True),
        Parameter("tau", 0.001, 1e-9, 1e6),
    )

    @abstractmethod
    def update_second_moment(
        self, old: TensorElementArray, square: TensorElementArray, out: TensorElementArray
    ) -> None:
        """Write the optimizer's new second moment to `out`.

        `old` is the previous second moment, and `square` is the squared mean change of the weights, which may be
        overwritten.
        """

    def initial_second_moment(self) -> float:
        """Return the value of v in the initial model."""
        return self.number("tau") * self.number("tau")

    def step_size(self, merge: RoundMerge) -> float:
        """Return the learning rate for one merge."""
        return self.number("rate")

    # Model tensors

    def model_schema(self, weights: ModelFileSchema) -> ModelFileSchema:
        return _schema_with_moments(weights, non_trainable_tensor_names(weights) if self.TRAINED_ONLY else None)

    def weights_schema(self, model: ModelFileSchema) -> ModelFileSchema:
        return _schema_without_moments(model)

    def check_schema(self, schema: ModelFileSchema) -> None:
        super().check_schema(schema)
        if self.model_schema(self.weights_schema(schema)).head != schema.head:
            raise SchemaMismatch(
                f"The merge rule {self.id} needs optimizer moment tensors in the model file, but they are "
                f"missing or in the wrong order.",
                "Create the swarm with `swarmp2p found` from a file that contains only the model weights. That "
                "command adds the moment tensors automatically.",
            )

    def write_state(self, weights: ModelFileSchema, out: IO[bytes], tensor: TensorHeaderEntry) -> bool:
        _, role = _split_moment_suffix(tensor.name)
        # A model that was merged by an adaptive rule already contains its moments.
        if not role or tensor.name in tensors_by_name(weights):
            return False
        value = 0.0 if role == FIRST_MOMENT_TENSOR_SUFFIX else self.initial_second_moment()
        for piece in element_block_slices((tensor.stop - tensor.start) // ITEM_SIZE_BY_DTYPE[tensor.dtype]):
            out.write(np.full(piece.stop - piece.start, value, MEAN_KERNELS_BY_DTYPE[tensor.dtype][0]).data)
        return True

    def weight_parts(self, parts: Sequence[TensorElementRange]) -> Sequence[TensorElementRange]:
        """Map ranges of the optimizer's first- and second-moment tensors to the same ranges of their weight tensors.

        Only the tensor names matter, so the ranges may come from any schema.
        """
        return [
            replace(part, tensor=replace(part.tensor, name=_split_moment_suffix(part.tensor.name)[0])) for part in parts
        ]

    # Arithmetic

    def floats(self, block: Block) -> None:
        """Raise `NotImplementedError`. Adaptive rules merge in `run`, because they must know which tensor they process."""
        raise NotImplementedError

    def run(self, merge: RoundMerge, run: SameDtypeElementRun, out: TensorElementArray) -> None:
        """Compute the new values of a run of adjacent elements, which are model weights or optimizer moments.

        Each is computed from the previous global model's weights and both of its moments.
        """
        if run.dtype not in FLOATS:
            super().run(merge, run, out)
            return
        position, rate = 0, self.step_size(merge)
        for part in (
            piece for run_part in run.parts for piece in self._split_at_chunk_boundaries(merge.inputs.schema, run_part)
        ):
            self._merge_part(merge, part, rate, out[position : position + part.count])
            position += part.count

    def _split_at_chunk_boundaries(
        self, model: ModelFileSchema, part: TensorElementRange
    ) -> Iterator[TensorElementRange]:
        """Split the tensor range `part` wherever one of its input tensors crosses a file chunk boundary, so that inputs
        need not be copied.
        """
        name, update = _split_moment_suffix(part.tensor.name)[0], tensors_by_name(self.update_schema(model))
        sources = [
            tensors_by_name(model)[name + suffix]
            for suffix in ("", FIRST_MOMENT_TENSOR_SUFFIX, SECOND_MOMENT_TENSOR_SUFFIX)
        ] + ([update[name]] if self.wire.plain else [])
        ends = {
            -(tensor.start // ITEM_SIZE_BY_DTYPE[tensor.dtype] + part.first)
            % (CHUNK_SIZE // ITEM_SIZE_BY_DTYPE[tensor.dtype])
            for tensor in sources
        }
        for start, stop in pairwise(sorted({0, part.count, *(end for end in ends if end < part.count)})):
            yield TensorElementRange(part.tensor, part.first + start, stop - start)

    def _merge_part(self, merge: RoundMerge, part: TensorElementRange, rate: float, out: TensorElementArray) -> None:
        tensors, (name, role) = tensors_by_name(merge.inputs.schema), _split_moment_suffix(part.tensor.name)
        weights = tensors[name]
        first, second = (
            merge.heads([TensorElementRange(tensors[weights.name + suffix], part.first, part.count)])[0]
            for suffix in (FIRST_MOMENT_TENSOR_SUFFIX, SECOND_MOMENT_TENSOR_SUFFIX)
        )
        weight_part = TensorElementRange(weights, part.first, part.count)
        updates, heads = merge.updates([weight_part]), merge.heads([weight_part])
        if c_kernels_support_dtype(weights.dtype) and type(self).update_second_moment in (
            FedAdam.update_second_moment,
            FedYogi.update_second_moment,
        ):
            beta1, beta2, tau = map(self.number, ("beta1", "beta2", "tau"))
            rates = beta1, 1.0 - beta1, beta2, 1.0 - beta2, rate, tau, LIMITS["F32"], MAX_SECOND_MOMENT
            role_index, yogi = (
                ("", FIRST_MOMENT_TENSOR_SUFFIX, SECOND_MOMENT_TENSOR_SUFFIX).index(role),
                isinstance(self, FedYogi),
            )
            fused_adaptive_optimizer_step(
                updates, shares(merge.inputs.weights), [*heads, first, second], rates, role_index, out, yogi=yogi
            )
            return
        for block, piece in merge.blocks(weights.dtype, updates, heads):
            result = self._compute_step(block, first[piece], second[piece], role, rate)
            narrow(part.tensor.dtype, result, out[piece])

    def _compute_step(
        self, block: Block, first: TensorElementArray, second: TensorElementArray, role: str, rate: float
    ) -> TensorElementArray:
        """Compute one optimizer step for a block of elements, and return the output that `role` selects.

        An empty `role` selects the new weights. A moment's tensor name suffix selects the new first or second moments.
        """
        scalar_type, get_parameter, head, delta = block.out.dtype.type, self.number, block.heads[0], block.out
        sum_of_products(block.values, shares(block.weights), delta, block.spare)
        np.subtract(delta, head, out=delta)
        square = delta * delta
        np.multiply(delta, scalar_type(1.0 - get_parameter("beta1")), out=delta)
        np.multiply(first, scalar_type(get_parameter("beta1")), out=block.spare)
        moment = np.add(block.spare, delta)
        limit("F32", moment)
        if role == FIRST_MOMENT_TENSOR_SUFFIX:
            return moment
        self.update_second_moment(second, square, block.out)
        np.minimum(block.out, scalar_type(MAX_SECOND_MOMENT), out=block.out)
        if role == SECOND_MOMENT_TENSOR_SUFFIX:
            return block.out
        np.sqrt(block.out, out=block.out)
        np.add(block.out, scalar_type(get_parameter("tau")), out=block.out)
        np.multiply(moment, scalar_type(rate), out=moment)
        np.divide(moment, block.out, out=moment)
        np.add(head, moment, out=block.out)
        limit(block.dtype, block.out)
        return block.out


class FedAdam(AdaptiveServerOptimizer):
    """Rule `fedadam/2;beta1=…;beta2=…;rate=…;tau=…`: Adam as a server optimizer.

    The second moment is v' = beta2 v + (1 - beta2) d^2, and `AdaptiveServerOptimizer` describes the other formulas. See S. J.
    Reddi et al., "Adaptive federated optimization", 2021 (algorithm 2, FedAdam).
    """

    NAME = "fedadam"

    def update_second_moment(
        self, old: TensorElementArray, square: TensorElementArray, out: TensorElementArray
    ) -> None:
        scalar_type = out.dtype.type
        np.multiply(square, scalar_type(1.0 - self.number("beta2")), out=square)
        np.multiply(old, scalar_type(self.number("beta2")), out=out)
        np.add(out, square, out=out)


class FedAdamV1(FedAdam):
    """Rule `fedadam/1`, which applies FedAdam to all floats and can make a running variance negative."""

    VERSION = 1
    TRAINED_ONLY = False


class FedYogi(AdaptiveServerOptimizer):
    """Rule `fedyogi/2;beta1=…;beta2=…;rate=…;tau=…`: Yogi as a server optimizer.

    The second moment is v' = v - (1 - beta2) d^2 sign(v - d^2), and `AdaptiveServerOptimizer` describes the other
    formulas. See S. J. Reddi et al., "Adaptive federated optimization", 2021 (algorithm 2, FedYogi).
    """

    NAME = "fedyogi"

    def update_second_moment(
        self, old: TensorElementArray, square: TensorElementArray, out: TensorElementArray
    ) -> None:
        scalar_type = out.dtype.type
        smaller, equal = np.less(old, square), np.equal(old, square)
        np.multiply(square, scalar_type(1.0 - self.number("beta2")), out=square)
        square[equal] = 0
        np.negative(square, out=square, where=~smaller)
        np.add(old, square, out=out)


class FedYogiV1(FedYogi):
    """Rule `fedyogi/1`, which applies FedYogi to all floats and can make a running variance negative."""

    VERSION = 1
    TRAINED_ONLY = False


def _split_moment_suffix(name: str) -> tuple[str, str]:
    """Split a tensor name into the name of its weight tensor and the suffix that marks an optimizer moment (`:m` or
    `:v`), which is empty for weights.

    `check_schema` ensures that the name of a weight tensor never ends with such a suffix.
    """
    for suffix in (FIRST_MOMENT_TENSOR_SUFFIX, SECOND_MOMENT_TENSOR_SUFFIX):
        if name.endswith(suffix):
            return name[: -len(suffix)], suffix
    return name, ""


@lru_cache(maxsize=8)
def _schema_with_moments(weights: ModelFileSchema, excluded: frozenset[str] | None) -> ModelFileSchema:
    """Return the schema of `weights` with first- and second-moment optimizer tensors for each float tensor that is not
    in `excluded`.

    If `excluded` is None, all floats get moments and the metadata is dropped, as version 1 of the rules requires.
    """
    entries = [(tensor.name, tensor.dtype, tensor.shape) for tensor in weights.tensors]
    for tensor in weights.tensors:
        if tensor.name.endswith((FIRST_MOMENT_TENSOR_SUFFIX, SECOND_MOMENT_TENSOR_SUFFIX)):
            raise SchemaMismatch(
                f"The tensor name {tensor.name!r} ends in a suffix that this merge rule reserves for optimizer moments.",
                "Rename the tensor.",
            )
        if tensor.dtype in FLOATS and tensor.name not in (excluded or ()):
            dtype = "F64" if tensor.dtype == "F64" else "F32"
            entries += [
                (tensor.name + FIRST_MOMENT_TENSOR_SUFFIX, dtype, tensor.shape),
                (tensor.name + SECOND_MOMENT_TENSOR_SUFFIX, dtype, tensor.shape),
            ]
    return canonical_model_file_schema(entries, None if excluded is None else weights.metadata)


@lru_cache(maxsize=8)
def _schema_without_moments(model: ModelFileSchema) -> ModelFileSchema:
    tensors = ((tensor.name, tensor.dtype, tensor.shape) for tensor in model.tensors)
    return canonical_model_file_schema(
        (
            entry
            for entry in tensors
            if not entry[0].endswith((FIRST_MOMENT_TENSOR_SUFFIX, SECOND_MOMENT_TENSOR_SUFFIX))
        ),
        model.metadata,
    )
