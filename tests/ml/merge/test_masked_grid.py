"""The codec `masked.2` gives the weighted mean at any scale and with any weights."""

import hashlib
from itertools import combinations

import numpy as np
import pytest
from safetensors.numpy import load

from swarmp2p.core.errors import InvalidUpdate
from swarmp2p.ml.merge.registry import rule_from_draft
from swarmp2p.ml.merge.secure_aggregation import CorruptedMaskedSumError, PairwiseMask
from swarmp2p.ml.merge.tensors import memory_map_model_file, write_weights
from tests.ml.merge.files import merge_file

SMALL = "weighted_mean;codec=masked;mask_bits=16;down=plain"
EXACT = "weighted_mean;codec=masked"
LARGE = (70, 1000)
"""A shape whose float32 tensor has two sections."""


def pair_masks(me, members):
    others = (other for other in range(members) if other != me)
    return [PairwiseMask(hashlib.sha256(bytes(sorted((me, other)))).digest(), me < other) for other in others]


class Round:
    def __init__(self, folder, rule, head, models, weights, masks=pair_masks):
        self.rule, self.weights = rule_from_draft(rule), weights
        paths = [folder / str(number) for number in range(len(models) + 1)]
        for path, model in zip(paths, [head, *models], strict=True):
            write_weights(model, path)
        self.head = paths[0].read_bytes()
        self.reader, *trained = map(memory_map_model_file, paths)
        codec = self.rule.wire
        group = [codec.declare(weight, own, self.reader) for weight, own in zip(weights, trained, strict=True)]
        self.has_fractions = any(each.needs_fractions for each in group)
        self.updates = []
        for me, own in enumerate(trained):
            codec.write(own, self.reader, folder / "update", group[me], group, masks(me, len(group)))
            self.updates.append((folder / "update").read_bytes())

    def carries_data(self, name):
        return not name.startswith("padding") and (self.has_fractions or not name.endswith(":fraction"))

    def merge(self):
        return load(merge_file(self.rule, self.reader.schema, self.updates, self.weights, [self.head]))


def random_models(scale, members, seed=0):
    rng = np.random.default_rng(seed)
    shapes = {"large": LARGE, "small": (3, 5), "vector": (9,)}
    return [
        {name: rng.normal(0, scale, shape).astype(np.float32) for name, shape in shapes.items()}
        | {"count": rng.integers(0, 2**40, 4)}
        for _ in range(members + 1)
    ]


@pytest.mark.integration
@pytest.mark.parametrize("scale", [1e-8, 1, 1e15])
@pytest.mark.parametrize("weights", [(1, 1, 1), (8000, 1000, 1000), (2**32 - 1, 1, 5_000_000, 77)])
@pytest.mark.parametrize(("rule", "tolerance"), [(SMALL, 2e-3), (EXACT, 5e-7)])
def test_the_sum_is_the_weighted_mean(tmp_path, scale, weights, rule, tolerance):
    head, *models = random_models(scale, len(weights))
    merged = Round(tmp_path, rule, head, models, weights).merge()
    for name, error in {
        "large": tolerance * scale,
        "small": 5e-7 * scale,
        "vector": 5e-7 * scale,
        "count": 0.51,
    }.items():
        mean = np.average([model[name].astype(np.float64) for model in models], axis=0, weights=weights)
        assert np.abs(merged[name] - mean).max() <= error


@pytest.mark.integration
@pytest.mark.parametrize("sign", [-1, 1])
@pytest.mark.parametrize("rule", [SMALL, EXACT])
def test_the_sum_of_64_changes_at_their_bound_does_not_wrap(tmp_path, rule, sign):
    change = np.nextafter(np.float32(sign), np.float32(0))
    head, model = ({"w": np.full((64, 64), value, np.float32)} for value in (0, change))
    merged = Round(tmp_path, rule, head, [model] * 64, range(1, 65), lambda *_: ()).merge()
    assert merged["w"] == pytest.approx(model["w"], abs=1e-3)


