"""Model formulas give the pooled estimates, and cannot run code or single out patients."""

from contextlib import suppress

import numpy as np
import pytest
import statsmodels.formula.api as smf
from hypothesis import given, settings
from hypothesis import strategies as st
from statsmodels.duration.hazard_regression import PHReg

from swarmp2p.core.errors import ConfigError
from swarmp2p.statistics.analyses.model_format import create_analyses
from tests.statistics.model_sites import analyze_survival, errors, estimates, prepare, regress, simulate_patients
from tests.statistics.report_cases import analyze

PATIENTS = simulate_patients().astype({"ill": float})
VISITS = PATIENTS.assign(patient=np.random.default_rng(0).integers(70, size=600) * 3 + PATIENTS.site)
GRID = {"interval": 1, "horizon": 40}


def fit(formula, table=PATIENTS, family="logistic", **options):
    return regress(table, family, "ill", (), formula=formula, **options)


def assert_equals_pooled(model, pooled):
    ours, theirs = np.argsort(estimates(model.coefficients)), np.argsort(np.array(pooled.params))
    np.testing.assert_allclose(estimates(model.coefficients)[ours], np.array(pooled.params)[theirs], rtol=1e-6)
    np.testing.assert_allclose(errors(model.coefficients)[ours], np.array(pooled.bse)[theirs], rtol=1e-6)


@pytest.mark.parametrize(
    ("formula", "reference"),
    [
        ("C(stage, ref='III') * smoker", "C(stage, Treatment('III')) * smoker"),
        ("ill ~ stage * I((age - 60) / 10) * smoker", "stage * I((age - 60) / 10) * smoker"),
        ("~ log2(`age`) + sqrt(visits + 1) + I(time ** 2)", "np.log2(age) + np.sqrt(visits + 1) + I(time ** 2)"),
    ],
)
def test_a_formula_equals_statsmodels(formula, reference):
    assert_equals_pooled(fit(formula), smf.logit(f"ill ~ {reference}", PATIENTS).fit(disp=0))


def test_a_column_name_can_have_dots_or_spaces():
    table = PATIENTS.rename(columns={"age": "age.years", "time": "days in ICU"})
    model = fit("age.years + log(age.years) + log(`days in ICU`)", table)
    assert_equals_pooled(model, smf.logit("ill ~ age + np.log(age) + np.log(time)", PATIENTS).fit(disp=0))


def test_a_spline_compares_each_knot_with_the_first():
    def cubic(age):
        return np.maximum(np.subtract.outer(np.array(age), [50, 60, 70]), 0) ** 3 @ [1, -2, 1]

    model = fit("pressure ~ rcs(age, [50, 60, 70])", family="linear")
    pooled = smf.ols("pressure ~ age + cubic", PATIENTS.assign(cubic=cubic(PATIENTS.age))).fit()
    contrasts = pooled.t_test(np.c_[[0, 0], [10, 20], cubic([60, 70])])
    np.testing.assert_allclose(estimates(model.coefficients[1:]), contrasts.effect)
    np.testing.assert_allclose(errors(model.coefficients[1:]), contrasts.sd)
    np.testing.assert_allclose(model.joint_tests["rcs(age)"].p_value, pooled.f_pvalue, rtol=1e-6)


def test_an_offset_models_the_rate_of_an_event_and_counts_rows_without_person_time():
    table, rows = PATIENTS.assign(time=PATIENTS.time.mask(PATIENTS.index < 3, 0)), PATIENTS[3:]
    model = fit("event ~ age + offset(log(time / 12))", table, "poisson")
    assert_equals_pooled(model, smf.poisson("I(event * 1) ~ age", rows, exposure=rows.time / 12).fit(disp=0))
    assert model.flow.excluded["no person-time in time"] == (3, 3)
    assert (model.person_time, model.warnings) == (pytest.approx(rows.time.sum() / 12), ())


@pytest.mark.parametrize(
    ("family", "outcome", "kind"),
    [("logistic", "ill", smf.logit), ("linear", "pressure", smf.ols), ("poisson", "visits", smf.poisson)],
)
def test_clustered_errors_equal_statsmodels(family, outcome, kind):
    model = {"family": family, "formula": f"{outcome} ~ age * smoker", "site_effects": True}
    result = analyze(VISITS, cohort=None, repeated_patients="cluster", regression=model).regression
    pooled = kind(f"{outcome} ~ age * smoker + C(site)", VISITS).fit(
        cov_type="cluster", cov_kwds={"groups": VISITS.patient}
    )
    assert_equals_pooled(result, pooled)
    assert result.performance.size.rows == result.patients[0] == VISITS.patient.nunique()


def test_copies_of_each_row_do_not_shrink_the_clustered_errors_of_a_cox_model():
    table = PATIENTS.assign(patient=PATIENTS.index, time=PATIENTS.time - PATIENTS.index / 1000)
    model = {"time": "time", "event": "event", "formula": "age + pressure", "ties": "breslow", **GRID}
    cox = analyze(
        table.loc[table.index.repeat(3)], cohort=None, repeated_patients="cluster", survival=model
    ).survival.cox
    pooled = PHReg(table.time, table[["age", "pressure"]], table.event, strata=table.site).fit()
    scores = []
    for _, rows in table.groupby("site"):
        x, time, event = rows[["age", "pressure"]].to_numpy(), rows.time.to_numpy(), rows.event.to_numpy()
        shares = (time >= time[event, None]) * np.exp(x @ pooled.params)
        shares /= shares.sum(axis=1, keepdims=True)
        scores += [*np.einsum("ei,eij->ij", np.eye(len(x))[event] - shares, x - (shares @ x)[:, None])]
    np.testing.assert_allclose(
        errors(cox.coefficients), np.linalg.norm(scores @ pooled.cov_params(), axis=0), rtol=1e-6
    )


