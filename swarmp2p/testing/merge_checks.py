"""Determinism checks for built-in and custom merge rules.

The checks look for anything that could make a merge differ between machines: a summation order that depends on position
or on how the work is split, the sign of zero, memory shared with the inputs, and NumPy settings. Each check raises an
`AssertionError` that describes the problem.
"""

from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack, contextmanager
from functools import partial
from itertools import count
from typing import cast

import numpy as np

from swarmp2p.common.tracebacks import simplify_user_facing_errors
from swarmp2p.control.terms.manifest import secure_aggregation_group_size
from swarmp2p.core.errors import ConfigError
from swarmp2p.core.tensor_schema import ITEM_SIZE_BY_DTYPE, ModelFileSchema, canonical_model_file_schema
from swarmp2p.core.types import CHUNK_SIZE
from swarmp2p.ml.merge.chunk_layout import FileChunkBytes, make_bytes_chunk_reader
from swarmp2p.ml.merge.floats import FLOATS
from swarmp2p.ml.merge.mean_kernels import MEAN_KERNELS_BY_DTYPE
from swarmp2p.ml.merge.registry import BUILTIN_RULES, require_rule_suits_update_codec, rule_from_id
from swarmp2p.ml.merge.rule import RoundInputs, RoundMerge, Rule, format_rule_id, parse_rule_id
from swarmp2p.ml.merge.self_test import generate_random_test_elements
from swarmp2p.testing.memory_swarm import open_memory_swarm
from swarmp2p.testing.round_checks import (
    DEFAULT_TIMEOUT,
    MEMBER_NAMES,
    StepLearner,
    check_rounds,
    failing_as_assertion,
    step_arguments,
)
from swarmp2p.testing.running import run_blocking

TEST_NOISE_PERIOD_ELEMENTS = 509
"""The number of elements after which the test noise repeats. It is not a multiple of any processor's vector width."""
TEST_MEMBER_COUNT = 5
TEST_AGGREGATION_WEIGHTS = (3_000_000_019, 7, 1_000_003, 12, 5)
TEST_TENSOR_ELEMENT_COUNT = 40_000
"""The size of a test tensor. It exceeds two kernel blocks, and all tensors together span several chunks."""
_CHECK_NUMBERS = count(1)


def check_merge_rule(rule: Rule, *, timeout: float = DEFAULT_TIMEOUT) -> None:
    """Check that a merge rule is deterministic and does not modify its inputs. This call blocks.

    The test model has tensors of every supported dtype. Its two-dimensional tensors are treated as trained, and the
    others as untrained. Finally, real peers merge a round with the rule, restart, and merge another, unless no swarm
    accepts the rule with its codec.

    Args:
        rule: The merge rule to check. Its package need not be installed.
        timeout: The seconds within which the peers must finish.

    Raises:
        AssertionError: At the first check that fails.

    Example:
        ```python
        check_merge_rule(rule_from_draft("my_rule"))
        ```
    """
    _check_determinism(_without_masks(rule))
    try:
        require_rule_suits_update_codec(rule)
    except ConfigError:
        return
    with simplify_user_facing_errors(), _registered(rule) as rule_id:
        run_blocking(partial(_check_in_swarm, rule_id, rule.min_updates, timeout))


def _without_masks(rule: Rule) -> Rule:
    """Return the rule for plain updates if it uses secure aggregation, because test noise has no masks that cancel."""
    if not rule.wire.masked:
        return rule
    _, version, parameters = parse_rule_id(rule.id)
    own = {name: value for name, value in parameters.items() if name not in ("wire", "group", "mask_bits", "package")}
    return rule.from_parameters(version, own)


