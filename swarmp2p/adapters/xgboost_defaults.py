"""The defaults with which trees that each see one site's rows generalize like trees of the pooled rows.

A site's tree also fits that site's noise. The other sites' next trees work against it, so the noise never runs out as it
does in pooled training, and with a noisy outcome the model gets worse with every step. A split must therefore gain more
and more, compared with what a split of pure noise gains. In turn, a leaf needs only the site's share of the usual weight.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np
import xgboost
from numpy.typing import NDArray

from swarmp2p.adapters.xgboost_privacy import Leaf, Split

_DEFAULT_LEARNING_RATE = 0.3
_MAX_RELATIVE_GAIN = 12
"""About the most that the best of a few thousand splits of pure noise gains, in units of what one such split gains."""
_USUAL_RELATIVE_GAIN = 6
"""What that best split usually gains, in the same units."""
_SAMPLED_ROWS = 10_000
_OBJECTIVES = (
    "reg:squarederror", "reg:logistic", "binary:logistic", "binary:logitraw", "multi:softmax", "multi:softprob",
    "count:poisson",
)  # fmt: skip
"""The objectives whose gradient is the difference between the prediction and the label."""


def read_learning_rate(params: Mapping[str, Any]) -> float:
    """Return XGBoost's `eta`."""
    return float(params.get("learning_rate", params.get("eta", _DEFAULT_LEARNING_RATE)))


class Noise(NamedTuple):
    """The errors that a model still makes on a site's rows."""

    gain: float
    """The mean gain of a split that is unrelated to them."""
    relative_size: float
    """Their root mean square, divided by the standard deviation of the labels."""


def discount_noise(node: Leaf | Split, share: float, noise: Noise) -> Leaf | Split:
    """Return a tree with gains whose sums over all sites resemble those of pooled training.

    The real part of a gain grows with the rows, but every site's split gains as much from noise as a pooled one would.
    Columns without any effect would therefore look more important the more sites there are.
    """
    if isinstance(node, Leaf) or share >= 1:
        return node
    gain = node.gain - (1 - share) * min(node.gain, _USUAL_RELATIVE_GAIN * noise.gain)
    left, right = (discount_noise(side, share, noise) for side in (node.left, node.right))
    return replace(node, left=left, right=right, gain=gain)


class SiteDefaults:
    """A site's `min_child_weight` and `gamma` for each step, unless the user has set them.

    Args:
        params: The user's parameters.
        objective: The name of the objective.
        data: The site's training data.
    """

    def __init__(self, params: Mapping[str, Any], objective: str, data: xgboost.DMatrix) -> None:
        self._params = params
        self._objective = objective
        rows = data.num_row()
        self._sample = slice(None, None, 1 + rows // _SAMPLED_ROWS)
        self._variation = 0.0
        if objective not in _OBJECTIVES or not rows:
            return
        self._labels = data.get_label().reshape(rows, -1)[self._sample].astype(np.float64)
        weights = data.get_weight()
        self._weights = weights[self._sample, None] if len(weights) == rows else np.ones((len(self._labels), 1))
        if objective.startswith("multi:"):
            self._labels = (self._labels == np.arange(int(params["num_class"]))).astype(np.float64)
        elif objective != "count:poisson":
            self._weights = self._weights * np.where(self._labels == 1, float(params.get("scale_pos_weight", 1)), 1)
        deviations = self._labels - self._labels.mean(axis=0)
        self._variation = float(np.square(self._weights * deviations).sum())

    def measure_noise(self, margins: NDArray[np.float32] | None) -> Noise:
        """Return the noise that is left under the present scores of the site's rows, or none if it is unknown."""
        if margins is None or not self._variation > 0:
            return Noise(0, 0)
        predicted, curvature = self._predict(margins[self._sample].reshape(self._labels.shape).astype(np.float64))
        errors = float(np.square(self._weights * (predicted - self._labels)).sum())
        gain = errors / max(float((self._weights * curvature).sum()), 1e-16)
        # Rounding keeps exact sums, and the last bits of a machine's exponential function, out of the trees.
        return Noise(float(f"{gain:.2g}"), float(f"{(errors / self._variation) ** 0.5:.2g}"))

    def choose(self, share: float, steps: int, noise: Noise) -> dict[str, float]:
        """Return the parameters of a step. A site that trains alone keeps XGBoost's own.

        Args:
            share: The site's share of the weight of all sites that have added trees.
            steps: The number of its earlier steps.
            noise: The result of `measure_noise`.
        """
        if share >= 1:
            return {}
        # Noise builds up with the total length of the steps, and matters little if the model explains the outcome.
        factor = (steps + 1) * read_learning_rate(self._params) * noise.relative_size
        chosen = {"min_child_weight": share, "gamma": min(factor, _MAX_RELATIVE_GAIN) * noise.gain}
        given = {*self._params} | ({"gamma"} if "min_split_loss" in self._params else set())
        return {name: value for name, value in chosen.items() if name not in given}

    def _predict(self, margins: NDArray[np.float64]) -> tuple[NDArray[np.float64], NDArray[np.float64]]:
        """Return the expected labels, and the second derivatives that XGBoost uses."""
        if self._objective == "reg:squarederror":
            return margins, np.ones_like(margins)
        exponentials = np.exp(margins.clip(-50, 50))
        if self._objective == "count:poisson":
            return exponentials, exponentials * np.exp(float(self._params.get("max_delta_step", 0.7)))
        if self._objective.startswith("multi:"):
            shares = exponentials / exponentials.sum(axis=1, keepdims=True)
            return shares, 2 * shares * (1 - shares)
        risks = exponentials / (1 + exponentials)
        return risks, risks * (1 - risks)
