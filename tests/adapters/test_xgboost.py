"""XGBoost in a swarm: merging preserves the members' trees exactly."""

import json
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pandas
import pytest
import xgboost

from swarmp2p.adapters.xgboost import TreeLearner, swarm_train
from swarmp2p.adapters.xgboost_trees import CATEGORICAL_SPLIT_FLAG, SCALE_FACTOR_FOR_EXACT_INTEGER_MEAN
from swarmp2p.core.errors import ConfigError, SchemaMismatch
from swarmp2p.ml.merge.weights_description import COLUMN_NAMES_METADATA_KEY, compare_model_metadata
from swarmp2p.peer.training.learner_capabilities import TrainingPlan
from swarmp2p.simulation import simulate
from swarmp2p.testing.local_swarm import local_swarm
from swarmp2p.testing.memory_swarm import run_all
from tests.quick_swarm import open_quick_swarm

MEMBERS = 3
PARAMS = {"max_depth": 3, "objective": "binary:logistic", "nthread": 1}
X = np.random.default_rng(0).normal(size=(180, 4)).astype(np.float32)
X[::9, 1] = np.nan
Y = np.nansum(X[:, :2], axis=1) > 0.3


def unplaced_learner(site: int, members: int = MEMBERS) -> TreeLearner:
    return TreeLearner(PARAMS, xgboost.DMatrix(X[site::MEMBERS], Y[site::MEMBERS]), members=members, trees=4)


def learner(place: int, trees: int = 4, *, exact: bool = False, **params: Any) -> TreeLearner:
    """Return a learner on this member's partition of the data. With `exact`, it sends XGBoost's trees unchanged."""
    data = xgboost.DMatrix(X[place::MEMBERS], Y[place::MEMBERS])
    return TreeLearner(
        PARAMS | params, data, place=place, members=MEMBERS, trees=trees, evaluate=accuracy, send_small_groups=exact
    )


def accuracy(booster: xgboost.Booster) -> float:
    return float(np.mean((margin(booster) > 0) == Y))


def margin(booster: xgboost.Booster) -> Any:
    return booster.predict(xgboost.DMatrix(X), output_margin=True)


def mean(learners: list[TreeLearner]) -> dict[str, Any]:
    """Return the rounded mean of the updates, as the merge rule computes it."""
    updates = [each.get_weights() for each in learners]
    return {name: np.rint(sum(each[name] for each in updates) / len(updates)).astype(np.int64) for name in updates[0]}


def test_single_member_matches_xgboost_train() -> None:
    alone = learner(0, exact=True)
    alone.train(2)
    alone.train(9)  # there is room for 4
    data = xgboost.DMatrix(X[::MEMBERS], Y[::MEMBERS])
    np.testing.assert_array_equal(margin(alone.booster), margin(xgboost.train(PARAMS, data, 4)))


def test_members_have_the_same_model_after_one_misses_a_round() -> None:
    """Each merge adds the mean of the new trees' margins, and leaves earlier trees unchanged."""
    learners = [learner(place, base_score=0.5) for place in range(MEMBERS)]
    before = np.zeros(len(X))
    for present in (learners, learners[1:]):
        for each in present:
            each.train(1)
        steps = [margin(each.booster) - before for each in present]
        merged = mean(present)
        for each in learners:
            each.set_weights(merged)
        before = before + np.mean(steps, axis=0)
        np.testing.assert_allclose(margin(learners[0].booster), before, atol=1e-6)
    again = mean(learners)
    learners[0].set_weights(again)
    np.testing.assert_array_equal(margin(learners[0].booster), margin(learners[1].booster))
    assert learners[0].booster.num_boosted_rounds() == 5


async def test_a_swarm_collects_trees(tmp_path: Path) -> None:
    learners = {name: unplaced_learner(site) for site, name in enumerate(("alice", "bob", "carol"))}
    async with open_quick_swarm(
        learner(0).get_weights(), list(learners), rounds=4, folder=tmp_path, min_updates=MEMBERS
    ) as swarm:
        await run_all(swarm, learners)
    said = [margin(each.booster) for each in learners.values()]
    np.testing.assert_array_equal(said[0], said[1])
    assert learners["bob"].booster.num_boosted_rounds() == 4 * MEMBERS
    assert accuracy(learners["carol"].booster) > 0.85


