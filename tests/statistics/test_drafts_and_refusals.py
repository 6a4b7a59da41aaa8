"""A draft has only the terms that the table supports, and a refusal names every obstacle and a model that passes."""

import tomllib

import numpy as np
import pandas as pd
import pytest
from click.testing import CliRunner

from swarmp2p.cli import cli
from swarmp2p.ml.disclosure.sums import UncheckedArrayError, whole_site
from swarmp2p.statistics.analyses import read_statistics
from swarmp2p.statistics.analyses.drafts import draft_statistics_program
from swarmp2p.statistics.analyses.plan_file import AnalysisFiles
from swarmp2p.statistics.analyses.small_groups import find_small_groups
from tests.statistics.model_sites import simulate_patients
from tests.statistics.programs import REGRESSION, SURVIVAL, make_learners, play, play_after_gate
from tests.statistics.projects import create_project

RARE = ["rash", "lesion", "fever"]


def simulate_symptoms(rows=900):
    rng = np.random.default_rng(0)
    table = pd.DataFrame({"age": rng.integers(18, 80, rows), "treated": rng.integers(2, size=rows)})
    table["dose mg"] = (100 * table.treated).mask(table.index == 1, 50)
    return table.assign(**{name: (rng.permutation(rows) < 12) * 1 for name in RARE}, died=rng.integers(2, size=rows))


def judge(table, analysis, folder):
    kinds = {name: "boolean" if table[name].nunique() == 2 else "number" for name in table}
    fields = ", ".join(f'{{ name = "{name}", type = "{kind}" }}' for name, kind in kinds.items())
    table.to_csv(folder / "table.csv", index=False)
    files = AnalysisFiles.parse(f"version = 3\n{analysis}", f'label = "died"\nfields = [{fields}]')
    return find_small_groups(files, folder / "table.csv", 3, ())


@pytest.mark.integration
def test_a_draft_names_the_columns_that_it_leaves_out_and_a_refusal_names_them_all(tmp_path, monkeypatch):
    project, notes = create_project(tmp_path, simulate_symptoms(), "died")
    analysis = project / "program/analysis.toml"
    assert tomllib.loads(analysis.read_text())["regression"]["predictors"] == ["age", "treated"]
    assert [name for name in (*RARE, "dose mg") if f"  {name}: " not in notes] == []
    analysis.write_text(analysis.read_text().replace('predictors = ["age"', f"predictors = [{str(RARE)[1:-1]}, 'age'"))
    monkeypatch.chdir(project)
    refusal = CliRunner().invoke(cli, ["simulate"], catch_exceptions=False).output.split("Regression model", 1)[1]
    assert [name for name in RARE if f"Leave out {name!r}" not in refusal] == []
    assert 'predictors = ["age", "treated"]' in refusal
    assert "Combine" not in refusal


@pytest.mark.integration
@pytest.mark.parametrize(
    ("table", "line", "accepted"),
    [
        (
            '[regression]\nfamily = "logistic"',
            'formula = "died ~ I(age / 10) * rash + treated + `dose mg` + lesion + treated:I(age / 10)"',
            'formula = "died ~ I(age / 10) + treated + treated:I(age / 10)"',
        ),
        (
            '[regression]\nfamily = "linear"',
            'models.m = { family = "poisson", formula = "died ~ rash + treated + offset(log(age))" }',
            'models.m.formula = "died ~ treated + offset(log(age))"',
        ),
        (
            '[survival]\ntime = "age"\nevent = "died"\ninterval = 10\nhorizon = 80',
            'predictors = ["rash", "treated", "lesion"]',
            'predictors = ["treated"]',
        ),
    ],
    ids=["formula", "named model", "Cox model"],
)
def test_a_refusal_gives_a_model_that_the_site_accepts(table, line, accepted, tmp_path):
    rows = simulate_symptoms()[:300]
    *obstacles, _, suggestion = judge(rows, f"[cohort]\n{table}\n{line}", tmp_path).alternatives
    assert suggestion.strip() == accepted
    assert "rash: too few patients in a group by 'rash'" in "".join(obstacles)
    assert not any(map(str.isdigit, "".join(obstacles).replace("10", "")))
    family = '\nmodels.m.family = "poisson"' * ("poisson" in line)
    after = judge(rows, f"[cohort]\n{table}\n{accepted}{family}", tmp_path)
    assert after.refused == after.needing_consent == after.alternatives == []


