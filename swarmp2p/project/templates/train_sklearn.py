"""Training script for every member. It reads program/ and data/, writes to results/, and has no network access."""

from pathlib import Path

from sklearn.compose import make_column_selector, make_column_transformer
from sklearn.impute import SimpleImputer
from sklearn.linear_model import SGDClassifier
from sklearn.model_selection import train_test_split
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder, StandardScaler

from swarmp2p import ClassificationResults, read_table, run_learner
from swarmp2p.adapters.sklearn import SklearnLearner

# YOUR DATA: call `read_table()` without arguments to read your table in data/, as defined by data.toml.
patients = read_table(Path(__file__).with_name("made_up.csv"))
x, x_test, y, y_test = train_test_split(patients.drop(columns="sick"), patients["sick"], random_state=0)

# YOUR MODEL. Numeric columns are imputed and scaled with the mean and standard deviation of all members' data.
numeric = make_pipeline(SimpleImputer(), StandardScaler()), make_column_selector(dtype_include="number")
categorical = OneHotEncoder(handle_unknown="ignore"), make_column_selector(dtype_include="category")
classifier = SGDClassifier(loss="log_loss", alpha=0.01, learning_rate="constant", eta0=0.01)
model = make_pipeline(make_column_transformer(numeric, categorical), classifier)


def evaluate() -> ClassificationResults:
    return ClassificationResults(y_test, model.predict_proba(x_test), classes=model.classes_, rows=x_test.index)


# `swarmp2p predict` applies this pipeline to new rows. If you change x or y above, pass predict=FUNCTION as well.
run_learner(SklearnLearner(model, x, y, evaluate=evaluate))
# `model` now holds the weights that all members trained together.
