"""Pipelines with categorical, numeric and missing values produce the same columns at all members."""

import copy
from collections.abc import Callable
from typing import Any

import numpy as np
import pandas
import pytest
from scipy.sparse import csr_matrix
from sklearn.base import BaseEstimator, TransformerMixin
from sklearn.compose import TransformedTargetRegressor, make_column_selector, make_column_transformer
from sklearn.decomposition import PCA
from sklearn.feature_extraction.text import CountVectorizer, HashingVectorizer, TfidfVectorizer
from sklearn.feature_selection import SelectKBest
from sklearn.frozen import FrozenEstimator
from sklearn.impute import SimpleImputer
from sklearn.kernel_approximation import RBFSampler
from sklearn.linear_model import SGDClassifier, SGDRegressor
from sklearn.pipeline import Pipeline, make_pipeline, make_union
from sklearn.preprocessing import (
    Binarizer,
    FunctionTransformer,
    MinMaxScaler,
    Normalizer,
    OneHotEncoder,
    OrdinalEncoder,
    PolynomialFeatures,
    StandardScaler,
)

from swarmp2p import ConfigError, SchemaMismatch, load_weights, simulate
from swarmp2p.adapters.sklearn import SklearnLearner
from swarmp2p.ml.merge.tensors import infer_weights_schema, require_weights_match_schema

WARDS = ["cardiology", "surgery", "intensive care"]
RNG = np.random.default_rng(0)
TABLE = pandas.DataFrame(
    {
        "ward": pandas.Categorical(RNG.choice(WARDS[:2], 90), WARDS),  # One category is unused.
        "age": RNG.normal(60, 9, 90),
        "visits": pandas.array(RNG.integers(0, 9, 90), "Int64"),
    }
)
SICK = pandas.Series(pandas.Categorical(np.where(TABLE.age > 60, "yes", "no"), ["no", "yes"]))


def impute_and_scale() -> Any:
    return make_pipeline(SimpleImputer(), StandardScaler())


KINDS: dict[str, tuple[Any, Callable[[], Any]]] = {
    "a dictionary's table": (
        TABLE,
        lambda: make_column_transformer(
            (OneHotEncoder(), make_column_selector(dtype_include="category")), remainder=impute_and_scale()
        ),
    ),
    "more words than numbers, and nothing of a kind": (
        TABLE[["ward", "age"]],
        lambda: make_column_transformer(
            (OneHotEncoder(), ["ward"]),
            (StandardScaler(), make_column_selector(dtype_include=bool)),
            remainder=impute_and_scale(),
        ),
    ),
    "a pipeline in it": (TABLE[["age", "visits"]], impute_and_scale),
    "named words, several scalers": (
        TABLE.astype({"ward": str}),
        lambda: make_column_transformer(
            (impute_and_scale(), ["visits"]), (OneHotEncoder(categories=[WARDS]), ["ward"]), (StandardScaler(), ["age"])
        ),
    ),
    "no names": (
        TABLE.to_numpy(object),
        lambda: make_column_transformer((OneHotEncoder(categories=[WARDS]), [0]), remainder=StandardScaler()),
    ),
    "pandas to the end": (
        TABLE,
        lambda: make_column_transformer(
            (OneHotEncoder(sparse_output=False), ["ward"]), (impute_and_scale(), ["age"]), remainder="passthrough"
        ).set_output(transform="pandas"),
    ),
}


def learner(steps: Any, x: Any = TABLE, y: Any = SICK) -> SklearnLearner:
    return SklearnLearner(make_pipeline(steps, SGDClassifier(random_state=0)), x, y, classes=["no", "yes"])


