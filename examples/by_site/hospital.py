"""A hospital's learner for `swarmp2p run`, which fits a logistic regression to its heart patients.

The environment variable `HOSPITAL` selects the hospital.
"""

import os
from pathlib import Path

import numpy as np
from sklearn.compose import make_column_transformer
from sklearn.impute import SimpleImputer
from sklearn.linear_model import SGDClassifier
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder, StandardScaler

from examples.held_out import stratified_split
from swarmp2p import ClassificationResults, read_table
from swarmp2p.adapters.sklearn import SklearnLearner

HEART_DATA_DIR = Path(__file__).parents[1] / "heart"
NUMERIC_COLUMNS = ["age", "trestbps", "chol", "thalch", "oldpeak", "fbs", "exang"]
CATEGORICAL_COLUMNS = ["sex", "cp", "restecg"]
CLASSES = ["healthy", "ill"]
METRIC = "validation loss"


def learner(hospital: str | None = None) -> SklearnLearner:
    """Create a hospital's learner, which tests on a third of its patients.

    A fifth of the other patients select the best model, so that the test results are not optimistic.
    """
    all_patients = read_table(HEART_DATA_DIR / "heart.csv", HEART_DATA_DIR / "data.toml")
    patients = all_patients[all_patients.hospital == (hospital or os.environ["HOSPITAL"])]
    x, y = patients[NUMERIC_COLUMNS + CATEGORICAL_COLUMNS], np.where(patients.num == "0", *CLASSES)
    others, test = stratified_split(y, seed=0)
    validation, train = np.array_split(others, [len(others) // 5])
    numeric_steps, encoder = make_pipeline(SimpleImputer(), StandardScaler()), OneHotEncoder(handle_unknown="ignore")
    model = make_pipeline(
        make_column_transformer((numeric_steps, NUMERIC_COLUMNS), (encoder, CATEGORICAL_COLUMNS)),
        SGDClassifier(loss="log_loss", alpha=0.01, learning_rate="constant", eta0=0.01, random_state=0),
    )

    def evaluate() -> ClassificationResults:
        validated = ClassificationResults(y[validation], model.predict_proba(x.iloc[validation]), classes=CLASSES)
        tested = ClassificationResults(
            y[test], model.predict_proba(x.iloc[test]), classes=CLASSES, rows=test, calibration=True
        )
        return tested.with_metrics({METRIC: validated["loss"]})

    return SklearnLearner(model, x.iloc[train], y[train], classes=CLASSES, batch_size=8, evaluate=evaluate)
