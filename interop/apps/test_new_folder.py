"""The project folders that `swarmp2p new` creates work without changes."""

import json
import re
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import nibabel
import numpy as np
import pytest

from interop.apps.predict_support import made
from interop.support.cli_runner import Site, edit, tickets_of
from swarmp2p import ConfigError
from swarmp2p.cli.local import REQUIRED_MODULE_BY_FRAMEWORK
from swarmp2p.common.ports import free_ports
from swarmp2p.common.state_files import read_saved_command_state
from swarmp2p.ml.merge.method_tensors import AUTO_TENSORS
from swarmp2p.ml.merge.tensors import read_weights
from swarmp2p.programs.project_dir import BASELINE_METRICS_FILE
from tests.long_runs import long_cases


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as opened:
        yield opened


def read_baseline_metrics(site: Site) -> dict[str, float]:
    return read_saved_command_state(site.folder / "me" / BASELINE_METRICS_FILE)["metrics"]


@pytest.mark.parametrize(
    "framework", ["numpy", *long_cases(name for name in REQUIRED_MODULE_BY_FRAMEWORK if name not in ("numpy", "monai"))]
)
def test_template_runs_directly_alone_in_simulation_and_in_a_swarm(
    framework: str, stack: ExitStack, tmp_path: Path
) -> None:
    founder, partner = Site(stack, made(tmp_path / 'a "Herz"', framework)), Site(stack, tmp_path / "partner")
    edit(founder.folder / "draft.toml", "max_rounds = 20", "max_rounds = 4")
    ways = re.findall(r"^(\w.*?) +#", (founder.folder / "README.md").read_text(), re.MULTILINE)
    assert ways == [
        "python program/train.py",
        "swarmp2p run --local-only",
        "swarmp2p simulate",
        "swarmp2p open south north",
    ]

    for said in (founder("python", "program/train.py"), founder("run", "--local-only")):
        assert re.search(r"Trained a baseline model on local data only.* loss is \d", said), said
    assert read_baseline_metrics(founder)["accuracy"] > 0.8
    simulated = json.loads(founder("simulate", "--members", "2", "--json"))["rounds"]
    assert [each["included"] for each in simulated] == [2, 2, 2, 2]
    assert next(iter(simulated[-1]["metrics"])) == "loss"
    assert simulated[-1]["metrics"]["accuracy"] > 0.8
    assert simulated[-1]["metrics"]["AUC"] > 0.8

    opened = founder.start("open", "sued", "--listen", f"127.0.0.1:{free_ports(1)[0]}")
    partner("accept", *tickets_of(opened, "sued"), "--yes")
    partner.cd("a-herz")
    said = partner("run")
    assert said.count("included 2") == 4
    assert float(re.findall(r"its AUC is ([\d.]*\d) and its loss is \d", said)[0]) > 0.8, said
    opened.until(r"Saved the best model to best_model\.safetensors.*when training on your data alone")
    results = next(model for model in json.loads(founder("sites", "--json"))["models"] if model["best"])
    assert min(row["metrics"]["accuracy"]["value"] for row in results["sites"]) > 0.8
    best = [site.folder / "best_model.safetensors" for site in (founder, partner)]
    assert best[0].read_bytes() == best[1].read_bytes()
    assert (
        read_weights(best[0]).keys() == read_weights(founder.folder / "first_model.safetensors").keys() - AUTO_TENSORS
    )
    assert "Traceback" not in said + opened.interrupt()
    if framework != "sklearn":
        predicted = re.findall(r"^(\d) \[", founder("python", "predict.py"), re.MULTILINE)
        assert predicted == ["0", "1", "2"][: 2 if framework == "transformers" else 3]
        assert "predict.py" in founder("predict", "README.md", "--out", "-", code=1)


@pytest.mark.long
def test_the_monai_template_runs_unchanged_and_checks_real_data(stack: ExitStack, tmp_path: Path) -> None:
    """interop/acceptance/deploy/accept_models.py trains it with partners, and segments a new volume."""
    site = Site(stack, made(tmp_path / "lesions", "monai"))
    edit(site.folder / "draft.toml", "max_rounds = 20", "max_rounds = 2")
    for said in (site("python", "program/train.py"), site("run", "--local-only")):
        assert re.search(r"Trained a baseline model.* Dice loss is \d", said), said
    assert read_baseline_metrics(site)["Dice"] > 0.8

    for name, value in (("imagesTr/a", 0), ("imagesTr/b", 0), ("labelsTr/a", 1), ("labelsTr/b", 255)):
        (path := site.folder / f"data/{name}.nii.gz").parent.mkdir(exist_ok=True)
        nibabel.save(nibabel.Nifti1Image(np.full((4, 4, 4), value, np.uint8), np.eye(4)), path)
    assert "Set SYNTHETIC = False" in site("run", "--local-only", code=1)
    edit(site.folder / "program/train.py", "SYNTHETIC = True", "SYNTHETIC = False")
    assert "data/labelsTr/b.nii.gz has values other than 0 to 1" in site("run", "--local-only", code=1)


