"""A swarm's saved XGBoost model predicts and explains like the model of `xgboost.train` on the pooled rows."""

import json
from collections.abc import Callable
from typing import Any

import numpy as np
import pandas
import pytest
import xgboost
from safetensors.numpy import save_file
from sklearn.metrics import log_loss, roc_auc_score

from swarmp2p import SchemaMismatch, load_weights, simulate
from swarmp2p.adapters.xgboost import TreeLearner, load_booster
from swarmp2p.adapters.xgboost_trees import SCALE_FACTOR_FOR_EXACT_INTEGER_MEAN
from swarmp2p.core.errors import ConfigError, MalformedModel
from swarmp2p.ml.merge.weights_description import XGBOOST_METADATA_KEY
from tests.adapters.test_xgboost import mean
from tests.disclosure.learner_view import search_numeric_trees

ROWS = 1800
RNG = np.random.default_rng(0)
X = RNG.normal(size=(ROWS + 4000, 4))
SIGNAL = X[:, 2] + X[:, 0] / 2
PRESSURE = 130 + 10 * SIGNAL + RNG.normal(0, 5, len(X))
COUNTS = RNG.poisson(120 * np.exp(SIGNAL / 4))
COSTS = RNG.gamma(2, 500 * np.exp(SIGNAL / 2))
RARE = (RNG.logistic(size=len(X)) < SIGNAL - 4.4).astype(int)
GRADES = (np.column_stack([SIGNAL, 1 - SIGNAL, X[:, 1] - 1]) + RNG.gumbel(size=(len(X), 3))).argmax(axis=1)
TEST = xgboost.DMatrix(X[ROWS:])
MULTICLASS = {"objective": "multi:softprob", "num_class": 3}


def train(params: dict[str, Any], tables: list[xgboost.DMatrix], steps: int) -> list[TreeLearner]:
    options: dict[str, Any] = {"members": len(tables), "trees": steps}
    sites = [TreeLearner(params | {"nthread": 1}, data, place=place, **options) for place, data in enumerate(tables)]
    for _ in range(steps):
        merge(sites)
    return sites


def merge(sites: list[TreeLearner]) -> dict[str, Any]:
    for site in sites:
        site.train(1)
    merged = mean(sites)
    for site in sites:
        site.set_weights(merged)
    return merged


def train_both(params: dict[str, Any], y: Any, steps: int) -> tuple[xgboost.Booster, xgboost.Booster]:
    pooled = xgboost.train(params | {"nthread": 1}, xgboost.DMatrix(X[:ROWS], y[:ROWS]), steps)
    return pooled, train(params, [xgboost.DMatrix(X[site:ROWS:3], y[site:ROWS:3]) for site in range(3)], steps)[
        0
    ].booster


def read_intercept(booster: xgboost.Booster) -> list[float]:
    return json.loads(json.loads(booster.save_config())["learner"]["learner_model_param"]["base_score"])


@pytest.mark.parametrize("params", [{}, {"eta": 0.05, "max_depth": 3}], ids=["defaults", "short steps"])
@pytest.mark.parametrize(
    ("objective", "y"), [("reg:squarederror", PRESSURE), ("count:poisson", COUNTS), ("reg:gamma", COSTS)]
)
def test_numbers_far_from_zero_are_predicted_as_by_pooled_training(objective, y, params):
    pooled, swarm = (each.predict(TEST) for each in train_both(params | {"objective": objective}, y, 20))
    assert abs(swarm.mean() / y[ROWS:].mean() - 1) < abs(pooled.mean() / y[ROWS:].mean() - 1) + 0.02
    assert np.abs(swarm - y[ROWS:]).mean() < 1.05 * np.abs(pooled - y[ROWS:]).mean()


