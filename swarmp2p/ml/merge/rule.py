"""The base class of merge rules, and the IDs that name them (docs/reference/protocol.md, sections 2 and 8).

A rule subclasses `Rule`, declares its name and parameters, and merges one block of floats (docs/concepts/aggregation.md
has an example). This module keeps the result bit-identical on all machines, provided that the rule uses only
element-wise ufuncs, in the order of the members. It may use +, -, *, /, sqrt, minimum, maximum and comparisons, which
IEEE 754 defines exactly. Functions such as exp, log, pow and sin differ between machines, as does anything that lets
NumPy choose the order of summation (sum, mean, dot, matmul, einsum).

A rule ID has the form `name/version;parameter=value;...`, with the rule's name, the version of its kernel, and its
parameters sorted by name. The ID contains every setting that affects the merged bits.
"""

import re
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import IO, Any, ClassVar

import numpy as np

from swarmp2p.common.rule_spelling import MASKED_SUMS_RULE
from swarmp2p.core.errors import ConfigError
from swarmp2p.core.mask_groups import MAX_MEMBERS_PER_MASKED_SUM
from swarmp2p.core.tensor_schema import ModelFileSchema, TensorHeaderEntry, require_chunk_aligned_elements
from swarmp2p.core.types import CHUNK_SIZE
from swarmp2p.ml.merge.buffers import large_trained_tensor_names, non_trainable_tensor_names
from swarmp2p.ml.merge.chunk_layout import (
    ChunkedTensorReader,
    ChunkReadFunction,
    SameDtypeElementRun,
    TensorElementRange,
    chunk_indices_for_byte_ranges,
    require_mergeable_dtype,
    split_chunk_into_dtype_runs,
    tensor_byte_ranges,
)
from swarmp2p.ml.merge.codecs import UPDATE_CODECS_BY_NAME, Wire
from swarmp2p.ml.merge.delta_codec import ModelDeltaCodec
from swarmp2p.ml.merge.floats import FLOATS, TensorElementArray, narrow, widen
from swarmp2p.ml.merge.masked_grid import MaskedGridCodec
from swarmp2p.ml.merge.masked_range import MaskedRangeCodec
from swarmp2p.ml.merge.mean_kernels import (
    ELEMENTS_PER_COMPUTE_BLOCK,
    MAX_AGGREGATION_WEIGHT,
    MAX_MERGE_INPUTS,
    MEAN_KERNELS_BY_DTYPE,
    element_block_slices,
    require_ieee_arithmetic,
)
from swarmp2p.ml.merge.quantization import MERGED_MODEL_STEPS_BY_CODEC
from swarmp2p.ml.merge.rule_parameters import (
    Parameter,
    RuleParameterValue,
    format_merge_rule_parameter,
    parse_merge_rule_parameters,
)
from swarmp2p.ml.merge.sparse_delta import SPARSE_DELTA_NAME, SPARSE_DELTA_VALUE_BITS, SparseModelDeltaCodec

MAX_RULE_ID_LENGTH = 200
"""The maximum length of a rule ID, in characters."""

_RULE_NAME_PATTERN = r"[a-z][a-z0-9_]*"
_RULE_ID_PATTERN = re.compile(
    rf"({_RULE_NAME_PATTERN})/([1-9][0-9]{{0,8}})((?:;{_RULE_NAME_PATTERN}=[A-Za-z0-9_.+-]+)*)"
)


MAX_PARALLEL_AGGREGATORS = 16
"""The value of `Rule.max_leaders` for rules that merge each chunk independently."""


@dataclass(frozen=True, slots=True)
class RoundInputs:
    """The inputs from which one round's merged model is computed."""

    schema: ModelFileSchema
    """The model's schema, which the rule's `check_schema` must have accepted."""
    updates: Sequence[ChunkReadFunction]
    """The updates of the included members, in ascending order of address.

    Every chunk must have passed `validate_model_update_chunk` with the rule's update schema. Chunks are never modified.
    """
    weights: Sequence[int]
    """The weight of each update as stored in the contract, from 1 to 2^32 - 1."""
    heads: Sequence[ChunkReadFunction] = ()
    """The `Rule.heads` most recent models: the one from which the updates were trained, then its parent, and so on.

    The genesis is its own parent.
    """
    groups: Sequence[Sequence[int]] = ()
    """The groups of updates that were masked together, as ascending indices. Empty means one group of all updates."""