@pytest.mark.parametrize("kind", KINDS)
def test_preprocessing_matches_a_fit_on_the_pooled_data(kind: str) -> None:
    x, steps = KINDS[kind]
    pipelines: list[Pipeline] = []

    def member(its_x: Any, its_y: Any) -> SklearnLearner:
        pipelines.append(make_pipeline(steps(), SGDClassifier(random_state=0)))
        return SklearnLearner(pipelines[-1], its_x, its_y)

    simulate(member, (x, SICK), members=3, rounds=1, sync_interval=4)
    central = steps()
    for each in central.get_params().values():
        if isinstance(each, OneHotEncoder):
            each.categories = [WARDS]
    expected = central.fit_transform(x)
    for pipeline in pipelines[-3:]:
        np.testing.assert_allclose(np.asarray(pipeline[0].transform(x), float), np.asarray(expected, float))
        assert set(pipeline.predict(x)) <= {"no", "yes"}
    first = learner(steps(), x[:0], SICK[:0]).get_weights()
    require_weights_match_schema(infer_weights_schema(first), learner(steps(), x).get_weights())


def test_missing_values_are_imputed_with_the_pooled_mean() -> None:
    """This includes a column that one member lacks entirely."""
    ages = TABLE[["age"]]
    some, none = (
        SklearnLearner(make_pipeline(impute_and_scale(), SGDClassifier()), x, SICK) for x in (ages, ages * np.nan)
    )
    some.train(1)
    none.set_weights(some.get_weights())
    for member in (some, none):
        scaled = member._preprocessing.transform(pandas.DataFrame({"age": [np.nan, ages.age.mean()]}))
        np.testing.assert_allclose(scaled, 0, atol=1e-9)


def test_unknown_categories_and_locally_fitted_steps_are_rejected() -> None:
    def encoded(**options: Any) -> Any:
        return make_column_transformer((OneHotEncoder(**options), ["ward"]))

    text, gaps = TABLE.astype({"ward": str}), TABLE.assign(ward=TABLE.ward.where(TABLE.age > 60))
    for steps, x, message in (
        (
            encoded(),
            text,
            "column ward, because the full set of categories across all members is unknown.*data dictionary",
        ),
        (
            encoded(categories=[["cardiology", "Surgery"]]),
            text,
            "Column ward contains the value 'surgery', .* cardiology, Surgery",
        ),
        (encoded(), gaps, "Categorical column ward has missing values.*ignore"),
        (encoded(categories=[WARDS, WARDS]), text, "has 2 lists of categories, but encodes 1 columns"),
        (encoded(min_frequency=3), TABLE, r"OneHotEncoder\(min_frequency=3\) would be fitted on local data only"),
        (encoded(), TABLE[["age"]], "not .*columns? of the dataframe.*'ward'"),
        (
            make_column_transformer((StandardScaler(), ["visits"])),
            TABLE.assign(visits=pandas.NA),
            "visits contains missing or infinite values",
        ),
        (
            SimpleImputer(strategy="median"),
            TABLE[["age"]],
            r"SimpleImputer\(strategy='median'\) would be fitted on local data only",
        ),
        (
            make_pipeline(SimpleImputer(missing_values=-9.0), StandardScaler()),
            TABLE[["age"]],
            "would be fitted on local data only",
        ),
    ):
        with pytest.raises(ConfigError, match=message):
            learner(steps, x)
    learner(encoded(handle_unknown="ignore"), gaps).train(3)
    learner(encoded(drop="first"), TABLE).train(3)


def test_member_with_different_categories_is_rejected() -> None:
    """An equal number of categories is not enough."""
    swarm = infer_weights_schema(learner(KINDS["a dictionary's table"][1]()).get_weights())
    for words, message in ((WARDS[:2], r"missing \S*ward_intensive care"), ([*WARDS[:2], "other"], "other names")):
        table = TABLE.assign(ward=pandas.Categorical(TABLE.ward.astype(str), words))
        with pytest.raises(SchemaMismatch, match=message):
            require_weights_match_schema(swarm, learner(KINDS["a dictionary's table"][1](), table).get_weights())


