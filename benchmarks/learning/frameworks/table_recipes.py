"""The recipes of scikit-learn, XGBoost and the table model."""

from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.learning.frameworks.recipe import (
    BATCH_SIZE,
    EPOCHS,
    HIDDEN,
    LEARNING_RATE,
    SITES,
    Recipe,
    Swarm,
    run_learner,
)
from benchmarks.learning.frameworks.tasks import Array

BOOSTING_STEPS = 30
OTHER_ROWS_SEED = 99


class SklearnNetwork(Recipe):
    def build(self) -> Any:
        from sklearn.compose import TransformedTargetRegressor
        from sklearn.pipeline import make_pipeline
        from sklearn.preprocessing import StandardScaler

        estimator = self.make_estimator()
        if self.task.standardizes_outcome:
            return TransformedTargetRegressor(estimator, transformer=StandardScaler())
        return make_pipeline(StandardScaler(), estimator) if self.task.has_state else estimator

    def make_estimator(self) -> Any:
        from sklearn.neural_network import MLPClassifier, MLPRegressor

        settings = {
            "hidden_layer_sizes": [HIDDEN],
            "batch_size": BATCH_SIZE,
            "learning_rate_init": LEARNING_RATE,
            "max_iter": EPOCHS,
            "random_state": self.seed,
        }
        if self.task.outcome == "class":
            return MLPClassifier(**settings)
        return MLPRegressor(loss="poisson" if self.task.outcome == "count" else "squared_error", **settings)

    @property
    def classes(self) -> range | None:
        return range(self.task.outputs) if self.task.outcome == "class" else None

    def make_learner(self, x: Array, y: Array) -> Any:
        from swarmp2p.adapters.sklearn import SklearnLearner

        return SklearnLearner(self.model, x, y, classes=self.classes, batch_size=BATCH_SIZE)

    def train(self, x: Array, y: Array, swarm: Swarm) -> None:
        if swarm:
            run_learner(self.make_learner(x, y), swarm)
        else:
            self.model.fit(x, y)

    def load(self, export: Path) -> None:
        from swarmp2p import load_weights

        self.make_learner(*self.task.draw(20, OTHER_ROWS_SEED)).set_weights(load_weights(export))

    def predict(self, x: Array) -> Array:
        return np.asarray(self.model.predict_proba(x) if self.task.outcome == "class" else self.model.predict(x))


class SklearnLinear(SklearnNetwork):
    """A linear model with its default learning rate. It has no loss for counts."""

    tasks = ("far from 0", "unscaled", "rare class", "four classes", "state")

    def make_estimator(self) -> Any:
        from sklearn.linear_model import SGDClassifier, SGDRegressor

        settings = {"max_iter": EPOCHS, "tol": None, "random_state": self.seed}
        return SGDClassifier(loss="log_loss", **settings) if self.task.outcome == "class" else SGDRegressor(**settings)


class TableModel(SklearnNetwork):
    """`BoostingLearner`, whose pooled counterpart is scikit-learn's gradient boosting with early stopping."""

    tasks = ("unscaled", "counts", "rare class", "four classes", "state")
    rounds = None

    def build(self) -> Any:
        from sklearn.ensemble import HistGradientBoostingClassifier, HistGradientBoostingRegressor

        estimator = HistGradientBoostingClassifier if self.task.outcome == "class" else HistGradientBoostingRegressor
        return estimator(early_stopping=True, random_state=self.seed)

    def make_learner(self, x: Array, y: Array) -> Any:
        from swarmp2p.adapters.boosting import BoostingLearner

        self.model = BoostingLearner(x, y, classes=self.classes)
        return self.model

    def load(self, export: Path) -> None:
        from swarmp2p.adapters.boosted_model import BoostedModel

        self.model = BoostedModel.load(export)


class XGBoost(Recipe):
    """XGBoost with its default parameters. Its only state is its trees."""

    tasks = ("unscaled", "counts", "rare class", "four classes")
    rounds = None

    def build(self) -> None:
        objectives = {"number": "reg:squarederror", "count": "count:poisson", "class": "binary:logistic"}
        self.params: dict[str, Any] = {"objective": objectives[self.task.outcome], "nthread": 1}
        if self.task.outputs > 2:
            self.params |= {"objective": "multi:softprob", "num_class": self.task.outputs}

    def train(self, x: Array, y: Array, swarm: Swarm) -> None:
        import xgboost

        from swarmp2p.adapters.xgboost import swarm_train

        if swarm:
            self.model = swarm_train(None, self.params, xgboost.DMatrix(x, y), BOOSTING_STEPS, members=SITES, **swarm)
        else:
            self.model = xgboost.train(self.params, xgboost.DMatrix(x, y), BOOSTING_STEPS)

    def load(self, export: Path) -> None:
        from swarmp2p.adapters.xgboost import load_booster

        self.model = load_booster(export)

    def predict(self, x: Array) -> Array:
        predictions: Array = self.model.inplace_predict(x)
        return np.column_stack([1 - predictions, predictions]) if self.task.outputs == 2 else predictions