def format_rule_id(name: str, version: int, parameters: Mapping[str, str] | None = None) -> str:
    """Return the canonical ID of a merge rule, `name/version;parameter=value;...`.

    Raises:
        ConfigError: The name, the version or a parameter is not valid in an ID.
    """
    tail = "".join(f";{key}={value}" for key, value in sorted((parameters or {}).items()))
    rule_id = f"{name}/{version}{tail}"
    parse_rule_id(rule_id)
    return rule_id


def parse_rule_id(rule_id: str) -> tuple[str, int, dict[str, str]]:
    """Split a merge rule's ID, `name/version;parameter=value;...`, into its name, version and parameters.

    Raises:
        ConfigError: The ID is not in canonical form. Any other spelling would have a different digest.
    """
    match = _RULE_ID_PATTERN.fullmatch(rule_id) if len(rule_id) <= MAX_RULE_ID_LENGTH else None
    if match is None:
        raise ConfigError(
            f"Invalid merge rule ID: {rule_id[:MAX_RULE_ID_LENGTH]!r}.",
            "Use the format name/version;parameter=value, in lowercase.",
        )
    keys = [part.partition("=")[0] for part in match[3].split(";")[1:]]
    if keys != sorted(set(keys)):
        raise ConfigError(
            f"The parameters of the merge rule {rule_id!r} are unsorted or repeated.",
            "List each parameter once, in alphabetical order.",
        )
    parameters = dict(part.split("=", 1) for part in match[3].split(";")[1:])
    return match[1], int(match[2]), parameters


def strip_rule_whitespace_and_semicolon(text: object) -> str:
    """Remove the whitespace and the trailing semicolon that a handwritten merge rule in `swarm.toml` may have.

    Raises:
        ConfigError: `text` is not a string.
    """
    if not isinstance(text, str):
        raise ConfigError(
            f"The rule must be a string, not {text!r}.", 'Write it in quotes, in the format "name;parameter=value".'
        )
    return "".join(text.split()).removesuffix(";")