@pytest.mark.parametrize("consents", [False, True])
def test_a_member_can_consent_to_the_statistics_of_a_rare_value(consents, caplog):
    x = np.column_stack([TABLE.age, np.r_[3.0, 7.0, np.zeros(88)]])
    model = make_pipeline(StandardScaler(), SGDClassifier())
    SklearnLearner(model, x, SICK, send_small_groups=consents)
    assert ("pass send_small_groups=True" in caplog.text) != consents
    assert model[0].mean_[1] == pytest.approx(10 / 90 if consents else 0)


class Ratio:
    """A user's step without a base class or tags."""

    def fit(self, x, y):
        return self

    def transform(self, x):
        x = np.asarray(x, float)
        return np.column_stack([x, x[:, 1] / x[:, 0]])


class Centered(TransformerMixin, BaseEstimator):
    def fit(self, x, y=None):
        mean = np.asarray(x, float).mean(axis=0)
        self.center_ = lambda rows: rows - mean
        return self

    def transform(self, x):
        return self.center_(x)


NUMBERS = TABLE[["age", "visits"]].astype(float) + 1
NOTES = pandas.Series(np.where(SICK == "yes", "frail and tired", "walks daily")) + " in " + TABLE.ward.astype(str)
STATELESS: dict[str, tuple[Any, Callable[[], Any]]] = {
    "a logarithm before a scaler": (NUMBERS, lambda: make_pipeline(FunctionTransformer(np.log), StandardScaler())),
    "a lambda": (NUMBERS, lambda: FunctionTransformer(lambda x: x / 60 - 1)),
    "products after a scaler": (NUMBERS.to_numpy(), lambda: make_pipeline(impute_and_scale(), PolynomialFeatures())),
    "a sparse matrix": (csr_matrix(NUMBERS), Normalizer),
    "a list of texts": (NOTES.tolist(), lambda: HashingVectorizer(n_features=64)),
    "a fixed vocabulary": (NOTES, lambda: CountVectorizer(vocabulary=["frail", "walks"])),
    "a user's step": (NUMBERS, lambda: make_pipeline(Ratio(), StandardScaler())),
    "seeded random features": (NUMBERS, lambda: RBFSampler(n_components=5, random_state=0)),
    "a constant for gaps": (NUMBERS.where(NUMBERS.age > 65), lambda: SimpleImputer(strategy="constant")),
    "a frozen step": (NUMBERS, lambda: FrozenEstimator(PCA().fit(NUMBERS[:20]))),
    "nested steps": (
        TABLE.assign(note=NOTES),
        lambda: make_pipeline(
            make_column_transformer(
                (HashingVectorizer(n_features=16), "note"),
                (make_union(OneHotEncoder(categories=[WARDS]), OrdinalEncoder(categories=[WARDS])), ["ward"]),
                (make_union(make_pipeline(PolynomialFeatures(), StandardScaler()), Binarizer(threshold=60)), ["age"]),
                (impute_and_scale(), ["visits"]),
            ),
            Normalizer(),
        ),
    ),
}


@pytest.mark.parametrize("kind", STATELESS)
def test_steps_that_learn_nothing_work_through_to_the_saved_file(kind: str, tmp_path) -> None:
    x, steps = STATELESS[kind]

    def dense(rows: Any) -> Any:
        return rows.toarray() if hasattr(rows, "toarray") else np.asarray(rows, float)

    def build(rows: slice) -> tuple[Pipeline, SklearnLearner]:
        pipeline = make_pipeline(steps(), SGDClassifier(random_state=0))
        return pipeline, SklearnLearner(pipeline, x[rows], SICK[rows])

    sites = [build(slice(site, None, 2)) for site in range(2)]
    simulate(lambda member: sites[member][1], members=2, rounds=2, sync_interval=2).save(tmp_path / "m.safetensors")
    loaded, reader = build(slice(15))
    reader.set_weights(load_weights(tmp_path / "m.safetensors"))
    np.testing.assert_allclose(dense(loaded[0].transform(x)), dense(make_pipeline(steps()).fit_transform(x)), atol=1e-9)
    np.testing.assert_array_equal(loaded.decision_function(x), sites[0][0].decision_function(x))
    if not isinstance(x, list):
        require_weights_match_schema(infer_weights_schema(build(slice(0))[1].get_weights()), reader.get_weights())


