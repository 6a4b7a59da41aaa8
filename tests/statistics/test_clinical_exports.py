"""Tables as hospitals export them, from `swarmp2p new` to the report and to predictions."""

from contextlib import nullcontext

import numpy as np
import pandas as pd
import pytest
import statsmodels.formula.api as smf
from statsmodels.duration.survfunc import SurvfuncRight

from interop.support.cli_runner import edit, run_in_process
from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.tabular.data_dictionary import parse_data_dictionary_text
from swarmp2p.statistics.analyses import read_statistics
from swarmp2p.statistics.analyses.program import read_table_settings
from swarmp2p.statistics.analyses.site_table import read_site_table
from swarmp2p.tables.identifier_detection import find_patient_id_column
from tests.statistics.model_sites import simulate_patients
from tests.statistics.projects import create_project, simulate_project, write_analysis

pytestmark = pytest.mark.integration

PATIENTS = simulate_patients().round(1)
LOGISTIC = '[regression]\nfamily = "logistic"\npredictors = ["age"]\n'
CURVES = '[survival]\ntime = "time"\nevent = "event"\ninterval = 1\nhorizon = 20\n'


@pytest.mark.parametrize("setting", ["keep", "skip"])
def test_rows_without_the_label_are_counted_and_stay_in_the_curves(tmp_path, setting):
    table = PATIENTS[["age", "time", "event"]].assign(ill=(PATIENTS.ill * 1).mask(PATIENTS.index < 137))
    project, _ = create_project(tmp_path, table, "ill", LOGISTIC + CURVES)
    edit(project / "program/data.toml", '"keep"', f'"{setting}"')
    text = simulate_project(project)
    assert text.startswith("Flow of rows", text.index("rounds.") + 8)
    assert "excluded: missing ill 135 " in text
    simulate_project(project, "--exact")
    results = read_statistics(project / "model.safetensors")
    assert (results.regression.excluded_rows, results.survival.kaplan_meier.cases) == (137, 600)
    pooled, last = (
        SurvfuncRight(table.time, table.event),
        pd.read_csv(project / "simulated/report/survival_tidy.csv").iloc[-1],
    )
    assert last.estimate == round(pooled.surv_prob[pooled.surv_times <= 20][-1], 4)


@pytest.mark.parametrize("label", ["stage", "CNSR"])
def test_a_censoring_indicator_needs_the_value_of_the_event(tmp_path, label):
    project, _ = create_project(tmp_path, PATIENTS[["stage", "time"]].assign(CNSR=1 - PATIENTS.event), label)
    analysis = (project / "program/analysis.toml").read_text().partition("[cohort]")[0] + CURVES.replace(
        '"event"', '"CNSR"'
    )
    write_analysis(project, analysis)
    with pytest.raises(ConfigError, match=r"'CNSR'.*event_value = 0"):
        simulate_project(project)
    write_analysis(project, analysis + "event_value = 0")
    assert f"The event is CNSR = {'0' if label == 'CNSR' else 'no (0)'}," in simulate_project(project, "--exact")
    events = read_statistics(project / "model.safetensors").survival.kaplan_meier.events
    assert events == (PATIENTS.event & (PATIENTS.time <= 20)).sum()


def export_visits():
    people = PATIENTS[["age", "ill"]][:120].assign(hiv=np.arange(120) == 0, record_id=[f"P{n:05}" for n in range(120)])
    return people.loc[people.index.repeat(12)]


@pytest.mark.parametrize("treatment", ["first", "cluster"])
def test_twelve_visits_count_as_one_patient(tmp_path, treatment):
    analysis = '[cohort]\ncolumns = ["hiv"]\n' + LOGISTIC
    project, notes = create_project(tmp_path, export_visits(), "ill", analysis)
    assert "1,440 rows belong to 120 patients" in notes
    with pytest.raises(ConfigError, match=r"'record_id' repeats.*repeated_patients"):
        simulate_project(project)
    write_analysis(project, f'repeated_patients = "{treatment}"\n{analysis}')
    text = simulate_project(project)
    assert "rows n 120 " in text
    assert "hiv yes * " in text
    simulate_project(project, "--exact")
    model = read_statistics(project / "model.safetensors").regression
    assert model.flow.analyzed == (120 if treatment == "first" else 1440, 120)
    pooled = smf.logit("I(ill * 1) ~ age", PATIENTS[:120]).fit(
        disp=0, cov_type="nonrobust" if treatment == "first" else "HC0"
    )
    correction = 1 if treatment == "first" else np.sqrt(120 / 119 * 1439 / 1438)
    assert model.coefficients[1].standard_error == pytest.approx(pooled.bse["age"] * correction)