def test_an_assigned_place_must_fit_and_does_not_replace_a_chosen_one() -> None:
    unplaced, placed = unplaced_learner(0), learner(2)
    with pytest.raises(ConfigError, match="no `place`"):
        unplaced.train(1)
    with pytest.raises(ConfigError, match="larger `members`"):
        unplaced.use_training_plan(TrainingPlan(MEMBERS, 4))
    for each in (unplaced, placed):
        each.use_training_plan(TrainingPlan(1, 4))
        each.train(1)
    assert [np.flatnonzero(each.get_weights()["taken"][:, 0]).tolist() for each in (unplaced, placed)] == [[1], [2]]


def test_duplicate_place_index_is_detected() -> None:
    twins = [learner(0), learner(0, eta=0.1), learner(1)]
    for each in twins:
        each.train(1)
    with pytest.raises(SchemaMismatch, match="unique `place` index"):
        twins[0].set_weights(mean(twins))


@pytest.mark.parametrize(
    ("params", "cause"),
    [
        ({"booster": "dart"}, "booster='dart' is not supported"),
        ({"num_parallel_tree": 2}, "`num_parallel_tree` must be 1"),
        ({"max_depth": 0}, r"max_depth=0 \(unlimited depth\) is not supported"),
        ({"objective": "multi:softprob"}, "the task is multiclass, but `num_class` is not set"),
        (
            {"multi_strategy": "multi_output_tree", "tree_method": "hist"},
            "multi_strategy='multi_output_tree' is not supported",
        ),
    ],
)
def test_unsupported_parameters_and_an_invalid_place_are_rejected(params: dict[str, Any], cause: str) -> None:
    with pytest.raises(ConfigError, match=f"Cannot train this XGBoost model in a swarm: {cause}"):
        learner(0, **params)
    with pytest.raises(ConfigError, match="a unique integer from 0 to"):
        learner(MEMBERS)


@pytest.mark.parametrize("params", [{"tree_method": method} for method in ("exact", "approx", "hist")])
def test_every_tree_method_matches_xgboost_train(params: dict[str, Any]) -> None:
    params |= {"gamma": 0.5}
    alone = learner(0, exact=True, **params)
    alone.train(4)
    whole = xgboost.train(PARAMS | params, xgboost.DMatrix(X[::MEMBERS], Y[::MEMBERS]), 4)
    np.testing.assert_array_equal(margin(alone.booster), margin(whole))


@pytest.mark.parametrize("params", [{"colsample_bytree": 0.25}, {"subsample": 0.2}])
def test_each_tree_subsamples_rows_and_columns_independently(params: dict[str, Any]) -> None:
    y = X.sum(axis=1, where=~np.isnan(X)) > 0
    one, other = (
        TreeLearner(PARAMS | params, xgboost.DMatrix(X, y), place=place, members=2, trees=20) for place in (0, 1)
    )
    one.train(20)
    other.train(1)
    first, *more = (tree for tree in one.booster.get_dump())
    assert first not in more
    assert other.booster.get_dump()[0] != first
    assert len(one.booster.get_score()) == X.shape[1]


def test_multiclass_model_with_categorical_features_matches_xgboost_train() -> None:
    chance = np.random.default_rng(1)
    table = pandas.DataFrame(
        {"ward": pandas.Categorical(chance.choice(list("abcdefgh"), 300)), "age": chance.normal(size=300)}
    )
    y = (table.ward.cat.codes % 3).where(table.age > -1, 0)
    params = {"objective": "multi:softprob", "num_class": 3, "max_depth": 4, "max_cat_to_onehot": 1}
    data = xgboost.DMatrix(table, y, enable_categorical=True)
    learners = [TreeLearner(params, data, place=place, members=2, trees=3, send_small_groups=True) for place in (0, 1)]
    learners[0].train(3)
    whole = xgboost.train(params, data, 3)
    np.testing.assert_allclose(learners[0].booster.predict(data), whole.predict(data), atol=1e-6)
    learners[1].set_weights({name: value.astype(np.int64) for name, value in learners[0].get_weights().items()})
    np.testing.assert_array_equal(learners[1].booster.predict(data), learners[0].booster.predict(data))
    assert learners[1].booster.num_boosted_rounds() == 3
    many = pandas.DataFrame({"ward": pandas.Categorical([f"{i}" for i in range(40)])})
    with pytest.raises(ConfigError, match="40 categories, but at most 32 are supported"):
        TreeLearner(PARAMS, xgboost.DMatrix(many, np.arange(40) % 2, enable_categorical=True), place=0, members=2)


