"""The disclosure gate withholds the sums of a few patients, and nothing else."""

from dataclasses import replace

import numpy as np
import pandas as pd
import pytest
import statsmodels.formula.api as smf
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

from swarmp2p.statistics.analyses import read_statistics
from swarmp2p.statistics.analyses.analysis import run_in_process
from swarmp2p.statistics.analyses.disclosure_gate import DisclosureGate, Status
from swarmp2p.statistics.analyses.model_format import create_analyses
from swarmp2p.statistics.analyses.plan_file import AnalysisFiles
from swarmp2p.statistics.analyses.small_groups import find_small_groups
from swarmp2p.statistics.report.text import format_results
from swarmp2p.statistics.survival.state_record import ForgedStateError
from tests.statistics.model_sites import estimates, simulate_patients
from tests.statistics.planted_patient import ANALYSES, PROPOSALS, is_recovered
from tests.statistics.programs import (
    COHORT,
    REGRESSION,
    SURVIVAL,
    add_to_sums,
    make_learner,
    make_learners,
    merge,
    play,
    read_local_sums,
)
from tests.statistics.report_cases import prepare_sites

PATIENTS = simulate_patients()
GATED = "version = 3\n"
CURVES = {"time": "time", "event": "event", "interval": 1, "horizon": 40}


def check_property(folder, keys, examples):
    @settings(max_examples=examples, phases=[Phase.generate])
    @given(st.sampled_from(keys), PROPOSALS)
    def the_marker_stays_secret(key, proposal):
        assert not is_recovered(folder, key, **proposal), "recovered"

    the_marker_stays_secret()


@pytest.mark.integration
@pytest.mark.enforces("the difference between two groups, has fewer patients")
@pytest.mark.parametrize(
    "keys", [[*ANALYSES], *(pytest.param([key], marks=pytest.mark.long, id=key) for key in ANALYSES)]
)
def test_a_planted_value_is_recovered_only_without_the_gate(keys, tmp_path, monkeypatch):
    check_property(tmp_path, keys, 20)
    monkeypatch.setattr(DisclosureGate, "_run", lambda *_: None)
    with pytest.raises(AssertionError, match="recovered"):
        check_property(tmp_path, keys, 30)


def judge(table, own=None, **analyses):
    """Return the reason for each withheld release. All sites consent, unless `own` changes their settings."""
    plan, sites = prepare_sites(table, range(9), **{"version": 3, "outcome": "ill", "cohort": None} | analyses)
    sites = [replace(site, **{"sends_small_groups": True} | (own or {}).get(site.index, {})) for site in sites]
    withheld = run_in_process(DisclosureGate(plan, create_analyses(plan)), sites)
    return {f"{section} {name}".strip(): reason for section in withheld for name, reason in withheld[section].items()}


def with_smokers(*counts):
    table = simulate_patients(200 * len(counts), len(counts))
    return table.assign(smoker=table.groupby("site").cumcount() < np.array(counts)[table.site])


def linear(**models):
    return {"family": "linear", "models": {name: f"pressure ~ {terms}" for name, terms in models.items()}}


@pytest.mark.integration
@pytest.mark.parametrize(
    ("counts", "own", "reason"),
    [
        ((10, 0, 0), {0: {"sends_small_groups": False}}, ""),
        ((1, 50, 9), {}, ""),
        ((5, 5, 5), {}, ""),
        ((1, 50, 8), {}, "too few to hide"),
        ((1, 50, 50), {0: {"sends_small_groups": False}}, "not consented"),
        ((1, 50, 50), {0: {"min_count": 50}}, ""),
        ((1, 50, 30), {0: {"min_count": 50}}, "too few to hide"),
        ((1, 50, 50, 0), {0: {"colluders": 2}}, "too few to hide"),
        ((1, 50, 50, 9), {0: {"colluders": 2}}, ""),
        ((9, 50), {}, "third site"),
        ((1,), {}, ""),
    ],
)
def test_a_small_share_needs_consent_and_enough_patients_outside_any_site(counts, own, reason):
    withheld = judge(with_smokers(*counts), own, regression=linear(rare="smoker", plain="age"))
    assert [*withheld] == ["regression:rare"] * bool(reason)
    assert reason in withheld.get("regression:rare", "")


