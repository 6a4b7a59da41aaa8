"""Training script for every member. It reads program/ and data/, writes to results/, and has no network access."""

from collections.abc import Mapping

from sklearn.compose import TransformedTargetRegressor, make_column_selector, make_column_transformer
from sklearn.impute import SimpleImputer
from sklearn.linear_model import SGDClassifier, SGDRegressor
from sklearn.metrics import mean_absolute_error, root_mean_squared_error
from sklearn.model_selection import KFold, train_test_split
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder, StandardScaler

from swarmp2p import ClassificationResults, read_table, run_config, run_learner  # Needs swarmp2p 0.3
from swarmp2p.adapters.sklearn import SklearnLearner

# YOUR DATA: the table in data/, as defined by data.toml. The label's type selects classification or regression.
patients = read_table()
x, x_test, y, y_test = train_test_split(patients.drop(columns="LABEL"), patients["LABEL"], random_state=0)
if "fold" in run_config():  # A study can set `fold` and `folds` for cross-validation, and the learning rate `lr`.
    folds = [*KFold(run_config().get("folds", 5), shuffle=True, random_state=0).split(patients)]
    x, x_test = (patients.iloc[rows].copy() for rows in folds[run_config()["fold"]])
    y, y_test = x.pop("LABEL"), x_test.pop("LABEL")
if run_config().get("validation_site"):  # Such a site of a study never trains, so all of its rows are test data.
    x_test, y_test = patients.drop(columns="LABEL"), patients["LABEL"]
is_classification = y.dtype == "category"

# YOUR MODEL. Numeric columns are imputed and scaled with the mean and standard deviation of all members' data.
numeric = make_pipeline(SimpleImputer(), StandardScaler()), make_column_selector(dtype_include="number")
categorical = OneHotEncoder(handle_unknown="ignore"), make_column_selector(dtype_include="category")
preprocessor = make_column_transformer(numeric, categorical, sparse_threshold=0)
lr = min(0.01, 0.1 / x.shape[1])  # Small steps keep the sites' models close, so that their mean stays calibrated.
lr = run_config().get("lr", lr)
if is_classification:
    model = make_pipeline(preprocessor, SGDClassifier(loss="log_loss", alpha=0.01, learning_rate="constant", eta0=lr))
else:
    regressor = make_pipeline(preprocessor, SGDRegressor(alpha=0.001, eta0=lr))
    model = TransformedTargetRegressor(regressor, transformer=StandardScaler())


def evaluate() -> Mapping[str, float]:
    if is_classification:
        return ClassificationResults(
            y_test, model.predict_proba(x_test), classes=model.classes_, rows=x_test.index, calibration=True
        )
    predicted = model.predict(x_test)
    return {"RMSE": root_mean_squared_error(y_test, predicted), "MAE": mean_absolute_error(y_test, predicted)}


# `swarmp2p predict` applies this pipeline to new rows. If you change x or y above, pass predict=FUNCTION as well.
run_learner(SklearnLearner(model, x, y, evaluate=evaluate))
