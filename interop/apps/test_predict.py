"""`new --data` gives a folder that trains on its table, and `predict` applies the model to new rows."""

import json
import re
import tomllib
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from click.testing import CliRunner
from safetensors.numpy import load_file, save_file

from interop.apps.predict_support import BY_HOSPITAL, made, patients
from interop.support.cli_runner import Site, edit, maximize_accuracy
from swarmp2p import ConfigError, SchemaMismatch, SwarmError, load_model
from swarmp2p.cli.local import REQUIRED_MODULE_BY_FRAMEWORK, TABULAR_DATA_FRAMEWORKS
from swarmp2p.cli.predict import predict_command
from swarmp2p.common.file_names import ACCEPTED_MEMBERSHIP_OFFER_FILE
from swarmp2p.common.state_files import save_command_state
from tests.long_runs import long_cases

RELEASED_TEMPLATE = Path(__file__).parents[2] / "tests/released/template_sklearn_232e26ef.txt"


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as opened:
        yield opened


def study(stack: ExitStack, tmp_path: Path, framework: str, task: str) -> Site:
    patients(task).to_csv(tmp_path / "patients.csv", index=False)
    patients(task, 200, seed=1).drop(columns="outcome").to_csv(tmp_path / "new.csv", index=False)
    return Site(stack, made(tmp_path / "study", framework, "--data", tmp_path / "patients.csv"))


def rounds_of(output: str) -> list[dict]:
    return json.JSONDecoder().raw_decode(output[output.index("{\n") :])[0]["rounds"]


CASES = [f"{name}-{task}" for name in TABULAR_DATA_FRAMEWORKS for task in ("binary", "multiclass", "regression")]


@pytest.mark.long
@pytest.mark.parametrize("case", CASES)
def test_a_new_folder_learns_its_table(case: str, stack: ExitStack, tmp_path: Path) -> None:
    framework, task = case.split("-")
    site, truth = study(stack, tmp_path, framework, task), patients(task, 200, seed=1).outcome
    metric = tomllib.loads((site.folder / "draft.toml").read_text())["metric"]
    assert (metric["name"], metric["direction"]) == ("loss", "minimize")
    assert "hospital" not in (site.folder / "program/data.toml").read_text()
    last = rounds_of(site("simulate", *BY_HOSPITAL, "--json", "--export", "best_model.safetensors"))[-1]
    assert (last["included"], next(iter(last["metrics"]))) == (3, metric["name"])
    predicted = load_model(site.folder).predict(tmp_path / "new.csv")
    if task == "regression":  # The noise alone gives 300, and the mean 1,150.
        assert [*predicted] == ["prediction", "warning"]
        assert max(last["metrics"]["RMSE"], np.sqrt(np.mean((predicted.prediction - truth) ** 2))) < 400
        return
    assert last["metrics"]["AUC"] > 0.9
    assert (predicted.prediction == truth).mean() > 0.8
    for name in {*truth}:
        assert predicted[f"probability_{name}"].mean() == pytest.approx((truth == name).mean(), abs=0.06)


@pytest.mark.parametrize("framework", sorted(REQUIRED_MODULE_BY_FRAMEWORK.keys() - TABULAR_DATA_FRAMEWORKS))
def test_other_templates_refuse_a_table(framework: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"does not support --data.*sklearn or numpy or torch"):
        made(tmp_path / "study", framework, "--data", tmp_path / "patients.csv")
    assert not (tmp_path / "study").exists()


def test_the_label_can_be_chosen_and_needs_predictors(tmp_path: Path) -> None:
    patients("binary").to_csv(path := tmp_path / "patients.csv", index=False)
    folder = made(tmp_path / "age", "numpy", "--data", path, "--label", "age")
    assert 'patients.pop("age")' in (folder / "program/train.py").read_text()
    patients("binary")[["hospital", "outcome"]].to_csv(path, index=False)
    with pytest.raises(ConfigError, match="no usable columns from which to predict"):
        made(tmp_path / "study", "numpy", "--data", path)
    patients("binary").assign(outcome=2).to_csv(path, index=False)
    with pytest.raises(ConfigError, match="only one class"):
        made(tmp_path / "study", "numpy", "--data", path)