AS_LEARNER = {
    "numpy": """
from swarmp2p.adapters.numpy import NumpyLearner
DATA = x, y
def make(x, y):
    def step(weights):
        batch = np.random.choice(np.arange(40, len(y)), 25)
        powers = np.exp(x[batch] @ weights["weight"] + weights["bias"])
        error = powers / powers.sum(axis=1, keepdims=True) - np.eye(3)[y[batch]]
        weights["weight"] -= 0.5 * x[batch].T @ error / len(batch)
        weights["bias"] -= 0.5 * error.mean(axis=0)
    return NumpyLearner({"weight": np.zeros((8, 3)), "bias": np.zeros(3)}, step, weight=len(y) - 40)
""",
    "torch": """
from swarmp2p.adapters.torch_learner import TorchLearner
DATA = x, y
def make(x, y):
    loader = DataLoader(TensorDataset(x[40:], y[40:]), batch_size=25, shuffle=True)
    model = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.ReLU(), torch.nn.Linear(16, 3))
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    def step(inputs, targets):
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(inputs), targets).backward()
        optimizer.step()
    return TorchLearner(model, loader, step)
""",
    "sklearn": """
patients = read_table("program/made_up.csv", "program/data.toml")
DATA = patients.drop(columns="sick"), patients["sick"]
def make(x, y):
    x, _, y, _ = train_test_split(x, y, random_state=0)
    numbers = make_pipeline(SimpleImputer(), StandardScaler()), make_column_selector(dtype_include="number")
    words = OneHotEncoder(handle_unknown="ignore"), make_column_selector(dtype_include="category")
    classifier = SGDClassifier(loss="log_loss", alpha=0.01, learning_rate="constant", eta0=0.01)
    model = make_pipeline(make_column_transformer(numbers, words), classifier)
    return SklearnLearner(model, x, y)
""",
}
"""Code that turns a template's imports and data into a module for `simulate MODULE:LEARNER`."""
ROUNDED_WEIGHT = """
def rounded(x, y):
    learner = make(x, y)
    weight = int(float(f"{learner.weight:.2g}"))
    learner.__class__ = type("Rounded", (type(learner),), {"weight": property(lambda _: weight)})
    return learner
"""
"""A script's aggregation weight has two significant digits, in a simulation as in a swarm."""


@pytest.mark.parametrize("framework", ["numpy", *long_cases(["torch", "sklearn"])])
def test_script_and_learner_simulations_produce_identical_models(
    framework: str, stack: ExitStack, tmp_path: Path
) -> None:
    site = Site(stack, made(tmp_path / "heart", framework))
    beginning = re.split(
        r"^(?:test_rows, train_rows|patients) =", (site.folder / "program/train.py").read_text(), flags=re.MULTILINE
    )[0]
    (site.folder / "learners.py").write_text(beginning + AS_LEARNER[framework] + ROUNDED_WEIGHT)
    same = "--members", "3", "--rounds", "3", "--partition", "by_label;alpha=2", "--seed", "5", "--json"
    as_project = "--rule", "weighted_mean;codec=masked"  # A project of three sites is masked by default.
    both = site("simulate", *same), site("simulate", "learners:rounded", "--data", "learners:DATA", *as_project, *same)
    programs, learners = ([each["merged"] for each in json.loads(said[said.index("{") :])["rounds"]] for said in both)
    assert programs == learners
    assert len({*programs}) == 3


def test_custom_data_needs_a_purpose_and_matching_units_before_approval(stack: ExitStack, tmp_path: Path) -> None:
    rows = [f"{150 + 5 * (at % 30)},{'yes' if at % 30 > 14 else 'no'}" for at in range(120)]
    (tmp_path / "mine.csv").write_text("\n".join(["chol,ill", *rows]))
    founder = Site(stack, made(tmp_path / "heart", "sklearn", "--data", tmp_path / "mine.csv"))
    assert "`purpose` in draft.toml is still the placeholder text" in founder("open", "sued", code=1)
    edit(founder.folder / "draft.toml", "Say here what the members train together", "Who is ill")
    edit(founder.folder / "program/data.toml", 'unit = ""', 'unit = "mg/dl", constraints = { minimum = 50 }')
    opened, partner = (
        founder.start("open", "sued", "--listen", f"127.0.0.1:{free_ports(1)[0]}"),
        Site(stack, tmp_path / "p"),
    )
    assert "Expected one data table in data/, but found none" in partner(
        "accept", *tickets_of(opened, "sued"), "--yes", code=1
    )
    assert "150" not in "".join(path.read_text() for path in (partner.cd("heart") / "program").iterdir())
    in_mmol = [f"{int(row.partition(',')[0]) / 38.67:.2f},{row.partition(',')[2]}" for row in rows]
    (partner.folder / "data/ours.csv").write_text("\n".join(["chol,ill", *in_mmol]))
    assert re.search(
        r"data/ours.csv, row 2, chol: 3.88 is outside the allowed range.*\n.*chol.factor",
        partner("accept", "--yes", code=1),
    )
    assert "has approved" not in opened.said
    (partner.folder / "data/own.toml").write_text("chol.factor = 38.67")
    assert "You are now a member" in partner("accept", "--yes")


def test_the_two_members_script_runs(stack: ExitStack, tmp_path: Path) -> None:
    said = Site(stack, made(tmp_path / "heart", "numpy"))("python", "two_members.py")
    assert re.search(r"^ *5 .*\d\.\d", said, re.MULTILINE), said


def test_new_refuses_to_overwrite_an_existing_project(tmp_path: Path) -> None:
    folder = made(tmp_path / "heart", "sklearn")
    before = {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}
    assert folder / "me" / "key" in before
    with pytest.raises(ConfigError, match="heart is not empty"):
        made(folder, "torch")
    assert before == {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}
    (tmp_path / "empty").mkdir()
    made(tmp_path / "empty", "sklearn")


def test_missing_package_is_reported_before_the_folder_is_created(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(REQUIRED_MODULE_BY_FRAMEWORK, "sklearn", "no_such_module")
    with pytest.raises(ConfigError, match=r"Required packages are not installed: no_such_module.*swarmp2p\[sklearn\]"):
        made(tmp_path / "heart", "sklearn")
    assert not (tmp_path / "heart").exists()