@pytest.mark.integration
@pytest.mark.parametrize("members", [3, 64])
@pytest.mark.parametrize("fraction", [-0.4999, 0.4999])
def test_the_sum_of_the_largest_fractions_does_not_wrap(tmp_path, members, fraction):
    step = 1 / (2**15 - 1 - members)
    head = {"w": np.zeros(4096, np.float32)}
    model = {"w": np.full(4096, fraction * step * members, np.float32)}
    model["w"][0] = 0.9
    merged = Round(tmp_path, SMALL, head, [model] * members, [1] * members, lambda *_: ()).merge()
    assert merged["w"] == pytest.approx(model["w"], rel=1 / 500)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("shape", "tiny"),
    [
        ((64, 64), np.s_[:]),
        ((64, 64), np.s_[5]),
        ((64, 64), np.s_[:, 5]),
        ((1, 4096), np.s_[:, 5]),
        ((4096,), np.s_[5:6]),
    ],
    ids=["tensor", "row", "column", "thin tensor", "vector"],
)
def test_a_part_with_a_far_smaller_scale_keeps_its_precision(tmp_path, shape, tiny):
    rng = np.random.default_rng(0)
    head = {"usual": np.zeros((64, 64), np.float32), "mixed": np.zeros(shape, np.float32)}
    models = [
        {name: rng.uniform(1, 2, values.shape).astype(np.float32) for name, values in head.items()} for _ in range(3)
    ]
    for model in models:
        model["mixed"][tiny] *= 1e-5
    merged = Round(tmp_path, SMALL, head, models, (1, 1, 1)).merge()
    assert merged["mixed"] == pytest.approx(np.mean([model["mixed"] for model in models], axis=0), rel=2e-3)


def test_a_layer_with_a_tiny_learning_rate_keeps_its_changes(tmp_path):
    rng = np.random.default_rng(0)
    head = {name: rng.normal(0, 0.02, (64, 64)).astype(np.float32) for name in ("fast", "slow")}
    changes = {"fast": 1, "slow": 1e-5}
    models = [{name: head[name] + np.float32(change) for name, change in changes.items()}] * 3
    merged = Round(tmp_path, SMALL, head, models, (1, 1, 1)).merge()
    assert merged["slow"] - head["slow"] == pytest.approx(1e-5, rel=5e-3)


def test_an_ordinary_model_sends_no_fractions(tmp_path):
    """Frozen tensors, rows of zeros and a thin tensor's small values do not count as fine detail."""
    head, *models = random_models(1, 3)
    for model in (head, *models):
        model["large"][0] = 0
        model["frozen"] = np.full((64, 64), 1e-9, np.float32)
        model["thin"] = model["large"][1:6].reshape(1, -1)
    for update in map(load, Round(tmp_path, SMALL, head, models, (1, 2, 3)).updates):
        used = {
            name.partition("@")[0] for name, values in update.items() if name.endswith(":fraction") and values.any()
        }
        assert used == {"thin"}


def test_a_tiny_site_counts_on_average_and_unchanged_rows_stay(tmp_path):
    head = {"w": np.zeros(LARGE, np.float32)}
    large, tiny = ({"w": head["w"].copy()} for _ in range(2))
    large["w"][0] = 1
    tiny["w"][2:] = 1
    merged = Round(tmp_path, SMALL, head, [large, large, tiny], (500_000, 500_000, 3)).merge()["w"]
    assert not merged[1].any()
    assert merged[2:].mean() == pytest.approx(3e-6, rel=0.05)


@pytest.mark.parametrize("factor", [1, 1e-5], ids=["without fractions", "with fractions"])
def test_masks_change_no_bit_and_every_partial_sum_looks_random(tmp_path, factor):
    head, *models = random_models(1, 4)
    models[2]["large"][0] *= factor
    unmasked = Round(tmp_path, SMALL, head, models, (1, 2, 3, 4), lambda *_: ()).merge()
    masked = Round(tmp_path, SMALL, head, models, (1, 2, 3, 4))
    assert masked.has_fractions == (factor < 1)
    assert all(values.tobytes() == unmasked[name].tobytes() for name, values in masked.merge().items())
    for some in (some for count in (1, 2, 3) for some in combinations(map(load, masked.updates), count)):
        sums = [sum(update[name] for update in some) for name in some[0] if masked.carries_data(name)]
        for total in sums:
            bits = np.unpackbits(total.view(np.uint8))
            assert abs(bits.mean() - 0.5) < 2.5 / np.sqrt(bits.size)


@pytest.mark.parametrize("wrong", [(), pair_masks(1, 2)])
def test_masks_that_do_not_cancel_are_detected(tmp_path, wrong):
    head, *models = random_models(1, 3)
    round_ = Round(tmp_path, SMALL, head, models, (1, 1, 1), lambda me, n: wrong if me == 1 else pair_masks(me, n))
    with pytest.raises(CorruptedMaskedSumError):
        round_.merge()


def test_a_change_that_no_word_can_hold_is_refused(tmp_path):
    head, model = ({"b": np.full(3, value, np.float32)} for value in (0, 1e19))
    with pytest.raises(InvalidUpdate, match="larger unit"):
        Round(tmp_path, SMALL, head, [model] * 3, (1, 1, 1))
