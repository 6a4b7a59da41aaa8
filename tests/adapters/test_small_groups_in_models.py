"""No leaf, threshold or sum of XGBoost and naive Bayes stands for fewer than ten rows."""

import json

import numpy as np
import pandas as pd
import pytest
import xgboost
from sklearn.naive_bayes import GaussianNB

from swarmp2p import ConfigError
from swarmp2p.adapters.sklearn_bayes import GaussianNBLearner
from swarmp2p.adapters.xgboost import TreeLearner


def table(*class_sizes, seed=0):
    y = np.repeat(np.arange(len(class_sizes)), class_sizes)
    return np.random.default_rng(seed).normal(y[:, None], 1, (len(y), 4)).round(2), y


def bayes(x, y, classes, **options):
    learner = GaussianNBLearner(GaussianNB(), x, y, classes=range(classes), **options)
    learner.set_weights(learner.get_weights())
    return learner


def trees(x, y, classes, **options):
    params = {"objective": "multi:softprob", "num_class": classes} if classes > 2 else {"objective": "binary:logistic"}
    return TreeLearner(params | {"max_depth": 3}, xgboost.DMatrix(x, y), place=0, members=1, trees=2, **options)


def update_of(learner):
    learner.train(2)
    return {name: np.asarray(tensor).tolist() for name, tensor in learner.get_weights().items()}


both_learners = pytest.mark.parametrize("make", [bayes, trees])


@both_learners
@pytest.mark.parametrize(("size", "is_used"), [(1, False), (9, False), (10, True)])
def test_the_rows_of_a_small_class_do_not_affect_the_update(make, size, is_used):
    x, y = table(60, 60, size)
    changed = np.where(y[:, None] == 2, -x, x)
    assert (update_of(make(x, y, 3)) != update_of(make(changed, y, 3))) == is_used
    assert update_of(make(x, y, 3, send_small_groups=True)) != update_of(make(changed, y, 3, send_small_groups=True))


@both_learners
@pytest.mark.parametrize(
    ("sizes", "sits_out"),
    [((20, 9), True), ((20, 10), False), ((20, 0), False), ((9, 9, 12), True), ((9, 20, 12), False)],
)
def test_a_site_that_consists_largely_of_small_classes_sits_out(make, sizes, sits_out):
    reason = make(*table(*sizes), len(sizes)).report_rows().explain_small_site()
    assert ("a class of fewer than 10 rows" in reason) == sits_out


@both_learners
def test_a_few_cases_of_a_rare_outcome_need_consent(make):
    with pytest.raises(ConfigError, match="would underestimate that class") as raised:
        make(*table(200, 8), 2)
    assert "send_small_groups=True" in raised.value.hint
    assert not make(*table(200, 8), 2, send_small_groups=True).report_rows().explain_small_site()


@pytest.mark.parametrize(("carriers", "is_used"), [(1, False), (9, False), (10, True)])
def test_naive_bayes_leaves_out_a_value_that_few_rows_of_a_class_have(carriers, is_used):
    x, y = table(40, 40)
    x[:, 0] = 0
    x[40:55, 0] = 1
    changed = x.copy()
    changed[:carriers, 0] = 7.5
    assert (update_of(bayes(x, y, 2)) != update_of(bayes(changed, y, 2))) == is_used


def test_naive_bayes_does_not_rule_out_a_class_for_a_hidden_value():
    x, y = table(40, 40)
    x[:, 0] = 0
    x[35:55, 0] = 1
    learner = bayes(x, y, 2)
    learner.set_weights(learner.get_weights())
    assert learner.estimator.predict([[1, -1, -1, -1]]) == 0


def awkward_table():
    """Return rows with an outlier, gaps, a rare category and a rare flag, all of which matter for the target."""
    rng = np.random.default_rng(0)
    x = pd.DataFrame({"age": rng.integers(20, 90, 300).astype(float), "level": rng.lognormal(size=300).round(2)})
    x["ward"] = pd.Categorical(rng.choice(["a", "b", "c"], 300), categories=["a", "b", "c", "rare"])
    x["flag"] = 0.0
    x.loc[:2, "ward"], x.loc[3:5, "flag"], x.loc[6:8, "age"], x.loc[100:160, "level"] = "rare", 1.0, np.nan, np.nan
    y = x["age"].fillna(0) / 30 + x["level"].fillna(3) + (x["ward"] == "b") * 2
    y[:9] += 20
    return x, y


@pytest.mark.parametrize("params", [{}, {"tree_method": "approx"}, {"objective": "reg:absoluteerror"}])
@pytest.mark.parametrize("consents", [False, True])
def test_xgboost_publishes_small_leaves_and_exact_values_only_with_consent(params, consents):
    x, y = awkward_table()
    data = xgboost.DMatrix(x, y, enable_categorical=True)
    learner = TreeLearner(params | {"max_depth": 5}, data, place=0, members=1, trees=12, send_small_groups=consents)
    learner.train(12)
    booster = learner.booster
    smallest_leaf = min(
        np.unique(leaves, return_counts=True)[1].min() for leaves in booster.predict(data, pred_leaf=True).T
    )
    published = json.loads(booster.save_raw("json"))["learner"]["gradient_booster"]["model"]["trees"]
    thresholds = [
        threshold
        for tree in published
        for threshold, child, kind in zip(
            tree["split_conditions"], tree["left_children"], tree["split_type"], strict=True
        )
        if child >= 0 and not kind
    ]
    has_exact_value = np.isin(np.float32(thresholds), x[["age", "level"]].to_numpy(np.float32)).any()
    names_rare_ward = any(3 in tree["categories"] for tree in published)
    assert (smallest_leaf < 10, has_exact_value, names_rare_ward) == (consents,) * 3
    assert np.corrcoef(booster.predict(data)[9:], y[9:])[0, 1] > 0.5


def test_xgboost_keeps_its_categories_without_a_small_class():
    x, _ = awkward_table()
    y = (x["ward"] == "b").to_numpy(int)
    y[20] = 2
    data = xgboost.DMatrix(x, y, enable_categorical=True)
    learner = TreeLearner({"objective": "multi:softmax", "num_class": 3}, data, place=0, members=1, trees=3)
    learner.train(3)
    assert np.flatnonzero(learner.booster.predict(data) != y).tolist() == [20]
