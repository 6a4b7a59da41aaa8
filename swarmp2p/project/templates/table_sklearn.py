"""Training script for every member. It reads program/ and data/, writes to results/, and has no network access."""

from collections.abc import Mapping

import numpy as np

from swarmp2p import ClassificationResults, read_table, run_config, run_learner, split_patients
from swarmp2p.adapters.boosting import BoostingLearner

# YOUR DATA: the table in data/, as defined by data.toml. The label's type selects classification or regression.
patients = read_table(by_patient=True)
label = patients.pop("LABEL")
# A quarter of the patients are tested, each on one row. Other rows have no influence on who is among them.
# A study can set `fold` and `folds` for cross-validation, and `l2` and `lr` below.
fold = run_config().get("fold")
folds = run_config().get("folds", 5)
train_rows, _, test_rows = split_patients(patients.index, fold=fold, folds=folds, one_test_row=True)
if run_config().get("validation_site"):  # Such a site of a study never trains, so all of its patients are tested.
    test_rows = split_patients(patients.index, test=1, one_test_row=True).test
x = patients.iloc[train_rows]
y = label.iloc[train_rows]
x_test = patients.iloc[test_rows]
y_test = label.iloc[test_rows]


def evaluate() -> Mapping[str, float] | None:
    """Report on the test rows. The learner chooses its number of trees on a part of the training rows instead."""
    if not len(test_rows):
        return None
    if model.classes_:
        return ClassificationResults(
            y_test, model.predict_proba(x_test), classes=model.classes_, rows=test_rows, calibration=True
        )
    # The errors of a few patients would reveal their outcomes.
    if len(test_rows) < model.min_count:
        return None
    error = model.predict(x_test) - y_test
    rmse = np.sqrt(np.mean(error**2))
    return {"loss": rmse, "RMSE": rmse, "MAE": np.mean(np.abs(error))}


# YOUR MODEL: a logistic or linear regression on all members' rows, with up to `max_trees` boosted trees on top.
# From three sites on, secure aggregation hides each site's sums for the regression. Partners see the trees.
model = BoostingLearner(
    x,
    y,
    patients=x.index,
    l2=run_config().get("l2", 1.0),
    max_trees=1000,
    learning_rate=run_config().get("lr", 0.5),  # This applies only to the trees.
    min_samples_leaf=10,
    evaluate=evaluate,
)

# `swarmp2p predict` applies this model to new rows. If you change x or y above, pass predict=FUNCTION as well.
run_learner(model)
