"""Each framework's saved model is as good as the framework's own pooled training.

CI runs a sample of the table's rows, and `make bench-frameworks` prints all of them.
"""

import pytest

from benchmarks.learning.frameworks.comparison import RECIPES, Row
from benchmarks.learning.frameworks.tasks import TASKS, Scores
from tests.adapters.processes import fork_server
from tests.long_runs import long_cases

SAMPLE = [("Fabric", "state"), ("XGBoost", "counts"), ("scikit-learn MLP", "far from 0")]
OTHERS = [(name, task) for name, recipe in RECIPES.items() for task in recipe.tasks if (name, task) not in SAMPLE]
PUBLISHED_MISSES = {("MONAI", "counts"), *((name, "rare class") for name in ("PyTorch", "TorchLearner", "Lightning"))}


@pytest.mark.parametrize(("recipe", "task"), [*SAMPLE, *long_cases(OTHERS)])
def test_the_saved_model_matches_pooled_training(recipe, task):
    outcome = Row(recipe, task).compare(fork_server())
    if (recipe, task) in PUBLISHED_MISSES and outcome.misses == ["ranking", "error"]:
        pytest.xfail("docs/reference/benchmarks.md explains this miss.")
    assert not outcome.misses, outcome


@pytest.mark.parametrize(
    ("task", "swarm", "misses"),
    [
        ("counts", Scores(0.781, 10.49, 1.49), []),
        ("counts", Scores(0.779, 10.51, 1.51), ["ranking", "error", "calibration"]),
        ("counts", Scores(float("nan"), 10, 1), ["ranking"]),
        ("rare class", Scores(0.8, 10, 1.019), []),
        ("rare class", Scores(0.8, 10, 1.021), ["calibration"]),
    ],
)
def test_a_row_misses_beyond_two_points_or_a_twentieth_of_the_error(task, swarm, misses):
    assert TASKS[task].find_misses(swarm, Scores(0.8, 10, 1)) == misses
