"""The benchmarks of tables, statistics and learning compute correct results: `make accept-learning-results`."""

from dataclasses import replace
from pathlib import Path

import pytest

from benchmarks.learning import accuracy, best_model, default_model
from benchmarks.learning.public_tables import TABLES
from benchmarks.speed import statistics, tables


@pytest.mark.parametrize("case", tables.CASES, ids=lambda case: case.name)
def test_a_table_has_the_values_that_pandas_reads(case: tables.Case) -> None:
    tables.compare(replace(case, rows=case.rows // 10), repetitions=1)


@pytest.mark.parametrize("family", statistics.FAMILIES)
def test_a_regression_has_the_coefficients_and_standard_errors_of_statsmodels(family: str) -> None:
    statistics.compare(family, rows=100_000, columns=50)


@pytest.mark.parametrize("table", ["heart", "thyroid"])
def test_the_drafted_linear_model_is_the_pooled_one(table: str, tmp_path: Path) -> None:
    figures = default_model.measure(TABLES[table], 0, tmp_path)
    assert figures["swarm linear"] == pytest.approx(figures["pooled linear"], abs=default_model.MAX_LINEAR_GAP)


def test_the_saved_best_model_is_that_of_the_best_round() -> None:
    history, _ = best_model.train(best_model.TASKS["overfits"], members=4, alpha=100.0, seed=0)
    assert history.best_round < best_model.ROUNDS, "Saving the latest model would pass too."


@pytest.mark.parametrize("wire", ["plain", "topk"])
@pytest.mark.parametrize("task", ["heart", "breast cancer", "digits"])
def test_healthy_training_causes_no_warning(task: str, wire: str) -> None:
    results = accuracy.measure(accuracy.TASKS[task], range(1), wire=wire, compare=False, validate=wire == "plain")
    assert results["warnings"] == []
