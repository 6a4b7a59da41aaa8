"""The arithmetic of `method="auto"`."""

import math

import numpy as np
import pytest

from swarmp2p.core.errors import SchemaMismatch
from swarmp2p.ml.auto_method import second_moments
from swarmp2p.ml.auto_method.batch_norm import BatchNormTensors, SiteNormalization
from swarmp2p.ml.auto_method.drift import correct_drift
from swarmp2p.ml.auto_method.momentum import AdaptiveMomentumRule
from swarmp2p.ml.auto_method.momentum_limits import MAX_ROWS, MomentumBudget
from swarmp2p.ml.auto_method.running_means import find_running_means
from swarmp2p.ml.auto_method.second_moments import MomentSummary, iter_blocks
from swarmp2p.ml.merge.method_tensors import BUDGET_TENSOR, MERGES_TENSOR, MOMENTUM_TENSOR, require_same_method
from swarmp2p.ml.merge.tensors import infer_weights_schema, read_weights, write_weights

UNLIMITED = (MAX_ROWS, 0, 1)


def save(path, weight, momentum=0.0, budget=UNLIMITED):
    state = {MOMENTUM_TENSOR: np.float32([momentum]), BUDGET_TENSOR: np.int64(budget)}
    write_weights({"w": np.float64([weight]), **state}, path, untrained=[*state])
    return path


def run_rounds(folder, train, rounds=30, *, budget=UNLIMITED, interval=20, rows=lambda number: 0):
    """Return each merged model of one weight, which starts at 1,000, and the momentum with which it is extrapolated."""
    models = [save(folder / "first", 1000, budget=budget)] * 2
    results = []
    start = read_weights(models[0])
    for number in range(rounds):
        weight = train(start["w"][0], number)
        models.insert(0, save(folder / str(number), weight, start[MOMENTUM_TENSOR][0], start[BUDGET_TENSOR]))
        AdaptiveMomentumRule(interval).extrapolate(models[1:3], models[0], folder / "start", rows=rows(number))
        start = read_weights(folder / "start")
        results.append((weight, start[MOMENTUM_TENSOR][0]))
    return np.array(results).T


def step_forward(weight, _):
    return weight + 0.1


def rebuild(summary, moments, received):
    """Return the roots that replace the `moments` of the parameter "w", or None."""
    roots = summary.rebuild("w", moments.__getitem__, 1, np.asarray(received, np.float32))
    if roots is None:
        return None
    whole = np.full(moments.shape, np.nan)
    for block in iter_blocks(moments.shape):
        whole[block] = roots.read(block)
    return whole


def test_momentum_grows_with_steady_progress_and_ends_with_it(tmp_path):
    weights, momenta = run_rounds(tmp_path, lambda weight, number: weight + (number < 8), rounds=12)
    assert momenta == pytest.approx([1 / 2, 3 / 4, 5 / 6, 7 / 8, 0.9, 0.9, 0.9, 0.9, 0, 0, 0, 0], abs=1e-5)
    assert weights[:3] == pytest.approx([1001, 1002.5, 1004.625])


@pytest.mark.integration
@pytest.mark.parametrize("remaining", [-0.9, -0.6, -0.3, 0.0, 0.5, 0.9])
def test_it_converges_wherever_averaging_does(tmp_path, remaining):
    """Training leaves that share of the distance to the optimum. A fixed momentum of 0.9 diverges below -0.36."""
    weights, _ = run_rounds(tmp_path, lambda weight, _: 1001 + remaining * (weight - 1001), rounds=40)
    assert weights[-1] == pytest.approx(1001, abs=0.05)


@pytest.mark.parametrize("claimed", [-1e30, 1.0, 1e30])
def test_a_false_momentum_in_the_model_is_bounded(tmp_path, claimed):
    AdaptiveMomentumRule(20).extrapolate(
        [save(tmp_path / "old", 1000)], save(tmp_path / "new", 1001, claimed), tmp_path / "out"
    )
    assert 1001 <= read_weights(tmp_path / "out")["w"][0] <= 1001.9


