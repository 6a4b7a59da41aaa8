"""The table model's predictions stay within the range that its outcome can have."""

import numpy as np
import pandas as pd
import pytest

from swarmp2p import load_weights, read_table
from swarmp2p.adapters.boosted_model import BoostedModel
from swarmp2p.adapters.boosting import BoostingLearner
from tests.adapters.test_boosting import describe, train

X = pd.DataFrame({"age": np.random.default_rng(0).uniform(20, 90, 150)})
COSTS = 18 + np.exp(X.age / 12)
FAR = pd.DataFrame({"age": [-100.0, 200.0]})


def fit(x, y, members):
    sites = [BoostingLearner(x[site::members], y[site::members], max_trees=0) for site in range(members)]
    return sites, train(sites)


@pytest.mark.parametrize("members", [1, 2, 3], ids=["alone", "readable", "masked"])
@pytest.mark.parametrize("has_refund", [False, True])
def test_no_prediction_is_negative_unless_an_outcome_is(members, has_refund, tmp_path):
    sites, history = fit(X, COSTS.mask((X.index == 7) & has_refund, -5), members)
    history.save(tmp_path / "costs.safetensors")
    for model in (*sites, BoostedModel.load(tmp_path / "costs.safetensors")):
        assert model.outcome_range_ == (-np.inf if has_refund else 0, np.inf)
        assert (model.predict(FAR)[0] < 0) == has_refund
    note = describe(sites[0], tmp_path).coefficient_table().note
    assert ("A prediction below 0 is replaced by 0." in note) != has_refund


@pytest.mark.parametrize(
    ("constraints", "factor", "expected"),
    [
        ("minimum = 10, maximum = 2000", 1, (10, 2000)),
        ("minimum = -10", 1, (-10, np.inf)),
        ("maximum = 2000", 1, (0, 2000)),
        ("minimum = 10, maximum = 2000", 1 / 1000, (0, np.inf)),
    ],
)
def test_the_dictionarys_constraints_apply_unless_the_script_leaves_them(constraints, factor, expected, tmp_path):
    X.assign(cost=COSTS).to_csv(tmp_path / "costs.csv", index=False)
    fields = f'{{ name = "age" }}, {{ name = "cost", constraints = {{ {constraints} }} }}'
    (tmp_path / "data.toml").write_text(f'label = "cost"\nfields = [{fields}]\n')
    table = read_table(tmp_path / "costs.csv", tmp_path / "data.toml", by_patient=True)
    costs = table.pop("cost").iloc[np.arange(len(X))] * factor
    sites, history = fit(table, costs, 3)
    history.save(file := tmp_path / "costs.safetensors")
    without_dictionary = BoostingLearner(X, COSTS, max_trees=0)
    without_dictionary.set_weights(load_weights(file))
    for model in (sites[1], BoostedModel.load(file), without_dictionary):
        lowest, highest = model.predict(FAR)
        assert model.outcome_range_ == expected
        assert lowest == expected[0]
        assert highest <= expected[1]
