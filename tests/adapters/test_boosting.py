"""`BoostingLearner`: its linear fit, its trees, and what it does with other members' malformed updates."""

import numpy as np
import pandas as pd
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import roc_auc_score

from swarmp2p import ConfigError, SchemaMismatch, simulate
from swarmp2p.adapters.boosting import BoostingLearner
from swarmp2p.ml.boosting import slots
from swarmp2p.ml.boosting.bins import MISSING_BIN
from swarmp2p.ml.boosting.masked_format import unpack
from swarmp2p.ml.boosting.model import Stage, grown_trees, read_stage
from swarmp2p.ml.boosting.schedule import MAX_ROUNDS, PATIENCE
from swarmp2p.ml.boosting.trees import TreeFormat
from swarmp2p.ml.disclosure.exposure import Exposure
from swarmp2p.ml.merge.tensors import write_weights
from swarmp2p.peer.training.learner_capabilities import TrainingPlan
from swarmp2p.reporting.fitted_model import FittedModel
from swarmp2p.reporting.model_description import ModelDescription
from swarmp2p.simulation.standard_models import predict_with_standard_models

TASKS = ["binary", "multiclass", "numeric"]
PARTS = [slice(60), slice(60, 300), slice(300, None)]


def patients(task="binary", seed=0):
    """Return rows with gaps, an offset and a U-shaped effect. The first of `PARTS` has only one class."""
    rng = np.random.default_rng(seed)
    x = pd.DataFrame({"ward": pd.Categorical(rng.choice([*"abc"], 900), [*"abcd"]), "year": rng.normal(2000, 5, 900)})
    x["dose"] = rng.normal(size=900)
    score = (x.year - 2000) / 10 + (x.ward == "b") + 3 * (x.dose.abs() > 0.7) + rng.normal(0, 0.5, 900)
    x["noise"] = np.where(rng.random(900) < 0.3, np.nan, rng.lognormal(size=900))
    edges = {"binary": [-9, 2, 9], "multiclass": [-9, 1, 3, 9]}.get(task)
    y = pd.cut(score, edges, labels=False).astype("category") if edges else 1e6 + 100 * score
    order = np.argsort(~((score < 1) & (x.index < 400)).to_numpy(), kind="stable")
    return x.iloc[order], y.iloc[order]


def make_sites(task="binary", parts=PARTS, **options):
    x, y = patients(task)
    return [BoostingLearner(x.iloc[part], y.iloc[part], **{"max_trees": 45, **options}) for part in parts]


def train(sites, **options):
    return simulate(lambda member: sites[member], members=len(sites), **{"rounds": MAX_ROUNDS, **options})


def plan_for(site):
    """Return a plan whose secret is the same for each learner with these rows."""
    return TrainingPlan(0, 1, Exposure(secret=str(np.asarray(site.table_predictor()[1][-1:]))))


def merge_round(sites, model, tamper=lambda update: None):
    for site in sites:
        site.use_training_plan(plan_for(site))
        site.set_weights(model)
        site.train(1)
    updates = [site.get_weights() for site in sites]
    tamper(updates[0])
    weights = [site.weight for site in sites]
    return {name: np.average([each[name] for each in updates], 0, weights).astype(model[name].dtype) for name in model}


@pytest.fixture(scope="module")
def growing():
    """A model that has some trees."""
    sites = make_sites()
    model = sites[0].get_weights()
    while len(grown_trees(model)) < 6:
        model = merge_round(sites, model)
    return model


@pytest.mark.parametrize("task", TASKS)
@pytest.mark.parametrize("masked", [False, True])
def test_linear_model_is_the_pooled_fit(task, masked, caplog):
    # Secure aggregation caps the weight of a site that outweighs all others, so its rows are at two sites here.
    parts = [*PARTS[:2], slice(300, 700), slice(700, None)] if masked else PARTS
    sites = make_sites(task, parts, max_trees=10 * masked)
    train(sites, rule="weighted_mean" + ";wire=masked" * masked)
    x, y = patients(task)
    expected = next(iter(predict_with_standard_models(x, y, x).values()))
    assert sites[0].table_predictor()[0](x) == pytest.approx(expected, abs=0.5 if task == "numeric" else 0.005)
    assert (sites[0].finished, sites[0].n_trees_) == (True, 0)
    assert ("only the linear model" in caplog.text) == masked


