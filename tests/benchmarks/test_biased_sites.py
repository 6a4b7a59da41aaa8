"""The sites of the accuracy benchmark differ as their names say, and share no row with the test set."""

import numpy as np
import pytest

from benchmarks.learning.biased_sites.scenarios import SCENARIOS, split_task
from benchmarks.learning.biased_sites.tasks import load_task

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("scenario", [row for row in SCENARIOS if row.task in ("Digits", "Thyroid", "Heart")], ids=str)
def test_each_row_has_one_use(scenario):
    task = load_task(scenario.task)
    split = split_task(task, scenario, 0)
    assert sorted(np.concatenate([*split.training, *split.validation, split.test])) == [*range(len(task.y))]
    classes = sum(len(task.y[rows].unique()) for rows in split.training)
    assert (classes == len(task.y.unique())) == (scenario.sites == "disjoint")
    assert split.x.equal(task.x) == (scenario.sites != "shifted")
