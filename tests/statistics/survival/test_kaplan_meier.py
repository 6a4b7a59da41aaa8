"""Federated Kaplan-Meier curves match statsmodels and SciPy on the pooled data."""

import math
import runpy
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
from scipy import stats
from statsmodels.duration.survfunc import SurvfuncRight, survdiff

from examples.survival.__main__ import MONTHS, make_kaplan_meier_learner
from swarmp2p import ConfigError, SchemaMismatch
from swarmp2p.ml.merge.tensors import write_weights
from swarmp2p.statistics.survival import KaplanMeierLearner, read_cox, read_kaplan_meier
from tests.statistics.survival.survival_sites import PATIENTS, together

pytestmark = pytest.mark.integration


def alone(time: Any, event: Any, group: Any = None, times: Any = range(1, 7), **more: Any) -> Any:
    return KaplanMeierLearner(time, event, group, sites=3, times=times, **more).alone()


def test_curves_of_three_sites_match_the_pooled_curves(tmp_path: Path) -> None:
    write_weights(together(make_kaplan_meier_learner), tmp_path / "last.safetensors")
    found = read_kaplan_meier(tmp_path / "last.safetensors")
    assert (found.sites, found.cases, found.events) == (3, 300, PATIENTS.died.sum())
    for treated, curve in enumerate(found.curves.values()):
        own = PATIENTS[PATIENTS.treated == treated]
        oracle, at = SurvfuncRight(own.months, own.died), curve.events > 0
        assert curve.times[at].tolist() == oracle.surv_times.tolist()
        assert curve.at_risk[at].tolist() == oracle.n_risk.tolist()
        np.testing.assert_allclose(curve.survival[at], oracle.surv_prob, rtol=1e-12)
        np.testing.assert_allclose(curve.standard_error[at], oracle.surv_prob_se, rtol=1e-12)
        assert curve.median == oracle.quantile(0.5)
        assert curve.median_interval(0.9) == oracle.quantile_ci(0.5, 0.1, "cloglog")
        band = stats.ecdf(stats.CensoredData.right_censored(own.months, ~own.died)).sf
        with np.errstate(all="ignore"):
            bounds = band.confidence_interval(0.9, method="log-log")
        for ours, theirs in zip(curve.interval(0.9), (bounds.low, bounds.high), strict=True):
            np.testing.assert_allclose(ours[at], theirs.evaluate(curve.times[at]), rtol=1e-9)
    with pytest.raises(SchemaMismatch, match="read_kaplan_meier"):
        read_cox(tmp_path / "last.safetensors")


@pytest.mark.parametrize("count", [2, 3, 4, 5])
def test_log_rank_matches_the_pooled_test_when_sites_lack_groups(count: int) -> None:
    patients = PATIENTS.assign(group=np.digitize(PATIENTS.age, [50, 62, 70, 78][: count - 1]))
    patients = patients[(patients.hospital != "east") | (patients.group == 0)]

    def make(own: Any) -> KaplanMeierLearner:  # nobody is in the first group
        return KaplanMeierLearner(own.months, own.died, own.group, groups=range(-1, count), sites=3, times=MONTHS)

    test = read_kaplan_meier(together(make, patients)).log_rank
    statistic, _ = survdiff(patients.months, patients.died, patients.group)
    assert test is not None
    assert test.degrees_of_freedom == count - 1
    assert (test.statistic, test.p_value) == pytest.approx((statistic, stats.chi2.sf(statistic, count - 1)), rel=1e-9)


def test_times_between_and_beyond_grid_points_are_counted_and_reported() -> None:
    found = alone([0, 2, 2.5, 4, 4.5, 9], [1, 1, 0, 1, 1, 0], times=[2, 4])
    curve = found.curves["all"]
    assert (found.events, found.rounded, found.beyond) == (3, 2, 2)
    assert (curve.at_risk.tolist(), curve.events.tolist(), curve.censored.tolist()) == ([6, 3], [2, 1], [1, 2])
    assert ("2 follow-up times were rounded to the time grid\n2 cases were followed beyond the time grid") in str(found)
    assert found.log_rank is None


