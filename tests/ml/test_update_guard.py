"""The rule for oversized updates, on fleets that merge by a weighted mean in this module."""

from functools import cache

import numpy as np
import pytest
from safetensors.numpy import load_file
from sklearn.datasets import load_diabetes, load_digits
from sklearn.linear_model import SGDClassifier

from swarmp2p.adapters.feature_scaler import SwarmScaler
from swarmp2p.ml.merge.tensors import InMemoryWeightsReader, infer_weights_schema, memory_map_model_file, write_weights
from swarmp2p.ml.update_guard import UpdateGuard, UpdateMagnitude
from swarmp2p.ml.update_size import TensorRole, UpdateNorms, measure_update, scale_update

BAD_VALUES = (65535, -32768, 32767, 9999, -9999, -999, 1e6)
ROUNDS, ROWS = 20, 240


def reader_of(weights):
    weights = weights if isinstance(weights, dict) else {"w": np.asarray(weights, np.float32)}
    return InMemoryWeightsReader(weights, infer_weights_schema(weights), 1e30)


def measure(weights, base):
    return measure_update(reader_of(weights), reader_of(base))


def review(guard, weights, base, **options):
    """Judge an update for which no other member has answered."""
    return guard.judge(measure(weights, base), **options)


def merge(guards, trained, model, *, masked=False):
    """Return the next model and the members that were limited. A limited update has weight 1 unless it is masked."""
    steps, weights, limited = [], [], []
    updates = [measure(own, model) for own in trained]
    for member, (guard, own) in enumerate(zip(guards, trained, strict=True)):
        others = [UpdateMagnitude.of(update) for other, update in enumerate(updates) if other != member]
        oversized = guard and guard.judge(updates[member], others)
        steps.append((own - model) * (oversized.scale if oversized else 1))
        weights.append(1 if oversized and not masked else ROWS)
        limited += [member] if oversized else []
    return np.float32(model + np.average(steps, axis=0, weights=weights)), limited


def readings(device, count):
    """Six sensors and a constant, from a machine that is in one of three states for 90% of the time."""
    rng = np.random.default_rng((2024, device, count))
    centers = np.random.default_rng(2024).normal(scale=1.2, size=(3, 6))
    states = rng.choice(3, size=count, p=np.roll([0.9, 0.05, 0.05], device))
    return np.float32(np.c_[centers[states] + rng.normal(size=(count, 6)), np.ones(count)]), states


TEST_READINGS = [readings(device, 1000) for device in range(3)]


def train_softmax(model, x, y, round_):
    """Take 20 steps of gradient descent, without any protection against extreme values."""
    for rows in np.arange(320 * round_, 320 * (round_ + 1)).reshape(20, 16) % len(y):
        scores = x[rows] @ model
        odds = np.exp(scores - scores.max(axis=1, keepdims=True))
        model = model - 0.2 / 16 * x[rows].T @ (odds / odds.sum(axis=1, keepdims=True) - np.eye(3)[y[rows]])
    return model


def run_fleet(devices, change_data, *, guarded=True, masked=False, rounds=ROUNDS):
    """Return each round's accuracy by device, and the devices that were ever limited."""
    data = [readings(device, ROWS) for device in range(devices)]
    guards = [UpdateGuard() if guarded else None for _ in data]
    model, accuracies, ever_limited = np.zeros((7, 3), np.float32), [], set()
    for round_ in range(rounds):
        change_data(round_, data)
        trained = [train_softmax(model, x, y, round_) for x, y in data]
        model, limited = merge(guards, trained, model, masked=masked)
        ever_limited.update(limited)
        accuracies.append([np.mean((x @ model).argmax(axis=1) == y) for x, y in TEST_READINGS[:devices]])
    return np.array(accuracies), ever_limited


@cache
def clean_accuracies(devices):
    accuracies, limited = run_fleet(devices, lambda round_, data: None)
    assert not limited
    return accuracies


def worst_loss_of_a_healthy_device(seed, **options):
    """One reading goes bad and stays in the data. In a fifth of the cases, it is there from the start."""
    rng = np.random.default_rng(seed)
    devices = 3 if options.get("masked") else 2 + seed % 2
    faulty, start = rng.integers(devices), 0 if seed % 10 < 2 else rng.integers(ROUNDS - 5)

    def corrupt(round_, data):
        if round_ == start:
            columns = slice(6) if rng.random() < 0.3 else rng.integers(6)
            data[faulty][0][rng.integers(ROWS), columns] = rng.choice(BAD_VALUES)

    accuracies, _ = run_fleet(devices, corrupt, **options)
    return np.delete(clean_accuracies(devices) - accuracies, faulty, axis=1).max()


