"""A site checks the merged state, and withholds sums that another site has aimed at a few of its rows."""

from types import SimpleNamespace

import numpy as np
import pytest
from scipy.special import expit
from statsmodels.discrete.discrete_model import Logit

from swarmp2p.core.errors import ConfigError
from swarmp2p.statistics.analyses import read_statistics
from swarmp2p.statistics.analyses.disclosure_gate import DisclosureGate
from swarmp2p.statistics.survival import CoxLearner, StratifiedCoxLearner, state_record
from swarmp2p.statistics.survival.concentration import regression_singles_out_rows
from swarmp2p.statistics.survival.fixed_point_sums import WIDE_RANGE_FIXED_POINT_FORMAT
from swarmp2p.statistics.survival.state_record import STATE_RECORD_FILE, ForgedStateError, StateRecord
from tests.statistics.model_sites import estimates, regress, simulate_patients
from tests.statistics.programs import (
    CLUSTERED,
    COHORT,
    NAMED_MODELS,
    REGRESSION,
    SURVIVAL,
    WITH_PATIENTS,
    add_to_sums,
    make_learner,
    make_learners,
    merge,
    play,
    play_after_gate,
    read_local_sums,
)

PATIENTS = simulate_patients()
EVERYTHING = COHORT + REGRESSION + SURVIVAL
POISSON = 'outcome = "time"\n' + REGRESSION.replace("logistic", "poisson")


def three(analysis):
    return [*make_learners(PATIENTS, analysis).values()]


def shift(model, key):
    state = WIDE_RANGE_FIXED_POINT_FORMAT.decode_sum(model[key], 1)
    return model | {key: WIDE_RANGE_FIXED_POINT_FORMAT.encode(state * 1.1 + 3)}


def make_cox(kind=StratifiedCoxLearner, **options):
    return [kind(own[["age"]], own.time, own.event, sites=3, **options) for _, own in PATIENTS.groupby("site")]


@pytest.mark.integration
@pytest.mark.enforces("follow from the previous totals")
@pytest.mark.parametrize("present", [3, 2], ids=["complete round", "repeated round"])
def test_a_change_to_any_part_of_the_state_is_refused(present):
    learners = three(COHORT + REGRESSION + NAMED_MODELS + SURVIVAL + NAMED_MODELS)
    model = play_after_gate(learners, 2)
    merge(learners, model)
    own, *others = (learner.get_weights() for learner in learners[:present])
    for key in (key for key in model if ".state." in key):
        updates = [learners[0]._format._complete(shift(own, key)), *others]
        forged = {name: np.rint(np.mean([u[name] for u in updates], 0)).astype(own[name].dtype) for name in own}
        with pytest.raises(ForgedStateError, match="does not follow"):
            learners[1].set_weights(forged)


@pytest.mark.integration
@pytest.mark.enforces("follow from the previous totals")
@pytest.mark.parametrize(
    ("create", "key"), [(lambda: three(REGRESSION), "regression.state.fits"), (make_cox, "state.coefficients")]
)
def test_a_restarted_script_checks_the_state_against_its_record(create, key, tmp_path, monkeypatch):
    learners = create()
    models = [play(learners, 0)]
    for _ in range(3):
        models.append(merge(learners, models[-1]))
    (tmp_path / "results").mkdir()

    def restart(model, merged_rounds, swarm=b"first"):
        terms = SimpleNamespace(founded=True, min_updates=3, digest=swarm)
        progress = SimpleNamespace(merged_rounds=merged_rounds)
        context = SimpleNamespace(folder=tmp_path, peer_settings={"part": None}, terms=terms, progress=progress)
        monkeypatch.setattr(state_record, "get_script_context", lambda: context)
        return merge(create()[:1], model)

    first, *_, last = [restart(model, number) for number, model in enumerate(models)]
    assert last[key].any()
    with pytest.raises(ForgedStateError, match="does not follow"):
        restart(shift(models[3], key), 3)
    for _ in range(2):  # A new swarm ignores the progress in its initial model, also after a restart.
        np.testing.assert_equal(restart(models[3], 0, b"continued"), first)
    (tmp_path / "results" / STATE_RECORD_FILE).unlink()
    with pytest.raises(ForgedStateError, match="cannot check"):
        restart(models[3], 3)


def test_a_damaged_record_is_reported(tmp_path):
    (tmp_path / "record").write_text("[]")
    with pytest.raises(ConfigError, match="damaged"):
        StateRecord(tmp_path / "record")


