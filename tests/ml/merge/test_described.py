"""Mismatched columns, classes and vocabularies are detected before training."""

import hashlib
import json
import logging
from collections.abc import Callable, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import numpy as np
import pandas as pd
import pytest
import torch
import xgboost
from sklearn.linear_model import SGDClassifier
from sklearn.naive_bayes import GaussianNB

from swarmp2p import SwarmCallback, save_initial_model, simulate
from swarmp2p.adapters.numpy import NumpyLearner
from swarmp2p.adapters.sklearn import SklearnLearner
from swarmp2p.adapters.sklearn_bayes import GaussianNBLearner
from swarmp2p.adapters.torch_learner import TorchLearner
from swarmp2p.adapters.torch_weights import get_class_labels
from swarmp2p.adapters.xgboost import TreeLearner
from swarmp2p.core.errors import ConfigError, SchemaMismatch
from swarmp2p.ml.merge.weights_description import (
    COLUMN_NAMES_METADATA_KEY,
    VOCABULARY_METADATA_KEY,
    WeightsWithMetadata,
    compare_model_metadata,
)
from swarmp2p.testing.local_swarm import local_swarm
from swarmp2p.testing.memory_swarm import run_memory_swarm

NAMES = ["age", "pressure"]


class Table(np.ndarray[Any, Any]):
    """An array with column names, like a DataFrame."""

    columns: Sequence[str]


def table(columns: Sequence[str]) -> Table:
    values = np.random.default_rng(0).normal(size=(40, 2))
    found = values[:, [NAMES.index(column) for column in columns]].view(Table)
    found.columns = columns
    return found


SICK = (table(NAMES)[:, 0] > 0).astype(int).view(np.ndarray)


def sgd(x: Table, place: int) -> Any:
    return SklearnLearner(SGDClassifier(random_state=0), x, SICK, classes=[0, 1])


def bayes(x: Table, place: int) -> Any:
    return GaussianNBLearner(GaussianNB(), x, SICK, classes=[0, 1])


def trees(x: Table, place: int) -> Any:
    data = xgboost.DMatrix(np.asarray(x), SICK, feature_names=list(x.columns))
    return TreeLearner({"max_depth": 2}, data, place=place, members=2, trees=2)


@pytest.mark.integration
@pytest.mark.parametrize("make", [sgd, bayes, trees])
def test_columns_in_another_order_are_refused(make: Callable[[Table, int], Any]) -> None:
    def hospital(order: Sequence[str]) -> Callable[[int], Any]:
        return lambda member: make(table(NAMES if member == 0 else order), member)

    simulate(hospital(NAMES), members=2, rounds=1)
    with pytest.raises(
        SchemaMismatch, match=r"'pressure' instead of 'age', 'age' instead of 'pressure'\. .*order: age, pressure"
    ):
        simulate(hospital(["pressure", "age"]), members=2, rounds=1)


def test_entirely_different_column_names_are_refused(caplog: pytest.LogCaptureFixture) -> None:
    swarm = WeightsWithMetadata({}, columns=NAMES, classes=np.array([False, True])).metadata
    with caplog.at_level(logging.WARNING):
        compare_model_metadata(WeightsWithMetadata({}, columns=np.array(NAMES)).metadata, swarm)
        compare_model_metadata(WeightsWithMetadata({}, columns=["Ａge", " PRESSURE "], classes=[0, 1]).metadata, swarm)
        assert not caplog.messages
    with pytest.raises(SchemaMismatch, match=r"'Alter' instead of 'age', 'Druck' instead of 'pressure'\. Rename"):
        compare_model_metadata(WeightsWithMetadata({}, columns=["Alter", "Druck"]).metadata, swarm)


@pytest.mark.integration
def test_other_class_names_are_refused_until_they_are_renamed() -> None:
    """Both sites list the sick class first, but scikit-learn sorts the names, which would invert the model."""
    x = np.random.default_rng(0).normal(size=(800, 5))
    is_sick = x.sum(axis=1) > 0

    def site(rows: slice, sick: str, well: str) -> SklearnLearner:
        estimator = SGDClassifier(loss="log_loss", random_state=0)
        return SklearnLearner(estimator, x[rows], np.where(is_sick[rows], sick, well), classes=[sick, well])

    north = site(slice(150), "malignant", "benign")
    with pytest.raises(SchemaMismatch, match=r"'cancer' instead of 'benign'.* Rename .* order: benign, malignant"):
        run_memory_swarm({"north": north, "south": site(slice(150, 600), "cancer", "healthy")}, rounds=5)
    run_memory_swarm({"north": north, "south": site(slice(150, 600), "malignant", "benign")}, rounds=5)
    assert north.estimator.score(x[600:], np.where(is_sick[600:], "malignant", "benign")) > 0.9


@pytest.mark.parametrize("said", [{}, {COLUMN_NAMES_METADATA_KEY: "[" * 100_000}])
def test_initial_model_without_column_names_logs_a_warning(
    caplog: pytest.LogCaptureFixture, said: dict[str, str]
) -> None:
    compare_model_metadata(WeightsWithMetadata({}, columns=NAMES).metadata, said)
    assert (
        "does not record its columns, so a mismatch between members cannot be detected. Make sure that all members use this "
        "order: age, pressure" in caplog.text
    )


def test_local_model_without_column_names_logs_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    """This happens after `to_numpy()`."""
    compare_model_metadata(
        WeightsWithMetadata({}, columns=range(2)).metadata, WeightsWithMetadata({}, columns=NAMES).metadata
    )
    assert caplog.messages == [
        "The local model does not record its columns, so a mismatch between members cannot be detected. Make sure that all "
        "members use this order: age, pressure."
    ]


