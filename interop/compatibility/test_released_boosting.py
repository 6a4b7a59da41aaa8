"""`BoostingLearner` resumes the default fits of releases 0.3.0, 0.4.0 and 0.6.0 step by step, and opens their pickles."""

import pickle

import numpy as np
import pytest

from swarmp2p.adapters.boosted_model import BoostedModel
from swarmp2p.ml.boosting.model import Stage, read_stage
from swarmp2p.ml.boosting.omissions import RECORD_TENSOR
from tests.adapters.test_boosting import TASKS, make_sites, patients, plan_for
from tools.revisions import checkout, run_script

RECORD = """
import pickle, sys
from swarmp2p.ml.merge.tensors import write_weights
from tests.adapters.test_boosting import TASKS, make_sites, merge_round, patients

folder = sys.stdin.read()
for task in TASKS:
    sites = make_sites(task, max_trees=9)
    model, steps = dict(sites[0].get_weights()), []
    while not sites[1].finished:
        merged = merge_round(sites, model)
        steps.append((model, dict(sites[1].get_weights())))
        model = merged
    write_weights(sites[1].get_weights(), f"{folder}/{task}.safetensors")
    with open(f"{folder}/{task}.pickle", "wb") as file:
        pickle.dump((steps, sites[1], sites[1].table_predictor()[0](patients(task, 1)[0])), file)
"""


@pytest.fixture(scope="module", params=["a5528a94", "028d8fb2", "116b3d5b"])
def recorded(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("boosting")
    (folder / "record.py").write_text(RECORD)
    with checkout(request.param) as tree:
        run_script(folder / "record.py", tree, str(folder))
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
        if read_stage(model) is Stage.INITIAL:  # A new tag no longer follows from the rows.
            different |= {"sums.slots", "sums.sites"}
        elif np.count_nonzero(model["sums.slots"][:, 0]) < 3:
            different.add("sums.slots")  # Two sites had picked the same slot, and pick again at random.
        if read_stage(update) is Stage.FINISHED:
            different.add(RECORD_TENSOR)
        for name in update.keys() - different:
            np.testing.assert_allclose(sent[name], update[name], rtol=1e-9, atol=1e-12, err_msg=name)
    for model in (site, unpickled, BoostedModel.load(recorded / f"{task}.safetensors")):
        predict = model.predict if task == "numeric" else model.predict_proba
        np.testing.assert_allclose(predict(patients(task, 1)[0]), expected, rtol=1e-12)
