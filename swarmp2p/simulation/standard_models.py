"""scikit-learn's standard models for tables, with default settings, as baselines that a swarm has to match."""

from typing import Any

import pandas as pd
from sklearn.compose import make_column_selector, make_column_transformer
from sklearn.dummy import DummyClassifier
from sklearn.ensemble import HistGradientBoostingClassifier, HistGradientBoostingRegressor
from sklearn.impute import SimpleImputer
from sklearn.linear_model import LogisticRegression, Ridge
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler


def predict_with_standard_models(x: pd.DataFrame, y: pd.Series, x_test: pd.DataFrame) -> dict[str, Any]:
    """Fit a linear model and gradient boosting, and return their predictions for `x_test` by the model's name.

    The linear model has an indicator for each column with missing values.
    A categorical `y` gives one column of probabilities for each category, even if `y` lacks it.
    """
    inputs, test_inputs = (pd.get_dummies(rows.loc[:, x.notna().any()]) for rows in (x, x_test))
    numeric = (
        make_pipeline(StandardScaler(), SimpleImputer(add_indicator=True)),
        make_column_selector(dtype_include="number"),
    )
    scaler = make_column_transformer(numeric, remainder="passthrough")
    if y.dtype != "category":
        models = {
            "linear regression": make_pipeline(scaler, Ridge()),
            "gradient boosting": HistGradientBoostingRegressor(random_state=0),
        }
        return {name: model.fit(inputs, y).predict(test_inputs) for name, model in models.items()}
    counts = y.cat.codes.value_counts()
    early_stopping = "auto" if counts.min() > 1 else False  # Its stratified split needs two rows of each class.
    models = {
        "logistic regression": make_pipeline(scaler, LogisticRegression(max_iter=1000, tol=1e-6)),
        "gradient boosting": HistGradientBoostingClassifier(random_state=0, early_stopping=early_stopping),
    }
    predictions = {}
    for name, model in models.items():
        fitted = (model if len(counts) > 1 else DummyClassifier()).fit(inputs, y.cat.codes)
        known = pd.DataFrame(fitted.predict_proba(test_inputs), columns=fitted.classes_)
        predictions[name] = known.reindex(columns=range(len(y.cat.categories)), fill_value=0.0).to_numpy()
    return predictions