def test_different_categories_cause_a_schema_mismatch() -> None:
    """Unless the categories are declared, pandas infers them from each site's own rows."""

    def known(wards: list[str], beds: list[int]) -> Any:
        table = pandas.DataFrame({"ward": pandas.Categorical(wards), "age": 0.5, "beds": pandas.Categorical(beds)})
        data = xgboost.DMatrix(table, [0, 1], enable_categorical=True)
        return TreeLearner(PARAMS, data, place=0, members=2).get_weights().metadata

    swarm = known(["eyes", "skin"], [2, 1])
    assert json.loads(swarm[COLUMN_NAMES_METADATA_KEY]) == ["ward=eyes", "ward=skin", "age", "beds=1", "beds=2"]
    compare_model_metadata(known(["skin", "eyes"], [1, 2]), swarm)
    with pytest.raises(
        SchemaMismatch, match="columns differ from those of the swarm's model: missing ward=eyes; unexpected ward=teeth"
    ):
        compare_model_metadata(known(["skin", "teeth"], [1, 2]), swarm)


def test_xgb_classifier_supplies_parameters_and_multiclass_needs_num_class() -> None:
    """`fit` would infer the number of classes from local data, but another member may have more."""
    classifier = xgboost.XGBClassifier(max_depth=3, n_jobs=1, random_state=7)
    with pytest.raises(ConfigError, match=r"multiclass, but `num_class` is not set\. Set objective='multi:softprob'"):
        TreeLearner(classifier, xgboost.DMatrix(X, np.arange(180) % 3), place=0, members=MEMBERS)
    of_classifier = TreeLearner(classifier, xgboost.DMatrix(X, Y), place=0, members=MEMBERS, trees=4)
    of_classifier.train(1)
    assert accuracy(of_classifier.booster) > 0.8
    classifier.load_model(of_classifier.booster.save_raw())
    np.testing.assert_array_equal(classifier.predict(X), margin(of_classifier.booster) > 0)


def test_swarm_train_matches_xgboost_train_and_rejects_a_second_run(tmp_path: Path, chain_url: str) -> None:
    """A second run, such as another fold, would get the first run's trees."""
    data = xgboost.DMatrix(X, Y)
    first = TreeLearner(PARAMS, data, place=0, members=1, trees=4).get_weights()
    with local_swarm(first, ["alice"], rounds=2, sync_interval=1, folder=tmp_path, rpc=chain_url) as swarm:
        train = partial(swarm_train, swarm.manifest, PARAMS, data, 4, members=1, **swarm.options("alice"))
        with pytest.raises(ConfigError, match=r"Unknown callback argument `evals`\. Did you mean `evaluate`"):
            train(evals=[(data, "train")])
        model = train(send_small_groups=True)
        with pytest.raises(ConfigError, match="already completed a training run in this swarm"):
            train()
    np.testing.assert_array_equal(margin(model), margin(xgboost.train(PARAMS, data, 2)))


def test_string_place_and_ndarray_data_are_rejected() -> None:
    data = xgboost.DMatrix(X, Y)
    with pytest.raises(ConfigError, match=r"Invalid value for `place`: '0'\."):
        TreeLearner(PARAMS, data, place="0", members=MEMBERS)
    with pytest.raises(
        ConfigError, match=r"Expected `data` to be an xgboost\.DMatrix, but got ndarray\. Pass xgboost\.DMatrix\(x, y\)"
    ):
        TreeLearner(PARAMS, X, place=0, members=MEMBERS)


def test_split_on_a_locally_missing_column_is_a_schema_mismatch() -> None:
    other = learner(0, exact=True)
    other.train(1)
    mine = TreeLearner(PARAMS, xgboost.DMatrix(X[:, :1], Y), place=1, members=MEMBERS, trees=4)
    mine.set_weights(other.get_weights())
    with pytest.raises(
        SchemaMismatch,
        match=r"splits on column \d, which the local data does not have: its last column is 0\. Use the same columns",
    ):
        mine.train(1)


def test_trees_of_another_swarm_are_refused() -> None:
    other = TreeLearner(PARAMS, xgboost.DMatrix(X, Y), place=0, members=MEMBERS, trees=5)
    with pytest.raises(SchemaMismatch, match="nodes has the shape"):
        learner(0).set_weights(other.get_weights())


