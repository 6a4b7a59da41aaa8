"""`BoostingLearner` resumes a fit of release 0.6.0 step by step, and reads the models and pickles of earlier formats."""

import json
import pickle

import numpy as np
import pytest

from swarmp2p import ConfigError
from swarmp2p.adapters.boosted_model import BoostedModel
from swarmp2p.ml.boosting.model import Stage, read_stage
from swarmp2p.ml.boosting.omissions import RECORD_TENSOR
from tests.adapters.test_boosting import TASKS, make_sites, patients, plan_for
from tools.revisions import checkout, run_script

RECORD = """
import json, pickle, sys
from swarmp2p.ml.merge.tensors import write_weights
from tests.adapters.test_boosting import TASKS, make_sites, merge_round, patients

options, folder = json.load(sys.stdin)
for task in TASKS:
    sites = make_sites(task, max_trees=9, **options)
    model, steps = dict(sites[0].get_weights()), []
    while not sites[1].finished:
        merged = merge_round(sites, model)
        steps.append((model, dict(sites[1].get_weights())))
        model = merged
    write_weights(sites[1].get_weights(), f"{folder}/{task}.safetensors")
    with open(f"{folder}/{task}.pickle", "wb") as file:
        pickle.dump((steps, sites[1], sites[1].table_predictor()[0](patients(task, 1)[0])), file)
"""


def record(folder, commit, **options):
    (folder / "record.py").write_text(RECORD)
    with checkout(commit) as tree:
        run_script(folder / "record.py", tree, json.dumps([options, str(folder)]))


def assert_predictions(models, task, expected):
    for model in models:
        predict = model.predict if task == "numeric" else model.predict_proba
        np.testing.assert_allclose(predict(patients(task, 1)[0]), expected, rtol=1e-12)


@pytest.mark.real_start
@pytest.mark.parametrize(
    ("commit", "options"),
    [("a5528a94", {}), ("028d8fb2", {}), ("6ea9773b", {"all_rows": True, "send_small_groups": True})],
)
def test_an_earlier_format_predicts_and_is_not_trained(commit, options, tmp_path):
    record(tmp_path, commit, **options)
    for task in TASKS:
        steps, unpickled, expected = pickle.loads((tmp_path / f"{task}.pickle").read_bytes())
        site = make_sites(task, max_trees=9)[1]
        for model, _ in steps[:-1]:
            site.set_weights(model)
            with pytest.raises(ConfigError, match="no longer trained"):
                site.train(1)
        site.set_weights(steps[-1][0])
        site.train(1)  # A finished model stays as it is.
        assert_predictions((site, unpickled, BoostedModel.load(tmp_path / f"{task}.safetensors")), task, expected)


@pytest.fixture(scope="module")
def recorded(tmp_path_factory):
    record(folder := tmp_path_factory.mktemp("boosting"), "116b3d5b", all_rows=True)
    return folder


@pytest.mark.real_start
@pytest.mark.parametrize("task", TASKS)
def test_a_member_upgrades_in_any_round(recorded, task):
    steps, unpickled, expected = pickle.loads((recorded / f"{task}.pickle").read_bytes())
    assert {read_stage(model) for model, _ in steps} == {*Stage}
    site = make_sites(task, max_trees=9)[1]
    site.use_training_plan(plan_for(site))
    for model, update in steps:
        site.set_weights(model)
        site.train(1)
        sent = site.get_weights()
        assert sent.keys() == update.keys()
        different = {"sums.trees"}  # Each site chooses its own splits.
        if read_stage(model) is Stage.INITIAL:  # The fingerprint also depends on the consent.
            different |= {"sums.slots", "sums.sites"}
        elif np.count_nonzero(model["sums.slots"][:, 0]) < 3:
            different.add("sums.slots")  # Two sites had picked the same slot, and pick again at random.
        if read_stage(update) is Stage.FINISHED:
            different.add(RECORD_TENSOR)
        for name in update.keys() - different:
            np.testing.assert_allclose(sent[name], update[name], rtol=1e-9, atol=1e-12, err_msg=name)
    assert_predictions((site, unpickled, BoostedModel.load(recorded / f"{task}.safetensors")), task, expected)
