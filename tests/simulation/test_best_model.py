"""`simulate` offers the best model and stops early. tests/peer/test_score_exchange.py compares it with real peers."""

import json

import numpy as np
import pytest
from safetensors.numpy import load_file

from swarmp2p import ConfigError, simulate
from swarmp2p.control.terms.manifest import Metric


class Counter:
    """The model of round n holds n."""

    weight = 10

    def __init__(self, score):
        self.score = score
        self.count = np.zeros(1, np.float32)

    def train(self, interval):
        self.count = self.count + 1

    def evaluate(self):
        return self.score(float(self.count[0]))

    def get_weights(self):
        return {"count": self.count}

    def set_weights(self, weights):
        self.count = weights["count"]


def run(score, **options):
    return simulate(lambda: Counter(score), members=3, rounds=8, **options)


def test_the_best_model_is_offered_beside_the_final_one(tmp_path, caplog):
    history = run(lambda n: {"loss": abs(n - 3), "auc": n / 10})
    assert (history.best_round, history.best_metric, history.metric, history.stop_reason) == (3, 0, 5, None)
    history.save(tmp_path / "best")
    history.save(tmp_path / "final", "latest")
    assert [load_file(tmp_path / name)["count"][0] for name in ("best", "final")] == [3, 8]
    assert json.loads(history.to_json())["best_round"] == 3
    assert "round 3 as the best" in history.describe_best()
    assert history.model_warning("best") == ""
    assert "member 0 (and likewise at 1, 2)" in history.model_warning("latest")
    assert caplog.messages == []


@pytest.mark.parametrize(
    ("options", "best_round"),
    [({"metric": "accuracy"}, 8), ({"metric": "accuracy", "maximize": False}, 1), ({"metric": "loss"}, 3)],
)
def test_the_metric_and_its_direction_can_be_stated(options, best_round):
    assert run(lambda n: {"other": 0, "loss": abs(n - 3), "accuracy": n / 10}, **options).best_round == best_round


@pytest.mark.parametrize(
    ("options", "rounds", "reason"),
    [({"metric": "loss", "patience": 2}, 5, "patience"), ({"metric": Metric("loss", False, 0.5, 0.0)}, 3, "target")],
)
def test_an_early_stop_leaves_the_learners_with_the_best_model(options, rounds, reason):
    learners = [Counter(lambda n: abs(n - 3)) for _ in range(3)]
    history = simulate(lambda member: learners[member], members=3, rounds=8, **options)
    assert (len(history.rounds), history.best_round, history.stop_reason) == (rounds, 3, reason)
    assert [history.final["count"][0], *(learner.count[0] for learner in learners)] == [rounds, 3, 3, 3]


def test_a_metric_that_is_not_finite_at_one_member_still_decides():
    def make(member):
        return Counter(lambda n: {"auc": n / 10 if member else np.nan, "loss": abs(n - 2)})

    assert simulate(make, members=3, rounds=8).best_round == 8


def test_the_description_gives_the_metric_that_decided():
    assert "Its loss is 0.0000" in run(lambda n: {"auc": n / 10, "loss": abs(n - 2)}, metric="loss").describe_best()


def test_a_minimized_number_without_a_name_causes_no_warning(caplog):
    assert run(lambda n: abs(n - 6), maximize=False).best_round == 6
    assert caplog.messages == []


def test_too_few_members_with_a_metric_cause_a_warning(caplog):
    history = simulate(lambda member: Counter(lambda n: None if member else {"loss": n}), members=2, rounds=3)
    assert history.best_round == 3
    (warning,) = caplog.messages
    assert "1 of the 2" in warning


def test_the_test_set_has_no_part_in_the_choice(caplog):
    history = run(lambda n: None, evaluate=lambda learner: -abs(learner.count[0] - 3), patience=2)
    assert history.best_round == len(history.rounds) == 8
    assert history.best["count"] == history.final["count"]
    assert history.best["count"] is not history.final["count"]
    (warning,) = caplog.messages
    assert "`patience`" in warning


def test_a_metric_that_no_member_reports_causes_one_warning(caplog):
    run(lambda n: {"loss": 1 / n}, metric="los", maximize=False)
    (warning,) = caplog.messages
    assert "one of: loss" in warning


@pytest.mark.parametrize(
    "options", [{"patience": -1}, {"colluders": 3}, {"report": "scores"}, {"maximize": "no"}, {"metric": len}]
)
def test_an_invalid_argument_is_named(options):
    with pytest.raises(ConfigError, match=f"`{next(iter(options))}`"):
        run(lambda n: n, **options)
