"""Masked updates with a fixed range: each looks like noise, and their sum gives the weighted mean."""

from collections.abc import Sequence
from fractions import Fraction
from itertools import combinations
from pathlib import Path

import numpy as np
import pytest

from swarmp2p.core.errors import ConfigError
from swarmp2p.core.types import CHUNK_SIZE
from swarmp2p.ml.merge.registry import rule_from_draft, rule_from_id
from swarmp2p.ml.merge.rule import RoundInputs
from swarmp2p.ml.merge.secure_aggregation import (
    CorruptedMaskedSumError,
    Declaration,
    PairwiseMask,
    derive_pairwise_mask_seed,
)
from swarmp2p.ml.merge.tensors import memory_map_model_file, read_schema, write_weights

MEMBERS = [bytes([number]) * 20 for number in range(1, 5)]
WEIGHTS = (40, 1, 7000, 300)
ELEMENTS = CHUNK_SIZE // 4 + 777
RULE = "weighted_mean/1;range=2.0;top=4000;wire=masked"


def model(seed: int, size: float) -> dict[str, np.ndarray]:
    rng = np.random.default_rng(seed)
    return {
        "double": rng.normal(0, size, (3, 5)),
        "layer": rng.normal(0, size, ELEMENTS).astype(np.float32),
        "half": rng.normal(0, size, 9).astype(np.float16),
        "steps": np.arange(4) + 100 * seed,
        "first": np.full(2, seed == 0),
    }


def masks(member: int, group: Sequence[int] = range(4), round_: int = 2) -> list[PairwiseMask]:
    roster = [(MEMBERS[each], MEMBERS[each] + bytes(12)) for each in group]
    pairs = [(other, min(member, other), max(member, other)) for other in group if other != member]
    return [
        PairwiseMask(
            derive_pairwise_mask_seed([bytes([low, high])], bytes(32), round_, bytes(32), roster), member < other
        )
        for other, low, high in pairs
    ]


@pytest.fixture
def files(tmp_path: Path) -> list[Path]:
    """The head, and the weights that each member has trained from it."""
    head, paths = model(0, 1), [tmp_path / "head"]
    write_weights(head, paths[0])
    for number in range(1, 5):
        step = model(number, 0.1)
        paths.append(tmp_path / f"weights{number}")
        trained = {name: (value + step[name]).astype(value.dtype) for name, value in head.items()} | {
            "first": step["first"]
        }
        trained["layer"][0] = head["layer"][0] + 5  # beyond the range
        write_weights(trained, paths[-1])
    return paths


def update(files: Sequence[Path], member: int, masked: Sequence[PairwiseMask], members: int = 4) -> Path:
    out = files[0].with_name(f"update{member}")
    own = Declaration(WEIGHTS[member])
    trained, head = map(memory_map_model_file, (files[member + 1], files[0]))
    rule_from_id(RULE).wire.write(trained, head, out, own, [own] * members, masked)
    return out


def merged(
    files: Sequence[Path], updates: Sequence[Path], rule: str = RULE, groups: Sequence[Sequence[int]] = ()
) -> bytes:
    schema = read_schema(files[0])

    def chunks(path: Path) -> object:
        data = path.read_bytes()
        return lambda index: data[index * CHUNK_SIZE : (index + 1) * CHUNK_SIZE]

    heads = [chunks(files[0])] * rule_from_id(rule).heads
    inputs = RoundInputs(schema, [chunks(each) for each in updates], WEIGHTS[: len(updates)], heads, groups)  # type: ignore[arg-type,misc]
    merge = rule_from_id(rule).begin(inputs)
    made = [bytes(merge.chunk(index)) for index in reversed(range(schema.chunks))]
    return b"".join(reversed(made))


def tensor(files: Sequence[Path], data: bytes, name: str, dtype: str) -> np.ndarray:
    place = read_schema(files[0]).by_name()[name]
    return np.frombuffer(data[place.start : place.stop], dtype)


def test_the_sum_is_the_exact_weighted_mean_rounded_once(files: list[Path]) -> None:
    """The reference uses exact fractions and rounds each member's contribution to whole quantization steps."""
    found = merged(files, [update(files, member, masks(member)) for member in range(4)])
    counted = [min(weight, 4000) for weight in WEIGHTS]
    for name, dtype in (("layer", "<f4"), ("double", "<f8"), ("half", "<f2")):
        head, made = (tensor(files, data, name, dtype) for data in (files[0].read_bytes(), found))
        trained = [tensor(files, path.read_bytes(), name, dtype) for path in files[1:]]
        for place in (0, 1, head.size - 1):
            before = Fraction(float(head[place]))
            steps = 0
            for weight, values in zip(counted, trained, strict=True):
                moved = max(Fraction(-2), min(Fraction(2), Fraction(float(values[place])) - before))
                steps += round(moved * weight / 4000 * 2**30 / (2 * len(MEMBERS)))
            mean = before + Fraction(steps * 2 * len(MEMBERS) * 4000, 2**30 * sum(counted))
            assert float(made[place]) == pytest.approx(float(mean), rel=2 * float(np.finfo(dtype).eps), abs=1e-12)
    mean = sum(weight * 100 * number for number, weight in enumerate(counted, 1)) / sum(counted)
    assert list(tensor(files, found, "steps", "<i8")) == [round(mean) + 2 * place for place in range(4)]
    assert list(tensor(files, found, "first", "u1")) == [0, 0]