def test_a_site_maps_its_identifier_and_is_refused_for_gaps_and_undeclared_repeats(tmp_path):
    project, _ = create_project(tmp_path, table := export_visits(), "ill", '[cohort]\ncolumns = ["hiv"]')
    table.assign(MRN=table.pop("record_id").mask(table.hiv)).to_csv(tmp_path / "patients.csv", index=False)
    (project / "data/own.toml").write_text('record_id.column = "MRN"')
    with pytest.raises(ConfigError, match="'record_id' has no value in 12 of the rows"):
        simulate_project(project)
    (project / "data/own.toml").write_text('record_id.column = ""')
    with pytest.raises(ConfigError, match=r"""'MRN' has repeated values.* record_id\.column = "MRN" in"""):
        simulate_project(project)
    (project / "data/own.toml").unlink()
    edit(project / "program/data.toml", "patientId", "# patientId")
    with pytest.raises(ConfigError, match=r"""patientId = "MRN" in data\.toml.* MRN\.column = "" in"""):
        simulate_project(project)
    (project / "data/own.toml").write_text('MRN.column = ""')
    assert "rows n 1440 " in simulate_project(project)


@pytest.mark.parametrize(
    ("names", "expected"),
    [(["id", "case_id", "PatientID"], "PatientID"), (["SUBJID", "USUBJID"], "USUBJID"), (["patient_name", "dob"], "")],
)
def test_the_draft_prefers_the_number_of_a_patient_to_that_of_a_visit(names, expected):
    assert find_patient_id_column(names) == expected


def test_predict_applies_a_named_regression_and_leaves_incomplete_rows_empty(tmp_path, caplog):
    analysis = """
        [regression]
        family = "logistic"
        models.risk = "C(stage, ref='II') * log(age)"
        models.rate = { family = "poisson", formula = "visits ~ age + offset(log(time))" }
    """
    table = PATIENTS[["age", "stage", "visits", "time"]].assign(ill=PATIENTS.ill * 1)
    project, _ = create_project(tmp_path, table, "ill", analysis)
    assert "NOT FOR PUBLICATION" in simulate_project(project, "--exact")
    assert [path.name for path in (project / "simulated").iterdir()] == ["report-exact"]
    new = pd.DataFrame({"stage": ["III", "I", "II"], "age": [50, None, 70], "time": [1, 2, 3]})
    new.to_csv(project / "new.csv", index=False)
    command = project, "predict", "new.csv", "--model", "model.safetensors", "--out", "out.csv"
    with pytest.raises(ConfigError, match="--name: risk, rate"):
        run_in_process(*command)

    run_in_process(*command, "--name", "risk")
    risks = smf.logit("ill ~ stage * np.log(age)", table).fit(disp=0).predict(new)
    np.testing.assert_allclose(pd.read_csv(project / "out.csv").probability_1, risks, rtol=1e-6)
    assert (project / "out.csv").read_text().splitlines()[2] == ",,,"
    assert "1 of 3 rows have no prediction" in caplog.text
    run_in_process(*command, "--name", "rate")
    rates = smf.poisson("visits ~ age", table, exposure=table.time).fit(disp=0).predict(new)
    np.testing.assert_allclose(pd.read_csv(project / "out.csv").prediction, rates * new.time, rtol=1e-6)
    new.assign(age=[50, 999, 70]).to_csv(project / "new.csv", index=False)
    run_in_process(*command, "--name", "risk")
    assert [*pd.read_csv(project / "out.csv").warning.fillna("")] == [
        "",
        "age is far above this site's training data",
        "",
    ]


@pytest.mark.parametrize(
    ("identifier", "field", "own", "problem"),
    [
        ("record_id", "MRN", 'record_id.column = "MRN"', "is the patient identifier"),
        ("", "m r n", 'private_columns = ["MRN"]', "is in `private_columns`"),
        ("", "record_id", 'private_columns = ["MRN"]\nrecord_id.column = "MRN"', "is in `private_columns`"),
        ("MRN", "time", 'private_columns = ["MRN"]', "counts patients by"),
        ("", "time", 'private_columns = ["MNR"]', "no column of"),
        ("", "time", 'age.column = "time"', "the same column"),
        ("record_id", "time", 'private_columns = ["MRN"]\nrecord_id.column = "MRN"', ""),
        ("", "time", "pressure.factor = 7.5", ""),
    ],
)
def test_the_site_decides_which_columns_a_dictionary_can_read(identifier, field, own, problem, tmp_path):
    PATIENTS.assign(MRN=PATIENTS.index).to_csv(path := tmp_path / "patients.csv", index=False)
    (tmp_path / "own.toml").write_text(own)
    dictionary = parse_data_dictionary_text(
        f'patientId = "{identifier}"\nfields = [{{name = "age"}}, {{name = "{field}"}}]'
    )
    with pytest.raises(ConfigError, match=problem) if problem else nullcontext():
        assert len(read_site_table(path, dictionary, read_table_settings(path, dictionary))) == len(PATIENTS)
