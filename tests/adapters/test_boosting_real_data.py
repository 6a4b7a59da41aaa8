"""The default model for tables with mistyped cells, gaps and repeated patients, and once it is saved."""

import runpy
import tomllib
from itertools import product
from unittest.mock import patch

import numpy as np
import pandas as pd
import pytest
from sklearn.tree import DecisionTreeRegressor

import swarmp2p
from swarmp2p import ConfigError, SchemaMismatch, load_model, load_weights, swarm_scaler
from swarmp2p.adapters.boosted_model import BoostedModel
from swarmp2p.adapters.boosting import BoostingLearner
from swarmp2p.cli import simulation
from swarmp2p.cli.local import new_command
from swarmp2p.common.file_names import BEST_MODEL_FILE
from swarmp2p.core.errors import MalformedModel
from swarmp2p.dataplane.content.unixfs import hash_file
from swarmp2p.ml.boosting import linear, scaling, schedule
from swarmp2p.ml.boosting.bins import MISSING_BIN
from swarmp2p.ml.boosting.masked_schedule import Check
from swarmp2p.ml.boosting.model import Stage, read_stage
from swarmp2p.ml.boosting.trees import TreeFormat
from swarmp2p.ml.merge.registry import rule_from_draft
from swarmp2p.ml.merge.tensors import write_weights
from swarmp2p.peer.files.saved_models import SavedModels
from swarmp2p.project.default_script import is_default_script
from tests.adapters.test_boosting import describe, make_sites, merge_round, patients, train
from tests.reporting.told_swarm import SWARM, report_of

MASKED = "weighted_mean;wire=masked"


def finish(sites, model=None):
    """Train in memory, and leave the final model in every learner."""
    model = sites[0].get_weights() if model is None else model
    for _ in range(schedule.MAX_ROUNDS):
        if read_stage(model := merge_round(sites, model)) is Stage.FINISHED:
            break
    for site in sites:
        site.set_weights(model)
    return sites[0]


def divide(x, y, **options):
    return [BoostingLearner(x[site::3], y[site::3], **{"max_trees": 60, **options}) for site in range(3)]


@pytest.mark.parametrize("wrong", [735, -7.35])
def test_one_cell_moves_neither_the_scale_nor_the_trees(wrong, caplog):
    rng = np.random.default_rng(0)
    x = pd.DataFrame({"ph": rng.normal(7.4, 0.07, 3000), "age": rng.normal(60, 10, 3000)})
    y = ((x.ph - 7.4).abs() + rng.normal(0, 0.01, 3000) > 0.056).astype("category")
    x.loc[2, "ph"] = wrong
    model = finish(divide(x[:1500], y[:1500]))
    assert model.scaling_.deviation.ph == pytest.approx(0.07, rel=0.05)
    assert (model.predict(x[1500:]) == y[1500:]).mean() > 0.9
    assert caplog.text.count(f"'ph' has a value far from this site's others: {wrong}") == 1


def test_a_mistyped_outcome_is_bounded_but_real_costs_keep_their_mean():
    rng = np.random.default_rng(0)
    x = rng.normal(size=(3000, 1))
    y = 100 + 10 * x[:, 0] + rng.normal(size=3000)
    y[5] *= 1000
    assert finish(divide(x, y, max_trees=0)).coefficients_[0].tolist() == pytest.approx([100, 10], abs=0.2)
    costs = rng.lognormal(8, 1, 3000) * (rng.random(3000) < 0.1)
    assert finish(divide(x, costs, max_trees=0)).predict(x).mean() == pytest.approx(costs.mean(), rel=0.03)


def test_no_value_of_a_few_patients_is_sent_for_scaling():
    def send(value):
        x = pd.DataFrame({"rare": [value] * 3 + [np.nan] * 37, "dose": [value] * 3 + [0] * 37})
        site = BoostingLearner(x, np.arange(40) % 2, classes=[0, 1])
        model = site.get_weights()
        while read_stage(model := merge_round([site], model)) is Stage.SCALING:
            yield {name: array.tolist() for name, array in model.items() if "scaler" in name or "magnitudes" in name}

    assert [*send(17.0)] == [*send(4000.0)] != []


