"""Training script for every member. It reads program/ and data/, writes to results/, and has no network access."""

from collections.abc import Mapping
from typing import Any

import numpy as np
import pandas as pd

from swarmp2p import ClassificationResults, read_table, run_config, run_learner, split_patients, swarm_scaler
from swarmp2p.adapters.row_minimum import RowMinimum, RowReport

# YOUR DATA: the table in data/, as defined by data.toml. The label's type selects classification or regression.
patients = read_table(by_patient=True)
label = patients.pop("LABEL")
classes = [*label.cat.categories] if label.dtype == "category" else []
# A quarter of the patients are tested, each on one row. Other rows have no influence on who is among them.
# A study can set `fold` and `folds` for cross-validation, and the learning rate `lr`.
fold = run_config().get("fold")
folds = run_config().get("folds", 5)
train_rows, _, test_rows = split_patients(patients.index, fold=fold, folds=folds, one_test_row=True)
if run_config().get("validation_site"):  # Such a site of a study never trains, so all of its patients are tested.
    test_rows = split_patients(patients.index, test=1, one_test_row=True).test


def encode(frame: pd.DataFrame) -> pd.DataFrame:
    """One-hot encode the categorical columns of data.toml, for both training and `swarmp2p predict`."""
    return pd.get_dummies(frame, columns=[*frame.select_dtypes("category")], dtype=float)


x, y = encode(patients), encode(label.to_frame()).to_numpy()


class Model:
    """YOUR MODEL. This one is a logistic or linear regression."""

    def __init__(self) -> None:
        self.arrays = {"weight": np.zeros((x.shape[1], y.shape[1])), "bias": np.zeros(y.shape[1])}
        self.minimum = RowMinimum()
        # Scalers use the mean and standard deviation of all members' data. Gaps get the mean, and outliers are clipped.
        self.scalers = {"x.": swarm_scaler(x.iloc[train_rows], fill_missing=True, robust=True)}
        if not classes:
            self.scalers["y."] = swarm_scaler(y[train_rows])

    def report_rows(self) -> RowReport:
        """Make a site with too few patients sit out, because its update could reveal them."""
        return self.minimum.report(len(train_rows))

    def forward(self, inputs: Any) -> Any:
        outputs = inputs @ self.arrays["weight"] + self.arrays["bias"]
        if not classes:
            return outputs
        exp_logits = np.exp(outputs - outputs.max(axis=1, keepdims=True))
        return exp_logits / exp_logits.sum(axis=1, keepdims=True)

    def train(self, interval: int) -> None:
        for _ in range(interval):
            batch = np.random.choice(train_rows, 32)
            inputs = self.scalers["x."].transform(x.iloc[batch])
            error = self.forward(inputs) - (y[batch] if classes else self.scalers["y."].transform(y[batch]))
            lr = 0.3 / max(3, float(np.linalg.norm(inputs, 2)) ** 2 / len(batch))  # Wide tables need smaller steps.
            lr = run_config().get("lr", lr)
            self.arrays["weight"] -= lr * (inputs.T @ error / len(batch) + 0.01 * self.arrays["weight"])
            self.arrays["bias"] -= 0.1 * error.mean(axis=0)

    def predict(self, frame: pd.DataFrame) -> Any:
        outputs = self.forward(self.scalers["x."].transform(encode(frame)))
        if classes:
            return pd.DataFrame(outputs, columns=classes)
        return outputs[:, 0] * self.scalers["y."].scale_ + self.scalers["y."].mean_

    def evaluate(self) -> Mapping[str, float] | None:
        if not len(test_rows):
            return None
        predicted = self.predict(patients.iloc[test_rows])
        if classes:
            return ClassificationResults(
                label.iloc[test_rows], predicted, classes=classes, rows=test_rows, calibration=True
            )
        # The errors of a few patients would reveal their outcomes.
        if len(test_rows) < self.scalers["y."].min_count:
            return None
        error = predicted - y[test_rows, 0]
        rmse = np.sqrt(np.mean(error**2))
        return {"loss": rmse, "RMSE": rmse, "MAE": np.mean(np.abs(error))}

    def get_weights(self) -> dict[str, Any]:
        weights = {name: array.copy() for name, array in self.arrays.items()}
        for prefix, scaler in self.scalers.items():
            weights |= {prefix + name: array for name, array in scaler.get_weights().items()}
        return weights

    def set_weights(self, weights: Mapping[str, Any]) -> None:
        self.arrays = {name: np.array(weights[name]) for name in self.arrays}
        for prefix, scaler in self.scalers.items():
            scaler.set_weights({name: weights[prefix + name] for name in scaler.get_weights()})


model = Model()
run_learner(model, weight=len(train_rows), predict=model.predict)