def _check_determinism(rule: Rule) -> None:
    tensors = [(dtype, dtype, (TEST_TENSOR_ELEMENT_COUNT + 13,)) for dtype in MEAN_KERNELS_BY_DTYPE]
    matrices = [(f"{dtype}.table", dtype, (3, TEST_TENSOR_ELEMENT_COUNT // 3)) for dtype in FLOATS]
    model = rule.model_schema(canonical_model_file_schema([*tensors, *matrices]))
    rule.check_schema(model)
    update = rule.update_schema(model)
    files = [_periodic_noise_file(update, member) for member in range(TEST_MEMBER_COUNT)]
    heads = [_periodic_noise_file(model, TEST_MEMBER_COUNT + number) for number in range(rule.heads)]
    reference = _merge_updates_to_bytes(rule, model, files, heads)
    check_chunk_order_independence(rule, model, files, heads, reference)
    check_declared_chunk_dependencies(rule, model, files, heads, reference)
    # Skip this check for quantized models, in which neighboring elements share a scale, and for padded updates, in
    # which the noise restarts in each section.
    if rule.steps(model) is None and not rule.wire.padded:
        check_element_position_independence(rule, model, reference)
    check_inputs_untouched(rule, model, files, heads)
    check_numpy_error_settings(rule, model, files, heads, reference)
    check_signed_zeros(rule)


@contextmanager
def _registered(rule: Rule) -> Iterator[str]:
    """Yield an ID under which peers find the rule's class. One that is not installed gets a name for the block."""
    try:
        is_installed = type(rule_from_id(rule.id)) is type(rule)
    except ConfigError:
        is_installed = False
    if is_installed:
        yield rule.id
        return
    name = f"{rule.NAME}_check{next(_CHECK_NUMBERS)}"
    _, version, parameters = parse_rule_id(rule.id)
    parameters.pop("package", None)
    known = cast(dict[str, type[Rule]], BUILTIN_RULES)
    known[name] = type(type(rule).__name__, (type(rule),), {"NAME": name, "PACKAGE": ""})
    try:
        yield format_rule_id(name, version, parameters)
    finally:
        del known[name]


async def _check_in_swarm(rule_id: str, min_updates: int, timeout: float) -> None:
    group = secure_aggregation_group_size(rule_id)
    members = max(len(MEMBER_NAMES), min_updates, group)
    colluders = 0 if group == 2 else 1  # A pair cannot hide an update from a colluder.
    names = tuple(str(number) for number in range(members))
    arguments = {**step_arguments(members), "rule": rule_id, "colluders": colluders}
    async with AsyncExitStack() as stack:
        with failing_as_assertion("No swarm can be created from the rule's ID"):
            swarm = await stack.enter_async_context(open_memory_swarm(StepLearner(), names, **arguments))
        learner, *_ = await check_rounds(swarm.peer, names, StepLearner, timeout)
    assert np.isfinite(learner.values).all(), "The merged model contains NaN or infinity"


def check_chunk_order_independence(
    rule: Rule,
    model: ModelFileSchema,
    files: Sequence[FileChunkBytes],
    heads: Sequence[FileChunkBytes],
    reference: bytes,
) -> None:
    """Check that chunks merged in any order, repeatedly and into a reused buffer match the `reference` merge."""
    merge, buffer, expected = (
        _begin_merge(rule, model, files, heads),
        bytearray(CHUNK_SIZE),
        make_bytes_chunk_reader(reference),
    )
    for index in [*range(model.chunks - 1, -1, -1), *range(0, model.chunks, 2)]:
        assert merge.chunk(index, buffer) == expected(index), (
            f"Merged chunk {index} depends on the order in which chunks are merged"
        )


def check_declared_chunk_dependencies(
    rule: Rule,
    model: ModelFileSchema,
    files: Sequence[FileChunkBytes],
    heads: Sequence[FileChunkBytes],
    reference: bytes,
) -> None:
    """Check that each merged chunk depends only on the update chunks that `rule.update_chunks` lists for it."""
    for index in range(model.chunks):
        needed = rule.update_chunks(model, [index])
        sparse_files = [bytearray(len(memoryview(file))) for file in files]
        for sparse_file, file in zip(sparse_files, files, strict=True):
            for chunk in needed:
                part = slice(chunk * CHUNK_SIZE, (chunk + 1) * CHUNK_SIZE)
                sparse_file[part] = memoryview(file)[part]
        merged_chunk = _begin_merge(rule, model, sparse_files, heads).chunk(index)
        assert merged_chunk == make_bytes_chunk_reader(reference)(index), (
            f"Merged chunk {index} depends on input chunks that the rule's update_chunks() does not list"
        )


def check_element_position_independence(rule: Rule, model: ModelFileSchema, reference: bytes) -> None:
    """Check that a merge rule gives equal results for equal input elements at any position in a tensor, whether in the
    middle of a processing block or in the remainder after the last full SIMD vector.
    """
    for tensor in model.tensors:
        period = TEST_NOISE_PERIOD_ELEMENTS * ITEM_SIZE_BY_DTYPE[tensor.dtype]
        data = reference[tensor.start : tensor.stop]
        assert data[period:] == data[:-period], (
            f"{tensor}: the merge rule gives different results for equal inputs at different positions in the tensor"
        )


def check_inputs_untouched(
    rule: Rule, model: ModelFileSchema, files: Sequence[FileChunkBytes], heads: Sequence[FileChunkBytes]
) -> None:
    """Check that a merge does not write to the updates or to the earlier models."""
    copies = [bytearray(buffer) for buffer in (*files, *heads)]
    _merge_updates_to_bytes(rule, model, copies[: len(files)], copies[len(files) :])
    assert copies == [bytearray(buffer) for buffer in (*files, *heads)], "The merge rule modified one of its inputs"


def check_numpy_error_settings(
    rule: Rule,
    model: ModelFileSchema,
    files: Sequence[FileChunkBytes],
    heads: Sequence[FileChunkBytes],
    reference: bytes,
) -> None:
    """Check that NumPy's floating-point error settings do not change the merge result."""
    with np.errstate(all="raise"):
        assert _merge_updates_to_bytes(rule, model, files, heads) == reference, (
            "The merge result depends on NumPy's floating-point error settings (np.errstate)"
        )


def check_signed_zeros(rule: Rule) -> None:
    """Check that merging zeros of both signs gives +0, both in the weights and in the rule's all-zero state."""
    model = rule.model_schema(
        canonical_model_file_schema([(dtype, dtype, (TEST_NOISE_PERIOD_ELEMENTS,)) for dtype in FLOATS])
    )
    update = rule.update_schema(model)

    def zeros(schema: ModelFileSchema, member: int) -> bytes:
        parts = [schema.head]
        for tensor in schema.tensors:
            item = ITEM_SIZE_BY_DTYPE[tensor.dtype]
            data = bytearray(tensor.stop - tensor.start)
            if ":" not in tensor.name and tensor.dtype in FLOATS:
                data[item - 1 :: item * (1 + member)] = b"\x80" * len(data[item - 1 :: item * (1 + member)])
            parts.append(bytes(data))
        return b"".join(parts)

    files = [zeros(update, member) for member in range(TEST_MEMBER_COUNT)]
    merged = _merge_updates_to_bytes(rule, model, files, [zeros(model, number) for number in range(rule.heads)])
    weights = rule.weights_schema(model).by_name()
    for tensor in model.tensors:
        if tensor.dtype in FLOATS or tensor.name in weights:  # A rule may count its steps in an integer tensor.
            assert not any(merged[tensor.start : tensor.stop]), "Merging positive and negative zeros must produce +0"


def _periodic_noise_file(schema: ModelFileSchema, member: int) -> bytes:
    """Return a model file of periodic noise. The auxiliary tensors of a rule or codec are non-negative."""
    parts = [schema.head]
    for tensor in schema.tensors:
        item = ITEM_SIZE_BY_DTYPE[tensor.dtype]
        # In the int8 codec, one scale covers 256 elements, so scales must not repeat with a different period than
        # elements.
        unit = bytearray(
            generate_random_test_elements(tensor.dtype, member)[
                : item * (1 if tensor.name.endswith(":scale") else TEST_NOISE_PERIOD_ELEMENTS)
            ]
        )
        if ":" in tensor.name:
            unit[item - 1 :: item] = bytes(byte & 0x7F for byte in unit[item - 1 :: item])
        size = tensor.stop - tensor.start
        parts.append(bytes(unit * (size // len(unit) + 1))[:size])
    return b"".join(parts)


def _begin_merge(
    rule: Rule, model: ModelFileSchema, files: Sequence[FileChunkBytes], heads: Sequence[FileChunkBytes]
) -> RoundMerge:
    return rule.begin(
        RoundInputs(
            model,
            list(map(make_bytes_chunk_reader, files)),
            TEST_AGGREGATION_WEIGHTS,
            list(map(make_bytes_chunk_reader, heads)),
        )
    )


def _merge_updates_to_bytes(
    rule: Rule, model: ModelFileSchema, files: Sequence[FileChunkBytes], heads: Sequence[FileChunkBytes]
) -> bytes:
    merge = _begin_merge(rule, model, files, heads)
    return b"".join(bytes(merge.chunk(index)) for index in range(model.chunks))