@pytest.mark.parametrize(("trained", "offset"), [(104, -2), (90, 5), (200, -0.05), (100, 0), (math.nan, 0)])
def test_a_member_starts_against_its_drift_unless_it_has_overshot(tmp_path, trained, offset):
    files = save(tmp_path / "merged", 100), save(tmp_path / "own", trained), save(tmp_path / "start", 101, 0.5)
    correct_drift(*files, tmp_path / "out")
    assert {name: value[0] for name, value in read_weights(tmp_path / "out").items()} == pytest.approx(
        {"w": 101 + offset, MOMENTUM_TENSOR: 0.5, BUDGET_TENSOR: MAX_ROWS}
    )


@pytest.mark.integration
@pytest.mark.parametrize(("interval", "gain"), [(1, 2), (5, 2), (8, 3.6), (20, 10), (200, 10)])
def test_a_short_interval_limits_the_gain_unless_the_optimizers_have_no_momentum(tmp_path, interval, gain):
    settings = {"interval": interval, "rows": lambda _: 10**6}
    assert run_rounds(tmp_path, step_forward, 7, budget=[0, 0, 0], **settings)[1][-1] == pytest.approx(1 - 1 / gain)
    assert run_rounds(tmp_path, step_forward, 7, budget=[0, 0, 1], **settings)[1][-1] == pytest.approx(0.9)


@pytest.mark.parametrize(("rows", "batches"), [(3, 2250), (300, 2250), (400, 3000)])
def test_the_momentum_ends_after_as_many_batches_as_the_rows_allow(tmp_path, rows, batches):
    _, momenta = run_rounds(tmp_path, step_forward, 22, budget=[0, 0, 0], rows=lambda _: rows)
    assert sum(20 * momenta / (1 - momenta)) == pytest.approx(batches, rel=0.05)
    assert momenta[-1] == 0


def test_the_budget_grows_with_new_rows_and_does_not_shrink_with_absent_ones(tmp_path):
    _, momenta = run_rounds(tmp_path, step_forward, 22, budget=[0, 0, 0], rows=lambda number: 900 * (number == 18))
    assert momenta[17] == 0
    assert all(momenta[18:] > 0)


@pytest.mark.parametrize(
    ("relative_change", "cosine", "cost"), [(0.001, 0, 14), (0.001, -1, 14), (0.001, 1, 3), (0.125, 0, 100)]
)
def test_a_round_costs_more_if_it_turns_or_moves_the_model_far(relative_change, cosine, cost):
    assert MomentumBudget(1000, 0).spend(0.5, 20, relative_change, cosine) == (0.5, (1000, cost, 0))


def test_the_last_rows_pay_for_a_smaller_momentum():
    assert MomentumBudget(1000, 950).spend(0.5, 20, 0.125, 0) == (0.25, (1000, 1000, 0))


@pytest.mark.parametrize(("claimed", "valid"), [((-5,) * 3, (300, 0, 0)), ((2**63 - 1,) * 3, (MAX_ROWS, MAX_ROWS, 1))])
def test_a_false_budget_in_the_model_is_bounded(claimed, valid):
    assert MomentumBudget(*claimed).with_rows(0) == valid


@pytest.mark.parametrize("block", [1, 3, 12, 1000])
@pytest.mark.parametrize("shape", [(), (5,), (4, 7), (3, 1, 2, 5)])
def test_a_product_of_factors_is_rebuilt_exactly_in_blocks_of_any_size(monkeypatch, shape, block):
    monkeypatch.setattr(second_moments, "BLOCK_ELEMENTS", block)
    moments = np.asarray(math.prod(np.indices(shape) + 1.0) * 3.0)
    assert max(moments[each].size for each in iter_blocks(shape)) <= block
    summary = MomentSummary({"w": shape})
    sent = summary.summarize("w", (moments / 2).__getitem__, 0.5, np.zeros(summary.length))
    assert rebuild(summary, moments, sent) ** 2 == pytest.approx(moments, rel=1e-5)


