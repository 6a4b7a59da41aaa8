"""What the report says about a model: its kind, predictors, coefficients and this site's learning curve."""

import csv
import re
from dataclasses import replace
from importlib.resources import files

import numpy as np
import pytest

from swarmp2p import ClassificationResults
from swarmp2p.control.terms.program_bundle import TrainingScriptBundle
from swarmp2p.dataplane.content.unixfs import cid_text, hash_file
from swarmp2p.ml.merge.tensors import WeightsWithMetadata, write_weights
from swarmp2p.peer.evaluation.signed_results import EvaluationResult, ResultsTable, Statement
from swarmp2p.reporting.local_metrics import MAX_STORED_METRICS, read_local_metrics, save_local_metrics
from swarmp2p.reporting.model_description import ModelDescription
from swarmp2p.reporting.view_model import build_metric_curves
from tests.peer.evaluation.made_up import CID
from tests.reporting.told_swarm import ToldSwarm, report_of

SWARM = ToldSwarm(2, 4, stops=True, only_votes=True)
SCRIPT = (files("swarmp2p.project.templates") / "train_sklearn.py").read_bytes()
DICTIONARY = """label = "died"
fields = [
    { name = "age", unit = "years" },
    { name = "sex", type = "string", categories = ["F", "M"] },
    { name = "died", type = "string", categories = ["no", "yes"] },
]"""


def describe(folder, *, is_best=True, **terms):
    """Describe a model whose names are those that the scikit-learn template gives it."""
    (folder / "program").mkdir()
    (folder / "program/train.py").write_bytes(SCRIPT)
    (folder / "program/data.toml").write_text(DICTIONARY)
    weights = WeightsWithMetadata(
        {"coef_": np.array([[0.5, -0.25, 0.001]]), "intercept_": np.array([2.0])},
        columns=["pipeline__age", "onehotencoder__sex_F", "onehotencoder__sex_M"],
        classes=["no", "yes"],
    )
    size = write_weights(weights, model := folder / "best_model.safetensors").size
    manifest = replace(SWARM.manifest, program=TrainingScriptBundle.read(folder / "program").cid, size=size, **terms)
    return ModelDescription.read(manifest, folder, folder, [], hash_file(model).digest if is_best else bytes(32))


def texts(table):
    return [[text for text, _ in row] for row in table.rows]


def test_pipeline_inputs_are_described_as_in_the_dictionary(tmp_path):
    model = describe(tmp_path, public=True)
    assert [*model.headline().values()] == ["Logistic regression", "died (no and yes)", "age and sex"]
    assert texts(model.predictor_table()) == [["age", "number", "years", "–"], ["sex", "string", "–", "F and M"]]
    assert model.coefficient_table().head == ["term", "coefficient for “yes”"]
    assert dict(texts(model.coefficient_table())) == {
        "intercept": "2",
        "age": "0.5",
        "sex = F": "−0.25",
        "sex = M": "0.001",
    }


def test_coefficients_of_categories_are_withheld_by_default(tmp_path):
    assert [value for _, value in texts(describe(tmp_path).coefficient_table())] == ["2", "0.5", "withheld", "withheld"]


def test_full_equation_can_be_released_after_training(tmp_path):
    assert texts(replace(describe(tmp_path), shows_full_equation=True).coefficient_table())[2] == ["sex = F", "−0.25"]


@pytest.mark.parametrize("options", [{"public": False}, {"is_best": False}])
def test_private_or_outdated_model_has_no_coefficients(tmp_path, options):
    assert describe(tmp_path, **options).coefficient_table() is None


@pytest.mark.parametrize("line", [b"SGDClassifier()", b"Perceptron()", b"model.set_params(**run_config())", b"(" * 999])
def test_model_is_not_called_logistic_if_its_loss_is_uncertain(tmp_path, line):
    assert replace(describe(tmp_path), script=SCRIPT + line).headline()["Model"] == "Linear classifier"


def board_with_local_curve(events):
    """Return a member's state. It has shared results on 100 cases with `events` events, or no results for None."""
    board = SWARM.board()
    board.own, board.names = SWARM.own(0), {SWARM.address(0): "north", SWARM.address(1): "south"}
    board.own_metrics = {cid_text(SWARM.model(round_), SWARM.manifest.size): round_ / 10 for round_ in (1, 2, 4)}
    if events is not None:
        cases = ClassificationResults(np.arange(100) < events, np.linspace(0.9, 0.1, 100))
        result = EvaluationResult(model=[*board.own_metrics][-1], round=4, numbers=dict(cases), scores=cases.scores)
        board.statements = [Statement(CID, b"", SWARM.address(0), 1, ResultsTable(tells="table", results=(result,)))]
    return board


def test_dashboard_has_the_local_curve_if_members_only_vote():
    assert build_metric_curves(board_with_local_curve(None))["own"] == {
        "positions": [0, 1, 2],
        "rounds": [1, 2, 4],
        "training_rounds": [1, 2, 4],
        "values": [0.1, 0.2, 0.4],
    }


@pytest.mark.integration
def test_report_opens_with_performance_and_a_curve_and_ends_with_hashes():
    report = report_of(board_with_local_curve(40))
    assert [row[-2] for row in csv.reader(report["rounds.csv"].splitlines())][1:] == ["0.1", "0.2", "", "0.4"]
    assert "accuracy 0.90 [95% CI" in report["report.html"].partition("</header>")[0]
    assert "accuracy by round" in report["report.html"]
    assert not re.search(r"\bbaf[ky]|\b0x", report["report.html"].partition("<h2>Model lineage")[0])


@pytest.mark.integration
@pytest.mark.parametrize("events", [None, 3])
def test_report_omits_the_curve_of_a_site_that_shares_nothing_or_has_a_rare_class(events):
    report = report_of(board_with_local_curve(events))
    assert "north" not in report["rounds.csv"]
    assert "No learning curves" in report["report.html"]


@pytest.mark.integration
def test_curve_does_not_magnify_the_last_digit():
    board = board_with_local_curve(40)
    board.own_metrics = dict(zip(board.own_metrics, (0.634, 0.636, 0.634), strict=True))
    curve = report_of(board)["report.html"].partition("accuracy by round")[2].partition("</svg>")[0]
    assert re.search(r"(?s)> *0\.550?\b.*> *0\.700?\b", curve.replace("<!--", ">"))


def test_long_run_keeps_the_metrics_of_the_first_best_and_latest_models(tmp_path):
    kept = save_local_metrics(tmp_path, {str(index): 0.5 for index in range(MAX_STORED_METRICS + 2)}, "7")
    assert read_local_metrics(tmp_path) == kept
    assert {"0", "7", str(MAX_STORED_METRICS + 1)} < kept.keys()
    assert len(kept) < MAX_STORED_METRICS
