"""A built-in program for the simulated patients, and learners that run it."""

from functools import partial

import numpy as np

from swarmp2p.ml.disclosure.sums import combine, release
from swarmp2p.statistics.analyses.analysis import SiteData
from swarmp2p.statistics.analyses.learner import StatisticsLearner
from swarmp2p.statistics.analyses.plan_file import AnalysisFiles

DICTIONARY = """\
label = "ill"
fields = [
  { name = "age" },
  { name = "stage", type = "string", categories = ["I", "II", "III"] },
  { name = "smoker", type = "boolean" },
  { name = "time" },
  { name = "event", type = "boolean" },
  { name = "ill", type = "boolean" },
]
"""
COLUMNS = ["age", "stage", "smoker", "time", "event", "ill"]
COHORT = '[cohort]\ncolumns = ["age", "stage"]\n'
REGRESSION = '[regression]\nfamily = "logistic"\npredictors = ["age", "smoker"]\n'
SURVIVAL = '[survival]\ntime = "time"\nevent = "event"\ninterval = 5\nhorizon = 40\npredictors = ["age"]\n'
NAMED_MODELS = 'models.adjusted = "smoker * I(age / 10)"\n'
WITH_PATIENTS = f'patientId = "patient"\n{DICTIONARY}'
CLUSTERED = 'repeated_patients = "cluster"\n'


def make_learner(
    table, index, analysis, min_count=10, dictionary=DICTIONARY, record=None, shares=False, colluders=1, consents=False
):
    """Return the learner of the rows whose column `site` is `index`."""
    site = SiteData(
        table[table.site == index].filter([*COLUMNS, "patient"]), index, min_count, shares, colluders, consents
    )
    return StatisticsLearner(
        AnalysisFiles.parse(analysis, dictionary).with_version(),
        site,
        sites=table.site.nunique(),
        name=f"Zürich {index}",
        record=record,
    )


def merge(learners, model):
    """Return the mean of the learners' updates for `model`."""
    updates = []
    for learner in learners:
        learner.set_weights(model)
        updates.append(learner.get_weights())
    return {key: np.rint(np.mean([item[key] for item in updates], axis=0)).astype(model[key].dtype) for key in model}


def make_learners(table, analysis, **options):
    return {f"Zürich {index}": make_learner(table, index, analysis, **options) for index in range(table.site.nunique())}


def play(learners, rounds, model=None):
    model = model or learners[0].get_weights()
    for _ in range(rounds):
        model = merge(learners, model)
    return model


def play_after_gate(learners, rounds):
    """Play the rounds in which the sites count their small groups, and then `rounds` more."""
    first = learners[0]
    model = first.get_weights()
    while not first._format.gate.is_open(first._format.decode_model(model).progress["gate"].state):
        model = merge(learners, model)
    return play(learners, rounds, model)


def add_to_sums(learner, section, changes):
    """Make a site dishonest. It adds `changes` to its sums, and does not check the totals."""
    analysis = learner._format.analyses[section]
    honest = analysis.local_sums

    def falsify(*both):
        return {key: combine(partial(np.add, changes.get(key, 0)), value) for key, value in honest(*both).items()}

    analysis.local_sums = falsify
    analysis.check_totals = lambda *_: None


def read_local_sums(analysis, site, state):
    return release(analysis.local_sums(site, state), lambda group: True)
