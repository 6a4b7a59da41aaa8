"""A valid learner, and variants with one mistake each. Copied to the prepared folder as `mistaken.py`."""

from typing import Any

import numpy as np


class Right:
    """A valid learner that does not train."""

    weight = 3

    def __init__(self) -> None:
        self.mean = np.zeros(3, np.float32)

    def train(self, interval: int) -> None:
        pass

    def evaluate(self) -> Any:
        return None

    def get_weights(self) -> Any:
        return {"mean": self.mean}

    def set_weights(self, weights: Any) -> None:
        self.mean = weights["mean"]


class Needs(Right):
    def __init__(self, data: str) -> None:
        super().__init__()


def make_wider() -> Any:
    return Wider()


def make_from(data: str) -> Any:
    return Right()


class NoData(Right):
    def __init__(self) -> None:
        super().__init__()
        open("data.csv").close()


class Weightless(Right):
    weight = None  # type: ignore[assignment]


class Half:
    """Has no evaluate."""

    weight = 3
    train = get_weights = set_weights = print


class Wider(Right):
    def get_weights(self) -> Any:
        return {"mean": np.zeros(4, np.float32)}


class Doubles(Right):
    def get_weights(self) -> Any:
        return {"mean": np.zeros(3)}


class Listed(Right):
    def get_weights(self) -> Any:
        return [self.mean]


class Clumsy(Right):
    def train(self, interval: int) -> None:
        raise ZeroDivisionError("a batch of 0")


class Forgetful(Right):
    def train(self) -> None:  # type: ignore[override]
        pass


class Undecided(Right):
    def evaluate(self) -> Any:
        return 0.5, 0.9