@pytest.mark.parametrize(("rule", "rows"), [*product(["weighted_mean", None], [8, 300]), (MASKED, 300)])
def test_scales_are_the_pooled_ones_in_any_unit(rule, rows):
    rng = np.random.default_rng(0)
    x = rng.uniform(-1, 1, (3 * rows, 7)) * [600, 5, 3e6, 1e-9, 0, 1, 1] + [3200, 2000, 1.7e9, 1e-7, 7.4, 0, 0]
    x[::3, 0] = np.nan  # The founder lacks a column.
    x[1::3, 5] *= 1000
    x[:, 6] = np.arange(len(x)) % 3
    sites = divide(x, np.arange(len(x)) % 2, classes=[0, 1], max_trees=0, send_small_groups=rows < 20)
    train(sites, rule=rule, rounds=scaling.MAX_ROUNDS + len(Check) + 1)
    varies = np.arange(7) != 4
    deviations = np.nanstd(x, axis=0)[varies]
    assert sites[0].scaling_.deviation[varies].tolist() == pytest.approx(deviations, rel=0.1 if rows < 20 else 1e-3)
    assert (np.abs(sites[0].scaling_["mean"] - np.nanmean(x, axis=0))[varies] < 0.05 * deviations).all()


def test_secure_aggregation_clips_no_scaler():
    class Scaled:
        weight = 100

        def __init__(self, x):
            self.scaler = swarm_scaler(x)
            self.get_weights = self.scaler.get_weights
            self.set_weights = self.scaler.set_weights
            self.train = lambda interval: self.scaler.used()
            self.evaluate = lambda: None

    x = np.random.default_rng(0).normal([30, 3200], [6, 600], (100, 2))
    sites = [Scaled(x + np.multiply(shift, [6, 600])) for shift in (0, 5, -3)]
    train(sites, rule=MASKED, rounds=1)
    assert sites[0].scaler.scale_ == pytest.approx(
        np.hypot(x.std(axis=0), np.std([0, 5, -3]) * np.array([6, 600])), 1e-3
    )
    sites = [Scaled(x * [1, np.nan]), Scaled(x), Scaled(x)]
    train(sites, rule=MASKED, rounds=1)
    assert sites[0].scaler.mean_[1] == pytest.approx(x[:, 1].mean(), 1e-3)
    with pytest.raises(ConfigError, match="column 1"):
        train([Scaled(x * [1, np.nan]), Scaled(x), Scaled(x)], rule=f"{MASKED};top=1", rounds=1)


def test_a_gap_is_a_predictor_of_the_linear_model():
    rng = np.random.default_rng(0)
    x = pd.DataFrame({"biopsy": np.where(rng.random(600) < 0.5, 1, np.nan), "age": rng.normal(size=600)})
    y = (x.biopsy.notna() ^ (rng.random(600) < 0.1)).astype("category")
    model = finish(divide(x, y, max_trees=0))
    assert (model.predict(x) == y).mean() > 0.85
    assert [*model.coefficients_.index] == ["intercept", "biopsy", "age", "biopsy is missing"]


def test_trees_split_a_flag_that_scikit_learn_before_1_8_takes_for_constant(monkeypatch):
    def fit_as_before(self, x, *arguments, fit=DecisionTreeRegressor.fit, **options):
        return fit(self, np.where(np.nanmin(x, axis=0) == np.nanmax(x, axis=0), 0, x), *arguments, **options)

    monkeypatch.setattr(DecisionTreeRegressor, "fit", fit_as_before)
    is_blank = np.arange(100)[:, None] % 2
    bins = np.where(is_blank, MISSING_BIN, 7).astype(np.uint8)
    shape = TreeFormat(2, 1, 1)
    tree = shape.grow(bins, is_blank - 0.5, np.ones((100, 1)), np.arange(100), 10, np.random.default_rng(0))
    assert (np.sign(shape.predict(tree[None], bins)) == 2 * is_blank - 1).all()


def test_a_leaf_has_ten_patients_however_many_rows_they_have():
    rng = np.random.default_rng(0)
    owners = np.repeat(np.arange(80), [60] * 3 + [2] * 77)
    bins = rng.integers(200, size=(80, 3), dtype=np.uint8)[owners]
    shape = TreeFormat(6, 3, 1)
    tree = shape.grow(bins, rng.normal(size=(80, 1))[owners], np.ones((len(bins), 1)), owners, 10, rng)
    sizes = pd.Series(owners).groupby(shape.find_leaves(tree, bins)).nunique()
    assert len(sizes) > 1
    assert sizes.min() >= 10


