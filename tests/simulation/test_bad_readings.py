"""One faulty sensor reading must not reach the exported model, even if the learner has no protection of its own."""

import numpy as np
import pytest

from examples.node.simulate_readings import readings
from swarmp2p.simulation.best_model import BestModelSelector
from swarmp2p.simulation.members import MemberModelEvaluation
from swarmp2p.simulation.settings import SimulationSettings

pytestmark = pytest.mark.integration

ERROR_VALUES = [65535, 32767, -32768, 9999, -999, 4294967295, 1e30, -1e30, 255, 85, 0, -1]
ROUNDS = 12
VALIDATION_ROWS = 60


def table_of(*devices):
    return np.loadtxt([line for device in devices for line in readings(device, physical=False)], delimiter=",")


TEST_ROWS = table_of(*range(30, 36))


def log_probabilities(model, rows):
    scores = rows[:, :-1] @ model[:-1] + model[-1]
    return scores - np.logaddexp.reduce(scores, axis=1, keepdims=True)


def evaluate(model, rows):
    scores = log_probabilities(model, rows)
    labels = rows[:, -1].astype(int)
    return {"accuracy": np.mean(scores.argmax(axis=1) == labels), "loss": -scores[np.arange(len(rows)), labels].mean()}


def train(model, rows):
    features = np.c_[rows[:, :-1], np.ones(len(rows))]
    for _ in range(5):
        error = np.exp(log_probabilities(model, rows)) - np.eye(3)[rows[:, -1].astype(int)]
        model = model - 0.3 * features.T @ error / len(rows)
    return model


def exported_accuracy(tables, metric, report):
    settings = SimulationSettings({"metric": metric, "report": report})
    selector = BestModelSelector(settings.resolve(len(tables)), settings.draft)
    models = [np.zeros((7, 3))]
    for round_ in range(1, ROUNDS + 1):
        models.append(np.mean([train(models[-1], rows[VALIDATION_ROWS:]) for rows in tables], axis=0))
        scores = (evaluate(models[-1], rows[:VALIDATION_ROWS]) for rows in tables)
        selector.judge(
            round_, [MemberModelEvaluation(each, {}, len(rows)) for each, rows in zip(scores, tables, strict=True)]
        )
    return evaluate(models[selector.best_round], TEST_ROWS)["accuracy"]


@pytest.mark.parametrize("report", ["metric", "sum", "votes"])
@pytest.mark.parametrize("metric", ["accuracy", "loss"])
@pytest.mark.parametrize("devices", [2, 3])
def test_none_of_sixty_bad_validation_readings_costs_three_points(devices, metric, report):
    clean = [table_of(*sources) for sources in np.array_split(range(3), devices)]
    expected = exported_accuracy(clean, metric, report)
    assert expected > 0.9
    rng = np.random.default_rng(0)
    costs = []
    for _ in range(60):
        tables = [rows.copy() for rows in clean]
        columns = rng.choice(6, size=rng.choice([1, 6]), replace=False)
        tables[rng.integers(devices)][0, columns] = rng.choice(ERROR_VALUES)
        costs.append(expected - exported_accuracy(tables, metric, report))
    assert max(costs) <= 0.03