@pytest.mark.parametrize(("params", "steps"), [({}, 60), ({"eta": 0.05, "max_depth": 3}, 20)])
def test_a_rare_class_is_calibrated_and_ranked_as_by_pooled_training(params, steps):
    pooled, swarm = (each.predict(TEST) for each in train_both(params | {"objective": "binary:logistic"}, RARE, steps))
    assert swarm.mean() == pytest.approx(RARE[:ROWS].mean(), abs=0.005)
    assert log_loss(RARE[ROWS:], swarm) < 1.05 * log_loss(RARE[ROWS:], pooled)
    assert roc_auc_score(RARE[ROWS:], swarm) > roc_auc_score(RARE[ROWS:], pooled) - 0.02


def test_many_steps_do_not_fit_more_noise_than_pooled_training():
    pooled, swarm = (each.predict(TEST) for each in train_both(MULTICLASS, GRADES, 50))
    assert log_loss(GRADES[ROWS:], swarm) < 1.05 * log_loss(GRADES[ROWS:], pooled)
    assert (swarm.argmax(axis=1) == GRADES[ROWS:]).mean() > (pooled.argmax(axis=1) == GRADES[ROWS:]).mean() - 0.02


def labeled(y: Any, **columns: Any) -> Callable[[Any], xgboost.DMatrix]:
    return lambda rows: xgboost.DMatrix(X[rows], y[rows], **{name: each[rows] for name, each in columns.items()})


def with_bounds(rows: Any) -> xgboost.DMatrix:
    return xgboost.DMatrix(X[rows], label_lower_bound=COSTS[rows], label_upper_bound=COSTS[rows])


