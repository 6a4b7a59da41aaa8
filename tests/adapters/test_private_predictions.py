"""Private inference on the models that the adapters save matches the frameworks' own predictions."""

from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
import torch
from sklearn.compose import ColumnTransformer
from sklearn.impute import SimpleImputer
from sklearn.linear_model import SGDClassifier, SGDRegressor
from sklearn.neural_network import MLPClassifier, MLPRegressor
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder, StandardScaler

from swarmp2p import save_initial_model, swarm_scaler
from swarmp2p.adapters.sklearn import SklearnLearner
from swarmp2p.apps.private_inference.model_file import private_model
from swarmp2p.core.errors import ConfigError
from tests.apps.private_inference.party import model_of, open_party

_RNG = np.random.default_rng(0)
_NORMAL = _RNG.normal(size=(90, 3))
X = pd.DataFrame(_NORMAL * [1e-6, 1, 1e4] + [0, -50, 1e9], columns=["tiny", "usual", "huge"])
"""Synthetic features with very different scales."""
Y = _NORMAL @ [1.0, -2.0, 0.5]
GRADES = np.array(["low", "middle", "high"])[np.digitize(Y, [-1, 1])]
X_MISSING = X.mask(np.eye(90, 3, dtype=bool))
LONG = pytest.mark.long


def trained(model: Any, x: Any, y: Any) -> Any:
    learner = SklearnLearner(model, x, y, classes=np.unique(y) if y.dtype.kind != "f" else None)
    learner.train(10)
    return learner.get_weights()


@pytest.mark.parametrize(
    ("estimator", "y"),
    [
        (SGDRegressor(random_state=0), Y),
        (SGDClassifier(loss="log_loss", alpha=0.1, random_state=0), GRADES),
        pytest.param(SGDClassifier(loss="log_loss", alpha=0.1, random_state=0), Y > 0, marks=LONG),
        (MLPClassifier((5, 4), random_state=0), GRADES),
        pytest.param(MLPClassifier((5,), random_state=0), Y > 0, marks=LONG),
        pytest.param(MLPRegressor(hidden_layer_sizes=(5,), random_state=0), Y, marks=LONG),
    ],
)
async def test_private_predictions_match_scikit_learn(tmp_path: Path, estimator: Any, y: Any) -> None:
    pipeline, is_regression = make_pipeline(SimpleImputer(), StandardScaler(), estimator), y is Y
    output = "values" if is_regression else "probabilities"
    model = model_of(tmp_path, trained(pipeline, X_MISSING, y), output, activation="relu", fill_missing=True)
    async with open_party(tmp_path, model) as party:
        answer = await party.ask(X_MISSING[:6][["huge", "tiny", "usual"]])
    if is_regression:
        np.testing.assert_allclose(answer.values, pipeline.predict(X_MISSING[:6])[:, None], atol=1e-6)
    else:
        np.testing.assert_allclose(answer.probabilities, pipeline.predict_proba(X_MISSING[:6]), atol=1e-6)
        assert y is not GRADES or answer.classes == ("high", "low", "middle")


@LONG
async def test_partially_scaled_table_needs_the_scaled_option(tmp_path: Path) -> None:
    table = X.assign(grade=pd.Categorical(GRADES))
    parts = ColumnTransformer([("words", OneHotEncoder(), ["grade"]), ("numbers", StandardScaler(), ["huge", "usual"])])
    pipeline = make_pipeline(parts, SGDRegressor(random_state=0))
    weights = trained(pipeline, table, Y)
    with pytest.raises(
        ConfigError, match=r"covers 2 of the model's 5 input columns.*Available prefixes: words__, numbers__"
    ):
        model_of(tmp_path, weights, "values")
    records = pd.get_dummies(table[:4], prefix="words__grade").rename(columns={n: f"numbers__{n}" for n in X})
    async with open_party(tmp_path, model_of(tmp_path, weights, "values", scaled=["numbers__"])) as party:
        answer = await party.ask(records)
    np.testing.assert_allclose(answer.values, pipeline.predict(table[:4])[:, None], atol=1e-6)


async def test_private_predictions_match_pytorch(tmp_path: Path) -> None:
    """With more than ten modules, the file's alphabetical order differs from the order of the layers."""
    torch.manual_seed(0)
    x, nn = torch.tensor(X.to_numpy()), torch.nn
    hidden = [part for _ in range(4) for part in (nn.Linear(3, 3), nn.ReLU(), nn.Dropout())]
    model = nn.Sequential(swarm_scaler(x), *hidden, nn.Linear(3, 4, bias=False)).double().eval()
    for layer in model[1:-1:3]:
        nn.init.normal_(layer.weight, 0.3)
    save_initial_model(model, tmp_path / "best.safetensors")
    async with open_party(
        tmp_path, private_model(tmp_path / "best.safetensors", "probabilities", activation="relu")
    ) as party:
        answer = await party.ask(x[:5])
    expected = model(x[:5]).softmax(1).detach().numpy()
    assert np.ptp(expected, axis=0).max() > 0.01
    np.testing.assert_allclose(answer.probabilities, expected, atol=1e-6)


def test_unsupported_pytorch_layers_are_rejected(tmp_path: Path) -> None:
    nn, file = torch.nn, tmp_path / "best.safetensors"
    for between in (nn.BatchNorm1d(3), nn.LayerNorm(3), nn.PReLU(), swarm_scaler(torch.rand(9, 3))):
        save_initial_model(nn.Sequential(nn.Linear(3, 3), between, nn.ReLU(), nn.Linear(3, 1)), file)
        with pytest.raises(ConfigError, match=r"does not belong to a linear layer|must be the model's first layer"):
            private_model(file, "values", activation="relu")
    save_initial_model(nn.Linear(3, 1).bfloat16(), file)
    assert private_model(file, "values").offer.inputs == 3
