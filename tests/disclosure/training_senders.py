"""Sites that train the default model, scale columns or evaluate, with planted patients. They also run on release 0.3.0."""

import inspect
from dataclasses import asdict

import numpy as np
import pandas as pd

from swarmp2p import ClassificationResults, SampleScores, swarm_scaler
from swarmp2p.adapters.boosting import BoostingLearner
from swarmp2p.ml.boosting.model import Stage, read_stage
from swarmp2p.peer.evaluation.masked_sums import predictions_to_count_vector
from tests.disclosure.probe import find_leaks

PATIENTS = 120
PLANTED_MODEL_CASES = ["one event", "rare category", "rare gap", "dose beside arm"]
MODEL_CASES = [*PLANTED_MODEL_CASES, "classes", "numeric outcome"]
SCALER_CASES = ["full column", "sparse column"]
EVALUATION_CASES = ["three patients", "subgroup of one", "similar subgroups"]


def draw_secrets(count, seed=0):
    return np.random.default_rng(seed).uniform(-1.7, 1.7, count).round(2)


def make_learner(case, index, secrets):
    """The secret is a predictor if the outcome has classes, and otherwise the outcome."""
    rng = np.random.default_rng(100 + index)
    is_planted = (np.arange(PATIENTS) == 0) & (index == 0)
    x = pd.DataFrame({"age": rng.normal(60, 10, PATIENTS), "treated": np.arange(PATIENTS) % 2 * 1.0})
    x["dose"] = (100 * x.treated).mask(is_planted & (case == "dose beside arm"), 50)
    x["age"] = x.age.mask(is_planted & (case == "rare gap"))
    stages = np.where(is_planted & (case == "rare category"), 2, rng.integers(2, size=PATIENTS))
    x["stage"] = pd.Categorical.from_codes(stages, ["I", "II", "III"])
    options = {"patients": range(PATIENTS)} if "patients" in inspect.signature(BoostingLearner).parameters else {}
    if case == "one event" and index == 0 and "stay_out" in inspect.signature(BoostingLearner).parameters:
        options["stay_out"] = True  # Without an answer, such a site sends nothing.
    if case in ("one event", "classes"):
        y = is_planted if case == "one event" and index == 0 else rng.random(PATIENTS) < 0.4
        learner = BoostingLearner(x.assign(secret=secrets), y * 1, classes=[0, 1], max_trees=9, **options)
    else:
        learner = BoostingLearner(x, secrets, max_trees=9, **options)
    # The random choices of a site, such as its slot and its trees' columns, must not change with its rows here.
    if hasattr(learner, "_seed"):
        learner._seed = index
    else:
        learner._site.secret = str(index)
        learner._site.all_rows.checksum = 0
    return learner


def find_model_leaks(case, stages=(Stage.LINEAR,)):
    """Search the first site's update in the first round of each of the `stages` that has its sums."""
    sites = [make_learner(case, index, draw_secrets(PATIENTS, index)) for index in range(3)]
    model = sites[0].get_weights()
    models = {}

    def update(learner, merged):
        learner.set_weights(merged)
        learner.train(1)
        return learner.get_weights()

    while not models.keys() >= {*stages}:
        updates = [update(site, model) for site in sites]
        stage = read_stage(updates[0])
        if stage is Stage.SCALING or stage not in models:
            models[stage] = model
        shares = [site.weight for site in sites]
        model = {
            name: np.average([each[name] for each in updates], 0, shares) if value.dtype.kind == "f" else value
            for name, value in updates[0].items()
        }

    def search(stage):
        def send(secrets):
            sent = update(make_learner(case, 0, secrets), models[stage])
            splits, leaves = np.split(sent["sums.trees"], [2**6 - 1], axis=1)  # A split is a choice, like a bin.
            return {**sent, "sums.trees": leaves, "splits": splits}

        # The importance of the predictors does not involve the outcome.
        must_send = case != "one event" and (stage is not Stage.FINISHED or case == "classes")
        must_send &= stage is not Stage.TREES or case != "classes"
        return find_leaks(send, draw_secrets(PATIENTS), "splits", must_send=must_send)

    return [leak for stage in stages for leak in search(stage)]


def find_scaler_leaks(case):
    def send(secrets):
        sparse = np.where(np.arange(len(secrets)) < 3, secrets, np.nan)
        return swarm_scaler(np.c_[secrets, sparse if case == "sparse column" else secrets**3]).get_weights()

    return find_leaks(send, draw_secrets(40), "exponent|origin|first")


def flatten(value, name=""):
    """Return the numbers in nested dictionaries and sequences by their path."""
    if isinstance(value, dict | list | tuple):
        items = value.items() if isinstance(value, dict) else enumerate(value)
        return {path: number for key, item in items for path, number in flatten(item, f"{name}.{key}").items()}
    return {} if value is None or isinstance(value, str) else {name: value}


def find_evaluation_leaks(case):
    """The secret is the predicted risk, and also a per-case score."""
    count = 3 if case == "three patients" else 240
    rows = np.arange(count)
    groups = {"sex": rows % 2, "rare": rows == 0}
    if case == "similar subgroups":
        groups = {"sex": rows % 2, "gender": (rows % 2) ^ (rows == 0)}

    def send(secrets):
        cases = ClassificationResults(rows // 2 % 2, (secrets + 1.7031) / 3.5, threshold=0.3, groups=groups)
        scores = SampleScores({"error": secrets + 0.0031})
        summed = predictions_to_count_vector(cases)
        sent = {"metrics": {**cases, **scores}, "scores": asdict(cases.scores), "details": asdict(cases.details)}
        return flatten(sent | {"moments": asdict(scores.details)}) | {
            "masked.counts": summed[:-1],
            "masked.sum": summed[-1],
        }

    counts = r"\.(cases|right|events|non_events|counts|true_\w+|false_\w+)\b"
    return find_leaks(send, draw_secrets(count), counts, must_send=count > 3)