def with_queries(rows: Any) -> xgboost.DMatrix:
    return xgboost.DMatrix(X[rows], GRADES[rows], qid=np.arange(len(GRADES[rows])) // 10)


@pytest.mark.parametrize(
    ("params", "table"),
    [
        ({}, labeled(PRESSURE, weight=np.exp(X[:, 0]))),
        ({}, labeled(np.column_stack([PRESSURE, COSTS]))),
        ({"objective": "count:poisson"}, labeled(COUNTS, base_margin=X[:, 1])),
        ({"objective": "count:poisson"}, labeled(COUNTS * (X[:, 0] > 0))),
        ({"objective": "reg:tweedie"}, labeled(COSTS)),
        ({"objective": "binary:logistic"}, labeled(X[:, 0] > 1)),
        ({"objective": "binary:logistic", "scale_pos_weight": 2}, labeled(GRADES == 0)),
        (MULTICLASS, labeled(GRADES, base_margin=X[:, :3] / 9)),
        ({"objective": "reg:absoluteerror"}, labeled(PRESSURE)),
        ({"objective": "reg:quantileerror", "quantile_alpha": [0.1, 0.9]}, labeled(PRESSURE)),
        ({"objective": "survival:cox"}, labeled(COSTS * np.sign(X[:, 3] + 1))),
        ({"objective": "survival:aft"}, with_bounds),
        ({"objective": "rank:ndcg"}, with_queries),
    ],
)
def test_unequal_sites_get_the_intercept_of_the_pooled_rows(params, table):
    order = X[:ROWS, 0].argsort()
    sites = train(params, [table(order[:300]), table(order[300:])], 3)
    pooled = xgboost.train(params, table(order), 3)
    assert read_intercept(sites[0].booster) == pytest.approx(read_intercept(pooled), rel=0.02, abs=0.01)
    assert sites[0].booster.save_raw() == sites[1].booster.save_raw()
    assert np.isfinite(sites[0].booster.predict(TEST, output_margin=True)).all()


@pytest.mark.parametrize("params", [{"objective": "count:poisson"}, MULTICLASS])
def test_a_base_margin_counts_in_every_step_and_stays_as_it_was(params):
    offsets = X[:200, : params.get("num_class", 1)].squeeze().astype(np.float32)
    data = xgboost.DMatrix(X[:200], GRADES[:200], base_margin=offsets)
    alone = TreeLearner(params, data, place=0, members=1, trees=4, send_small_groups=True)
    alone.train(4)
    np.testing.assert_array_equal(data.get_base_margin().ravel(), offsets.ravel())
    np.testing.assert_array_equal(alone.booster.predict(data), xgboost.train(params, data, 4).predict(data))


@pytest.mark.parametrize(("given", "stored"), [((100.1, 100.1), 100.1), ((100, 140), 130)])
def test_the_model_stores_a_given_base_score(given, stored):
    sites = [
        TreeLearner({"base_score": score}, labeled(PRESSURE)(rows), place=place, members=2, trees=1)
        for place, (score, rows) in enumerate(zip(given, (slice(64), slice(64, 256)), strict=True))
    ]
    reader = TreeLearner({"base_score": 7}, labeled(PRESSURE)(slice(20)), members=2, trees=1)
    reader.set_weights(merge(sites))
    assert [read_intercept(each.booster) for each in (*sites, reader)] == [[pytest.approx(stored)]] * 3


def test_a_quantile_matrix_trains_like_an_ordinary_one():
    models = [
        train({}, [kind(X[site:400:2], PRESSURE[site:400:2]) for site in range(2)], 3)[0].booster.predict(TEST)
        for kind in (xgboost.DMatrix, xgboost.QuantileDMatrix)
    ]
    assert np.abs(models[0] - models[1]).mean() < 1


def test_a_late_or_restarted_member_continues_the_same_model():
    def start(place: int) -> TreeLearner:
        return TreeLearner(MULTICLASS, labeled(GRADES)(slice(place, 600, 3)), place=place, members=3, trees=5)

    sites = [start(place) for place in range(3)]
    sites[2].set_weights(merge(sites[:2]))
    intercept = read_intercept(sites[0].booster)
    merge(sites)
    restarted = start(2)
    restarted.set_weights(merge(sites))
    for each in (restarted, sites[2]):
        each.train(2)
    assert restarted.booster.save_raw() == sites[2].booster.save_raw()
    assert read_intercept(restarted.booster) == intercept


@pytest.mark.parametrize(("params", "y"), [({}, PRESSURE), ({"objective": "binary:logistic"}, GRADES == 0)])
def test_explanations_resemble_those_of_pooled_training(params, y):
    def explain(booster: xgboost.Booster) -> list[Any]:
        model = xgboost.XGBClassifier() if params else xgboost.XGBRegressor()
        model.load_model(booster.save_raw())
        contributions = booster.predict(rows, pred_contribs=True)
        np.testing.assert_allclose(contributions.sum(axis=1), booster.predict(rows, output_margin=True), atol=1e-3)
        covers = booster.get_score(importance_type="total_cover")
        return [model.feature_importances_, contributions[:, :4], sum(covers.values())]

    rows = xgboost.DMatrix(X[ROWS : ROWS + 200])
    pooled, swarm = map(explain, train_both(params | {"max_depth": 3}, y, 10))
    np.testing.assert_allclose(swarm[0], pooled[0], atol=0.15)
    assert np.corrcoef(swarm[1].ravel(), pooled[1].ravel())[0, 1] > 0.95
    assert swarm[2] == pytest.approx(pooled[2], rel=0.15)


@pytest.mark.parametrize(("objective", "leaks"), [("reg:squarederror", 2), ("reg:absoluteerror", 0)])
def test_the_intercept_leaves_and_covers_single_out_nobody(objective, leaks):
    assert search_numeric_trees(objective) == []
    assert len(search_numeric_trees(objective, send_small_groups=True)) == leaks


def test_a_version_whose_leaves_are_single_errors_is_refused(monkeypatch):
    monkeypatch.setattr(xgboost, "__version__", "3.2.0")
    with pytest.raises(ConfigError, match=r"Install XGBoost 3\.4"):
        search_numeric_trees("reg:absoluteerror")


def ward_table(wards: list[str]) -> xgboost.DMatrix:
    names = np.array(["eyes", "skin", "heart"])[GRADES[:300]]
    table = pandas.DataFrame({"ward": pandas.Categorical(names, wards), "âge": X[:300, 0]})
    table["beds"] = pandas.Categorical(np.where(X[:300, 2] > 0, 5, 3))
    return xgboost.DMatrix(table, PRESSURE[:300], enable_categorical=True)


def test_a_saved_file_predicts_and_explains_without_training_data(tmp_path):
    data = ward_table(["eyes", "skin", "heart"])
    sites = [TreeLearner({"max_depth": 2, "seed": site}, data, members=2, trees=3) for site in range(2)]
    simulate(lambda member: sites[member], members=2, rounds=3, sync_interval=1).save(tmp_path / "m.safetensors")
    loaded = load_booster(tmp_path / "m.safetensors")
    assert loaded.get_score(importance_type="gain") == sites[1].booster.get_score(importance_type="gain")
    np.testing.assert_array_equal(loaded.predict(ward_table(["heart", "eyes", "skin"])), sites[1].booster.predict(data))
    other = TreeLearner({"max_depth": 2, "objective": "reg:gamma"}, data, members=2, trees=3)
    with pytest.raises(SchemaMismatch, match="has the objective 'reg:squarederror'"):
        other.set_weights(load_weights(tmp_path / "m.safetensors"))


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ('"columns": 3', '"columns": 2'),
        ('"targets": 1', '"targets": 0'),
        ('"targets": 1', '"targets": 2'),
        ("[0, 4, 8, 13]", "[0, 4, 8, 999]"),
        ('"sorted_idx": [0', '"sorted_idx": [99'),
        ("reg:squarederror", "unknown"),
        ("{", "["),
    ],
)
def test_a_damaged_description_is_refused(old, new, tmp_path):
    weights = train({}, [ward_table(["eyes", "skin", "heart"])], 1)[0].get_weights()
    text = weights.metadata[XGBOOST_METADATA_KEY]
    assert old in text
    save_file(dict(weights), tmp_path / "m.safetensors", {XGBOOST_METADATA_KEY: text.replace(old, new)})
    with pytest.raises(MalformedModel):
        load_booster(tmp_path / "m.safetensors")