@pytest.mark.integration
def test_a_continued_attempt_finishes_and_its_results_need_no_record():
    model = play(three(EVERYTHING), 10, play(three(EVERYTHING), 3))
    late = make_learner(PATIENTS, 0, EVERYTHING, record=StateRecord(has_merged=lambda: True))
    late.set_weights(model)
    assert late.results().errors == {}


@pytest.mark.integration
@pytest.mark.enforces("nearly all weight on fewer rows")
@pytest.mark.parametrize("analysis", [REGRESSION, POISSON], ids=["logistic", "poisson"])
@pytest.mark.parametrize("gradient", [3e3, -3e3, 1e7])
def test_a_regression_that_false_sums_have_made_steep_gets_no_sums(analysis, gradient, caplog):
    learners = three(analysis)
    add_to_sums(learners[0], "regression", {"derivatives": gradient * np.eye(9)[1]})
    update = merge(learners[1:2], play_after_gate(learners, 2))
    assert learners[1]._format._total(update, "regression.sums.objective", 1)[0, 2] == 1
    assert np.count_nonzero(update["regression.sums.derivatives"][0]) > 4  # Noise covers the other sites' sums.
    assert "withholds its sums" in caplog.text


@pytest.mark.integration
@pytest.mark.enforces("nearly all weight on fewer rows")
@pytest.mark.parametrize(("setting", "key"), [("", "cox.gradient"), ("stratified = false", "cox.of_events")])
def test_a_cox_model_that_false_sums_have_made_steep_gets_no_sums(setting, key):
    coarse = SURVIVAL.replace("interval = 5", "interval = 40")
    learners = [*make_learners(PATIENTS, f"version = 3\n{coarse}{setting}", consents=True).values()]
    add_to_sums(learners[0], "survival", {key: 3e3})
    assert merge(learners[1:2], play(learners, 3))["survival.sums.cox.overflows"].any()


@pytest.mark.integration
@pytest.mark.enforces("nearly all weight on fewer rows")
@pytest.mark.parametrize(
    ("analysis", "section", "changes", "key"),
    [
        (CLUSTERED + REGRESSION, "regression", {"derivatives": 3e3 * np.eye(14)[3]}, "score_products"),
        (CLUSTERED + SURVIVAL, "survival", {"cox.gradient": 3e3 * np.eye(3)[2]}, "score_products"),
        (SURVIVAL, "survival", {"cox.gradient": 3e3 * np.eye(3)[2]}, "time_information"),
    ],
)
def test_a_steered_interaction_gets_noise_for_the_sums_of_its_residuals(analysis, section, changes, key):
    table, section = PATIENTS.assign(patient=PATIENTS.index), f"{section}:adjusted"
    learners = [*make_learners(table, analysis + NAMED_MODELS, dictionary=WITH_PATIENTS, consents=True).values()]
    add_to_sums(learners[0], section, changes)
    assert merge(learners[1:2], play_after_gate(learners, 2))[f"{section}.sums.{key}"][0].any()


def test_the_rows_of_one_patient_do_not_hide_each_other():
    predictor, patients = np.where(np.arange(600) < 30, 0.0, -40.0), np.arange(-29, 571).clip(0)
    assert not regression_singles_out_rows("poisson", 1.0 * (predictor == 0), predictor, 10)
    assert regression_singles_out_rows("poisson", 1.0 * (predictor == 0), predictor, 10, patients)
    table = PATIENTS.assign(patient=PATIENTS.index % 27)
    learner = make_learner(table, 0, CLUSTERED + REGRESSION, dictionary=WITH_PATIENTS)
    with pytest.raises(ConfigError, match="fewer than 10 patients"):
        learner._format.analyses["regression"].check_site(learner.site)
    assert learner.has_small_groups()


def test_clustered_sums_that_describe_one_patient_are_withheld(monkeypatch):
    monkeypatch.setattr(DisclosureGate, "_run", lambda *_: None)  # It would refuse the outlier first.
    table = PATIENTS.assign(patient=PATIENTS.index, time=PATIENTS.time.mask(PATIENTS.index == 1, 1e7))
    learners = [
        *make_learners(table, CLUSTERED + POISSON.replace("poisson", "linear"), dictionary=WITH_PATIENTS).values()
    ]
    play_after_gate(learners, 3)
    state, analysis = learners[1]._round.progress["regression"].state, learners[1]._format.analyses["regression"]
    assert not np.ma.is_masked(read_local_sums(analysis, learners[1].site, state)["score_products"])
    state["fits"][0, :3] = -table.time.mean() / table.time.std(), 0, 0  # This fits all rows but one.
    assert read_local_sums(analysis, learners[1].site, state)["score_products"].mask.all()


