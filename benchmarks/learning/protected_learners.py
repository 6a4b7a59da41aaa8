"""Measures what the minimum of ten rows costs XGBoost and naive Bayes: `python -m benchmarks.learning.protected_learners`.

Each of scikit-learn's bundled tables is shuffled. A quarter of it is held out for testing, and three sites get 4/7, 2/7 and
1/7 of the rest. They train in a simulation, once with the default settings and once with `send_small_groups=True`. XGBoost
trains for 15 rounds with `max_depth=4`. The table shows the mean test accuracy of the last model, or R² for the regression.
"Binary pixels" are the digits with each pixel set to 0 or 1, so that many columns have rare values.
"""

import argparse
import logging
from collections.abc import Callable
from typing import Any

import numpy as np
import xgboost
from numpy.typing import NDArray
from sklearn import datasets
from sklearn.metrics import r2_score
from sklearn.naive_bayes import GaussianNB

from swarmp2p import simulate
from swarmp2p.adapters.sklearn_bayes import GaussianNBLearner
from swarmp2p.adapters.xgboost import TreeLearner

ROUNDS = 15
SITE_ENDS = (4 / 7, 6 / 7)
REGRESSION = "Diabetes (R²)"

Rows = tuple[NDArray[Any], NDArray[Any]]


def load_tables() -> dict[str, Rows]:
    """Return the features and the labels of each table."""
    pixels, digits = datasets.load_digits(return_X_y=True)
    measurements, progress = datasets.load_diabetes(return_X_y=True)
    return {
        "Wine": datasets.load_wine(return_X_y=True),
        "Breast cancer": datasets.load_breast_cancer(return_X_y=True),
        "Digits": (pixels, digits),
        "Binary pixels": ((pixels > 8).astype(float), digits),
        REGRESSION: (measurements, (progress - 150) / 100),
    }


def split(table: Rows, seed: int) -> tuple[list[Rows], Rows]:
    """Return the three sites' rows and the test rows."""
    x, y = table
    test, training = np.split(np.random.default_rng(seed).permutation(len(y)), [len(y) // 4])
    parts = np.split(training, [round(end * len(training)) for end in SITE_ENDS])
    return [(x[rows], y[rows]) for rows in parts], (x[test], y[test])


def score_naive_bayes(sites: list[Rows], test: Rows, *, consents: bool) -> float:
    """Return the test accuracy of the merged model."""
    classes = np.unique(np.concatenate([y for _, y in sites]))
    learners = [GaussianNBLearner(GaussianNB(), *rows, classes=classes, send_small_groups=consents) for rows in sites]
    simulate(lambda member: learners[member], members=len(sites), rounds=1)
    return float(learners[0].estimator.score(*test))


def score_xgboost(sites: list[Rows], test: Rows, *, consents: bool) -> float:
    """Return the test accuracy or the R² of the last model."""
    x, y = test
    is_regression = y.dtype.kind == "f"
    params: dict[str, Any] = {"max_depth": 4, "nthread": 1}
    if not is_regression and y.max() > 1:
        params |= {"objective": "multi:softmax", "num_class": y.max() + 1}
    elif not is_regression:
        params["objective"] = "binary:logistic"
    options: dict[str, Any] = {"members": len(sites), "trees": ROUNDS, "send_small_groups": consents}
    learners = [TreeLearner(params, xgboost.DMatrix(*rows), **options) for rows in sites]
    simulate(lambda member: learners[member], members=len(sites), rounds=ROUNDS, sync_interval=1)
    predictions = learners[0].booster.predict(xgboost.DMatrix(x))
    return float(r2_score(y, predictions) if is_regression else np.mean(predictions.round() == y))


def main() -> None:
    """Print a Markdown table of the scores."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.learning.protected_learners",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--seeds", type=int, default=5, metavar="N")
    options = parser.parse_args()
    logging.getLogger("swarmp2p").setLevel(logging.ERROR)
    learners: dict[str, Callable[..., float]] = {"Naive Bayes": score_naive_bayes, "XGBoost": score_xgboost}
    print("| Learner | Table | Rows at the sites | With consent | Default |\n|---|---|---|---|---|")
    for learner, score in learners.items():
        for name, table in load_tables().items():
            if name == REGRESSION and score is score_naive_bayes:
                continue
            splits = [split(table, seed) for seed in range(options.seeds)]
            exact, protected = (
                np.mean([score(*each, consents=consents) for each in splits]) for consents in (True, False)
            )
            sizes = ", ".join(str(len(y)) for _, y in splits[0][0])
            print(f"| {learner} | {name} | {sizes} | {exact:.1%} | {protected:.1%} |", flush=True)


if __name__ == "__main__":
    main()