def make_project(folder, table):
    table.to_csv(folder / "patients.csv", index=False)
    new_command.main([str(folder / "study"), "--data", str(folder / "patients.csv")], standalone_mode=False)
    return folder / "study"


def run_script(project):
    """Return the variables of the unedited script, without training."""

    def read_table(**options):
        return read(project / "data/patients.csv", project / "program/data.toml", **options)

    read = swarmp2p.read_table
    with patch.multiple(swarmp2p, read_table=read_table, run_learner=lambda learner: None):
        return runpy.run_path(str(project / "program/train.py"))


@pytest.mark.parametrize("seed", range(2))
def test_a_coin_toss_stays_at_chance_with_repeated_patients_and_a_growing_table(tmp_path, seed):
    rng = np.random.default_rng(seed)
    people = pd.DataFrame(rng.normal(80, 10, (660, 3)).round(1), columns=["age", "height", "weight"])
    people = people.assign(patient_id=range(1000, 1660), died=rng.choice(["no", "yes"], 660))
    visits = people.loc[people.index.repeat(6)]
    script = run_script(project := make_project(tmp_path, visits[:3600]))
    weights = finish([script["model"]]).get_weights()
    for rows in (visits[:3600], visits[:3660], visits[60:].sample(frac=1, random_state=seed)):
        rows.to_csv(tmp_path / "patients.csv", index=False)
        later = run_script(project)
        later["model"].set_weights(weights)
        assert later["evaluate"]()["AUC"] == pytest.approx(0.5, abs=0.1)
        assert later["x_test"].index.is_unique
        assert not {*later["x_test"].index} & {*script["x"].index}


def test_new_rows_do_not_turn_memorized_rows_into_test_rows(tmp_path):
    rng = np.random.default_rng(0)
    rows = pd.DataFrame(rng.normal(8, 1, (410, 150)).round(2)).add_prefix("marker_")
    rows["died"] = rng.choice(["no", "yes"], 410)
    script = run_script(project := make_project(tmp_path, rows[:400]))
    model = finish([script["model"]])
    assert (model.predict(script["x"]) == script["y"]).mean() > 0.85
    rows.to_csv(tmp_path / "patients.csv", index=False)
    later = run_script(project)
    later["model"].set_weights(model.get_weights())
    assert later["evaluate"]()["AUC"] == pytest.approx(script["evaluate"]()["AUC"], abs=0.03)


@pytest.fixture(scope="module")
def trained():
    return finish(make_sites(max_trees=9))


def reorder(x):
    return x[x.columns[::-1]].assign(ward=x.ward.cat.reorder_categories([*"dcba"]), remark="ignored")


def test_a_saved_model_predicts_by_name_without_training_rows(trained, tmp_path):
    write_weights(trained.get_weights(), file := tmp_path / "model.safetensors")
    digest = hash_file(file).digest
    SavedModels(tmp_path, bytes(20), rule_from_draft("weighted_mean"), keeps_fallback=False).save("best", digest, file)
    x, y = patients(seed=1)
    assert trained.n_trees_
    for model in (BoostedModel.load(file), BoostingLearner.load(tmp_path)):
        np.testing.assert_array_equal(model.predict_proba(reorder(x)), trained.predict_proba(x))
        assert model.predict(x.astype({"ward": str})).tolist() == trained.predict(x).tolist()
        for rows, named in ((x.drop(columns="dose"), "dose"), (x.assign(ward="e"), "'e'"), (x[[*x, "dose"]], "dose")):
            with pytest.raises(ConfigError, match=named):
                model.predict(rows)
    version_1 = load_weights(tmp_path)
    del version_1["version"]
    with pytest.raises(SchemaMismatch, match="order"):
        BoostingLearner(x[x.columns[::-1]], y, max_trees=9).set_weights(version_1)


def test_a_learner_refuses_plain_arrays_for_another_order(trained):
    x, y = patients()
    for rows, labels in ((x[x.columns[::-1]], y), (reorder(x)[[*x]], y), (x, y.cat.reorder_categories([1, 0]))):
        with pytest.raises(SchemaMismatch, match="another position"):
            BoostingLearner(rows, labels, max_trees=9).set_weights(dict(trained.get_weights()))