@pytest.mark.parametrize("received", [[0, 1, 1], [-1, 1, 1], [1, 0, 0]])
def test_an_unusable_summary_is_not_adopted(received):
    assert rebuild(MomentSummary({"w": (2,)}), np.ones(2), received) is None


@pytest.mark.parametrize(
    ("received", "adopted"), [(np.arcsinh(0.1), 0.1), (np.arcsinh(2), 2), (np.arcsinh(4), 1), (1e30, 1)]
)
def test_a_member_keeps_its_own_scale_if_the_swarms_is_far_larger(received, adopted):
    assert rebuild(MomentSummary({"w": (2,)}), np.ones(2), [received, 1, 1]) == pytest.approx(adopted)


@pytest.mark.parametrize("shapes", [[(64, 64), (64,), (10, 64)], [(4, 768), (768, 4)] * 24, [(50_000, 8)]])
def test_the_summary_adds_less_than_five_percent(shapes):
    summary = MomentSummary({str(number): shape for number, shape in enumerate(shapes)})
    assert summary.length < 0.05 * sum(map(math.prod, shapes))


def test_sites_train_the_function_of_the_merged_layer_and_report_the_pooled_variance():
    def predict(layer, x):
        return (x - layer.mean) / np.sqrt(layer.variance + 0.1) * layer.scale + layer.shift

    rng = np.random.default_rng(0)
    sites = [rng.normal(mean, deviation, (100, 3)) for mean, deviation in ((0, 1), (2, 2))]
    merged = BatchNormTensors(*rng.normal(size=(2, 3)), np.vstack(sites).mean(0), np.vstack(sites).var(0))
    variances = []
    for x in sites:
        layer = SiteNormalization(0.1)
        layer.measure(merged._replace(mean=x.mean(0), variance=x.var(0)), merged)
        start = layer.to_site(merged)
        assert predict(start._replace(mean=x.mean(0), variance=x.var(0)), x) == pytest.approx(predict(merged, x))
        trained = start._replace(scale=start.scale + 0.3, shift=start.shift - 0.2)
        update = layer.to_swarm(merged, start, trained)
        assert predict(merged._replace(scale=update.scale, shift=update.shift), x) == pytest.approx(predict(trained, x))
        variances.append(update.variance)
    assert np.mean(variances, 0) == pytest.approx(merged.variance)


@pytest.mark.parametrize(
    ("mean", "others", "follows"),
    [
        ("1.running_mean", ["1.num_batches_tracked"], True),
        ("002.batch_normalization.moving_mean", [], True),
        ("batch_stats.BatchNorm_0.mean", [], True),
        ("norm.mean.value", ["norm.scale.value"], True),
        ("observations.running_mean", ["observations.count"], False),
        ("observations.mean.value", ["observations.var.value"], False),
        ("000.normalization.mean", [], False),
    ],
)
def test_only_the_means_of_batch_norm_follow_the_momentum(mean, others, follows):
    assert find_running_means([mean, *others]) == ({mean} if follows else set())


def test_a_newer_recipe_is_named():
    with pytest.raises(SchemaMismatch, match="newer version"):
        require_same_method(*(infer_weights_schema({name: np.ones(1)}) for name in ("w", "swarmp2p.auto/3.momentum")))


def test_a_learner_that_cannot_take_the_method_is_told_why_it_cannot_join():
    own = {"w": np.ones(1), MOMENTUM_TENSOR: np.ones(1)}
    with pytest.raises(SchemaMismatch, match="same kind of learner"):
        require_same_method(infer_weights_schema(own), infer_weights_schema(own | {MERGES_TENSOR: np.ones(1)}))
