"""Leave-one-site-out validation and detailed results in simulations."""

import json

import numpy as np
import pytest

from swarmp2p import ClassificationResults, ConfigError, SampleScores, simulate
from swarmp2p.cli.simulation_output import format_simulation_results
from swarmp2p.simulation import by_column

SITES = np.repeat(["a", "b", "c"], 200)
OUTCOMES = np.concatenate([np.arange(200) < events for events in (20, 40, 120)]).astype(float)


class Prevalence:
    """Predicts the event rate of its training data for every case."""

    def __init__(self, outcomes):
        self.outcomes, self.weights = outcomes, {"rate": np.full(1, 0.5)}

    def train(self, interval):
        self.weights = {"rate": np.full(1, self.outcomes.mean())}

    def evaluate(self):
        return ClassificationResults(self.outcomes, np.full(len(self.outcomes), self.weights["rate"][0]))

    def get_weights(self):
        return self.weights

    def set_weights(self, weights):
        self.weights = weights


@pytest.mark.integration
@pytest.mark.parametrize("options", [{}, {"processes": 2, "compare": True}, {"keep_learners": False}])
def test_each_site_tests_a_model_of_the_other_sites(options, caplog):
    history = simulate(Prevalence, OUTCOMES, partition=by_column(SITES), rounds=2, leave_one_out=True, **options)
    expected = {row["name"]: row["expected"] for row in history.held_out_details["calibration"]}
    assert expected == pytest.approx({"a": 80, "b": 70, "c": 30, "together": 180})
    assert history.held_out["c"]["Brier"] == pytest.approx(0.6 * 0.85**2 + 0.4 * 0.15**2)
    assert history.final["rate"] == pytest.approx(0.3)
    assert "badly calibrated" in caplog.text
    assert json.loads(history.to_json())["held_out"] == history.held_out
    assert "held out,c,Brier," in history.to_csv()
    assert (
        "too low (observed/expected 4.00). Test data: c." in [*format_simulation_results(history, is_script=False)][-1]
    )


def test_a_shared_test_set_counts_once_and_holds_out_no_site(caplog):
    class SharedTestSet(Prevalence):
        def evaluate(self):
            return SampleScores({"error": abs(OUTCOMES - self.weights["rate"])})

    history = simulate(SharedTestSet, OUTCOMES, members=3, rounds=1, leave_one_out=True)
    assert [row["cases"] for row in history.details["case_scores"]] == [600]
    assert "If they share a test set" in caplog.text
    assert "[script] error" in next(format_simulation_results(history, is_script=True))


@pytest.mark.parametrize(
    ("options", "message"), [({"members": 1}, "at least 2 members"), ({"swarm_size": 5}, "nested swarms")]
)
def test_swarms_that_cannot_hold_out_a_member_are_refused(options, message):
    with pytest.raises(ConfigError, match=message):
        simulate(Prevalence, OUTCOMES, rounds=1, leave_one_out=True, **options)