def test_a_coarse_grid_does_not_overstate_survival() -> None:
    dies, lost = np.random.default_rng(0).exponential(3, (2, 5000))
    time, event, grid = np.minimum(dies, lost), dies <= lost, np.arange(1, 13) / 4
    exact = SurvfuncRight(time, event)
    expected = exact.surv_prob[np.searchsorted(exact.surv_times, grid, "right") - 1]
    np.testing.assert_allclose(alone(time, event, times=grid).curves["all"].survival, expected, atol=0.005)


def test_times_in_float32_stay_on_their_grid() -> None:
    grid = np.arange(1, 50) * 0.1
    found = alone(grid.astype(np.float32), np.ones(49), times=grid)
    assert (found.curves["all"].events.tolist(), found.rounded, found.beyond) == ([1] * 49, 0, 0)


def test_curves_handle_all_events_all_censored_and_empty_groups() -> None:
    group = pd.Categorical([*"aaaabb"], ["a", "b", "nobody"])
    found = alone([2, 3, 4, 4, 1, 2], [1, 1, 1, 1, 0, 0], pd.Series(group))
    dead, censored, nobody = found.curves.values()
    assert dead.survival.tolist() == pytest.approx([1, 0.75, 0.5, 0, 0, 0])
    assert (dead.median, dead.interval()[0][0], dead.interval()[1][0]) == (3, 1, 1)
    np.testing.assert_array_equal(censored.survival, [1, 1, *[np.nan] * 4])
    assert (censored.median, nobody.median_interval()) == (math.inf, (math.inf, math.inf))
    assert "nobody        0        0        -  - to -" in str(found)
    assert [text.get_text() for text in found.plot().axes[1].texts][:7] == [*"4443200"]


@pytest.mark.parametrize(
    ("wrong", "said"),
    [
        ({"time": [1, np.nan]}, "`time` is missing or infinite in 1 of 2 rows"),
        ({"time": pd.Series([1, None], dtype="Int64")}, "`time` is missing"),
        ({"time": [1, -2]}, "`time` contains the negative value -2"),
        ({"time": pd.to_timedelta([1, 2], "D")}, "`time` contains dates or durations"),
        ({"time": [], "event": []}, r"`time` must be a non-empty one-dimensional array, but has the shape \(0,\)"),
        ({"event": [1, 2]}, "`event` contains the invalid value 2"),
        ({"event": ["dead", "alive"]}, "`event` contains non-numeric values"),
        ({"event": [1]}, "`event` has length 1, but `time` has length 2"),
        ({"times": 60}, "Pass the time points that all sites agreed on"),
        ({"times": [1, 3, 3]}, "`times` must be non-negative and strictly increasing"),
        ({"sites": 0}, "Invalid value for `sites`: 0"),
        ({"sites": ["a", "b"]}, "Pass the number of sites that contribute data"),
        ({"group": ["a", "b"]}, "Invalid value for `groups`: None"),
        ({"groups": ["a"]}, "`groups` was passed without `group`"),
        ({"group": ["a", "b"], "groups": {"a", "b"}}, "Pass a list of all group labels"),
        ({"group": ["a", None], "groups": ["a", "b"]}, "`group` contains the label None"),
        ({"group": ["a", "a"], "groups": ["a", "a"]}, "`groups` contains a duplicate label"),
        ({"group": ["a"], "groups": ["a"]}, "`group` has length 1,"),
    ],
)
def test_invalid_follow_up_data_and_options_are_rejected(wrong: dict[str, Any], said: str) -> None:
    with pytest.raises(ConfigError, match=said):
        KaplanMeierLearner(**{"time": [1, 2], "event": [1, 0], "sites": 3, "times": [1, 2]} | wrong)


def test_survival_example_matches_the_centralized_result(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delitem(sys.modules, "examples.survival.__main__")  # runpy warns if it is already imported.
    runpy.run_module("examples.survival", run_name="__main__")
    said = {line[:17].strip(): line[17:] for line in capsys.readouterr().out.splitlines()}
    assert said["swarm"] == said["central"] != said["north alone"]
    assert (tmp_path / "survival.png").read_bytes().startswith(b"\x89PNG")


def test_the_manual_says_where_the_median_differs_from_r() -> None:
    curve = KaplanMeierLearner([2, 4, 10, 20], [1] * 4, sites=1, times=range(1, 31)).alone().curves["all"]
    page = (Path(__file__).parents[3] / "docs/guides/training/survival.md").read_text()
    assert f"the median here is {curve.median:g}, and that of R's `survfit` is 7" in page