@pytest.mark.integration
@pytest.mark.parametrize("masked", [False, True])
def test_no_bad_reading_costs_a_healthy_device_three_points(masked):
    assert max(worst_loss_of_a_healthy_device(seed, masked=masked) for seed in range(60)) <= 0.03


def test_the_same_readings_ruin_a_fleet_without_the_guard():
    assert any(worst_loss_of_a_healthy_device(seed, guarded=False) > 0.5 for seed in range(10))


def test_a_converged_fleet_learns_that_the_states_have_changed_places():
    def relabel(round_, data):
        if round_ == 40:
            data[:] = [(x, (y + 1) % 3) for x, y in data]

    accuracies, limited = run_fleet(3, relabel, rounds=50)
    assert not limited
    assert accuracies[39].min() > 0.9 > 0.1 > accuracies[-1].max()  # The test readings keep the old labels.


@pytest.mark.parametrize("has_history", [False, True])
def test_tiny_steps_do_not_make_a_change_within_the_models_size_suspicious(has_history):
    guard = UpdateGuard()
    for _ in range(20 * has_history):
        assert review(guard, [100.0001], [100]) is None
    assert review(guard, [400], [100]).limit == 200
    assert review(guard, [-90], [100]) is None


def test_a_warm_up_from_zero_is_ordinary():
    guard, model = UpdateGuard(), 0.0
    for round_ in range(30):
        step = 1e-3 * (2 * round_ + 1)
        assert review(guard, [model + step], [model]) is None
        model += step


def test_steps_that_are_always_larger_than_the_model_are_ordinary():
    guard = UpdateGuard()
    assert not any(review(guard, [step], [0.01]) for step in (3, -4, 2, 0.01, 12, -15))


def test_a_lasting_fault_never_becomes_usual():
    guard = UpdateGuard()
    for round_ in range(100):
        is_bad = round_ % 5 != 4
        assert (review(guard, [500 if is_bad else 1.1], [1]) is not None) == is_bad


def estimate_means(means, start, *, masked):
    guards, model = [UpdateGuard() for _ in means], np.float32([start])
    for _ in range(30):
        model, _ = merge(guards, np.float32(means)[:, None], model, masked=masked)
        yield model[0]


@pytest.mark.parametrize("masked", [False, True])
def test_a_new_scale_is_learned_at_once_if_most_members_see_it_and_never_if_one_does(masked):
    assert next(estimate_means([1400, 1450, 1500], 0, masked=masked)) == pytest.approx(1450)
    assert next(estimate_means([1, 1400, 1500], 0, masked=masked)) == pytest.approx(967)
    assert 80 < max(estimate_means([80, 90, 5000], 0, masked=masked)) < 100
    assert max(estimate_means([20, 21, 65535], 20, masked=masked)) < 22


@pytest.mark.integration
@pytest.mark.parametrize("masked", [False, True])
@pytest.mark.parametrize(("column", "sites"), [(1, 2), (0, 4)], ids=["by sex", "by age"])
def test_different_sites_learn_an_unscaled_target_from_zero(column, sites, masked):
    x, y = load_diabetes(return_X_y=True)
    x = np.c_[x / x.std(axis=0), np.ones(len(x))]
    parts = np.array_split(np.argsort(x[:, column]), sites)
    guards, model = [UpdateGuard() for _ in parts], np.zeros(11, np.float32)

    def train(weights, rows):
        for _ in range(20):
            weights = weights - 0.02 * x[rows].T @ (x[rows] @ weights - y[rows]) / len(rows)
        return weights

    for _ in range(20):
        model, limited = merge(guards, [train(model, rows) for rows in parts], model, masked=masked)
    assert not limited
    assert 1 - np.mean((x @ model - y) ** 2) / y.var() > 0.45


@pytest.mark.integration
@pytest.mark.parametrize("masked", [False, True])
def test_sites_with_different_classes_and_large_first_updates_lose_no_round(masked):
    x, y = load_digits(return_X_y=True)

    def train(model, site):
        estimator = SGDClassifier(loss="log_loss", fit_intercept=False, random_state=1)
        estimator.partial_fit(x[:1], y[:1], classes=range(10))
        estimator.coef_ = np.float64(model)
        return estimator.partial_fit(x[y % 3 == site] / 16, y[y % 3 == site]).coef_

    def run(guards, rounds):
        model = np.zeros((10, 64), np.float32)
        for _ in range(rounds):
            model, _ = merge(guards, [train(model, site) for site in range(3)], model, masked=masked)
        return model

    np.testing.assert_array_equal(run([UpdateGuard() for _ in range(3)], 3), run([None] * 3, 3))