def test_an_array_must_have_the_models_number_of_columns():
    x = np.random.default_rng(0).normal(size=(100, 3))
    with pytest.raises(ConfigError, match="4 columns"):
        BoostingLearner(x, x[:, 0], max_trees=0).predict(np.column_stack([np.arange(100), x]))


@pytest.mark.parametrize(
    ("change", "error"),
    [({"version": np.array([5.0])}, SchemaMismatch), ({"trees.nodes": np.zeros(3, np.int32)}, MalformedModel)],
)
def test_a_later_or_damaged_file_is_refused(trained, tmp_path, change, error):
    weights = trained.get_weights()
    write_weights(weights.with_weights(weights | change), tmp_path / "model.safetensors")
    with pytest.raises(error):
        BoostedModel.load(tmp_path / "model.safetensors")


def test_predict_needs_no_table_unless_the_script_changes_the_columns(tmp_path):
    x, y = patients()
    project = make_project(tmp_path, x.assign(died=y.map({0: "no", 1: "yes"})))
    script = run_script(project)
    write_weights(finish([script["model"]]).get_weights(), project / BEST_MODEL_FILE)
    script["x_test"].to_csv(tmp_path / "new.csv", index=False)
    (tmp_path / "patients.csv").unlink()
    predicted = load_model(project).predict(tmp_path / "new.csv")
    assert [*predicted.probability_yes] == pytest.approx(script["model"].predict_proba(script["x_test"])[:, 1])
    assert {*predicted.warning} == {""}
    text = (project / "program/train.py").read_text()
    assert is_default_script(
        text.replace("    max_trees=1000,", "    max_depth=3,  # Less.\n    max_trees=0,").encode()
    )
    assert not is_default_script(text.replace("x_test =", "x['dose'] /= 10\nx_test =").encode())


@pytest.mark.parametrize("failure", ["did not converge", "predicts the same", "before the end of training"])
def test_a_failed_fit_is_marked_in_the_model_the_report_and_the_predictions(failure, tmp_path, monkeypatch, caplog):
    x, y = patients()
    project = make_project(tmp_path, x.assign(died=y.map({0: "no", 1: "yes"})))
    script = run_script(project)
    site = BoostingLearner(script["x"], script["y"], max_trees=0, l2=1e9 if "same" in failure else 1)
    if "converge" in failure:
        monkeypatch.setattr(linear, "MAX_STEPS", 3)
    train([site], rounds=6 if "before" in failure else 40)
    page = report_of(SWARM.board(), model=describe(site, tmp_path))["report.html"]
    assert failure in page.partition("</header>")[0]
    caplog.clear()
    assert [failure in text for text in BoostedModel.load(tmp_path / "model.safetensors").failures_] == [True]
    assert failure in caplog.text
    predicted = load_model(project, tmp_path / "model.safetensors").predict(tmp_path / "patients.csv")
    assert predicted.warning.str.contains(failure).all()


@pytest.mark.parametrize("are_codes", [False, True])
def test_the_drafted_metric_is_reported_whatever_type_the_label_gets(tmp_path, are_codes, capsys):
    x, _ = patients()
    project = make_project(tmp_path, x.assign(diagnosis=np.arange(len(x)) % 12 + 1))
    assert "codes for classes" in " ".join("".join(capsys.readouterr()).split())
    if are_codes:
        dictionary = project / "program/data.toml"
        codes = f'"diagnosis", type = "string", categories = {[*map(str, range(1, 13))]}'
        dictionary.write_text(dictionary.read_text().replace('"diagnosis", unit = ""', codes))
    script = run_script(project)
    finish([script["model"]])
    assert bool(script["model"].classes_) == are_codes
    assert tomllib.loads((project / "draft.toml").read_text())["metric"]["name"] in script["evaluate"]()


@pytest.mark.parametrize(("setting", "given", "members"), [("", None, 3), ("", 5, 5), ("min_updates = 6", None, 10)])
def test_a_table_is_simulated_with_three_masked_sites_by_default(tmp_path, monkeypatch, setting, given, members):
    x, y = patients()
    monkeypatch.chdir(project := make_project(tmp_path, x.assign(died=y)))
    with (project / "draft.toml").open("a") as draft:
        draft.write(setting)
    settings = {"members": given, "partition": None}
    simulation._prepare_script_simulation(settings, True, 1)
    assert settings["members"] == members
    assert "masked" in settings["draft"].value("rule")