@pytest.mark.integration
@pytest.mark.parametrize(
    "formula", ["smoker * rare", "age * rare", "age * dose", "dose", "rcs(age, [198, 199, 200])", "I(huge ** 2)"]
)
@pytest.mark.parametrize("section", ["regression", "survival"])
def test_a_term_that_singles_out_a_patient_with_many_rows_is_withheld(formula, section):
    rare = (PATIENTS.index < 60) & (PATIENTS.site == 0)
    patients = PATIENTS.index - 3 * (PATIENTS.index >= 300) * (PATIENTS.index // 3 % 2)  # Many have a second row.
    table = PATIENTS.assign(patient=np.where(rare, 0, patients), rare=rare, dose=rare * 2.5)
    table = table.assign(age=table.age.mask(rare, 200), huge=table.age.mask(rare, 1e5))
    model = ({"family": "logistic"} if section == "regression" else CURVES) | {"models": {"aimed": formula}}
    reason = judge(table, repeated_patients="cluster", **{section: model})[f"{section}:aimed"]
    assert "'rare'" in reason or "the term" in reason


def test_an_offset_cannot_put_all_weight_on_one_patient():
    table = PATIENTS.assign(time=PATIENTS.time.mask(PATIENTS.index == 0, 1e12))
    assert (
        "offset" in judge(table, regression={"family": "poisson", "formula": "age + offset(log(time))"})["regression"]
    )


@pytest.mark.parametrize("kind", [bool, float])
def test_three_large_groups_cannot_combine_to_one_patient(kind):
    part = PATIENTS.index // 3 % 5
    table = PATIENTS.assign(a=part == 0, b=part == 1, c=((part < 2) & (PATIENTS.index != 1)).astype(kind))
    assert [*judge(table, regression=linear(a="a", b="b", c="c"))] == ["regression:c"]


def test_a_few_missing_values_cost_the_later_model_unless_the_rows_are_aligned():
    table = PATIENTS.assign(age=PATIENTS.age.mask(PATIENTS.index < 4))
    analyses = {"cohort": {}, "regression": linear(plain="smoker", adjusted="smoker + age")}
    assert "complete_cases" in judge(table, **analyses).pop("regression:adjusted")
    for setting in True, ["age"]:
        assert judge(table, complete_cases=setting, **analyses) == {}
    assert judge(table, regression=linear(adjusted="smoker + age")) == {}


@pytest.mark.parametrize("setting", [False, ["age"], True])
def test_complete_cases_is_advised_only_if_it_can_change_the_rows(setting):
    part = PATIENTS.index // 3 % 2 == 0
    table = PATIENTS.assign(a=part, b=part & (PATIENTS.index != 1))
    reason = judge(table, complete_cases=setting, regression=linear(a="a", b="b"))["regression:b"]
    assert "Remove one of any two columns" in reason
    assert ("complete_cases" in reason) is (setting is not True)


def test_the_advice_on_incomplete_first_rows_works():
    table = PATIENTS.assign(patient=PATIENTS.index % 300, age=PATIENTS.age.mask(PATIENTS.index < 4))
    analyses = {"repeated_patients": "cluster", "complete_cases": True, "regression": linear(main="smoker + age")}
    assert "remove `[cohort]`" in judge(table, cohort={}, **analyses)["regression:main"]
    assert judge(table, **analyses) == {}


def test_results_by_site_get_no_small_share_and_hide_none():
    table = with_smokers(4, 50, 50)
    models = linear(main="smoker + age", product="smoker * age") | {"site_effects": True}
    assert {*judge(table, regression=models)} == {"regression:product", "regression:product site_effects"}
    sparse = table[["site", "ill"]].assign(age=table.age.where(table.smoker))
    assert judge(sparse, cohort={}) == {}
    assert "cohort 'age'" in judge(sparse, {1: {"shares_by_site": True}}, cohort={})


@pytest.mark.integration
def test_a_site_without_a_column_withholds_only_the_model_that_needs_it():
    table = PATIENTS.assign(age=PATIENTS.age.mask(PATIENTS.site == 0))
    learners = make_learners(table, GATED + COHORT + REGRESSION + 'models.plain = "smoker"')
    assert [*read_statistics(play([*learners.values()], 8)).errors] == ["regression"]


@pytest.mark.integration
def test_an_interaction_with_a_small_cell_at_one_site_equals_the_pooled_fit():
    table = with_smokers(9, 90, 90).astype({"ill": float})
    analysis = GATED + '[regression]\nfamily = "logistic"\nformula = "smoker * stage"\nleave_one_site_out = true'
    model = read_statistics(play([*make_learners(table, analysis, consents=True).values()], 12)).regression
    pooled = smf.logit("ill ~ smoker * stage", table).fit(disp=0)
    np.testing.assert_allclose(estimates(model.coefficients), pooled.params, rtol=1e-6)
    assert model.held_out == ()
    assert "Remove `leave_one_site_out`" in model.warnings[0].text


@pytest.mark.integration
def test_withheld_parts_have_no_sums_and_leave_the_other_results():
    table = with_smokers(1, 0, 0)
    analysis = GATED + COHORT + 'by = "smoker"\n' + REGRESSION + SURVIVAL.replace('"age"', '"smoker"')
    learners = [*make_learners(table, analysis, consents=True).values()]
    model = learners[0].get_weights()
    for _ in range(8):
        learners[2].set_weights(model)
        merge(learners, merge(learners[:2], model))  # A repeated round must not open the gate either.
        repeated = learners[0].get_weights()
        model = merge(learners, model)
        for update in repeated, model:
            assert not any(
                update[key].any() for key in update if key.startswith(("regression.sums", "survival.sums.cox"))
            )
            assert not update["cohort.sums.counts"][:, 1:].any()
    results = read_statistics(model)
    assert results.cohort.overall.columns["age"].mean == pytest.approx(table.age.mean())
    assert results.survival.kaplan_meier.cases == len(table)
    assert format_results(results).count("a group by 'smoker'") == 3


@pytest.mark.integration
def test_a_sparse_column_loses_only_its_own_figures():
    table = PATIENTS.assign(
        age=PATIENTS.age.where(PATIENTS.ill | (PATIENTS.index == PATIENTS.ill.idxmin())),
        time=PATIENTS.time.where(PATIENTS.index == 0),
    )
    results = read_statistics(play([*make_learners(table, GATED + "[cohort]", shares=True).values()], 6))
    assert "time" not in results.cohort.overall.columns
    assert [group.columns["age"].mean for group in results.cohort.by_outcome] == [None] * 3
    assert results.cohort.by_outcome[1].columns["stage"].counts == (*pd.crosstab(table.ill, table.stage).loc[True],)
    assert "Withheld: 'age' by group" in format_results(results)


@pytest.mark.enforces("the difference between two groups, has fewer patients")
def test_false_sums_cannot_cancel_a_refusal():
    learners = [*make_learners(with_smokers(0, 1, 0), GATED + REGRESSION).values()]
    gate = learners[1]._format.gate
    add_to_sums(
        learners[0], "gate", {"findings": -read_local_sums(gate, learners[1].site, gate.initial_state())["findings"]}
    )
    with pytest.raises(ForgedStateError, match="refusal"):
        play(learners, 2)


def test_changed_data_are_judged_before_any_of_their_sums_is_sent():
    learners = [*make_learners(with_smokers(0, 50, 0), GATED + REGRESSION, consents=True).values()]
    model = play(learners, 2)
    learners[1] = make_learner(with_smokers(0, 1, 0), 1, GATED + REGRESSION, record=learners[1]._record, consents=True)
    learners[1].set_weights(model)
    assert all(sums.mask.all() for sums in learners[1]._compute_sums()["regression"].values())
    assert "too few to hide" in read_statistics(play(learners, 5, model)).errors["regression"]


def with_target(patterns, *targets):
    """Return three sites with 15 rows for each pattern of the columns a, b and c. The first also has the `targets`."""
    rows = [*((0, each) for each in targets), *((site, each) for site in range(3) for each in patterns.split() * 15)]
    flags = {name: [each[index] == "1" for _, each in rows] for index, name in enumerate("abc")}
    return simulate_patients(len(rows)).assign(
        site=[site for site, _ in rows], ill=np.arange(len(rows)) % 7 < 3, **flags
    )


@pytest.mark.integration
@pytest.mark.parametrize(
    ("patterns", "targets", "kind", "model"),
    [
        ("000 100 001", ["101"], bool, linear(m="a") | {"subgroups": ["c"]}),
        ("000 001 010 011 100 111", ["110"], bool, linear(m="a * age + b + c")),
        ("000 100 001", ["101"], float, {"family": "logistic", "formula": "a + c + age"}),
        ("000 101", ["100", "001"], float, linear(m="a + c")),
    ],
    ids=["subgroup by predictor", "two overlaps", "numeric overlap", "numeric difference"],
)
def test_products_that_isolate_a_patient_need_consent(patterns, targets, kind, model):
    declining = {0: {"sends_small_groups": False}}
    assert judge(with_target(patterns).astype({"c": kind}), declining, regression=model) == {}
    (reason,) = judge(with_target(patterns, *targets).astype({"c": kind}), declining, regression=model).values()
    assert "not consented" in reason


@pytest.mark.parametrize(
    "model",
    [
        linear(m="a * age + c"),
        linear(m="a * b + c"),
        {"family": "logistic", "models": {"m": "a + c + age"}},
    ],
    ids=["numeric factor", "table of three columns", "weights"],
)
def test_consent_does_not_send_an_overlap_that_no_other_site_hides(model):
    table = with_target("000 010 100 110 001 011", "101")
    assert "overlap by" in judge(table, regression=model)["regression:m"]
    table.loc[table.groupby("site").tail(8).index, "a"] = True
    table.loc[table.groupby("site").tail(8).index, "c"] = True
    assert judge(table, regression=model) == {}


def test_an_unstratified_cox_model_needs_consent_and_enough_patients_at_each_time():
    model = CURVES | {"formula": "age", "stratified": False, "interval": 40}
    assert judge(PATIENTS, survival=model) == {}
    assert [*judge(PATIENTS, {0: {"sends_small_groups": False}}, survival=model)] == ["survival Cox model"]
    assert "stratified = false" in judge(PATIENTS, survival=model | {"interval": 0.1})["survival Cox model"]


@pytest.mark.integration
def test_a_rare_group_costs_only_the_curves_by_group():
    table = with_smokers(1, 0, 0)
    learners = [*make_learners(table, GATED + SURVIVAL + 'groups = "smoker"').values()]
    results = read_statistics(play(learners, 10))
    assert [*results.survival.kaplan_meier.curves] == ["all"]
    assert results.survival.kaplan_meier.curves["all"].at_risk[0] == results.survival.cox.size.rows == len(table)
    assert results.survival.stratified_log_rank is None
    assert "Withheld: groups" in format_results(results)
    play(learners, 11)
    (line,) = learners[2].describe_withheld()
    assert line.startswith("[survival] Withheld: groups. A site has too few patients in a group by 'smoker'")


@pytest.mark.integration
def test_a_row_without_an_outcome_is_excluded_instead_of_the_groups():
    table = PATIENTS.assign(ill=PATIENTS.ill.astype(float).mask(PATIENTS.index == 0))
    results = read_statistics(play([*make_learners(table, GATED + COHORT + REGRESSION).values()], 9))
    assert (results.errors, results.cohort.withheld) == ({}, ())
    assert results.cohort.flow.excluded["missing ill"].rows == 1
    means = [group.columns["age"].mean for group in (results.cohort.overall, *results.cohort.by_outcome[:2])]
    assert means == pytest.approx([table.age[1:].mean(), *table.groupby("ill").age.mean()])
    # The curves include the row, so its exclusion from the table would cost them.
    for survival in CURVES, CURVES | {"formula": "stage"}:
        withheld = judge(
            PATIENTS.assign(stage=PATIENTS.stage.mask(table.index == 0)), cohort={"by": "stage"}, survival=survival
        )
        assert "survival" not in withheld


@pytest.mark.parametrize("consents", [True, False])
def test_a_difference_from_a_model_that_nobody_gets_costs_nothing(consents):
    table = with_smokers(50, 1, 0)
    table.loc[0, "age"] = np.nan
    models = linear(one="smoker", two="age", three="stage")
    withheld = judge(table, {0: {"sends_small_groups": consents}}, regression=models)
    assert [*withheld] == ["regression:one", "regression:three"]
    assert "difference from regression.models.two" in withheld["regression:three"]


def test_the_counts_do_not_show_a_further_category_of_the_only_patient_in_whom_two_columns_differ():
    def count(secret):
        table = with_target("000 001 110 111", f"10{secret}")
        plan, sites = prepare_sites(table, version=3, cohort=None, regression=linear(one="a * c", two="b * c"))
        gate = DisclosureGate(plan, create_analyses(plan))
        advance = gate.advance
        seen = []
        gate.advance = lambda state, totals: seen.append(totals) or advance(state, totals)
        assert run_in_process(gate, [replace(site, sends_small_groups=True) for site in sites])["regression:two"]
        return seen

    np.testing.assert_equal(count(0), count(1))


@pytest.mark.integration
@pytest.mark.parametrize(
    ("field", "analysis", "lost"),
    [
        ("missingValues = [83]", '[regression]\nfamily = "logistic"\nformula = "ill ~ age"', "regression"),
        ("missingValues = [83]", '[cohort]\nby = "ill"', "'age' by group"),
        ('missingValues = [">82"]', '[cohort]\nby = "ill"', "'age' by group"),
        ('type = "boolean", codes = { CODES }', '[cohort]\nby = "ill"', "'age' by group"),
        ('type = "string", categories = [AGES]', '[cohort]\nby = "ill"', "'age' by group"),
        ('type = "boolean", missingValues = ["83"], codes = { CODES }', '[cohort]\nby = "age"', "groups"),
    ],
    ids=["exclusions", "missing by group", "limit", "codes", "categories", "by"],
)
def test_counts_of_a_patient_whom_the_dictionary_chooses_need_consent(field, analysis, lost, tmp_path):
    def list_findings(ages, own=""):
        pd.DataFrame({"age": ages, "ill": np.arange(len(ages)) % 3 // 2}).to_csv(tmp_path / "table.csv", index=False)
        (tmp_path / "own.toml").write_text(own)
        codes = ", ".join(f'{age} = "{"yes" if age == 83 else "no"}"' for age in range(40, 84))
        age = field.replace("CODES", codes).replace("AGES", ", ".join(map(str, range(40, 84))))
        dictionary = f'fields = [{{ name = "age", {age} }}, {{ name = "ill", type = "boolean" }}]'
        return find_small_groups(AnalysisFiles.parse(GATED + analysis, dictionary), tmp_path / "table.csv", 3, ())

    ages = [*range(40, 65)] * 12
    groups = list_findings([">82" if ">" in field else 83, *ages])
    assert [lost in title for title in groups.needing_consent] == [True]
    assert "'age'" in (groups.uncounted + groups.counted)[0]
    assert list_findings(ages).needing_consent == []
    if "[83]" in field:
        assert list_findings(["", *ages]).needing_consent == []
        assert list_findings([83, *ages], "age.missing_values = [83]").needing_consent == []


def test_the_counts_of_a_subgroup_cannot_be_subtracted_from_the_cohort_table():
    table = PATIENTS.assign(age=PATIENTS.age.mask(PATIENTS.index == 0))
    withheld = judge(table, cohort={"columns": ["smoker"]}, regression=linear(m="age") | {"subgroups": ["smoker"]})
    assert [*withheld] == ["regression:m performance by 'smoker'"]


@pytest.mark.parametrize("size", [1, 5])
def test_a_harmless_small_group_does_not_excuse_a_combination(size):
    table = with_target("110 101 000", "100")
    table["d"] = table.groupby("site").cumcount() < np.where(table.site, 20, size)
    assert "combination" in judge(table, regression=linear(m="a + b + c + d"))["regression:m"]


def test_the_counts_do_not_show_the_categories_of_a_patient_who_lacks_a_value():
    def count(stage):
        table = PATIENTS.copy()
        table.loc[0, ["age", "stage"]] = np.nan, stage
        analysis = GATED + '[regression]\nfamily = "logistic"\nmodels = { one = "stage", two = "stage + age" }'
        learners = [*make_learners(table, analysis, consents=True).values()]
        model = None
        return [(model := play(learners, 1, model))["gate.sums.counts"] for _ in range(3)]

    np.testing.assert_equal(count("I"), count("III"))


def test_a_restart_cannot_release_the_other_side_of_a_small_difference():
    table = with_smokers(5, 50, 50)
    table.loc[1, "age"] = np.nan
    analysis = GATED + '[regression]\nfamily = "logistic"\nmodels = { one = "smoker", two = "age" }'
    learners = [make_learner(table, index, analysis, consents=index > 0) for index in range(3)]
    model = play(learners, 2)
    learners[0] = make_learner(table, 0, analysis, record=learners[0]._record, consents=True)
    with pytest.raises(ForgedStateError, match="starting over"):
        play(learners, 8, model)


def test_a_held_out_site_does_not_reveal_its_only_second_row():
    is_second = (PATIENTS.index == 3) | ((PATIENTS.index >= 500) & (PATIENTS.site > 0))
    table = PATIENTS.assign(patient=PATIENTS.index - is_second * np.where(PATIENTS.site, 300, 3))
    withheld = judge(table, repeated_patients="cluster", regression=linear(m="age") | {"leave_one_site_out": True})
    assert [*withheld] == ["regression:m leave_one_site_out"]


def test_a_small_category_under_site_effects_is_listed_as_exposed():
    model = {"family": "logistic", "formula": "smoker + age", "site_effects": True}
    plan, (site, *_) = prepare_sites(with_smokers(7, 50, 50), outcome="ill", cohort=None, regression=model)
    first, *_ = DisclosureGate(plan, create_analyses(plan)).assess(replace(site, sends_small_groups=True)).findings
    assert (first.status, first.rows.bit_count()) == (Status.CLEAR, 7)
    assert "Remove `site_effects`" in judge(with_smokers(2, 50, 50), regression=model)["regression"]


def test_a_refused_model_with_site_effects_does_not_cost_a_later_one():
    table = with_smokers(5, 50, 50)
    table.loc[0, "age"] = np.nan
    models = linear(one="smoker", two="age") | {"site_effects": True}
    assert "regression:two" not in judge(table, {0: {"sends_small_groups": False}}, regression=models)


def test_consent_does_not_cover_an_extreme_value_at_a_small_site():
    table = PATIENTS.assign(site=np.searchsorted([19, 300], PATIENTS.index, "right"))
    table.loc[0, "age"] = 1e8
    assert "extreme values" in judge(table, regression=linear(m="age"))["regression:m"]


DECLINING = {index: {"sends_small_groups": False} for index in range(3)}


def with_number(*values):
    """Return patients whose column x is 0 or 1, except for the `values` of the first site's first rows."""
    x = PATIENTS.index.to_numpy() // 3 % 2
    x[: 3 * len(values) : 3] = values
    return PATIENTS.assign(x=x * 1.0, a=PATIENTS.index // 3 % 2 == 1)


@pytest.mark.parametrize(
    ("model", "lost"),
    [
        (linear(one="x", two="I(x ** 2)"), "regression:two"),
        ({"family": "logistic", "formula": "x + age"}, "regression"),
    ],
    ids=["two models", "weighted square"],
)
def test_functions_of_a_column_cannot_separate_a_patient_with_a_third_value(model, lost):
    assert judge(with_number(), DECLINING, regression=model) == {}
    assert judge(with_number(*[2] * 20), DECLINING, regression=model) == {}
    for own in None, DECLINING:
        withheld = judge(with_number(2), own, regression=model)
        assert [*withheld] == [lost]
        assert "with its square or with other models" in withheld[lost]


def test_a_rare_indicator_that_other_sites_hide_is_sent_although_it_equals_its_square():
    table = with_smokers(3, 50, 50).astype({"smoker": float})
    assert judge(table, regression={"family": "logistic", "formula": "smoker + age"}) == {}


def test_a_small_category_that_other_sites_hide_may_interact_with_a_number():
    table = PATIENTS.assign(site=np.searchsorted([24, 300], PATIENTS.index, "right"))
    table.loc[:23, "smoker"] = table.index[:24] < 8
    assert judge(table, regression=linear(m="smoker * age")) == {}


def test_a_redundant_function_does_not_hide_that_a_number_has_two_values():
    assert [*judge(with_number(1), regression=linear(one="a", two="x + I(x ** 2)"))] == ["regression:two"]


def test_site_effects_get_no_small_share_of_a_number():
    model = {"family": "logistic", "formula": "smoker + age", "site_effects": True}
    assert "site_effects" in judge(with_smokers(1, 50, 50).astype({"smoker": float}), regression=model)["regression"]


def test_a_site_whose_total_is_shown_hides_nobody_with_all_its_rows():
    table = with_smokers(100, 1, 200)[["site", "smoker", "age"]]
    analyses = {"outcome": "smoker", "cohort": {}}
    assert judge(table, **analyses) == {}
    assert [*judge(table, {2: {"shares_by_site": True}}, **analyses)] == ["cohort 'age' by group"]


def with_combination():
    """Return patients among whom a + b - c is a single one. The column `rare` is small at another site."""
    part = PATIENTS.index // 3 % 5
    return PATIENTS.assign(a=part == 0, b=part == 1, c=(part < 2) & (PATIENTS.index != 1), rare=PATIENTS.index == 0)


def test_a_withheld_model_does_not_excuse_a_combination():
    table = with_combination()
    table["twin"] = table.a ^ (table.index == 7)
    withheld = judge(table, regression=linear(decoy="twin + rare", a="a", b="b", c="c"))
    assert [*withheld] == ["regression:decoy", "regression:c"]


def test_the_review_lists_what_is_sent_if_another_site_withholds_the_cause_of_a_refusal(tmp_path):
    table = with_combination().query("site == 1").reset_index()
    table = table.assign(v=(table.index % 4 < 2) * 1, w=((table.index % 4 == 3) | (table.index == 8)) * 1)
    table.to_csv(tmp_path / "table.csv", index=False)
    fields = [f'{{ name = "{name}", type = "boolean" }}' for name in ("a", "b", "c", "ill")]
    dictionary = f'label = "ill"\nfields = [{", ".join(fields)}, {{ name = "v" }}, {{ name = "w" }}]'
    analysis = GATED + '[regression]\nfamily = "logistic"\nmodels = { one = "a + b", two = "c + v + w" }'
    groups = find_small_groups(AnalysisFiles.parse(analysis, dictionary), tmp_path / "table.csv", 3, ())
    assert [line.partition(":")[0] for line in (*groups.refused, *groups.uncounted)] == ["regression.models.two"] * 2


def test_the_review_names_the_whole_model_if_it_is_withheld_with_its_performance(tmp_path):
    table = PATIENTS.assign(patient=PATIENTS.index // 2, pressure=PATIENTS.pressure.mask(PATIENTS.index < 6))
    table.to_csv(tmp_path / "table.csv", index=False)
    dictionary = 'patientId = "patient"\nfields = [{ name = "age" }, { name = "pressure" }]'
    analysis = 'repeated_patients = "cluster"\n[cohort]\n[regression]\nfamily = "linear"\nformula = "pressure ~ age"'
    groups = find_small_groups(AnalysisFiles.parse(GATED + analysis, dictionary), tmp_path / "table.csv", 3, ())
    assert "regression" in groups.needing_consent
    assert "regression (performance)" not in groups.needing_consent


@pytest.mark.integration
def test_a_withheld_validation_by_site_sends_no_counts_by_site():
    table = PATIENTS.assign(ill=PATIENTS.ill.where(PATIENTS.site > 0, PATIENTS.index < 4))
    learners = [*make_learners(table, GATED + REGRESSION + "leave_one_site_out = true", consents=True).values()]
    model = None
    while not learners[0].finished:
        model = play(learners, 1, model)
        assert not model["regression.sums.sites"].any()
    assert read_statistics(model).regression.site_sizes == ()
