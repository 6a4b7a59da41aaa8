"""Without masks, the default model leaves out what is too small at a site, and says so."""

import re
from dataclasses import replace
from unittest.mock import Mock

import numpy as np
import pandas as pd
import pytest

from interop.support.cli_runner import run_in_process
from swarmp2p import ConfigError, swarm_scaler
from swarmp2p.adapters import script_host
from swarmp2p.adapters.boosting import BoostingLearner
from swarmp2p.adapters.boosting_rows import SiteRows
from swarmp2p.control.terms.program_bundle import TrainingScriptBundle
from swarmp2p.ml.boosting import linear
from swarmp2p.ml.boosting.model import Stage, read_stage
from swarmp2p.ml.boosting.omissions import must_stay_private
from swarmp2p.ml.disclosure.sums import UncheckedArrayError
from swarmp2p.programs.project_dir import ProjectDir
from swarmp2p.project.reviews import training_data
from swarmp2p.project.reviews.training_data import describe_small_training_groups, small_training_groups_section
from swarmp2p.sandbox.dry_run import load_project_swarm_settings
from swarmp2p.sandbox.script_api import TrainingScriptContext
from tests.adapters.test_boosting import merge_round, train


def simulate_site(rows=200, seed=0):
    rng = np.random.default_rng(seed)
    x = pd.DataFrame({"age": rng.normal(60, 10, rows).round(), "crp": rng.lognormal(2, 1, rows)})
    x["crp"] = x.crp.mask(x.index % 7 == 6)
    x["smoker"] = rng.integers(2, size=rows) * 1.0
    x["dose"] = 0.0
    x["ward"] = pd.Categorical.from_codes(rng.integers(2, size=rows), ["a", "b", "c", "d"])
    return x, (rng.random(rows) < 1 / (1 + np.exp((60 - x.age) / 10))).to_numpy() * 1


def make_learner(x, y, **options):
    return BoostingLearner(x, y, **{"classes": [0, 1], "max_trees": 0, **options})


def send(learner, rounds=7):
    model = learner.get_weights()
    return [model := merge_round([learner], model) for _ in range(rounds)]


@pytest.mark.integration
@pytest.mark.parametrize("rows", [100, 3000])
def test_an_ordinary_table_loses_nothing(rows, caplog):
    site = simulate_site(rows)
    sent = [send(make_learner(*site, send_small_groups=consents)) for consents in (False, True)]
    for model in (*sent[0], *sent[1]):
        del model["sums.sites"], model["fit.sites"]  # The site's random fingerprint changes with its consent.
    np.testing.assert_equal(*sent)
    assert not caplog.records


