"""The models that earlier releases stored still give their results, and only the current format is computed."""

import lzma
import re
from dataclasses import replace

import numpy as np
import pandas as pd
import pytest
from statsmodels.discrete.discrete_model import Logit
from statsmodels.duration.hazard_regression import PHReg

from interop.released.make_statistics import ARCHIVES, example_details
from swarmp2p import ConfigError
from swarmp2p.common.state_files import read_saved_command_state
from swarmp2p.ml.merge.tensors import read_weights
from swarmp2p.peer.evaluation.signed_results import EvaluationResult
from swarmp2p.statistics.analyses import read_statistics
from swarmp2p.statistics.analyses.analysis import SiteData
from swarmp2p.statistics.analyses.learner import StatisticsLearner
from swarmp2p.statistics.analyses.model_format import FORMAT_VERSION
from swarmp2p.statistics.analyses.plan_file import AnalysisFiles
from swarmp2p.statistics.analyses.simulation import simulate_sites
from swarmp2p.studies.proposals.statistics_study import POLICY_DECISION_FILE
from tests.statistics.model_sites import estimates
from tests.statistics.programs import COLUMNS, make_learners, play


def unpack(version, tmp_path):
    folder, model = ARCHIVES / str(version), tmp_path / "model.safetensors"
    model.write_bytes(lzma.decompress((folder / "model.safetensors.xz").read_bytes()))
    return folder, model, pd.read_csv(folder / "patients.csv", dtype={"stage": "category"})


@pytest.mark.integration
@pytest.mark.parametrize("version", range(1, FORMAT_VERSION + 1))
def test_an_archived_model_gives_the_pooled_results(version, tmp_path):
    _, model, table = unpack(version, tmp_path)
    results = read_statistics(model)
    assert (results.errors, results.site_names) == ({}, ("Zürich 0", "Zürich 1", "Zürich 2"))
    assert results.cohort.overall.columns["age"].sd == pytest.approx(table.age.std())
    assert results.cohort.overall.columns["stage"].counts == tuple(table.stage.value_counts(sort=False))
    logistic = Logit(table.ill * 1.0, np.c_[np.ones(len(table)), table.age, table.smoker]).fit(disp=0)
    assert [item.estimate.value for item in results.regression.coefficients] == pytest.approx([*logistic.params])
    assert [site.size.rows for site in results.regression.held_out] == [80] * 3
    cox = PHReg(table.time, table[["age"]], table.event, strata=table.site, ties="efron").fit()
    assert results.survival.cox.coefficients[0].estimate.value == pytest.approx(cox.params[0])


@pytest.mark.integration
@pytest.mark.parametrize("version", range(1, FORMAT_VERSION))
def test_an_earlier_format_is_not_computed_and_its_plan_can_be_proposed_again(version, tmp_path):
    folder, model, table = unpack(version, tmp_path)
    files = AnalysisFiles.read(folder)
    site = SiteData(table[table.site == 0].filter([*COLUMNS, "patient"]), 0, 10, False)
    learner = StatisticsLearner(files, site, sites=3, name="")
    with pytest.raises(ConfigError, match=r"(?s)no longer computed.*swarmp2p study new"):
        play([learner], 1)

    learners = make_learners(table, files.analysis_text, dictionary=files.dictionary_text, consents=True)
    now, then = read_statistics(simulate_sites(learners, 50).final), read_statistics(model)
    assert now.plan.version == FORMAT_VERSION
    assert estimates(now.regression.coefficients) == pytest.approx(estimates(then.regression.coefficients))


@pytest.mark.integration
def test_a_plan_keeps_the_archived_tensors_and_counts(tmp_path):
    folder, model, table = unpack(FORMAT_VERSION, tmp_path)
    analysis, dictionary = ((folder / name).read_text() for name in ("analysis.toml", "data.toml"))
    now, then = (
        simulate_sites(make_learners(table, analysis, dictionary=dictionary, consents=True), 50).final,
        read_weights(model),
    )
    assert {key: now[key].shape for key in now} == {key: then[key].shape for key in then}
    assert now["plan"].tobytes() == then["plan"].tobytes()
    for key in (key for key in then if re.search(r"counts$|flow$|gate.state.status|patients|categories", key)):
        assert np.abs(now[key] - then[key]).max() <= 2, key  # Masking leaves a residue of one unit in 1,024.


def test_archived_evaluation_details_and_policy_decisions_open():
    result = EvaluationResult.model_validate_json((ARCHIVES / "1" / "evaluation_result.json").read_text())
    stored, today = result.details, example_details()
    assert (stored.risks.events, stored.risks.non_events) == (today.risks.events, today.risks.non_events)
    # Today, the risks of so few cases follow from counts. The archived ones must stay exact.
    assert stored.risks.calibration == replace(today.risks.calibration, risks=(0, 0.1, 0, 0.3, 0, 0, 0.6, 0, 0, 0.9))
    assert stored.subgroups == tuple(
        replace(group, scores=replace(group.scores, brier=brier), expected=expected)
        for group, brier, expected in zip(today.subgroups, (0.41, 0.22), (1.0, 0.9), strict=True)
    )
    assert replace(stored, risks=today.risks, subgroups=today.subgroups) == today
    assert read_saved_command_state(ARCHIVES / "1" / POLICY_DECISION_FILE) == {"approved": 1_800_000_000.0}