PARAMETERS_SHARED_BY_ALL_RULES = (
    Parameter("wire", "plain", words=(*UPDATE_CODECS_BY_NAME, MaskedRangeCodec.name, MaskedGridCodec.name)),
    Parameter("down", "plain", words=("plain", *MERGED_MODEL_STEPS_BY_CODEC, SPARSE_DELTA_NAME)),
    Parameter("range", 8.0, 0, 1e6, above=True),
    Parameter("top", 5000, 1, 2**23),
    Parameter("group", 1, 1, MAX_MEMBERS_PER_MASKED_SUM // 2),
    Parameter("hides", "all", words=("all", "sums")),
    Parameter("mask_bits", "64", words=("16", "64")),
)
"""The parameters that every merge rule accepts.

`wire` is the codec of updates, and `down` is the encoding of merged models. The others apply to secure aggregation:
`group` is the minimum number of members that mask together (1 means all), and `mask_bits` is the size of a large
tensor's elements. The first version of `masked` instead has `range`, the largest distance from the head, and `top`, the cap
on weights. With its `hides=sums`, the members agree that trees and test results are not hidden.
"""
MASKED_RANGE_PARAMETERS = frozenset({"range", "top", "hides"})
_PARAMETERS_BY_MASKED_CODEC = {
    MaskedRangeCodec.name: MASKED_RANGE_PARAMETERS | {"group"},
    MaskedGridCodec.name: frozenset({"mask_bits", "group"}),
}


@dataclass(slots=True)
class Block:
    """The same range of tensor elements from every model update, which an aggregation rule merges in one call.

    Attributes:
        dtype: The safetensors dtype of the model's tensors.
        values: One array per member, in ascending order of address. Floats are widened to `FLOATS[dtype]`, have +0
            instead of -0, and may be overwritten. Integers and bools have their stored dtype and are read-only.
        heads: The same elements of the earlier models that the rule reads.
        weights: The weight of each member.
        first_pass: The result of the rule's `look` method, or None if the rule has no first pass.
        out: The array for the result. Floats are written in the dtype used for arithmetic and rounded to the model's
            dtype afterward.
    """

    dtype: str
    values: list[TensorElementArray]
    heads: list[TensorElementArray]
    weights: Sequence[int]
    first_pass: Any
    out: TensorElementArray
    spare: TensorElementArray
    """Scratch memory with the size and dtype of `out`. It is empty for integers."""


class Rule(ABC):
    """The base class of merge (aggregation) rules. A subclass's docstring gives its formula and source.

    Args:
        **parameters: The values of the rule's parameters. Omitted ones use their defaults.

    Raises:
        ConfigError: A parameter is unknown or invalid.

    Attributes:
        NAME: The rule's name in its ID.
        VERSION: The kernel version in its ID. It must change whenever any bit of a result changes.
        PARAMETERS: The rule's parameters, in addition to those that all rules accept.
        WHOLE_VECTOR: Whether the rule first reads all updates in `look`, in which case a round has one leader.
        HEADS: The number of earlier models that the rule reads.
        TRAINED_ONLY: Whether the rule merges only trainable tensors, while running statistics and similar buffers get
            their weighted mean. This suits rules that can extrapolate beyond the updates. A Byzantine-robust rule
            merges all tensors.
        OF_THE_MEAN: Whether the rule needs only the weighted mean of the updates, so that all updates can be masked
            together.
        PACKAGE: The name and version of the third-party package that provides the rule, as in its ID. The registry sets
            it.

    Example:
        ```python
        class Maximum(Rule):
            NAME = "maximum"

            def floats(self, block: Block) -> None:
                np.copyto(block.out, block.values[0])
                for values in block.values[1:]:
                    np.maximum(block.out, values, out=block.out)
        ```
    """

    NAME: ClassVar[str]
    VERSION: ClassVar[int] = 1
    PARAMETERS: ClassVar[tuple[Parameter, ...]] = ()
    WHOLE_VECTOR: ClassVar[bool] = False
    HEADS: ClassVar[int] = 0
    TRAINED_ONLY: ClassVar[bool] = False
    OF_THE_MEAN: ClassVar[bool] = False
    PACKAGE: ClassVar[str] = ""

    def __init__(self, **parameters: RuleParameterValue) -> None:
        texts = {name: format_merge_rule_parameter(value) for name, value in parameters.items()}
        self.parameters = parse_merge_rule_parameters(
            self.NAME, (*self.PARAMETERS, *PARAMETERS_SHARED_BY_ALL_RULES), texts
        )
        self.wire: Wire = self._select_codec()

    def _select_codec(self) -> Wire:
        name = str(self.parameters["wire"])
        allowed = {"wire", "down", *_PARAMETERS_BY_MASKED_CODEC.get(name, ())}
        changed = [each.name for each in PARAMETERS_SHARED_BY_ALL_RULES if self.parameters[each.name] != each.default]
        unused = [each for each in changed if each not in allowed]
        if unused and name in UPDATE_CODECS_BY_NAME:
            raise ConfigError(
                f"The merge rule parameter `{unused[0]}` applies only to secure aggregation.",
                "Add wire=masked to the rule to enable secure aggregation, or remove the parameter.",
            )
        if unused:
            raise ConfigError(f"The codec {name} has no parameter `{unused[0]}`.", "Remove it from the merge rule.")
        if name in UPDATE_CODECS_BY_NAME:
            return UPDATE_CODECS_BY_NAME[name]
        group = int(self.parameters["group"])
        codec = (
            MaskedGridCodec(int(self.parameters["mask_bits"]), group)
            if name == MaskedGridCodec.name
            else self._create_masked_range_codec(group)
        )
        if not self.OF_THE_MEAN and group == 1:
            raise ConfigError(
                f"The merge rule {self.NAME} needs to compare individual updates, but secure aggregation hides them.",
                "Add group=4 to the rule to compare groups of 4 members instead, or use weighted_mean, fedavgm, "
                "fedadam or fedyogi. To disable secure aggregation, remove wire=masked from the rule.",
            )
        return codec

    def _create_masked_range_codec(self, group: int) -> MaskedRangeCodec:
        clip_range = self.number("range")
        weight_cap = int(self.parameters["top"])
        hides_only_sums = self.parameters["hides"] == "sums"
        if hides_only_sums and (self.NAME, clip_range, weight_cap, group) != ("weighted_mean", 8, 1, 1):
            raise ConfigError(
                "The merge rule parameter hides=sums needs an exact total, in which every site has the same weight.",
                f'Use the rule "{MASKED_SUMS_RULE}".',
            )
        if clip_range * weight_cap * MAX_MEMBERS_PER_MASKED_SUM > 2**23:
            raise ConfigError(
                f"Secure aggregation would lose too much precision with the clipping range {clip_range:g} and "
                f"the maximum member weight {weight_cap}.",
                "Remove `range` and `top` from the merge rule. Without them, nothing is clipped or capped.",
            )
        return MaskedRangeCodec(clip_range, weight_cap, group, caps_weights=not hides_only_sums)

    @classmethod
    def from_parameters(cls, version: int, parameters: Mapping[str, str]) -> "Rule":
        """Create the rule from the parts of a rule ID, as `rule_from_id` does.

        Args:
            version: The kernel version in the ID.
            parameters: The unparsed parameter values by name.

        Returns:
            The configured rule.

        Raises:
            ConfigError: `version` is not this class's version, or a parameter is unknown or invalid.
        """
        if version != cls.VERSION:
            raise ConfigError(
                f"The swarm uses version {version} of the merge rule {cls.NAME}, but the newest installed "
                f"version is {cls.VERSION}.",
                f"Install the release of {cls.PACKAGE.partition('+')[0] or 'swarmp2p'} that the other members use.",
            )
        return cls(
            **parse_merge_rule_parameters(cls.NAME, (*cls.PARAMETERS, *PARAMETERS_SHARED_BY_ALL_RULES), parameters)
        )

    def number(self, name: str) -> float:
        """Return the value of a numeric parameter.

        Args:
            name: The parameter's name.

        Returns:
            The value as a float.
        """
        return float(self.parameters[name])

    @cached_property
    def id(self) -> str:
        """The string that identifies this merge rule by its name, version and parameters:
        `name/version;parameter=value;...`.
        """
        common = {(parameter.name, parameter.default) for parameter in PARAMETERS_SHARED_BY_ALL_RULES}
        shown = {
            name: format_merge_rule_parameter(value)
            for name, value in self.parameters.items()
            if (name, value) not in common
        }
        return format_rule_id(self.NAME, self.VERSION, shown | ({"package": self.PACKAGE} if self.PACKAGE else {}))

    @property
    def max_leaders(self) -> int:
        """The maximum number of leaders (members that each aggregate one slice of the model) in a round.

        It is 1 for rules that must first read all updates in full, and otherwise `MAX_PARALLEL_AGGREGATORS`.
        """
        return 1 if self.WHOLE_VECTOR else MAX_PARALLEL_AGGREGATORS

    @property
    def min_updates(self) -> int:
        """The number of updates that the rule needs for its guarantees. Fewer updates are still merged.

        With secure aggregation, the rule sees only one update per group of members that mask their updates together.
        """
        return 1

    @property
    def heads(self) -> int:
        """The number of earlier global models that a merge reads: 0, 1 (the latest) or 2 (the latest and the one before
        it).
        """
        return max(self.HEADS, self.wire.heads, self.parameters["down"] != "plain")

    def check_schema(self, schema: ModelFileSchema) -> None:
        """Check that this rule can merge a model.

        Args:
            schema: The tensor layout of the initial model.

        Raises:
            SchemaMismatch: The model cannot be merged. The error names the tensor and gives a hint.
        """
        for tensor in schema.tensors:
            require_mergeable_dtype(tensor)
        require_chunk_aligned_elements(schema)
        non_trainable_tensor_names(schema)
        self.update_schema(schema)

    def model_schema(self, weights: ModelFileSchema) -> ModelFileSchema:
        """Derive the tensor layout of the global model, which includes this rule's state (such as optimizer moments),
        from that of the trained weights.

        Args:
            weights: The schema of the learners' weights.

        Returns:
            The schema with the tensors for the rule's state added.
        """
        return weights

    def weights_schema(self, model: ModelFileSchema) -> ModelFileSchema:
        """Derive the tensor layout of the weights that members train from that of the global model, by removing this
        rule's state (such as optimizer moments).

        Args:
            model: The schema of the swarm's models.

        Returns:
            The schema without the tensors for the rule's state.
        """
        return model

    def write_state(self, weights: ModelFileSchema, out: IO[bytes], tensor: TensorHeaderEntry) -> bool:
        """Write the initial value of one of the rule's state tensors, such as an optimizer moment, to the initial model
        (the genesis).

        Args:
            weights: The schema of the initial weights that the swarm's founder supplied.
            out: The genesis file, positioned at the tensor.
            tensor: A tensor of the model.

        Returns:
            True if the tensor was written, or False if it must be copied from the founder's weights instead.
        """
        return False

    def update_schema(self, model: ModelFileSchema) -> ModelFileSchema:
        """Derive the tensor layout of members' encoded model updates from that of the global model.

        Args:
            model: The schema of the swarm's models.

        Returns:
            The schema of the weights as the rule's codec encodes them.
        """
        return self.wire.schema(self.weights_schema(model))

    def steps(self, model: ModelFileSchema) -> ModelDeltaCodec | None:
        """Return the codec that encodes chunks of merged models as quantized differences from the previous merged
        model.

        Args:
            model: The schema of the swarm's models.

        Returns:
            The codec, or None if merged models are not quantized.
        """
        down = str(self.parameters["down"])
        if down == "plain":
            return None
        trained = self.weights_schema(model).by_name().keys() - non_trainable_tensor_names(model)
        unquantized = frozenset(model.by_name().keys() - trained)
        if down == SPARSE_DELTA_NAME:
            return SparseModelDeltaCodec(model, SPARSE_DELTA_VALUE_BITS, unquantized)
        form = MERGED_MODEL_STEPS_BY_CODEC[down]
        if form.is_curved:
            unquantized |= trained - large_trained_tensor_names(model)
        return ModelDeltaCodec(model, form.bits, unquantized, form.is_curved)

    def update_chunks(self, model: ModelFileSchema, chunks: Iterable[int]) -> set[int]:
        """Determine which chunks of each update are needed to compute some chunks of the merged model.

        Args:
            model: The schema of the swarm's models.
            chunks: The indices of the merged model's chunks.

        Returns:
            The indices of the update chunks.
        """
        update = self.update_schema(model)
        if self.WHOLE_VECTOR:
            return set(range(update.chunks))
        if update == model:
            return set(chunks)
        needed, cache = set[int](), self._update_chunks_cache
        for chunk_index in chunks:
            if (model, chunk_index) not in cache:
                parts = (
                    part
                    for run in split_chunk_into_dtype_runs(model, chunk_index)
                    for part in self.weight_parts(run.parts)
                )
                sources = (source for part in parts for source in self.wire.sources(update, part))
                cache[model, chunk_index] = chunk_indices_for_byte_ranges(tensor_byte_ranges(update, sources))
            needed |= cache[model, chunk_index]
        return needed

    @cached_property
    def _update_chunks_cache(self) -> dict[tuple[ModelFileSchema, int], set[int]]:
        """The cache of `update_chunks`, which is called for every member's update in every round."""
        return {}

    def begin(self, inputs: RoundInputs) -> "RoundMerge":
        """Start merging a round's model updates. A rule that needs a first pass over all updates, such as Krum, reads
        them during this call, chunk by chunk.

        Args:
            inputs: The round's updates, weights and earlier models.

        Returns:
            The merge, whose `chunk` method computes the merged model.

        Raises:
            ValueError: `inputs` violates the requirements of `RoundInputs`.
            InvalidUpdate: A source returned a chunk of the wrong size.
            KernelFault: This thread's floating-point settings differ from those that the protocol requires.
        """
        return RoundMerge(self, inputs)

    # Hooks for subclasses

    def weight_parts(self, parts: Sequence[TensorElementRange]) -> Sequence[TensorElementRange]:
        """Map tensor ranges of the global model to the ranges of the trained weights from which they are computed.

        A rule that stores state in the model, such as optimizer moments, overrides this method.

        Args:
            parts: Ranges of the model's tensors.

        Returns:
            The corresponding ranges of the weight tensors.
        """
        return parts

    def look(self, merge: "RoundMerge") -> Any:
        """Make a first pass over all updates before any chunk is merged. Rules with `WHOLE_VECTOR` override this.

        Args:
            merge: The merge, whose `float_blocks` method streams the updates.

        Returns:
            Any value. The rule receives it as `block.first_pass`.
        """
        return None

    @abstractmethod
    def floats(self, block: Block) -> None:
        """Aggregate a block of floats, which holds the same range of tensor elements from every model update.

        Args:
            block: The elements to merge. The result must be written to `block.out`.
        """

    def integers(self, block: Block) -> None:
        """Aggregate the same range of integer or bool elements from every model update. The default is their weighted
        mean.

        Args:
            block: The elements to merge. The result must be written to `block.out`.
        """
        MEAN_KERNELS_BY_DTYPE[block.dtype][1](block.values, block.weights, block.out)

    def run(self, merge: "RoundMerge", run: SameDtypeElementRun, out: TensorElementArray) -> None:
        """Aggregate the model updates for one run of adjacent tensor elements of the same dtype, block by block.

        Args:
            merge: The merge that supplies the updates and earlier models.
            run: The elements to merge.
            out: The array that receives the result, in the stored dtype.
        """
        assert run.dtype is not None
        updates, heads = merge.updates(run.parts), merge.heads(run.parts)
        for block, piece in merge.blocks(run.dtype, updates, heads):
            if run.dtype in FLOATS:
                self.floats(block)
                narrow(run.dtype, block.out, out[piece])
            else:
                block.out = out[piece]
                self.integers(block)


class RoundMerge:
    """One round's merge, which computes the merged model chunk by chunk. `Rule.begin` creates it.

    Args:
        rule: The merge rule.
        inputs: The round's updates, weights and earlier models.

    Raises:
        ValueError: `inputs` violates the requirements of `RoundInputs`.
        KernelFault: This thread's floating-point settings differ from those that the protocol requires.
    """

    def __init__(self, rule: Rule, inputs: RoundInputs) -> None:
        _validate_merge_inputs(rule, inputs)
        update = rule.update_schema(inputs.schema)
        self.rule = rule
        self.first_pass: Any = None
        """The result of the rule's `look` method."""
        self._delta_codec = rule.steps(inputs.schema)
        self._updates = [ChunkedTensorReader(update, source, rule.wire.keep) for source in inputs.updates]
        # Cache one chunk each for the weights and the two moments.
        self._heads = [ChunkedTensorReader(inputs.schema, source, 3) for source in inputs.heads]
        self._weights, self._groups = inputs.weights, inputs.groups or [range(len(inputs.updates))]
        self.inputs = replace(inputs, weights=rule.wire.merged_weights(inputs.weights, self._groups))
        """The round's inputs. With secure aggregation, its `weights` has one total per masking group."""
        require_ieee_arithmetic()
        with np.errstate(all="ignore"):
            self.first_pass = rule.look(self)

    def chunk(self, chunk_index: int, out: bytearray | memoryview | None = None) -> memoryview:
        """Compute one chunk of the merged model.

        The bytes are identical on every machine and do not depend on which chunks were computed before.

        Args:
            chunk_index: The index of the chunk.
            out: A writable buffer of at least the chunk's size that does not overlap any input. By default, a new one
                is allocated.

        Returns:
            A view of the chunk in that buffer.

        Raises:
            InvalidUpdate: A source returned a chunk of the wrong size, or a sum of masked updates is corrupted.
            KernelFault: This thread's floating-point settings differ from those that the protocol requires.
            ValueError: `out` is too small or read-only.
        """
        require_ieee_arithmetic()
        schema = self.inputs.schema
        averaged = non_trainable_tensor_names(schema) if self.rule.TRAINED_ONLY else frozenset()
        size = schema.chunk_size(chunk_index)
        merged = memoryview(np.empty(size, np.uint8).data if out is None else out).cast("B")[:size]
        if len(merged) != size or merged.readonly:
            raise ValueError(f"`out` must be a writable buffer of {size} bytes")
        with np.errstate(all="ignore"):  # The user's `np.seterr` settings must not affect whether a merge succeeds.
            for run in split_chunk_into_dtype_runs(schema, chunk_index, averaged):
                if run.dtype is None:
                    first = chunk_index * CHUNK_SIZE
                    merged[run.start : run.stop] = schema.head[first + run.start : first + run.stop]
                    continue
                run_out = np.frombuffer(merged[run.start : run.stop], MEAN_KERNELS_BY_DTYPE[run.dtype][0])
                if run.parts[0].tensor.name in averaged:
                    self.mean(run.parts, run_out)
                else:
                    self.rule.run(self, run, run_out)
        if self._delta_codec is not None:
            self._delta_codec.round(chunk_index, merged, self._heads[0].chunk(chunk_index))
        return merged

    def updates(self, parts: Sequence[TensorElementRange]) -> list[TensorElementArray]:
        """Decode the same elements from every update.

        Args:
            parts: The tensor ranges to read.

        Returns:
            One array per update (per group of updates that were masked together, with secure aggregation), in the
            stored dtype. Do not modify the arrays.
        """
        head = self._heads[0] if self._heads else None
        return self.rule.wire.read_all(self._updates, parts, head, self._weights, self._groups)

    def mean(self, parts: Sequence[TensorElementRange], out: TensorElementArray) -> None:
        """Compute the weighted mean of the updates for some elements.

        Args:
            parts: The tensor ranges to average.
            out: The array that receives the mean, in the stored dtype.
        """
        if not (self._heads and self.rule.wire.mean(self._updates, parts, self._heads[0], self._weights, out)):
            MEAN_KERNELS_BY_DTYPE[parts[0].tensor.dtype][1](self.updates(parts), self.inputs.weights, out)

    def heads(self, parts: Sequence[TensorElementRange]) -> list[TensorElementArray]:
        """Read the same tensor elements from each earlier global model that the merge rule uses.

        Args:
            parts: The tensor ranges to read.

        Returns:
            One array for each of the `Rule.HEADS` models, newest first.
        """
        return [head.read(parts) for head in self._heads[: self.rule.HEADS]]

    def blocks(
        self, dtype: str, updates: Sequence[TensorElementArray], heads: Sequence[TensorElementArray]
    ) -> Iterator[tuple[Block, slice]]:
        """Split a run of adjacent tensor elements into blocks, the smaller ranges that a merge rule aggregates in one
        call.

        Args:
            dtype: The safetensors dtype of the run.
            updates: The run's elements from each update.
            heads: The run's elements from each earlier model.

        Yields:
            Each block with its position in the run. The next block reuses the memory.
        """
        count = updates[0].size
        if dtype not in FLOATS:
            empty = updates[0][:0]
            yield (
                Block(dtype, list(updates), list(heads), self.inputs.weights, self.first_pass, empty, empty),
                slice(0, count),
            )
            return
        zero = FLOATS[dtype].type(0.0)
        scratch = np.empty((len(updates) + len(heads) + 2, min(ELEMENTS_PER_COMPUTE_BLOCK, count)), FLOATS[dtype])
        for piece in element_block_slices(count):
            *rows, out, spare = scratch[:, : piece.stop - piece.start]
            for row, values in zip(rows, (*updates, *heads), strict=True):
                widen(dtype, values[piece], row)
                np.add(row, zero, out=row)
            update_rows, head_rows = rows[: len(updates)], rows[len(updates) :]
            yield Block(dtype, update_rows, head_rows, self.inputs.weights, self.first_pass, out, spare), piece

    def float_blocks(self) -> Iterator[Iterator[Block]]:
        """Stream the float weights of all model updates in blocks, for a merge rule that must read them all before it
        merges.

        Yields:
            For each chunk of the model, an iterator over its blocks.
        """
        for index in range(self.inputs.schema.chunks):
            yield self._float_blocks(index)

    def _float_blocks(self, index: int) -> Iterator[Block]:
        for run in split_chunk_into_dtype_runs(self.inputs.schema, index):
            if run.dtype is not None and run.dtype in FLOATS:
                for block, _ in self.blocks(run.dtype, self.updates(run.parts), self.heads(run.parts)):
                    yield block


def _validate_merge_inputs(rule: Rule, inputs: RoundInputs) -> None:
    updates, weights, heads = len(inputs.updates), list(inputs.weights), len(inputs.heads)
    if not 1 <= updates <= MAX_MERGE_INPUTS or updates != len(weights):
        raise ValueError(
            f"Aggregation needs 1 to {MAX_MERGE_INPUTS} updates with one weight each, but got {updates} updates "
            f"and {len(weights)} weights"
        )
    if not all(1 <= weight <= MAX_AGGREGATION_WEIGHT for weight in weights):
        raise ValueError(f"Aggregation weights must be between 1 and {MAX_AGGREGATION_WEIGHT}, but got {weights}")
    if heads != rule.heads:
        raise ValueError(f"The merge rule {rule.id} needs {rule.heads} previous global models, but got {heads}")