@pytest.mark.parametrize("genes", [1000, pytest.param(20_000, marks=pytest.mark.long)])
def test_more_columns_than_patients(genes):
    rng = np.random.default_rng(0)
    pathways = rng.normal(size=(400, 10))
    x = pd.DataFrame(8 + pathways @ rng.normal(0, 0.2, (10, genes)) + rng.normal(size=(400, genes)))
    y = pd.Series(2 * pathways[:, 0] > rng.logistic(size=400), dtype="category")
    sites = [BoostingLearner(x[site:200:3], y[site:200:3], send_small_groups=True) for site in range(3)]
    train(sites)
    scaled = ((x - x[:200].mean()) / x[:200].std(ddof=0)).to_numpy()
    expected = LogisticRegression(tol=1e-9, max_iter=1000).fit(scaled[:200], y[:200]).predict_proba(scaled[200:])
    predicted = sites[0].predict_proba(x[200:])
    assert np.abs(predicted - expected).mean() < 0.01
    assert roc_auc_score(y[200:], predicted[:, 1]) == pytest.approx(roc_auc_score(y[200:], expected[:, 1]), abs=0.003)


def describe(site, folder, **options):
    schema = write_weights(site.get_weights(), file := folder / "model.safetensors")
    return ModelDescription(schema, fitted=FittedModel.parse(schema, file.read_bytes()), **options)


@pytest.mark.parametrize("task", TASKS)
def test_trees_learn_what_a_line_cannot(task, tmp_path):
    train(sites := make_sites(task))
    x, y = patients(task, seed=1)
    predicted = sites[0].predict(x)
    assert (predicted == sites[2].predict(x)).all()
    assert np.std(predicted - y) < y.std() / 2 if task == "numeric" else (predicted == y).mean() > 0.75
    model = describe(sites[0], tmp_path)
    assert f"with {sites[0].n_trees_} boosted trees" in model.headline()["Model"]
    assert model.importance_table().rows[0][0][0] == "dose"
    assert model.coefficient_table() is None


@pytest.mark.parametrize("task", ["binary", "numeric"])
def test_reported_equation_gives_the_predictions(task, tmp_path):
    train(sites := make_sites(task, max_trees=0))
    x = patients(task)[0]
    x.iloc[0, x.columns.get_loc("dose")] = -500
    columns = pd.get_dummies(x, dtype=float).assign(intercept=1.0, **{"noise is missing": x.noise.isna()})
    total = 0
    for row in describe(sites[0], tmp_path, shows_full_equation=True).coefficient_table().rows:
        term, *numbers = (text.replace("−", "-") for text, _ in row)
        if numbers[0] == "not learned":  # No patient is in the ward "d".
            continue
        column = columns[term].fillna(float(numbers[1])).clip(*map(float, numbers[2:])) if term in x else columns[term]
        total += float(numbers[0]) * column
    if task == "binary":
        assert [*1 / (1 + np.exp(-total))] == pytest.approx(sites[0].predict_proba(x)[:, 1], abs=1e-3)
    else:
        assert [*total] == pytest.approx(sites[0].predict(x), abs=1)


def test_restarted_sites_train_the_same_model():
    restarted = simulate(lambda member: make_sites(max_trees=9)[member], members=3, keep_learners=False).final
    assert len(grown_trees(unpack(restarted)))
    np.testing.assert_array_equal(restarted["trees.nodes"], train(make_sites(max_trees=9)).final["trees.nodes"])


def test_linear_fit_waits_for_a_site_that_drops_out():
    sites = make_sites(max_trees=0)
    model = sites[0].get_weights()
    for round_ in range(40):
        model = merge_round(sites[1:] if 3 < round_ < 20 else sites, model)
    assert read_stage(model) is Stage.FINISHED
    train(expected := make_sites(max_trees=0))
    assert sites[0].predict_proba(x := patients()[0]) == pytest.approx(expected[0].predict_proba(x), abs=0.005)


def test_rounds_without_a_site_do_not_use_up_the_patience(growing):
    sites = make_sites()
    for present, expected in ((sites, Stage.FINISHED), (sites[:2], Stage.TREES)):
        stalled = merge_round(present, growing) | {"sums.validation": np.ones(2), "trees.stale": np.array([PATIENCE])}
        assert read_stage(merge_round(sites, stalled)) is expected


def test_baselines_train_to_the_end():
    x, y = patients(seed=1)
    history = simulate(
        lambda x, y: BoostingLearner(x, y, max_trees=8),
        patients(),
        members=2,
        compare=True,
        evaluate=lambda learner: {"accuracy": (learner.predict(x) == y).mean()},
    )
    assert min(each["accuracy"] for each in (*history.alone.values(), history.central[-1])) > 0.85


@pytest.mark.parametrize(
    ("position", "value"), [(0, 512 * 99), (0, -512), (1, 7), (2, 600.5), (-1, 2**23), (-1, -1e29), (0, 2**32 + 512)]
)
def test_malformed_tree_is_rejected_and_the_others_are_kept(growing, position, value, caplog):
    def tamper(update):
        update["sums.trees"][update["sums.slots"][:, 0].argmax(), position] = value

    sites = make_sites()
    merged = merge_round(sites, growing, tamper)
    assert len(grown_trees(merge_round(sites, merged))) == len(grown_trees(merged)) + 2
    assert "Rejected 1 of" in caplog.text


