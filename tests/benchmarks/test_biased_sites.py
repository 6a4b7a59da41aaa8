"""The sites of the accuracy benchmark differ as their names say, and share no row with the test set.

Its report applies the goals to the right rows.
"""

import math
from dataclasses import replace

import numpy as np
import pytest
import torch

from benchmarks.learning.biased_sites.__main__ import make_parser, plan_runs, select_scenarios
from benchmarks.learning.biased_sites.objectives import DICE, R_SQUARED
from benchmarks.learning.biased_sites.report import Report
from benchmarks.learning.biased_sites.runs import MAIN_TRAINERS, TRAINERS, Experiment, Outcome, Run
from benchmarks.learning.biased_sites.scenarios import SCENARIOS, SMALL_SITE, Scenario, split_task
from benchmarks.learning.biased_sites.tasks import load_task

pytestmark = pytest.mark.integration

TABLE_ROWS = [row for row in SCENARIOS if row.is_classification and row.task in ("Digits", "Thyroid", "Heart")]


def find_row(task: str) -> Scenario:
    return next(row for row in SCENARIOS if row.task == task)


@pytest.mark.parametrize("scenario", TABLE_ROWS, ids=str)
def test_each_row_has_one_use(scenario):
    task = load_task(scenario.task)
    split = split_task(task, scenario, 0)
    assert sorted(np.concatenate([*split.training, *split.validation, split.test])) == [*range(len(task.y))]
    classes = sum(len(task.y[rows].unique()) for rows in split.training)
    assert (classes == len(task.y.unique())) == (scenario.sites == "disjoint")
    assert split.x.equal(task.x) == (scenario.sites != "shifted")


def test_the_rows_have_distinct_names_and_each_further_kind_has_one_reserved_row():
    assert len({str(row) for row in SCENARIOS}) == len(SCENARIOS)
    further = [row for row in SCENARIOS if not row.is_classification]
    reserved = [row for row in further if row.is_reserved]
    assert sorted(row.kind for row in reserved) == sorted({row.kind for row in further})
    assert {row.interval for row in reserved} == {5, 20, 200}
    assert not {row.task for row in reserved} & {row.task for row in SCENARIOS if not row.is_reserved}


def test_a_small_site_has_few_rows_and_classes_of_its_own_that_the_test_includes():
    task = load_task("Digits")
    split = split_task(task, Scenario("Digits", "Adam", SMALL_SITE, 3), 0)
    rows = np.concatenate([*split.training, *split.validation, split.test])
    assert len(set(rows)) == len(rows)
    *large, small = split.training
    assert len(small) / sum(map(len, split.training)) == pytest.approx(0.03, abs=0.002)
    own_classes = task.y[small].unique()
    assert not np.isin(task.y[np.concatenate(large)], own_classes).any()
    assert np.isin(task.y[split.test], own_classes).mean() == pytest.approx(0.2, abs=0.05)


def test_a_time_series_is_tested_on_its_newest_rows():
    task = replace(load_task("Diabetes"), sources=np.arange(442) // 221, is_time_series=True)
    split = split_task(task, Scenario("Diabetes", "Adam", "halves", 2), 0)
    for site in (0, 1):
        test = split.test[task.sources[split.test] == site]
        assert split.training[site].max() < split.validation[site].min()
        assert split.validation[site].max() < test.min()


def test_scores_have_their_usual_definitions():
    targets = torch.tensor([1.0, 1.0, 0.0, 0.0])
    assert R_SQUARED.score(torch.full((4,), 0.5), targets) == 0
    assert DICE.score(torch.tensor([3.0, -3.0, 3.0, -3.0]), targets) == 0.5


def test_a_short_regression_beats_the_mean():
    outcome = Experiment(Run(find_row("Diabetes")._replace(rounds=2), "FedAvg", 0, rate_factor=3)).train()
    assert outcome.best > 0.2
    assert not outcome.has_diverged


def test_reserved_rows_can_be_skipped_and_further_rows_have_only_the_main_trainers():
    parser = make_parser()
    rows = select_scenarios(parser, parser.parse_args(["--only", "regression", "--skip-reserved"]))
    assert [row.task for row in rows] == ["Diabetes", "Wages", "Houses"]
    runs = plan_runs(rows, TRAINERS, seeds=1, rate_factor=1)
    assert {run.trainer for run in runs} == set(MAIN_TRAINERS)
    assert {run.scenario.task for run in runs if run.seed} == {"Diabetes"}


def test_the_report_names_the_rows_that_miss_a_goal():
    diabetes = find_row("Diabetes")
    text = find_row("Mixed text")
    results = {
        Run(diabetes, "Pooled", 0): Outcome(0.50, 0.30, rounds=100),
        Run(diabetes, "FedAvg", 0): Outcome(0.48, 0.46, rounds=100),
        Run(diabetes, "auto", 0): Outcome(0.49, -0.08, has_diverged=True, rounds=100),
        Run(text, "Pooled", 0): Outcome(2.0, 2.0),
        Run(text, "FedAvg", 0): Outcome(2.5, 2.5),
        Run(text, "auto", 0): Outcome(2.6, 2.6),
    }
    markdown = Report(results).to_markdown()
    assert "| Diabetes, Adam, 3 equal | R² | 20 × 100 | 50.0 / 30.0 | 48.0 / 46.0 | 49.0 / -8.0 |" in markdown
    assert f"{math.exp(2.6):.2f} / " in markdown
    exported, latest = (part for part in markdown.split("\n\n") if "behind that of FedAvg" in part)
    assert exported.splitlines()[1:] == [f"* {text}: 2.00 points behind"]
    assert latest.splitlines()[1:] == [f"* {diabetes}: 54.00 points behind"]
    assert "| All | 2 | 7.25 | 8.00 | missed |" in markdown
    assert Report(results).runs_where_only_auto_diverges() == [Run(diabetes, "auto", 0)]
    assert "Goal" not in Report({run: each for run, each in results.items() if run.trainer != "auto"}).to_markdown()
