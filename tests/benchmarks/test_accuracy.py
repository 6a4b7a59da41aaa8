"""`make accuracy` ends with an error if a swarm misses its bound; methods are compared on its tasks."""

import json
import re
from dataclasses import replace
from pathlib import Path

import pytest
import torch

import examples.heart.__main__ as heart
from benchmarks.learning import accuracy, methods
from benchmarks.learning.accuracy import Task
from swarmp2p.simulation import History, SimulatedRound, equal

pytestmark = pytest.mark.integration

CENTRAL = 0.9


def fake_task(swarm: float, loss_with_top_k: float = 0.0, accuracies: tuple[float, ...] = (0.9,)) -> Task:
    """Return a fake task whose best model has the AUC `swarm`, averaged over the seeds 0 and 1.

    With validation, its member reports `accuracies`, and each later model's AUC is higher by 0.004.
    """

    def train(
        seed: int, *, rule: str = "weighted_mean", tuning: bool, compare: bool, validate: bool = False
    ) -> History:
        auc = swarm - loss_with_top_k * rule.endswith("wire=topk") + (0.02 if seed else -0.02)
        rounds = [
            SimulatedRound(index + 1, "cid", 2, {"AUC": auc + 0.004 * index}, {"a": {"accuracy": reported}}, 0.0, 0)
            for index, reported in enumerate(accuracies if validate else accuracies[:1])
        ]
        history = History(rounds, parts={"a": None}, best_round=1)
        if compare:
            history.alone, history.central = {"a": {"AUC": 0.5}, "b": {"AUC": 0.7}}, [{"AUC": CENTRAL}]
        return history

    return Task(train, max_gap=0.01)


@pytest.mark.parametrize(("last", "code"), [(0.9, 0), (0.1, 1)])
def test_the_best_model_is_scored_and_a_warning_is_an_error(monkeypatch, capsys, last, code):
    monkeypatch.setattr(accuracy, "TASKS", {"task": fake_task(0.9, accuracies=(0.9, 0.9, 0.9, last))})
    monkeypatch.setattr("sys.argv", ["accuracy", "--seeds", "2", "--swarm", "--beside", "none", "--json"])
    assert accuracy.main() == code
    validated = json.loads(capsys.readouterr().out)["task"]["validated"]
    assert [validated["swarm"], validated["latest"]] == pytest.approx([0.9, 0.912])
    assert len(validated["warnings"]) == 2 * code


def test_a_missed_bound_is_an_error(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setattr(accuracy, "TASKS", {"near": fake_task(0.891), "far": fake_task(0.889)})
    for arguments, code in ((["--task", "near"], 0), (["--task", "far"], 1), ([], 1)):
        monkeypatch.setattr("sys.argv", ["accuracy", "--seeds", "2", *arguments])
        assert accuracy.main() == code
        assert capsys.readouterr().out.count("missed") == code
    monkeypatch.setattr("sys.argv", ["accuracy", "--seeds", "2", "--json"])
    assert accuracy.main() == 1
    found = json.loads(capsys.readouterr().out)
    assert {name: each["kept"] for name, each in found.items()} == {"near": True, "far": False}
    assert found["near"]["alone"] == pytest.approx(0.6)
    assert found["near"]["best alone"] == 0.7


def test_swarm_only_run_skips_the_bound_relative_to_centralized_training(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(accuracy, "TASKS", {"far": fake_task(0.889)})
    monkeypatch.setattr("sys.argv", ["accuracy", "--seeds", "2", "--swarm", "--beside", "none"])
    assert accuracy.main() == 0
    assert capsys.readouterr().out.splitlines()[1].split() == ["far", "AUC", "0.889"]


@pytest.mark.parametrize(("loss", "code"), [(0.019, 0), (0.021, 1)])
def test_sparse_updates_are_compared_with_float32(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], loss: float, code: int
) -> None:
    monkeypatch.setattr(accuracy, "TASKS", {"task": fake_task(0.9, loss)})
    monkeypatch.setattr("sys.argv", ["accuracy", "--seeds", "2", "--swarm"])
    assert accuracy.main() == code
    assert capsys.readouterr().out.splitlines()[-1].split()[:5] == [
        "with",
        "wire=topk",
        "AUC",
        f"{0.9 - loss:.3f}",
        "0.880",
    ]


def test_task_bound_is_optional() -> None:
    assert Task(accuracy.digits).bound(CENTRAL) is None
    assert Task(accuracy.digits, min_score=0.95).bound(CENTRAL) == 0.95


def test_methods_are_compared_on_the_same_task() -> None:
    found = methods.measure(methods.TASKS["heart"], methods.Variant("fedavg"), seed=0)
    assert found["all"] == pytest.approx(heart.train(0, method="fedavg", validate=False, compare=False).metric)


def test_held_out_samples_are_weighted_by_the_members_label_distribution() -> None:
    held = torch.tensor([0, 0, 0, 1, 2])
    split = methods.Split((held, held), (held, held), equal())
    assert split.sample_weights("0", torch.tensor([0, 0, 0, 1, 1, 1])).tolist() == [1, 1, 1, 3, 0]


def test_method_comparison_reuses_saved_runs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(methods, "TASKS", {"short": replace(methods.TASKS["breast cancer"], rounds=5, interval=1)})
    monkeypatch.setattr("sys.argv", ["methods", "--seeds", "1", "--keep", str(tmp_path / "runs.json")])
    methods.main()
    first = capsys.readouterr()
    assert len(re.findall(r"^\| .* \| [01]?\.\d{3}", first.out, re.MULTILINE)) == 10
    methods.main()
    assert tuple(capsys.readouterr()) == (first.out, "")
