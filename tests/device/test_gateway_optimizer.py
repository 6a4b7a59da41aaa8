"""A gateway's gains speed up slow weights, and harm neither fast ones nor running statistics."""

import numpy as np
import pytest

from swarmp2p.apps.gateway import optimizer as optimizer_module
from swarmp2p.apps.gateway.optimizer import GatewayOptimizer, find_statistics


def train(target, speeds, rounds, late_share=0.0):
    """Return the last models. A device's training covers the share `speeds` of each weight's distance from `target`."""
    models = [np.zeros(len(target), np.float32)] * 2
    optimizer = GatewayOptimizer({"w": models[-1]})
    for _ in range(rounds):
        optimizer.observe({"w": models[-1]})
        change = speeds * (target - (1 - late_share) * models[-1] - late_share * models[-2])
        models.append(optimizer.apply({"w": models[-1]}, change, 1)["w"])
    return np.array(models[-10:])


def test_a_slow_weight_catches_up(monkeypatch):
    target, speeds = np.ones(2), np.array([1, 0.005])
    assert train(target, speeds, 80)[-1] == pytest.approx(1, abs=0.02)
    monkeypatch.setattr(optimizer_module, "MAX_GAIN", 1)
    assert train(target, speeds, 80)[-1, 1] < 0.6


@pytest.mark.parametrize("late_share", [0, 1 / 3])
def test_the_coefficient_of_an_unscaled_column_settles(late_share, monkeypatch):
    target, speeds = np.array([100, 1e-5]), np.array([0.002, 1])
    assert train(target, speeds, 150, late_share)[:, 1] == pytest.approx(1e-5, rel=1e-3)
    monkeypatch.setattr(optimizer_module, "GAIN_PER_STEADY_ROUND", 1000)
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
    assert optimizer.apply(model, np.ones(1), 1)["w"] == pytest.approx(39 + 0.25 / 2 + 3)


@pytest.mark.parametrize(
    ("mean", "variance"),
    [
        ("norm.running_mean", "norm.running_var"),
        ("norm/moving_mean", "norm/moving_variance"),
        ("batch_stats/BatchNorm_0/mean", "batch_stats/BatchNorm_0/var"),
    ],
)
def test_running_statistics_get_no_momentum_and_variances_stay_positive(mean, variance):
    model = {mean: np.zeros(1, np.float32), variance: np.ones(1, np.float32), "trained_mean": np.zeros(1, np.float32)}
    assert find_statistics(model).tolist() == [0, 1]
    optimizer = GatewayOptimizer(model)
    for _ in range(30):
        optimizer.observe(model)
        model = optimizer.apply(model, np.full(3, -2.0), 1)
    assert (model[mean], model[variance]) == (-60, 0.5**30)
    assert model["trained_mean"] < -120