def test_a_member_that_joins_or_restarts_with_a_fault_stays_limited_while_the_model_rests():
    guard = UpdateGuard()
    assert [review(guard, [50], [1]).limit for _ in range(10)] == [10] * 10


def test_a_member_that_trains_alone_drops_one_unusual_update_and_follows_a_lasting_change():
    guard = UpdateGuard()
    steps = [1450, 20, 10, 5, 65535, 5, 65535, 65535, 65535]
    is_limited = [review(guard, [step], [0], is_alone=True) is not None for step in steps]
    assert [position for position, limited in enumerate(is_limited) if limited] == [4, 6]


@pytest.mark.parametrize(
    ("norm", "has_improved", "passes"), [(100, True, True), (100, False, False), (101, True, False)]
)
def test_validation_decides_up_to_ten_times_the_limit(norm, has_improved, passes):
    assert (review(UpdateGuard(), [norm], [0], has_improved=lambda: has_improved) is None) == passes


def test_a_member_counts_as_limited_while_most_of_its_updates_are():
    guard = UpdateGuard()
    states = []
    for step in (500, 1, 1, 500, 500):
        review(guard, [step], [0])
        states.append(guard.is_mostly_limited)
    assert states == [True, False, False, False, True]


def test_running_statistics_are_judged_apart_from_the_weights():
    def model(weight, variance):
        return {"conv.weight": np.float32([weight]), "norm.running_var": np.float32([variance])}

    guard = UpdateGuard()
    assert review(guard, model(1.1, 1e4), model(1, 1)).norm == pytest.approx(1e4, rel=0.01)
    assert review(guard, model(1.1, 1e4), model(1, 1), others=[UpdateMagnitude(0, 52)]) is None
    assert review(guard, model(1.1, 8e4), model(1, 1e4)) is None
    assert review(guard, model(1.1, 3e7), model(1, 1e4)).norm == pytest.approx(3e7, rel=0.01)
    assert review(guard, model(100, 1e4), model(1, 1e4)).norm == 99


def test_counters_scalers_and_other_state_are_not_measured_and_only_state_is_scaled(tmp_path):
    def write(name, value):
        scaler = SwarmScaler(np.array([[0.0], [value], [3.0]])).get_weights()
        scaler["scaler.mean"] += value
        floats = {"w": np.float16([1, value]), "w:c": np.float64([1e6 * value])}
        weights = floats | scaler | {"batches": np.int64([1000 * value])}
        return write_weights(weights, tmp_path / name, untrained=["w:c"]), weights

    schema, _ = write("base", 1)
    _, trained = write("trained", 101)
    base, weights = (memory_map_model_file(tmp_path / name) for name in ("base", "trained"))
    norms = measure_update(weights, base)
    assert norms == {TensorRole.TRAINED: UpdateNorms(100, pytest.approx(2**0.5))}
    with (tmp_path / "trained").open("r+b") as file:
        scale_update(file, schema, base, 0.25)
    np.testing.assert_equal(load_file(tmp_path / "trained"), trained | {"w": [1, 26], "w:c": [26e6]})


def test_the_largest_valid_weights_have_a_finite_norm():
    assert review(UpdateGuard(), [3e29, 4e29], [1, 1]).norm == pytest.approx(5e29)


@pytest.mark.parametrize(("norm", "steps"), [(0, 0), (1, 0), (1.01, 1), (64, 24), (65, 25), (float("inf"), 255)])
def test_others_learn_only_a_rounded_norm_and_nothing_of_small_updates(norm, steps):
    assert UpdateMagnitude.of({TensorRole.TRAINED: UpdateNorms(norm, model=0)}) == (steps, 0)


@pytest.mark.parametrize(
    ("norm", "other_norms", "is_oversized"),
    [
        (640, [64], False),
        (641, [64], True),
        (32, [8], False),
        (33, [8], True),
        (640, [1, 64], False),
        (640, [1, 1, 64], True),
        (640, [1, 1, 1e19], True),
    ],
)
def test_an_update_passes_if_half_of_the_others_are_about_as_large(norm, other_norms, is_oversized):
    others = [UpdateMagnitude.of(measure([other], [0])) for other in other_norms]
    assert (review(UpdateGuard(), [norm], [0], others=others) is not None) == is_oversized
