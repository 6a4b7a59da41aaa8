"""The learner adds the sites' sums for several analyses at once, and survives restarts, gaps and changed data."""

import json

import numpy as np
import pytest
from statsmodels.discrete.discrete_model import Logit

from swarmp2p.core.errors import ConfigError, SchemaMismatch, SwarmError
from swarmp2p.statistics.analyses import read_statistics
from swarmp2p.statistics.analyses.plan_file import AnalysisFiles
from swarmp2p.statistics.analyses.simulation import simulate_sites
from swarmp2p.statistics.survival.state_record import StateRecord
from tests.statistics.model_sites import simulate_patients
from tests.statistics.programs import COHORT, DICTIONARY, REGRESSION, SURVIVAL, make_learner, make_learners, merge

PATIENTS = simulate_patients()


def finish(learners, model):
    for _ in range(20):
        model = merge(learners, model)
        if learners[0].finished:
            return read_statistics(model)
    raise AssertionError("The analyses do not end.")


def start(analysis=COHORT + REGRESSION, rounds=2):
    learners = [*make_learners(PATIENTS, analysis).values()]
    model = learners[0].get_weights()
    for _ in range(rounds):
        model = merge(learners, model)
    return learners, model


def assert_equals_pooled(results, table):
    pooled = Logit(table.ill * 1.0, np.c_[np.ones(len(table)), table.age, table.smoker]).fit(disp=0, tol=1e-12)
    coefficients = results.regression.coefficients
    assert [item.estimate.value for item in coefficients] == pytest.approx([*pooled.params], rel=1e-7)
    assert [item.standard_error for item in coefficients] == pytest.approx([*pooled.bse], rel=1e-7)
    assert results.cohort.overall.rows == len(table)
    assert results.cohort.overall.columns["age"].mean == pytest.approx(table.age.mean(), rel=1e-12)


@pytest.mark.integration
def test_three_analyses_run_side_by_side_with_secure_aggregation(tmp_path):
    analysis = COHORT + REGRESSION + SURVIVAL
    learners = make_learners(PATIENTS, analysis) | {"Zürich 1": make_learner(PATIENTS, 1, analysis, min_count=25)}
    history = simulate_sites(learners, 50)
    history.save(tmp_path / "model.safetensors")
    results = read_statistics(tmp_path / "model.safetensors")
    assert len(history.rounds) < 15
    assert_equals_pooled(results, PATIENTS)
    assert results.survival.cox.size.rows == len(PATIENTS)
    assert (results.site_names, results.min_count, results.masked, results.errors) == ((*learners,), 25, True, {})


def test_the_first_model_is_the_same_for_any_data():
    first, other = (make_learner(simulate_patients(seed=seed), seed, COHORT).get_weights() for seed in (0, 1))
    assert all(np.array_equal(first[key], other[key]) for key in first)
    assert [key for key in first if first[key].any()] == ["plan"]
    with pytest.raises(SwarmError, match="No round has been aggregated"):
        read_statistics(first)


@pytest.mark.integration
def test_a_failed_analysis_does_not_stop_the_others():
    separated = PATIENTS.assign(smoker=PATIENTS.ill)
    learners = [*make_learners(separated, COHORT + REGRESSION).values()]
    results = finish(learners, learners[0].get_weights())
    assert results.regression is None
    assert "smoker" in results.errors["regression"]
    assert results.cohort.overall.rows == len(PATIENTS)


def test_an_unfinished_analysis_is_reported_as_such():
    assert "max_rounds" in read_statistics(start()[1]).errors["regression"]


@pytest.mark.integration
def test_sites_that_restart_in_every_round_get_the_same_result(tmp_path):
    _, model = start(rounds=0)
    for _ in range(10):
        records = enumerate(StateRecord(tmp_path / name) for name in "abc")
        model = merge([make_learner(PATIENTS, index, COHORT + REGRESSION, record=own) for index, own in records], model)
    assert_equals_pooled(read_statistics(model), PATIENTS)