def test_initial_model_without_a_vocabulary_logs_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    compare_model_metadata(WeightsWithMetadata({}, vocabulary=["the", "cat"]).metadata, {})
    assert (
        "initial model does not record its vocabulary, so a mismatch between members cannot be detected. Make sure that all "
        "members use the same vocabulary." in caplog.text
    )


@pytest.mark.parametrize("same", [{"sick": 1, "well": 0}, {1: "sick", 0: "well"}, {"1": "sick", "0": "well"}])
def test_class_mapping_is_ordered_by_index(same: dict[Any, Any]) -> None:
    assert WeightsWithMetadata({}, classes=same).metadata == WeightsWithMetadata({}, classes=["well", "sick"]).metadata


@pytest.mark.parametrize("unordered", [{"sick", "well"}, {"age": "years"}])
def test_names_without_an_order_are_refused(unordered: Any) -> None:
    with pytest.raises(ConfigError, match=r"have no defined order: .+\. Pass the names as a list"):
        WeightsWithMetadata({}, classes=unordered)


def test_classes_that_are_numbers_are_compared(caplog: pytest.LogCaptureFixture) -> None:
    swarm = WeightsWithMetadata({}, classes=np.array([1, 2, 3])).metadata
    compare_model_metadata(WeightsWithMetadata({}, classes=np.float32([1, 2, 3])).metadata, swarm)
    assert not caplog.messages
    with pytest.raises(SchemaMismatch, match=r"missing 1; unexpected 4\."):
        compare_model_metadata(WeightsWithMetadata({}, classes=[2, 3, 4]).metadata, swarm)


def arrays(**names: Any) -> Any:
    return NumpyLearner({"w": np.zeros(2, np.float32)}, lambda _: None, **names)


def module(**names: Any) -> Any:
    return TorchLearner(torch.nn.Linear(2, 2), [0], lambda _: None, weight=1, **names)


@pytest.mark.parametrize("make", [arrays, module])
def test_column_order_of_numpy_and_torch_learners_is_checked(make: Callable[..., Any]) -> None:
    with pytest.raises(SchemaMismatch, match="order: age, pressure"):
        simulate(lambda member: make(columns=NAMES[::-1] if member else NAMES), members=2, rounds=1)


def test_bayes_takes_the_classes_of_a_categorical_column() -> None:
    ill = pd.Series(pd.Categorical(["well"] * 40, ["sick", "well"]))
    assert GaussianNBLearner(GaussianNB(), table(NAMES), ill).estimator.classes_.tolist() == ["sick", "well"]


@pytest.mark.parametrize(
    ("here", "says"),
    [
        (["Druck", "age"], "missing pressure; unexpected Druck"),
        (["age"], "missing pressure"),
        (["age", "Pressure", "chol"], "unexpected chol"),
    ],
)
def test_error_lists_missing_and_unexpected_columns(here: list[str], says: str) -> None:
    """A renamed column must not hide that columns are swapped."""
    with pytest.raises(SchemaMismatch, match=says):
        compare_model_metadata(
            WeightsWithMetadata({}, columns=here).metadata, WeightsWithMetadata({}, columns=NAMES).metadata
        )


def test_another_vocabulary_is_refused() -> None:
    """Vocabularies are compared by token order, given as a list or as a token-to-ID mapping."""
    swarm = WeightsWithMetadata({}, vocabulary=["the", "cat"]).metadata
    for same in (("the", "cat"), {"cat": np.int64(1), "the": np.int64(0)}):
        compare_model_metadata(WeightsWithMetadata({}, vocabulary=same).metadata, swarm)
    for other in (["cat", "the"], {"the": 1, "cat": 2}):
        with pytest.raises(SchemaMismatch, match="vocabulary differs from that of the swarm's model"):
            compare_model_metadata(WeightsWithMetadata({}, vocabulary=other).metadata, swarm)


def test_legacy_vocabulary_metadata_accepts_a_matching_tokenizer(caplog: pytest.LogCaptureFixture) -> None:
    """Earlier releases recorded only the tokens. This tokenizer rejects plain text, like those for scanned pages."""
    tokenizer = Mock(get_vocab=lambda: {"the": 0}, chat_template={"default": "…"}, encode=Mock(side_effect=ValueError))
    swarm = {VOCABULARY_METADATA_KEY: json.dumps([hashlib.sha256(b'[["the", 0]]').hexdigest()])}
    compare_model_metadata(WeightsWithMetadata({}, vocabulary=tokenizer).metadata, swarm)
    assert caplog.messages == [
        "The swarm's initial model does not record its chat template, so a mismatch between members cannot be detected. Make "
        "sure that all members use the same chat template."
    ]


@pytest.mark.integration
def test_swarm_callback_rejects_a_different_class_order(tmp_path: Path) -> None:
    model = torch.nn.Linear(2, 2)
    save_initial_model(model, tmp_path / "first.safetensors", classes=["well", "sick"])
    with local_swarm(tmp_path / "first.safetensors", ["alice"], rounds=1) as swarm:
        options = {"weight": 1, **swarm.options("alice")}
        with pytest.raises(SchemaMismatch, match="order: well, sick"):
            SwarmCallback(swarm.manifest, model, classes=["sick", "well"], **options).__enter__()
        with SwarmCallback(swarm.manifest, model, classes=["well", "Sick"], **options) as callback:
            assert not callback.stopped


def test_class_labels_are_read_from_a_transformers_config() -> None:
    model = torch.nn.Linear(2, 2)
    model.config = SimpleNamespace(id2label={0: "LABEL_0", 1: "LABEL_1"})
    assert get_class_labels(model) is None
    model.config = SimpleNamespace(id2label={1: "sick", 0: "well"})
    assert get_class_labels(model) == ["well", "sick"]