@pytest.mark.parametrize("patients", [1, 3])
def test_an_unusual_dose_beside_the_arm_is_refused_even_with_consent(patients, tmp_path):
    rows = simulate_symptoms()
    rows["dose mg"] = (100 * rows.treated).mask(rows.treated.cumsum().le(patients) & (rows.treated == 1), 50)
    (refusal,) = judge(rows, '[regression]\nfamily = "linear"\nformula = "age ~ treated + `dose mg`"', tmp_path).refused
    assert "a combination of 'dose mg', 'treated'." in refusal
    assert str(patients) not in refusal


@pytest.mark.parametrize(("answer", "event"), [(None, "low"), ("not low", "not low")])
def test_a_draft_asks_for_the_event_or_states_its_guess(answer, event, tmp_path):
    rng = np.random.default_rng(0)
    table = pd.DataFrame({"age": rng.integers(18, 42, 600), "birth": np.where(rng.random(600) < 0.2, "low", "not low")})
    table.to_csv(tmp_path / "births.csv", index=False)
    fields = '{ name = "age" }, { name = "birth", type = "string", categories = ["low", "not low"] }'
    files, notes = draft_statistics_program(
        f'label = "birth"\nfields = [{fields}]', "all", tmp_path / "births.csv", lambda *_: answer
    )
    settings = tomllib.loads(files["analysis.toml"])
    # A guess must not become the event of a survival analysis.
    assert (settings if answer else settings["regression"])["positive"] == [event]
    assert ("positive" in settings) == bool(answer) != ("guess" in notes[0])
    assert f"birth = {event!r} against" in notes[0]


@pytest.mark.integration
def test_a_draft_leaves_out_columns_that_cannot_be_estimated(tmp_path):
    table = simulate_symptoms()[["age", "treated", "died"]]
    table = table.assign(months=12 * table.age, score=table.died + table.age / 100, lab=table.age.where(table.age < 30))
    project, notes = create_project(tmp_path, table, "died")
    settings = tomllib.loads((project / "program/analysis.toml").read_text())
    assert settings["regression"]["predictors"] == ["age", "treated"]
    assert all(f"  {name}: " in notes for name in ("months", "score", "lab"))


@pytest.mark.integration
def test_an_early_event_costs_only_the_test_of_proportional_hazards():
    table = simulate_patients().assign(time=28.0)
    table.loc[1, ["time", "event"]] = 3.0, True
    cox = read_statistics(play([*make_learners(table, "version = 3\n" + SURVIVAL).values()], 9)).survival.cox
    assert cox.coefficients[0].estimate
    assert cox.proportional_hazards == {}
    assert "not tested" in cox.warnings[-1].text


@pytest.mark.parametrize("is_declared", [False, True])
def test_an_analysis_cannot_send_a_sum_that_the_gate_has_not_judged(is_declared):
    learners = [*make_learners(simulate_patients(), REGRESSION).values()]
    half = whole_site(200).where(np.arange(200) < 100).sum(np.ones((100, 3)))
    learners[0]._format.analyses["regression"].local_sums = lambda *_: {"counts": half if is_declared else np.ones(3)}
    with pytest.raises(UncheckedArrayError, match="'counts'"):
        play_after_gate(learners, 1)


def test_a_refusal_names_the_horizon_if_a_few_events_lie_beyond_it(tmp_path):
    rows = simulate_symptoms()[["age", "treated", "died"]].assign(days=np.arange(900) % 90 + 1)
    rows.loc[rows.index[rows.died == 1][:4], "days"] = 150
    analysis = (
        'complete_cases = true\n[regression]\nfamily = "logistic"\npredictors = ["treated"]\n'
        '[survival]\ntime = "days"\nevent = "died"\ninterval = 10\npredictors = ["treated"]\n'
    )
    assert "beyond `horizon`" in "".join(judge(rows, f"{analysis}horizon = 100", tmp_path).alternatives)
    assert judge(rows, f"{analysis}horizon = 150", tmp_path).alternatives == []
