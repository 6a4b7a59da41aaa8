"""The kernel self-test: passes here, equals the exact reference, and notices a wrong kernel."""

from collections.abc import Iterator
from hashlib import sha256

import numpy as np
import pytest

from swarmp2p.core.errors import KernelFault
from swarmp2p.ml.merge import mean_kernels
from swarmp2p.ml.merge.chunk_layout import SameDtypeElementRun
from swarmp2p.ml.merge.codecs import UPDATE_CODECS_BY_NAME
from swarmp2p.ml.merge.floats import TensorElementArray
from swarmp2p.ml.merge.registry import BUILTIN_RULES, SUPERSEDED_MERGE_RULE_VERSIONS, rule_from_id
from swarmp2p.ml.merge.rule import RoundMerge, Rule
from swarmp2p.ml.merge.self_test import (
    AGGREGATION_WEIGHTS_OF_RANDOM_INPUTS,
    EXPECTED_DIGEST_BY_RULE,
    EXPECTED_DIGESTS_WITH_NON_TRAINABLES,
    EXPECTED_MEAN_DIGEST_BY_DTYPE,
    KNOWN_ANSWER_VECTORS,
    RANDOM_INPUT_ELEMENT_COUNT,
    generate_random_test_elements,
    verify_merge_kernels,
)
from tests.ml.merge.reference import ITEM, decode, weighted_mean


@pytest.fixture(autouse=True)
def _clear_self_test_cache() -> Iterator[None]:
    verify_merge_kernels.cache_clear()
    yield
    verify_merge_kernels.cache_clear()


def test_self_test_passes_and_is_cached() -> None:
    verify_merge_kernels()
    verify_merge_kernels()
    assert verify_merge_kernels.cache_info().misses == 1


@pytest.mark.integration
@pytest.mark.parametrize("dtype", sorted(mean_kernels.MEAN_KERNELS_BY_DTYPE))
def test_expected_digests_match_the_reference(dtype: str) -> None:
    inputs = [generate_random_test_elements(dtype, position) for position in range(3)]
    assert (
        sha256(weighted_mean(dtype, inputs, AGGREGATION_WEIGHTS_OF_RANDOM_INPUTS)).hexdigest()
        == EXPECTED_MEAN_DIGEST_BY_DTYPE[dtype]
    )
    if dtype in ITEM:
        values = decode(dtype, inputs[0])
        assert len(values) == RANDOM_INPUT_ELEMENT_COUNT
        assert max(map(abs, values)) < 32


def test_known_answer_vectors_match_the_reference() -> None:
    for dtype, weights, inputs, expected in KNOWN_ANSWER_VECTORS:
        assert weighted_mean(dtype, [bytes.fromhex(data) for data in inputs], weights).hex() == expected


def test_every_rule_and_wire_is_tested() -> None:
    tested = [rule_from_id(rule_id) for rule_id in (*EXPECTED_DIGEST_BY_RULE, *EXPECTED_DIGESTS_WITH_NON_TRAINABLES)]
    assert {type(rule) for rule in tested} == {*SUPERSEDED_MERGE_RULE_VERSIONS, *BUILTIN_RULES.values()}
    assert {rule.wire.name for rule in tested} == set(UPDATE_CODECS_BY_NAME)


@pytest.mark.integration
@pytest.mark.parametrize("rule_id", [*EXPECTED_DIGEST_BY_RULE, *EXPECTED_DIGESTS_WITH_NON_TRAINABLES])
def test_self_test_detects_a_faulty_rule(rule_id: str, monkeypatch: pytest.MonkeyPatch) -> None:
    rule = type(rule_from_id(rule_id))
    honest = rule.run

    def faulty(self: Rule, merge: RoundMerge, run: SameDtypeElementRun, out: TensorElementArray) -> None:
        honest(self, merge, run, out)
        out.view(np.uint8)[-1] ^= 1

    monkeypatch.setattr(rule, "run", faulty)
    for selection in (None, rule_id, f"{rule.NAME}/1", "third_party/1;package=rules"):
        with pytest.raises(KernelFault):
            verify_merge_kernels(selection)


@pytest.mark.parametrize("codec", sorted(name for name, codec in UPDATE_CODECS_BY_NAME.items() if not codec.plain))
def test_a_swarm_tests_its_own_codec_and_the_default_swarm_tests_none(codec, monkeypatch):
    tested = []

    def record(rule_id):
        tested.append(rule_from_id(rule_id).wire.name)
        return (EXPECTED_DIGEST_BY_RULE | EXPECTED_DIGESTS_WITH_NON_TRAINABLES)[rule_id]

    monkeypatch.setattr("swarmp2p.ml.merge.self_test.hash_test_merge_output", record)
    verify_merge_kernels("weighted_mean/1")
    assert tested == []
    verify_merge_kernels(f"weighted_mean/1;wire={codec}")
    assert codec in tested


@pytest.mark.parametrize("dtype", sorted(mean_kernels.MEAN_KERNELS_BY_DTYPE))
def test_self_test_detects_a_faulty_kernel(dtype: str, monkeypatch: pytest.MonkeyPatch) -> None:
    stored, kernel = mean_kernels.MEAN_KERNELS_BY_DTYPE[dtype]

    def faulty(inputs: list[TensorElementArray], weights: list[int], out: TensorElementArray) -> None:
        kernel(inputs, weights, out)
        out.view(np.uint8)[-1] ^= 1

    monkeypatch.setitem(mean_kernels.MEAN_KERNELS_BY_DTYPE, dtype, (stored, faulty))
    for _ in range(2):  # a failure is not remembered as a success
        with pytest.raises(KernelFault, match=f"self-test failed for the dtype {dtype}: ") as caught:
            verify_merge_kernels("weighted_mean/1")
        assert caught.value.hint