@pytest.mark.integration
@pytest.mark.parametrize("present", [(0, 1), (0, 1, 1), (0, 1, 2, 2)])
def test_a_round_without_each_site_exactly_once_is_repeated(present, caplog):
    learners, model = start()
    learners[2].set_weights(model)
    model = merge([learners[index] for index in present], model)
    with pytest.raises(SwarmError, match="no result"):
        read_statistics(model)
    assert_equals_pooled(finish(learners, model), PATIENTS)
    assert caplog.records


@pytest.mark.integration
def test_changed_data_restart_all_analyses(caplog):
    # The linear model has ended by then, so its totals would otherwise describe the old data.
    linear = 'outcome = "age"\n' + COHORT + '[regression]\nfamily = "linear"\npredictors = ["smoker"]\n'
    learners, model = start(linear, rounds=4)
    assert read_statistics(model).errors.keys() == {"cohort"}
    fewer = PATIENTS.drop(index=[1, 4, 7])
    learners[1] = make_learner(fewer, 1, linear, record=learners[1]._record)
    results = finish(learners, model)
    assert results.cohort.overall.rows == results.regression.size.rows == len(fewer)
    assert results.regression.coefficients[0].estimate.value == pytest.approx(fewer.age[~fewer.smoker].mean())
    assert "start over" in caplog.text


@pytest.mark.enforces("cannot override this site's disclosure settings")
def test_the_proposer_cannot_lower_a_sites_minimum():
    with pytest.raises(ConfigError, match="200 rows, and does not contribute with fewer than 201"):
        make_learner(PATIENTS, 0, "min_count = 3\n" + COHORT, min_count=201)


def test_a_model_of_another_plan_or_version_is_refused():
    learner, model = make_learner(PATIENTS, 0, COHORT), start(rounds=0)[1]
    with pytest.raises(SchemaMismatch, match=r"another analysis\.toml"):
        learner.set_weights(model)
    later = json.dumps(json.loads(model["plan"].tobytes()) | {"version": 4}).encode()
    with pytest.raises(SchemaMismatch, match="format version 4"):
        read_statistics(model | {"plan": np.frombuffer(later, np.uint8)})
    with pytest.raises(SchemaMismatch, match="does not contain built-in analyses"):
        read_statistics({"weight": np.zeros(3)})


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "requests no analysis"),
        ("[cohort", "not valid TOML"),
        ("[cohorts]", "unknown key `cohorts`. Did you mean `cohort`"),
        ('[regression]\nfamily = "linear"\npredictor = ["age"]', r"`predictor` under \[regression\].*`predictors`"),
        ('[regression]\npredictors = ["age"]', "lacks the required key `family`"),
        (REGRESSION.replace("logistic", "probit"), "Invalid value for `family`.*'logistic', 'linear' or 'poisson'"),
        ('[cohort]\ncolumns = "age"', "Invalid value for `columns`.*valid list"),
        ('[regression]\nfamily = "linear"', "no model under"),
        (REGRESSION + 'formula = "age"', "both `predictors` and `formula`"),
        (REGRESSION + 'models."../x" = "age"', "invalid model name"),
        (REGRESSION + 'models.x.formla = "age"', r"under \[regression.models.x\].*`formula`"),
        (SURVIVAL + "event_value = 1.5", "Invalid value for `event_value`"),
        ('repeated_patients = "first"\n[cohort]', "names no patient identifier"),
        ('[cohort]\nrepeated_patients = "first"', "Move it to the top"),
        ("min_count = 2\n[cohort]", "Invalid value for `min_count`"),
        ("version = 4\nnew = 1", "unsupported format version 4"),
    ],
)
def test_an_invalid_analysis_file_names_the_key(text, message):
    with pytest.raises(ConfigError, match=message):
        AnalysisFiles.parse(text, DICTIONARY)