def test_a_held_out_site_does_not_validate_a_steep_model():
    learners = three(REGRESSION + "leave_one_site_out = true")
    play_after_gate(learners, 3)
    state = learners[1]._round.progress["regression"].state | {"validate": np.ones(())}
    state["fits"][2, 1] = 100
    assert read_local_sums(learners[1]._format.analyses["regression"], learners[1].site, state)[
        "performance"
    ].mask.all()


@pytest.mark.parametrize("options", [{}, {"kind": CoxLearner, "times": range(5, 45, 5)}])
def test_a_cox_learner_refuses_forged_coefficients_and_withholds_sums_for_steep_ones(options):
    learners = make_cox(**options)
    forged = shift(shift(play(learners, 3), "state.coefficients"), "state.coefficients")
    with pytest.raises(ForgedStateError):
        learners[1].set_weights(forged)
    assert merge(make_cox(**options)[:1], forged)["overflows"].any()


def test_neither_equal_values_nor_a_good_fit_hide_a_targeted_row():
    age = np.repeat(np.arange(20.0), 30)
    assert regression_singles_out_rows("logistic", np.arange(600) % 2.0, 50 * (age - 10), 10)
    assert regression_singles_out_rows("logistic", np.zeros(600), -5.0 * np.arange(600), 10)


@pytest.mark.parametrize(("slope", "smallest"), [(3, 10), (8, 30), (30, 200)])
def test_strong_predictors_and_small_sites_get_the_pooled_estimates(slope, smallest):
    table = PATIENTS.assign(ill=np.random.default_rng(1).random(600) < expit(slope * (PATIENTS.age - 60) / 10))
    table["site"] = np.searchsorted([smallest, 400], table.index, "right")
    pooled = Logit(table.ill * 1.0, np.c_[np.ones(600), table.age]).fit(disp=0)
    assert estimates(regress(table, "logistic", "ill", ["age"]).coefficients) == pytest.approx([*pooled.params])


@pytest.mark.integration
def test_sites_whose_solvers_differ_in_the_last_bits_accept_each_other(monkeypatch):
    solve, rng = np.linalg.solve, np.random.default_rng(0)
    monkeypatch.setattr(np.linalg, "solve", lambda a, b: solve(a * rng.normal(1, 1e-15, a.shape), b))
    collinear = PATIENTS.assign(time=PATIENTS.age + rng.normal(0, 1e-3, 600))
    for table, analysis in (PATIENTS, EVERYTHING), (collinear, REGRESSION.replace("smoker", "time")):
        assert read_statistics(play([*make_learners(table, analysis).values()], 12)).errors == {}


@pytest.mark.integration
@pytest.mark.enforces("misstate whether it agrees to be described")
@pytest.mark.parametrize(
    ("agreeing", "choices"), [(1, [0, 0, 0, 0]), (1, [0, 0, 0, 1]), (-2, [-2, 0, 0, 0]), (-2, [-1, -1, 0, 0])]
)
def test_a_miscount_of_the_agreeing_sites_stops_the_round_that_describes_them(agreeing, choices):
    learners = [make_learner(simulate_patients(sites=4), index, COHORT, shares=index < 3) for index in range(4)]
    add_to_sums(learners[0], "cohort", {"agreeing": agreeing, "site_rows": np.array(choices)})
    model = play_after_gate(learners, 4)
    with pytest.raises(ForgedStateError, match="share_site_statistics"):
        merge(learners[1:], model)


@pytest.mark.integration
@pytest.mark.parametrize(("colluders", "is_described"), [(1, True), (2, False)])
def test_figures_and_signs_need_two_declining_sites_beyond_the_colluders(colluders, is_described):
    table = simulate_patients(sites=4)
    table.loc[table.site == 0, "age"] *= 12
    learners = [make_learner(table, index, COHORT, shares=not index, colluders=colluders) for index in range(4)]
    cohort = read_statistics(play_after_gate(learners, 5)).cohort
    assert bool(cohort.by_site) == bool(cohort.warnings) == is_described