@pytest.mark.long
def test_standard_models_get_the_rows_of_the_swarm(stack: ExitStack, tmp_path: Path) -> None:
    said = study(stack, tmp_path, "sklearn", "binary")("simulate", *BY_HOSPITAL, "--compare")
    losses = dict(re.findall(r"(?m)^ *(\w[\w ,]*?) +(0\.\d+)", said.partition("Standard models")[2]))
    assert float(losses["swarm"]) == pytest.approx(float(losses["logistic regression, pooled"]), abs=0.001), said
    assert "gradient boosting, largest site" in losses
    assert float(re.findall(r"at home +(\S+)", said)[0]) < 0.4
    assert "The script may use others" not in said


def test_the_released_sklearn_template_predicts(stack: ExitStack, tmp_path: Path) -> None:
    site = Site(stack, made(tmp_path / "heart", "sklearn"))
    (site.folder / "program/train.py").write_text(RELEASED_TEMPLATE.read_text())
    maximize_accuracy(site.folder)
    site("simulate", "--members", "1", "--rounds", "2", "--export", "best_model.safetensors")
    (site.folder / "data/own.toml").write_text('pressure = { column = "kPa", factor = 7.5 }')
    (tmp_path / "new.csv").write_text("ward,kPa,age,smokes,id\nsurgery,20,71,yes,3\n,,,,1\ngeneral,,4,no,2\n")
    (site.folder / "results/kept").write_text("unchanged")
    said = site("predict", tmp_path / "new.csv", "--out", "out.csv")
    written = pd.read_csv(site.folder / "out.csv")

    # This repeats the template's preprocessing from the raw data, without the library.
    from sklearn.model_selection import train_test_split

    train = train_test_split(pd.read_csv(site.folder / "program/made_up.csv"), random_state=0)[0]
    numbers = train.assign(smokes=train.smokes.map({"no": 0, "yes": 1}))[["age", "pressure", "smokes"]].to_numpy(float)
    scaled = (np.array([[71, 150, 1], [np.nan] * 3, [4, np.nan, 0]]) - np.nanmean(numbers, 0)) / np.nanstd(numbers, 0)
    x = np.hstack([np.nan_to_num(scaled), [[0, 0, 1], [0, 0, 0], [0, 1, 0]]])
    weights = load_file(site.folder / "best_model.safetensors")
    risks = 1 / (1 + np.exp(-x @ weights["coef_"][0] - weights["intercept_"]))
    assert [*written] == ["prediction", "probability_no", "probability_yes", "id", "warning"]
    assert [*written.id] == [3, 1, 2]
    assert [*written.warning.fillna("")] == [
        "",
        "all predictors are empty",
        "age is far below this site's training data",
    ]
    assert said.count("WARNING") == 1, said
    np.testing.assert_allclose(written.probability_yes, risks, rtol=1e-9)
    assert [*written.prediction] == ["yes" if risk > 0.5 else "no" for risk in risks]
    assert [path.name for path in (site.folder / "results").iterdir()] == ["kept"]
    loaded = load_model(site.folder).predict(tmp_path / "new.csv")
    assert loaded.to_csv(index=False) == (site.folder / "out.csv").read_text()


@pytest.mark.long
@pytest.mark.parametrize("change", ["x = x.assign(age=x.age / 10)", "y = y / 1000"])
def test_preprocessing_outside_the_pipeline_is_refused(change: str, stack: ExitStack, tmp_path: Path) -> None:
    site = study(stack, tmp_path, "sklearn", "regression")
    edit(site.folder / "program/train.py", "x_test =", f"{change}\nx_test =")
    site("simulate", "--members", "1", "--rounds", "1", "--export", "best_model.safetensors")
    assert "preprocesses the table in a way that swarmp2p cannot repeat" in site(
        "predict", tmp_path / "new.csv", "--out", "out.csv", code=1
    )
    assert not (site.folder / "out.csv").exists()


SCRIPT = """
import os
from pathlib import Path
import numpy as np, pandas as pd
from swarmp2p import read_table
from swarmp2p.adapters.numpy import SwarmCallback

read_table()
weights = {{"w": np.zeros(1)}}
Path("results/planted").touch()
with SwarmCallback(weights=weights, weight=1, classes=["=1+1", "b"], predict={}):
    raise SystemExit("A prediction must not train.")
"""