def test_masks_change_no_bit_of_the_merge(files: list[Path]) -> None:
    plain = merged(files, [update(files, member, ()) for member in range(4)])
    assert merged(files, [update(files, member, masks(member)) for member in range(4)]) == plain


def test_every_partial_sum_of_masked_updates_looks_random(files: list[Path]) -> None:
    """Each pair of members shares a mask that appears in no other update."""
    data = [
        np.frombuffer(update(files, member, masks(member)).read_bytes()[-4 * ELEMENTS :], "<u4") for member in range(4)
    ]
    for some in (some for count in (1, 2, 3) for some in combinations(data, count)):
        ones = np.unpackbits(sum(some, np.zeros(ELEMENTS, np.uint32)).view(np.uint8)).mean()
        assert ones == pytest.approx(0.5, abs=0.002)
    hidden = sum(data, np.zeros(ELEMENTS, np.uint32)).view(np.int32)
    assert np.abs(hidden).max() < 2**30


@pytest.mark.parametrize("wrong", [masks(1, range(3)), masks(1, round_=4), ()])
def test_mismatched_masks_are_detected_in_the_sum(files: list[Path], wrong: list[PairwiseMask]) -> None:
    """Masks derived from a different roster or round do not cancel."""
    updates = [update(files, member, wrong if member == 1 else masks(member)) for member in range(4)]
    with pytest.raises(CorruptedMaskedSumError):
        merged(files, updates)


GROUPS = ((0, 3), (1, 2))


def in_groups(files: Sequence[Path]) -> list[Path]:
    group_of = {member: group for group in GROUPS for member in group}
    return [update(files, member, masks(member, group_of[member]), 2) for member in range(4)]


@pytest.mark.integration
def test_masking_in_groups_gives_the_same_mean(files: list[Path]) -> None:
    whole = merged(files, [update(files, member, ()) for member in range(4)])
    apart = merged(files, in_groups(files), "weighted_mean/1;group=2;range=2.0;top=4000;wire=masked", GROUPS)
    for name, dtype in (("layer", "<f4"), ("double", "<f8")):
        assert tensor(files, apart, name, dtype) == pytest.approx(tensor(files, whole, name, dtype), abs=1e-6)


def test_robust_rule_aggregates_group_means(files: list[Path]) -> None:
    """The median of two groups is their midpoint, regardless of their weights."""
    rule = "coordinate_median/1;group=2;range=2.0;top=4000;wire=masked"
    updates = in_groups(files)
    found = tensor(files, merged(files, updates, rule, GROUPS), "double", "<f8")
    _, *trained = (tensor(files, path.read_bytes(), "double", "<f8") for path in files)
    counted = [min(weight, 4000) for weight in WEIGHTS]
    means = [
        np.average([trained[member] for member in group], axis=0, weights=[counted[member] for member in group])
        for group in GROUPS
    ]
    assert found == pytest.approx(np.mean(means, axis=0), abs=1e-5)
    update(files, 2, (), 2)
    with pytest.raises(CorruptedMaskedSumError) as spoilt:
        merged(files, updates, rule, GROUPS)
    assert spoilt.value.group == 1


@pytest.mark.parametrize("name", ["fedavgm/2", "fedadam/2"])
def test_mean_based_rules_accept_masked_updates(name: str) -> None:
    assert rule_from_draft(f"{name.partition('/')[0]};wire=masked").id.startswith(name)


@pytest.mark.parametrize(
    ("draft", "why"),
    [
        ("coordinate_median;wire=masked", "needs to compare individual updates"),
        ("weighted_mean;range=3", "`range` applies only to secure aggregation"),
        ("coordinate_median;group=4", "`group` applies only to secure aggregation"),
        ("weighted_mean;range=100;wire=masked", "would lose too much precision"),
    ],
)
def test_incompatible_masking_settings_are_rejected(draft: str, why: str) -> None:
    with pytest.raises(ConfigError, match=why):
        rule_from_draft(draft)


def test_no_member_outweighs_the_rest_of_its_group() -> None:
    group = [Declaration(weight) for weight in (4000, 500, 300)]
    assert [rule_from_id(RULE).wire.weigh(own, group) for own in group] == [800, 500, 300]
