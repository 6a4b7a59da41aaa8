"""`simulate` does with the settings of `create` what real peers do, or says that it cannot."""

import numpy as np
import pytest

from swarmp2p import ConfigError, PeerSettings, simulate
from swarmp2p.core.errors import InvalidUpdate
from swarmp2p.testing.memory_swarm import run_memory_swarm


class Climber:
    """The loss is lowest in round 2, whereas the accuracy keeps rising."""

    def __init__(self, member):
        self.weight = 1 + 2 * member
        self.step = np.linspace(1, 1.3 + member, 256, dtype=np.float32)
        self.values = np.zeros(256, np.float32)

    def train(self, interval):
        self.values = self.values + self.step

    def evaluate(self):
        return {"loss": abs(self.values[0] - 2), "accuracy": self.values[0] / 10}

    def get_weights(self):
        return {"values": self.values}

    def set_weights(self, weights):
        self.values = weights["values"].copy()


@pytest.mark.integration
@pytest.mark.parametrize(
    ("settings", "reason"),
    [
        ({"codec": "int8", "target": 0.25}, "target"),
        ({"draft": {"codec": "int4", "metric": "loss", "patience": 2, "rounds": 8}}, "patience"),
        ({"metric": "accuracy", "patience": 1, "draft": {"metric": {"min_delta": 0.5}}}, "patience"),
    ],
)
def test_the_same_settings_give_the_same_models(settings, reason, caplog):
    history = simulate(Climber, members=2, **settings)
    assert "no effect" not in caplog.text
    result = run_memory_swarm({"small": Climber(0), "large": Climber(1)}, **settings)
    assert history.stop_reason == result.reason == reason
    assert history.rounds[-1].merged == str(result.head)
    assert history.rounds[history.best_round - 1].merged == str(result.best)


@pytest.mark.integration
def test_a_dominant_site_counts_the_same_under_secure_aggregation():
    def make(member):
        learner = Climber(member)
        learner.weight = (3000, 300, 100, 20)[member]
        return learner

    settings = {"members": 4, "rounds": 1, "rule": "weighted_mean;codec=masked", "colluders": 0, "min_updates": 4}
    result = run_memory_swarm({str(member): make(member) for member in range(4)}, **settings)
    assert simulate(make, **settings).rounds[-1].merged == str(result.head)


class Spiking(Climber):
    """The larger member has a faulty reading in round 4."""

    def __init__(self, member):
        super().__init__(member)
        self.values += 5
        self.rounds = 0

    def train(self, interval):
        self.rounds += 1
        self.values = self.values + self.step * (1e6 if (self.rounds, self.weight) == (4, 3) else 1)


@pytest.mark.integration
@pytest.mark.parametrize(
    "settings",
    [
        {"rounds": None, "target": 1.0, "apply": "elastic"},
        {"rounds": 5, "codec": "topk"},
    ],
)
def test_an_oversized_update_is_limited_as_among_real_peers(settings, caplog):
    history = simulate(Spiking, members=2, metric="accuracy", **settings)
    assert "scaled down" in caplog.text
    assert history.final["values"].max() < 100
    result = run_memory_swarm({"small": Spiking(0), "large": Spiking(1)}, **settings)
    assert history.rounds[-1].merged == str(result.head)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("settings", "named"),
    [
        ({"grace": 5}, "`grace`"),
        ({"validators": True}, "`validators`"),
        ({"settings": PeerSettings(gossip=True)}, "`gossip`"),
        ({"draft": {"timing": {"merge_timeout": 901}}}, "`timing.merge_timeout` in the draft"),
        ({"draft": {"min_updates": 5}}, "`min_updates` in the draft"),
        ({"rule": "weighted_mean;codec=masked"}, "A real swarm would refuse"),
        ({"draft": {}, "rounds": ..., "metric": "accuracy"}, "runs 100"),
    ],
)
def test_a_difference_from_a_real_swarm_is_named(settings, named, caplog):
    simulate(Climber, members=2, **{"rounds": 1, **settings})
    (warning,) = caplog.messages
    assert named in warning


@pytest.mark.parametrize(
    ("settings", "error", "named"),
    [
        ({"draft": {"merge": {"max_abs": 2}}}, InvalidUpdate, "round 2"),
        ({"draft": {"timing": {"graze": 2}}}, ConfigError, "graze"),
        ({"min_updates": 3}, ConfigError, "`min_updates`"),
        ({"partitions": None}, TypeError, "Did you mean 'partition'"),
    ],
)
def test_the_guards_of_a_real_swarm_apply(settings, error, named):
    with pytest.raises(error, match=named):
        simulate(Climber, members=2, **settings)