@pytest.mark.parametrize("depth", [1, 2, 4])
def test_members_are_weighted_by_row_count(depth: int) -> None:
    """A large site where the outcome is rare outweighs small sites where it is common."""
    random = np.random.default_rng(0)
    labels = [random.random(rows) < rate for rows, rate in ((2000, 0.1), (30, 0.9), (30, 0.9))]
    tables = [random.normal(size=(len(y), 6)) + 0.5 * y[:, None] for y in labels]

    def site(member: int) -> TreeLearner:
        data = xgboost.DMatrix(tables[member], labels[member])
        return TreeLearner(PARAMS | {"max_depth": depth}, data, members=3, trees=20, send_small_groups=True)

    def expected_cases(learner: TreeLearner) -> float:
        return float(learner.booster.predict(xgboost.DMatrix(np.concatenate(tables))).sum())

    history = simulate(site, members=3, rounds=20, sync_interval=1, evaluate=expected_cases, metric="accuracy")
    assert history.metric == pytest.approx(np.concatenate(labels).sum(), rel=0.1)


def test_a_tree_counts_by_its_sites_share_even_after_the_others_have_finished() -> None:
    params = PARAMS | {"base_score": 0.5}
    small = TreeLearner(params, xgboost.DMatrix(X[:60], Y[:60]), place=0, members=2, trees=2)
    large = TreeLearner(params, xgboost.DMatrix(X[:60], Y[:60], weight=np.full(60, 3)), place=1, members=2, trees=2)
    large.train(2)
    small.set_weights(large.get_weights())
    before = margin(small.booster)
    small.train(1)
    step = margin(small.booster) - before
    small.set_weights(mean([small, large]))
    np.testing.assert_allclose(margin(small.booster) - before, step / 4, atol=1e-6)


@pytest.mark.parametrize("params", [{"gamma": 0.5}, {"gamma": 2}, {"gamma": 5}, {"gamma": 1000}])
def test_pruned_trees_predict_as_in_xgboost(params: dict[str, Any]) -> None:
    params = PARAMS | params | {"tree_method": "exact", "max_depth": 6}
    data = xgboost.DMatrix(X, X[:, 0] + X[:, 2] * X[:, 3] > 0)
    pruned = TreeLearner(params, data, place=0, members=1, trees=8, send_small_groups=True)
    pruned.train(8)
    np.testing.assert_array_equal(margin(pruned.booster), margin(xgboost.train(params, data, 8)))


@pytest.mark.parametrize(
    "words",
    [
        pytest.param({(0, 0): 3}, id="orphans"),
        pytest.param({(0, 0): 1, (1, 0): 3, (2, 0): 3}, id="two parents"),
        pytest.param({(0, 0): 1, (1, 0): 2}, id="sibling as child"),
        pytest.param({(0, 0): 1, (1, 0): 1}, id="cycle"),
        pytest.param({(0, 0): 14}, id="child out of range"),
        pytest.param({(0, 0): -1}, id="negative child"),
        pytest.param({(0, 2): 0x7FC00000}, id="NaN"),
        pytest.param({(0, 0): 1, (0, 1): CATEGORICAL_SPLIT_FLAG}, id="no category"),
    ],
)
def test_a_malformed_tree_is_refused(words: dict[tuple[int, int], int]) -> None:
    member = learner(0)
    merged = member.get_weights()
    merged["taken"][1, 0] = SCALE_FACTOR_FOR_EXACT_INTEGER_MEAN
    for position, word in words.items():
        merged["nodes"][1, 0][position] = word * SCALE_FACTOR_FOR_EXACT_INTEGER_MEAN
    member.set_weights(merged)
    with pytest.raises(SchemaMismatch, match="Tree 0 of the aggregated XGBoost model is malformed"):
        member.train(1)


def test_a_step_without_the_tree_of_a_class_is_refused() -> None:
    member = learner(0, objective="multi:softprob", num_class=3)
    merged = member.get_weights()
    merged["taken"][1, 0] = SCALE_FACTOR_FOR_EXACT_INTEGER_MEAN
    member.set_weights(merged)
    with pytest.raises(SchemaMismatch, match="is missing the tree for one of the classes"):
        member.train(1)


@pytest.mark.parametrize(("members", "warns"), [(16, False), (17, True)])
def test_too_many_members_cause_a_warning_before_training(members, warns, caplog):
    TreeLearner(PARAMS, xgboost.DMatrix(X, Y), place=0, members=members, trees=1)
    assert ("more than 16 updates" in caplog.text) == warns
