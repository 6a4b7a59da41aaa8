"""A stratified split into training samples and held-out test samples, and validation samples for each member."""

from collections.abc import Callable
from typing import Any

import numpy as np
from numpy.typing import NDArray
from sklearn.model_selection import train_test_split

from swarmp2p import ClassificationResults

RowIndices = NDArray[np.int64]


def stratified_split(strata: Any, seed: int, *, tuning: bool = False) -> tuple[RowIndices, RowIndices]:
    """Return the indices of the training rows and of a stratified third of all rows for testing.

    Args:
        strata: The stratum of each sample, such as its hospital and its label.
        seed: The seed of the split.
        tuning: Whether hyperparameters are being tuned. The evaluation rows are then split off the training rows, so
            that the test rows stay unseen.
    """
    train, test = train_test_split(np.arange(len(strata)), test_size=1 / 3, stratify=strata, random_state=seed)
    if tuning:
        train, test = train_test_split(train, test_size=1 / 3, stratify=strata[train], random_state=seed)
    return train, test


def with_validation(make_learner: Callable[[Any, Any], Any]) -> Callable[[Any, Any], Any]:
    """Make each member validate on every fifth of its samples, so that the swarm chooses its best model by their loss.

    A learner from `make_learner` gets the other samples, and needs a method `predict` that returns class probabilities.
    """

    def make(x: Any, y: Any) -> Any:
        is_validation = np.arange(len(y)) % 5 == 0
        learner = make_learner(x[~is_validation], y[~is_validation])

        def evaluate() -> dict[str, float]:
            results = ClassificationResults(y[is_validation], learner.predict(x[is_validation]))
            return {"loss": results["loss"], "accuracy": results["accuracy"]}

        learner.evaluate = evaluate
        return learner

    return make