def with_function(stack: ExitStack, tmp_path: Path, function: str) -> Path:
    folder = study(stack, tmp_path, "numpy", "binary").folder
    (folder / "program/train.py").write_text(SCRIPT.format(function))
    save_file({"w": np.array([0.75])}, folder / "best_model.safetensors")
    return folder


def test_a_callback_predicts_in_the_sandbox(stack: ExitStack, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    function = "lambda rows: [[weights['w'][0], 0.25 + os.path.exists('me/key')]] * len(rows)"
    monkeypatch.chdir(folder := with_function(stack, tmp_path, function))
    (tmp_path / "new.csv").rename("data/new.csv")  # The script must not take it for a second training table.
    CliRunner().invoke(predict_command, ["data/new.csv", "--out", "out.csv"], catch_exceptions=False)
    assert (
        Path("out.csv").read_text()
        == "prediction,probability_=1+1,probability_b,warning\n"
        + "'=1+1,0.75,0.25,the model predicts the same for all of these rows\n" * 200
    )
    assert not any(folder.rglob("planted"))
    for out in ("../patients.csv", "best_model.safetensors", "data/out.csv"):
        with pytest.raises(ConfigError, match="Choose another"):
            CliRunner().invoke(predict_command, ["data/new.csv", "--out", out], catch_exceptions=False)


@pytest.mark.parametrize(
    "case",
    [
        "None: does not provide a prediction function",
        *long_cases(
            [
                "lambda rows: rows.age[1:]: returned an array of shape",
                "lambda rows: rows.pressure: predicted NaN or infinity",
                "lambda rows: rows[['age', 'age']]: class names returned with the predictions are invalid",
                "lambda rows: np.ones((len(rows), 2)): not probabilities",
            ]
        ),
    ],
)
def test_invalid_predictions_are_refused(case: str, stack: ExitStack, tmp_path: Path) -> None:
    function, _, message = case.rpartition(": ")
    with pytest.raises(SwarmError, match=message):
        load_model(with_function(stack, tmp_path, function)).predict(tmp_path / "new.csv")


def test_prediction_needs_a_matching_model_and_an_approved_script(stack: ExitStack, tmp_path: Path) -> None:
    folder = with_function(stack, tmp_path, "None")
    save_file({"other": np.zeros(1)}, other := tmp_path / "other.safetensors")
    with pytest.raises(SchemaMismatch):
        replace(load_model(folder), path=other).predict(tmp_path / "new.csv")
    with pytest.raises(ConfigError, match="Model file not found"):
        load_model(folder, tmp_path / "absent.safetensors")
    save_command_state(folder / "me" / ACCEPTED_MEMBERSHIP_OFFER_FILE, {"ticket": "unanswered"})
    with pytest.raises(ConfigError, match="has not approved"):
        load_model(folder, sandbox=False)


RESUMING = """
from pathlib import Path
import numpy as np
from swarmp2p import ClassificationResults
from swarmp2p.adapters.numpy import SwarmCallback

assert not any(Path("results").iterdir()), "This is another run's checkpoint."
cases = ClassificationResults([0, 0, 1, 1], [0.1, 0.2, 0.3, 0.9])
with SwarmCallback(weights={"w": np.zeros(1)}, weight=10, evaluate=lambda: cases) as callback:
    while not callback.stopped:
        Path("results/step").touch()
        callback.on_batch_end()
"""


def test_trials_report_the_agreed_metric_and_keep_their_checkpoints_apart(stack: ExitStack, tmp_path: Path) -> None:
    site = Site(stack, made(tmp_path / "heart", "numpy"))
    (site.folder / "program/train.py").write_text(RESUMING)
    edit(site.folder / "draft.toml", '"loss", direction = "minimize"', '"AUC", direction = "maximize"')
    edit(site.folder / "draft.toml", "max_rounds = 20", "max_rounds = 1")
    for name in ("alone", "0", "compared/all"):
        (site.folder / "simulated" / name).mkdir(parents=True)
        (site.folder / "simulated" / name / "step").touch()
    assert site("run", "--local-only").endswith("The model's AUC is 1.\n")
    simulated = site("simulate", "--members", "1", "--compare")
    assert re.search(r"round +AUC +lowest", simulated)
    assert re.search(r"swarm +1\.0000", simulated)
    assert (site.folder / "simulated/alone/step").exists()
    assert not any((site.folder / "results").iterdir())
    assert "Delete any checkpoints there" in site("python", "program/train.py")
