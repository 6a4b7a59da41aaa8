"""A gateway's gains speed up slow weights, and harm neither fast ones nor running statistics."""

import hashlib
from contextlib import closing

import numpy as np
import pytest

from swarmp2p.apps.gateway import optimizer as optimizer_module
from swarmp2p.apps.gateway.memory import GatewayMemory, Upload
from swarmp2p.apps.gateway.optimizer import GatewayOptimizer, find_statistics
from swarmp2p.device.differences import encode_difference


def train(target, speeds, rounds, late_share=0.0):
    """Return the last models. A device's training covers the share `speeds` of each weight's distance from `target`."""
    models = [np.zeros(len(target), np.float32)] * 2
    optimizer = GatewayOptimizer({"w": models[-1]})
    for _ in range(rounds):
        optimizer.observe({"w": models[-1]})
        change = speeds * (target - (1 - late_share) * models[-1] - late_share * models[-2])
        models.append(optimizer.apply({"w": models[-1]}, change, 1)["w"])
    return np.array(models[-10:])


def check_in_by_turns(devices, size, cycles, train_device):
    """Return the model of a gateway whose devices report in a fixed order, as they do with a timer."""
    model = {"w": np.zeros(size, np.float32)}
    optimizer = GatewayOptimizer(model)
    with closing(GatewayMemory(":memory:", size, 10**6)) as memory:
        for turn in range(cycles * devices):
            start = hashlib.sha256(model["w"].tobytes()).hexdigest()
            memory.add_start(start)
            optimizer.observe(model)
            data = encode_difference(train_device(turn % devices, model["w"].copy()), model["w"])
            memory.receive(Upload(str(turn % devices), hashlib.sha256(data).hexdigest(), start, 10, 0), 0, data, "")
            if memory.has_enough_news():
                step = memory.take_step(str(turn))
                model = optimizer.apply(model, step.change, step.damping)
    return model["w"]


@pytest.mark.parametrize("devices", [6, 30, 100])
@pytest.mark.parametrize("speed", [0.2, 1])
@pytest.mark.integration
def test_devices_that_report_in_a_fixed_order_reach_their_mean(devices, speed):
    targets = np.random.default_rng(0).normal(5, 3, (devices, 4)).astype(np.float32)
    model = check_in_by_turns(devices, 4, 25, lambda device, start: start + speed * (targets[device] - start))
    assert model == pytest.approx(targets.mean(axis=0), abs=0.1)


@pytest.mark.integration
def test_devices_that_the_model_fits_do_not_silence_the_last_one():
    def train_device(device, weights):
        weights[int(device == 0)] = 5
        return weights

    assert check_in_by_turns(10, 2, 60, train_device) == pytest.approx(5, abs=0.01)


def test_a_slow_weight_catches_up(monkeypatch):
    target, speeds = np.ones(2), np.array([1, 0.005])
    assert train(target, speeds, 120)[-1] == pytest.approx(1, abs=0.02)
    monkeypatch.setattr(optimizer_module, "MAX_GAIN", 1)
    assert train(target, speeds, 120)[-1, 1] < 0.6


@pytest.mark.parametrize("late_share", [0, 1 / 3])
def test_the_coefficient_of_an_unscaled_column_settles(late_share, monkeypatch):
    target, speeds = np.array([100, 1e-5]), np.array([0.002, 1])
    assert train(target, speeds, 150, late_share)[:, 1] == pytest.approx(1e-5, rel=1e-3)
    monkeypatch.setattr(optimizer_module, "MIN_GAIN", 3 if late_share else 2.1)
    assert train(target, speeds, 150, late_share)[:, 1] != pytest.approx(1e-5, rel=1e-3)


def test_unlike_gateways_reach_their_weighted_mean_although_one_restarts():
    targets, shares, speeds = np.array([[4.0, -8, 1], [0, 8, 101]]), [0.75, 0.25], np.array([0.5, 0.05, 0.01])
    model = {"w": np.zeros(3, np.float32)}
    optimizers = [GatewayOptimizer(model) for _ in targets]
    for round_ in range(300):
        if round_ == 20:
            optimizers[1] = GatewayOptimizer(model)
        updates = []
        for optimizer, target in zip(optimizers, targets, strict=True):
            optimizer.observe(model)
            updates.append(optimizer.apply(model, speeds * (target - model["w"]), 1)["w"])
        model = {"w": np.average(updates, axis=0, weights=shares).astype(np.float32)}
    assert model["w"] == pytest.approx([3, -4, 26], rel=1e-3)


def test_a_damped_step_has_no_gain():
    optimizer = GatewayOptimizer({"w": np.zeros(1, np.float32)})
    for position in range(40):
        optimizer.observe(model := {"w": np.full(1, position, np.float32)})
    assert optimizer.apply(model, np.ones(1), 0.25)["w"] == 39.25
    assert optimizer.apply(model, np.ones(1), 1)["w"] > 42


@pytest.mark.parametrize(
    ("mean", "variance"),
    [
        ("norm.running_mean", "norm.running_var"),
        ("norm/moving_mean", "norm/moving_variance"),
        ("batch_stats/BatchNorm_0/mean", "batch_stats/BatchNorm_0/var"),
    ],
)
def test_running_statistics_get_no_gain_and_variances_stay_positive(mean, variance):
    model = {mean: np.zeros(1, np.float32), variance: np.ones(1, np.float32), "trained_mean": np.zeros(1, np.float32)}
    assert find_statistics(model).tolist() == [0, 1]
    optimizer = GatewayOptimizer(model)
    for _ in range(30):
        optimizer.observe(model)
        model = optimizer.apply(model, np.full(3, -2.0), 1)
    assert (model[mean], model[variance]) == (-60, 0.5**30)
    assert model["trained_mean"] < -120