@pytest.mark.parametrize("stratified", [True, False])
def test_the_test_of_proportional_hazards_is_the_score_test_of_an_interaction_with_time(stratified):
    cox = analyze_survival(table := PATIENTS[:150], formula="age", stratified=stratified, **GRID).cox
    periods = table.loc[table.index.repeat(table.time)]
    end = periods.groupby(level=0).cumcount().to_numpy() + 1
    strata = 3 * end + periods.site.to_numpy() * stratified
    pooled = PHReg(
        end,
        np.c_[periods.age, periods.age * end],
        np.array(periods.event & (periods.time == end)),
        strata=strata,
        ties="efron",
    )
    null = np.r_[estimates(cox.coefficients), 0]
    expected = -pooled.score(null) @ np.linalg.solve(pooled.hessian(null), pooled.score(null))
    assert [test.statistic for test in cox.proportional_hazards.values()] == pytest.approx([expected] * 2)


@pytest.mark.enforces("never run as code")
@pytest.mark.parametrize(
    "template",
    ["@", "I(@)", "{@}", "log(age + @)", "C(stage, ref=@)", "rcs(age, [1, 2, @])", "@ ~ age", "age + offset(@)"],
)
def test_a_formula_cannot_run_code(template, tmp_path):
    with pytest.raises(ConfigError, match="Invalid formula"):
        fit(template.replace("@", f"open('{tmp_path}/ran', 'w')"))
    assert not (tmp_path / "ran").exists()


@pytest.mark.parametrize(
    ("formula", "message"),
    [
        ("agee", "'agee', which data.toml does not define"),
        ("age / 10", r"operator '/'.*I\(x / 10\)"),
        ("age - 1", "intercept"),
        ("age + 0", "intercept"),
        ("age - stage", "operator '-'"),
        ("log(time) ~ age", "transformed outcome"),
        ("(age + time) ** 99999", r"operator '\*\*'"),
        ("*".join(f"x{n}" for n in range(60)), "more than 200 terms"),
        ("log(" + "-" * 1900 + "age)", "Invalid formula"),
        ("age +", "cannot be parsed"),
        ("age:stage", "lacks one of its lower-order terms"),
        ("age * time * stage * smoker", "more than 3"),
        ("I(age > 89)", "not supported"),
        ("I(age / 0)", "not supported"),
        ("C(stage, ref='V')", "Choose from: I, II, III"),
        ("stage + C(stage, ref='II')", "already uses"),
        ("C(age)", "has no categories"),
        ("log(stage)", "not numeric"),
        ("log(visits)", "undefined for some values"),
        ("rcs(age, 4)", "list of 3 to 7"),
        ("rcs(age, [60, 50, 70])", "ascending"),
        ("age + offset(log(time))", "cannot have an offset"),
        ("Surv(time, event) ~ age", "Only one column"),
    ],
    ids=lambda text: text[:30],
)
def test_an_invalid_formula_is_explained(formula, message):
    with pytest.raises(ConfigError, match=message):
        fit(formula)


@pytest.mark.integration
@settings(max_examples=150)
@given(
    st.lists(
        st.sampled_from([*"+*:~()[]{}`',.|10 \n", "age", "stage", "log(", "C(", "I(", "rcs(", "offset("]),
        min_size=1,
        max_size=8,
    )
)
def test_any_text_gives_a_model_or_an_explanation(pieces):
    plan, _ = prepare(PATIENTS[:1], outcome="ill", regression={"family": "poisson", "formula": "".join(pieces)})
    with suppress(ConfigError):
        assert create_analyses(plan)["regression"].sum_layout()["moments"][0][1] >= 3


def test_a_rate_of_a_censoring_indicator_needs_the_value_of_the_event():
    formula, table = "CNSR ~ age + offset(log(time))", PATIENTS.assign(CNSR=~PATIENTS.event)
    with pytest.raises(ConfigError, match="which category of the outcome 'CNSR'"):
        fit(formula, table, "poisson")
    assert fit(formula, table, "poisson", positive=["no"]).size.events == table.event.sum()


def test_an_interaction_with_an_empty_cell_has_no_result():
    with pytest.raises(ConfigError, match="'stage:smoker' has a category or combination without"):
        fit("stage * smoker", PATIENTS[(PATIENTS.stage != "I") | PATIENTS.smoker])


def test_models_cannot_isolate_a_patient_between_their_knots():
    models = {"one": "rcs(age, [50, 60, 70])", "two": "rcs(age, [50, 60.1, 70])"}
    with pytest.raises(ConfigError, match="same knots in all models"):
        analyze(PATIENTS, outcome="ill", regression={"family": "logistic", "models": models})


def test_time_weighted_sums_are_withheld_if_one_event_dominates():
    table = PATIENTS.copy()
    table.loc[0, ["time", "event"]] = 1e7, True
    cox = analyze_survival(table, formula="age", interval=1e6, horizon=1e7).cox
    assert cox.proportional_hazards == {}
    assert "not tested" in cox.warnings[0].text
