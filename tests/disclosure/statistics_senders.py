"""Sites that run built-in analyses on tables with and without a planted patient. They also run on release 0.3.0."""

from unittest.mock import Mock, patch

import numpy as np
import pandas as pd

from swarmp2p.statistics.analyses import learner as learner_module
from swarmp2p.statistics.analyses.analysis import SiteData
from swarmp2p.statistics.analyses.plan_file import AnalysisFiles
from tests.disclosure.probe import find_leaks

COUNTS = (
    r"^gate\.|^sites\.|\.(counts|flow|rows|events|censored|zoom|value_hashes|fractions|agreeing|roc_bins|sites)$"
    r"|\.(site_rows|site_counts|site_patients|categories\.\d+|patients\.\d+)$"
)
"""The arrays that the security model lists as counts."""
PATIENTS = 72
DICTIONARY = """patientId = "patient"
fields = [{ name = "secret" }, { name = "age" }, { name = "dose" }, { name = "day" }, { name = "visits" },
  { name = "treated", type = "boolean" }, { name = "died", type = "boolean" }]
"""
LOGISTIC = '[regression]\nfamily = "logistic"\nformula = "died ~ secret + age"\n'
COX = '[survival]\ntime = "day"\nevent = "died"\ninterval = 1\nhorizon = 28\nformula = "secret + age"\n'
CASES = {
    "cohort": ('[cohort]\nby = "treated"\ncolumns = ["secret"]', {}),
    "calibration bin": (LOGISTIC, {"age": 4.0}),
    "subgroups and held-out sites": (LOGISTIC + 'subgroups = ["treated"]\nleave_one_site_out = true', {}),
    "linear": ('[regression]\nfamily = "linear"\nformula = "secret ~ treated * age"', {}),
    "dose beside arm": ('[regression]\nfamily = "linear"\nformula = "secret ~ treated + dose"', {"dose": 50.0}),
    "poisson": ('[regression]\nfamily = "poisson"\nformula = "visits ~ secret + offset(log(day))"', {}),
    "clustered": ('repeated_patients = "cluster"\n' + LOGISTIC, {}),
    "cox": (COX + 'groups = "treated"', {}),
    "early event": (COX, {"day": 3.0}),
}
"""Each case's analysis, and the values of the first site's first patient."""


def simulate_site(case, index):
    rng = np.random.default_rng(index)
    secret, age = rng.uniform(-1.7, 1.7, (2, PATIENTS)).round(2)
    rows = pd.DataFrame({"patient": range(PATIENTS), "secret": secret, "age": age})
    rows["treated"] = rows.index % 2 * 1.0
    rows["dose"] = 100 * rows.treated
    rows["died"] = (rng.random(PATIENTS) < 1 / (1 + np.exp(0.2 - 0.5 * secret - 0.5 * age))) * 1.0
    rows["visits"] = rng.poisson(3, PATIENTS) * 1.0
    rows["day"] = 28.0 if case == "early event" else rng.integers(1, 29, PATIENTS) * 1.0
    for name, value in ({"died": 1.0} | CASES[case][1]).items() if index == 0 else ():
        rows.loc[0, name] = value
    return rows


def find_statistics_leaks(case, rounds=slice(-1, None)):
    """Search the first site's updates in some rounds of three honest sites, none of which consents."""
    files = AnalysisFiles.parse(f"version = 3\n{CASES[case][0]}", DICTIONARY)
    tables = [simulate_site(case, index) for index in range(3)]

    def make_learner(index, table):
        record = Mock(
            **{"is_initial_model.return_value": False, "list_states.return_value": []}
        )  # It trusts any state.
        return learner_module.StatisticsLearner(
            files, SiteData(table, index, 10, False), sites=3, name="", record=record
        )

    def search(model):
        def send(secrets):
            learner = make_learner(0, tables[0].assign(secret=secrets))
            learner.set_weights(model)
            update = learner.get_weights()
            return {name: digits.decode_sum(update[name], 1) for name, (_, digits) in learner._format._layout.items()}

        is_refused = case == "dose beside arm"
        return find_leaks(send, tables[0].secret.to_numpy(), COUNTS, must_send=model is models[-1] and not is_refused)

    # The fingerprint is a keyed hash of the whole table. With a new one, the site would start over and send nothing.
    with patch.object(learner_module, "_fingerprint", return_value=1):
        learners = [make_learner(index, table) for index, table in enumerate(tables)]
        model, models = learners[0].get_weights(), []
        while True:
            for learner in learners:
                learner.set_weights(model)
            if learners[0].finished:
                return [leak for each in models[rounds] for leak in search(each)]
            models.append(model)
            updates = [learner.get_weights() for learner in learners]
            model = {key: np.rint(np.mean([x[key] for x in updates], 0)).astype(model[key].dtype) for key in model}