@pytest.mark.integration
@pytest.mark.parametrize(
    ("column", "values"), [("ward", ["c", "d"]), ("ward", ["c", None]), ("dose", [5, 80]), ("smoker", [2, np.nan])]
)
@pytest.mark.parametrize("rows_per_patient", [1, 5])
def test_nothing_depends_on_a_rare_value_without_consent(column, values, rows_per_patient, caplog):
    def send_with(value, **options):
        x, y = simulate_site(400)
        x["smoker"] = (x.index % 4 == 0) * 1.0
        x.loc[: 3 * rows_per_patient - 1, column] = value
        models = send(make_learner(x, y, patients=x.index // rows_per_patient, **options))
        for model in models:
            del model["sums.sites"], model["fit.sites"]  # The fingerprint is a hash of the table with a secret key.
        return models

    np.testing.assert_equal(*map(send_with, values))
    assert re.search(rf"(?s)A few patients.*'{column}.*send_small_groups=True", caplog.messages[0])
    with pytest.raises(AssertionError):
        np.testing.assert_equal(*(send_with(value, send_small_groups=True) for value in values))


def test_a_rare_one_of_several_classes_costs_only_its_patients(caplog):
    x, y = simulate_site()
    y[:4] = 2
    (learner := make_learner(x, y, classes=[0, 1, 2])).train(1)
    assert learner.weight == 196
    assert "outcome '2'" in caplog.text


@pytest.mark.integration
@pytest.mark.parametrize("small", [simulate_site(9, 2), (simulate_site(300, 2)[0], (np.arange(300) < 9) * 1)])
def test_a_small_site_only_evaluates_and_does_not_change_the_model(small):
    def fit(*more):
        sites = [make_learner(*site, stay_out=True) for site in more]
        sites += [make_learner(*simulate_site(seed=seed)) for seed in range(2)]
        train(sites, rule="weighted_mean")
        return sites[0]

    evaluating = fit(small)
    assert evaluating.only_evaluates
    assert ["only evaluated" in failure for failure in evaluating.failures_] == [True]
    pd.testing.assert_frame_equal(evaluating.coefficients_, fit().coefficients_, atol=1e-3)


def test_a_model_that_no_site_could_train_says_so():
    sites = [make_learner(*simulate_site(12, seed), stay_out=True) for seed in range(2)]
    train(sites)
    assert ["consent" in failure for failure in sites[0].failures_] == [True]


@pytest.mark.integration
def test_more_columns_than_patients_need_an_answer():
    site = np.random.default_rng(0).normal(size=(40, 300)), np.arange(40) % 2
    with pytest.raises(ConfigError, match="whole rows"):
        send(make_learner(*site), rounds=1)
    assert send(make_learner(*site, send_small_groups=True))[-1]["sums.gradients"].any()
    assert not any(each["scaler.mean"].any() for each in send(make_learner(*site, stay_out=True), rounds=3))


@pytest.mark.integration
def test_the_model_names_the_classes_and_columns_that_a_site_left_out():
    x, y = simulate_site()
    y[:9] = 2
    x.loc[20:22, "ward"] = "c"
    train(sites := [make_learner(*site, classes=[0, 1, 2]) for site in (simulate_site(seed=1), (x, y))])
    assert ["underestimates the outcome '2'" in failure for failure in sites[0].failures_] == [True]
    assert [omission.endswith(": 'ward_c'.") for omission in sites[0].omissions_] == [True]


def test_no_gradient_has_the_value_of_the_only_tested_case():
    x, y = simulate_site(400)
    x["lab"] = (x.age + 0.5).where((y == 0) | (x.index == y.argmax()))
    gradients = send(learner := make_learner(x, y))[-1]["sums.gradients"]
    assert gradients[:, 1].any()
    assert not gradients[:, 1 + learner.inputs_.index("lab")].any()


def test_the_tag_does_not_follow_from_the_rows():
    def send_tag():
        (learner := make_learner(*simulate_site())).train(1)
        return learner.get_weights()["sums.slots"].sum(axis=0)[-4:]

    assert (send_tag() != send_tag()).all()


def test_the_model_alone_has_all_rows_and_must_stay_private():
    x, y = simulate_site()
    y[:9] = 2
    x.loc[:8, "age"] += 70
    learner = make_learner(x, y, classes=[0, 1, 2])
    *_, merged = send(learner)
    learner.set_weights(merged)
    learner.train(1)
    update = learner.get_weights()
    learner.forget_model()
    while not learner.finished:
        learner.train(1)
        learner.set_weights(learner.get_weights())
    assert (learner.predict(x[:9]) == 2).all()
    assert must_stay_private(learner.get_weights())
    learner.set_weights(merged)
    learner.train(1)
    np.testing.assert_equal(dict(learner.get_weights()), dict(update))


def test_a_scaling_that_another_site_aims_at_one_patient_gets_no_sum_of_that_patient():
    def send_with(outcome):
        age = np.r_[95.0, np.arange(199) % 50 + 30]
        learner = make_learner(age[:, None], np.r_[outcome, np.arange(199) % 2])
        model = next(each for each in send(learner) if read_stage(each) is Stage.LINEAR)
        # All ages below 90 are now clipped to one value, and 95 to another.
        aimed = {"exponent": 0, "origin": 90, "mean": 0, "square": 1e-4}
        model |= {f"scaler.{name}": np.full_like(model[f"scaler.{name}"], value) for name, value in aimed.items()}
        model |= {name: 0 * value for name, value in model.items() if name.startswith(("sums.grad", "sums.loss"))}
        return merge_round([learner], model)["sums.gradients"]

    assert send_with(0).any()
    np.testing.assert_equal(send_with(0), send_with(1))


def test_the_learner_cannot_send_an_undeclared_array(monkeypatch):
    monkeypatch.setattr(SiteRows, "_sum_gradients", lambda *_: {"sums.losses": linear.STEP_SIZES})
    with pytest.raises(UncheckedArrayError, match=r"sums\.losses"):
        send(make_learner(*simulate_site()))


def test_the_scaler_sends_counts_but_no_value_of_a_few_rows(caplog):
    def scale(value, **options):
        rare = np.arange(100) < 3
        x = {"flag": rare * 1.0, "lab": np.where(rare, value, np.nan), "dose": rare * value, "age": np.arange(100.0)}
        x["age"][0] = 1000 * value
        return swarm_scaler(pd.DataFrame(x), **options)

    np.testing.assert_equal(scale(17.0).get_weights(), scale(80.0).get_weights())
    assert scale(17.0).mean_[0] == pytest.approx(0.03)
    assert "lab, dose, age." in caplog.messages[0]
    assert scale(17.0, send_small_groups=True).mean_[1] == 17


def test_only_the_site_can_consent_in_a_project(tmp_path, monkeypatch):
    x, y = simulate_site(300)
    x.loc[:11, "ward"] = "c"
    x.assign(died=y).to_csv(tmp_path / "patients.csv", index=False)
    run_in_process(tmp_path, "new", "trial", "--data", "patients.csv", "--label", "died")
    folder = ProjectDir(tmp_path / "trial")
    program, terms = TrainingScriptBundle.read(folder / "program"), load_project_swarm_settings(folder)
    context = TrainingScriptContext(folder, {"part": None})
    context.terms = terms
    monkeypatch.setattr(script_host, "find_script_host", lambda: context)
    (folder / "data/own.toml").write_text("min_count = 20")
    assert make_learner(x, y, send_small_groups=True).min_count == 20

    check = Mock(wraps=training_data._foresee_question)
    monkeypatch.setattr(training_data, "_foresee_question", check)
    omission, consequence, hint = describe_small_training_groups(folder, program, terms)
    assert "A few patients in the category 'ward_c'" in omission
    assert "trains without their values" in consequence
    (section,) = small_training_groups_section(folder, program, terms).values()
    assert all(text in "\n".join(section) for text in (omission, "fewer than 20 patients", "has not consented"))
    assert check.call_count == 1
    (folder / "data/own.toml").write_text("min_count = 20\n" + hint.partition("own.toml: ")[2])
    assert make_learner(x, y).min_count == 1
    assert "has consented" in describe_small_training_groups(folder, program, terms)[0]
    context.terms = replace(terms, purpose="Another purpose.")
    assert make_learner(x, y).min_count == 20

    assert describe_small_training_groups(folder, program, context.terms)
    x.loc[:59, "ward"] = "c"
    x.assign(died=y).to_csv(folder.own_data[0], index=False)
    assert describe_small_training_groups(folder, program, context.terms) == []