@pytest.mark.parametrize(
    ("tensor", "index", "value", "message"),
    [
        ("statistics", 0, np.nan, "gain or cover"),
        ("origins", 1, 0, "non-finite value"),
        ("origins", 2, np.inf, "its intercept"),
        ("origins", 2, 9, "its intercept"),
    ],
)
def test_another_sites_impossible_numbers_are_refused(tensor, index, value, message):
    params = {"objective": "binary:logistic"}
    sites = [TreeLearner(params, labeled(GRADES == 0)(slice(99)), place=place, members=2, trees=2) for place in (0, 1)]
    merged = merge(sites)
    merged[tensor][1, 0, index] = int(np.float32(value).view(np.uint32)) * SCALE_FACTOR_FOR_EXACT_INTEGER_MEAN // 2
    sites[0].set_weights(merged)
    with pytest.raises(SchemaMismatch, match=message):
        sites[0].train(1)


def test_the_gain_of_absolute_errors_has_the_units_of_pooled_training():
    rng = np.random.default_rng(0)
    x = rng.normal(size=(1000, 2))
    y = 100 + 10 * (x[:, 0] + rng.normal(size=1000))
    params = {"objective": "reg:absoluteerror", "max_depth": 2, "nthread": 1}
    sites = [TreeLearner(params, xgboost.DMatrix(x[site::2], y[site::2]), members=2, trees=5) for site in range(2)]
    simulate(lambda member: sites[member], members=2, rounds=5, sync_interval=1)
    pooled = xgboost.train(params, xgboost.DMatrix(x, y), 5)
    gains = [model.get_score(importance_type="total_gain")["f0"] for model in (sites[0].booster, pooled)]
    assert gains[0] == pytest.approx(gains[1], rel=0.25)
