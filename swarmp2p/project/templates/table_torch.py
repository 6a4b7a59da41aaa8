"""Training script for every member. It reads program/ and data/, writes to results/, and has no network access."""

from collections.abc import Mapping
from typing import Any

import numpy as np
import pandas as pd
import torch
from torch.utils.data import DataLoader, TensorDataset

from swarmp2p import ClassificationResults, SwarmCallback, read_table, run_config, split_patients, swarm_scaler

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


def encode(frame: pd.DataFrame) -> torch.Tensor:
    """One-hot encode the categorical columns of data.toml, for both training and `swarmp2p predict`."""
    encoded = pd.get_dummies(frame, columns=[*frame.select_dtypes("category")], dtype=float)
    return torch.tensor(encoded.to_numpy(float, copy=True))


x, y = encode(patients), encode(label.to_frame())
loader = DataLoader(TensorDataset(x[train_rows], y[train_rows]), batch_size=32, shuffle=True)

# YOUR MODEL. Scalers use the mean and standard deviation of all members' data. Gaps get the mean, and outliers are clipped.
layers = torch.nn.Linear(x.shape[1], 16), torch.nn.ReLU(), torch.nn.Linear(16, y.shape[1])
network = torch.nn.Sequential(swarm_scaler(x[train_rows], fill_missing=True, robust=True), *layers)
target_scaler = None if classes else swarm_scaler(y[train_rows])
model = torch.nn.ModuleDict({"network": network, "target": target_scaler or torch.nn.Identity()}).double()
optimizer = torch.optim.Adam(model.parameters(), lr=run_config().get("lr", 0.01), weight_decay=0.003)
loss_fn = torch.nn.functional.cross_entropy if classes else torch.nn.functional.mse_loss


def predict(frame: pd.DataFrame) -> Any:
    outputs = network.eval()(encode(frame)).detach()
    if target_scaler is None:
        return pd.DataFrame(outputs.softmax(dim=1).numpy(), columns=classes)
    return outputs[:, 0].numpy() * target_scaler.scaler.scale_ + target_scaler.scaler.mean_


def evaluate() -> Mapping[str, float] | None:
    if not len(test_rows):
        return None
    predicted = predict(patients.iloc[test_rows])
    if classes:
        return ClassificationResults(
            label.iloc[test_rows], predicted, classes=classes, rows=test_rows, calibration=True
        )
    # The errors of a few patients would reveal their outcomes.
    if target_scaler and len(test_rows) < target_scaler.scaler.min_count:
        return None
    error = predicted - y[test_rows, 0].numpy()
    rmse = np.sqrt(np.mean(error**2))
    return {"loss": rmse, "RMSE": rmse, "MAE": np.mean(np.abs(error))}


with SwarmCallback(model=model, weight=len(train_rows), evaluate=evaluate, predict=predict) as callback:
    while not callback.stopped:
        for inputs, targets in loader:
            optimizer.zero_grad()
            loss_fn(network(inputs), model["target"](targets)).backward()
            optimizer.step()
            callback.on_batch_end()
            if callback.stopped:
                break