@pytest.mark.parametrize(
    ("step", "x", "message"),
    [
        (MinMaxScaler(), NUMBERS, "local data only.*use StandardScaler"),
        (Centered(), NUMBERS, "local data only.*FrozenEstimator"),
        (make_union(Normalizer(), PCA(2)), NUMBERS, r"PCA\(n_components=2\) would be fitted on local data only"),
        (SimpleImputer(strategy="median"), NUMBERS * 0, 'local data only.*strategy="constant"'),
        (OrdinalEncoder(), TABLE[["ward"]], "local data only.*List all categories"),
        (TfidfVectorizer(), NOTES, "local data only.*HashingVectorizer"),
        (RBFSampler(), NUMBERS, "other random numbers.*`random_state`"),
        (SelectKBest(k=1), NUMBERS, "cannot be fitted to `x` alone"),
        (FunctionTransformer(lambda x: x - x.mean()), NUMBERS, "depends on the other rows"),
        (make_pipeline(StandardScaler(), PolynomialFeatures(), StandardScaler()), NUMBERS, "only one of the two"),
        (make_pipeline(OneHotEncoder(), StandardScaler(with_mean=False)), TABLE[["ward"]], "sparse_output=False"),
    ],
)
def test_a_step_that_would_differ_between_sites_is_refused_with_fitting_advice(step: Any, x: Any, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        learner(step, x)


def test_columns_are_compared_although_a_step_cannot_name_its_output() -> None:
    def weights(x: Any) -> Any:
        return learner(make_column_transformer((FunctionTransformer(np.log), [0, 1])), x).get_weights()

    with pytest.raises(SchemaMismatch, match="in this order: age, visits"):
        require_weights_match_schema(infer_weights_schema(weights(NUMBERS)), weights(NUMBERS[["visits", "age"]]))


@pytest.mark.parametrize("is_last_step", [False, True])
@pytest.mark.parametrize(
    ("transformation", "make_target"),
    [
        ({"func": np.log, "inverse_func": np.exp}, np.exp),
        ({"func": np.log1p, "inverse_func": np.expm1}, np.expm1),
        ({"transformer": StandardScaler()}, lambda values: 1000 * values),
    ],
)
def test_a_transformed_target_is_predicted_in_its_own_unit(transformation, make_target, is_last_step, tmp_path) -> None:
    x = np.random.default_rng(0).normal(size=(300, 2))
    y = make_target(8 + x @ [0.5, -0.3])

    def build() -> Any:
        regressor, arguments = SGDRegressor(random_state=0), copy.deepcopy(transformation)
        if is_last_step:
            return make_pipeline(StandardScaler(), TransformedTargetRegressor(regressor, **arguments))
        return TransformedTargetRegressor(make_pipeline(StandardScaler(), regressor), **arguments)

    history = simulate(lambda x, y: SklearnLearner(build(), x, y), (x, y), members=2, rounds=12, sync_interval=10)
    history.save(tmp_path / "model.safetensors")
    model = build()
    SklearnLearner(model, x[:50], y[:50]).set_weights(load_weights(tmp_path / "model.safetensors"))
    np.testing.assert_allclose(model.predict(x), y, rtol=0.05)


@pytest.mark.parametrize(
    ("transformation", "message"),
    [({"transformer": MinMaxScaler()}, "MinMaxScaler"), ({"func": np.log}, "both `func` and `inverse_func`")],
)
def test_a_target_transformation_that_learns_or_has_no_inverse_is_refused(transformation, message) -> None:
    with pytest.raises(ConfigError, match=message):
        SklearnLearner(TransformedTargetRegressor(SGDRegressor(), **transformation), TABLE[["age"]], np.arange(1.0, 91))