def test_deeper_trees_do_not_fit_the_model(growing):
    with pytest.raises(SchemaMismatch):
        make_sites(max_depth=2)[0].set_weights(growing)


def test_damaged_earlier_tree_is_left_out(growing, caplog):
    damaged = growing | {"trees.nodes": growing["trees.nodes"].copy()}
    damaged["trees.nodes"][2, 0] = 2**30
    assert len(grown_trees(merge_round(make_sites(), damaged))) == 2
    assert "Tree 2" in caplog.text


@pytest.mark.parametrize("scale", [-1e9, 3, 1e9])
def test_noise_in_any_tensor_of_the_trees_causes_no_crash(growing, scale):
    rng = np.random.default_rng(0)
    sites = make_sites()[:1]
    for name in (name for name in growing if name.startswith(("trees.", "sums.", "stage", "round"))):
        noise = (scale * rng.random(growing[name].shape)).astype(growing[name].dtype)
        sites[0].set_weights(merge_round(sites, growing | {name: noise}))
        assert np.isfinite(sites[0].predict_proba(sites[0].table_predictor()[1])).all()


@settings(max_examples=150)
@given(
    seed=st.integers(0, 2**32),
    rows=st.integers(1, 300) | st.just(5000),
    minimum=st.integers(1, 40),
    shape=st.builds(TreeFormat, st.integers(1, 7), st.integers(1, 4), st.sampled_from([1, 3])),
    levels=st.sampled_from([1, 2, 5, 250]),
    missing=st.sampled_from([0, 0.02, 0.5, 0.98]),
)
def test_no_leaf_is_below_the_minimum(seed, rows, minimum, shape, levels, missing):
    rng = np.random.default_rng(seed)
    bins = rng.integers(levels, size=(rows, shape.inputs), dtype=np.uint8)
    bins[rng.random(bins.shape) < missing] = MISSING_BIN
    residuals = rng.standard_cauchy((rows, shape.outputs))  # Outliers reward the isolation of single rows.
    tree = shape.grow(bins, residuals, rng.random(residuals.shape), np.arange(rows), minimum, rng)
    counts = np.bincount(shape.find_leaves(tree, bins), minlength=shape.splits + 1)
    assert shape.are_valid(tree[None]).all()
    assert not tree[shape.splits :].reshape(len(counts), -1)[counts < minimum].any()
    assert (counts >= minimum).sum() == (rows >= minimum) + np.count_nonzero(tree[: shape.splits])


def test_sites_find_slots_of_their_own():
    rng = np.random.default_rng(0)
    tags = rng.random((50, slots.TAG_LENGTH))
    rows = rng.integers(30, 3000, 50)
    merged = np.zeros((slots.SLOTS, slots.HEADER_LENGTH))
    readable = []
    for _ in range(10):
        merged = np.average([slots.claim_slot(merged, *site, rng)[1] for site in zip(tags, rows, strict=True)], 0, rows)
        readable.append(len(slots.read_slots(merged, merged)[0]))
    assert readable[0] < readable[-1] == 50
    assert slots.count_rows(merged) == pytest.approx(rows.sum())


@pytest.mark.parametrize("rule", ["coordinate_median", "weighted_mean;wire=f16"])
def test_rule_that_is_no_exact_mean_is_refused(rule):
    with pytest.raises(ConfigError, match="not the mean"):
        train(make_sites(), rule=rule)


def test_table_without_numeric_columns():
    x, y = patients()
    train([site := BoostingLearner(x[["ward"]], y)])
    assert site.predict_proba(x)[:, 1].mean() == pytest.approx(y.cat.codes.mean(), abs=0.02)


@pytest.mark.parametrize(
    ("options", "named"),
    [
        ({"y": [0, 1]}, "classes"),
        ({"y": [0, 2], "classes": [0, 1]}, "value 2"),
        ({"y": [0.0, np.nan]}, "`y`"),
        ({"y": [0.0]}, "1 labels"),
        ({"x": pd.DataFrame({"ward": ["a", "b"]})}, "ward"),
        ({"x": pd.DataFrame({"dose": [1, np.inf]})}, "dose"),
        ({"max_depth": 30}, "max_depth"),
        ({"learning_rate": 0}, "learning_rate"),
    ],
)
def test_invalid_input_is_named(options, named):
    with pytest.raises(ConfigError, match=named):
        BoostingLearner(**{"x": [[1], [2]], "y": [0.0, 1.0], **options})
