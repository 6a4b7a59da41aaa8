"""How a gateway turns the step of its memory into the next model: with momentum, and with a gain for each weight.

A device trains for only a few batches, so most weights of a network move far more slowly than they could. A weight's *gain*
multiplies its step. It is between 1 and `MAX_GAIN`, and is the lower of two ratios, which are measured over the recent
merged models:

* The change per round of all weights, to that of this one. As in RMSprop, this speeds up the weights that hardly move.
* This weight's distance from its recent average, to its change per round. That is high while it travels in one direction,
  and low once it oscillates. It has no unit, so it protects a weight that moves little only because its scale is small,
  such as the coefficient of an unscaled column.

A gateway whose devices are unlike the others' keeps pulling in one direction, even when the merged model has settled. This
*offset* gets no gain, since the gateway with the higher gains would otherwise count for more. Gateways therefore need not
agree on their gains, which begin at 1 after a restart.

The running statistics of a batch normalization are measurements, so they get neither momentum nor a gain.
"""

import re
from collections.abc import Callable

import numpy as np

from swarmp2p.device.differences import Arrays, add_flattened, flatten, list_float_tensors

MOMENTUM = 0.5
MAX_GAIN = 8.0
TYPICAL_GAIN = 3.0
"""The gain of a weight that changes as much as the root mean square of all weights."""
GAIN_PER_STEADY_ROUND = 1.0
"""The gain that a weight may have for each round's change that lies between it and its recent average."""
AVERAGED_ROUNDS = 32
OFFSET_ROUNDS = 8
MIN_KEPT_VARIANCE = 0.5
"""The share of a running variance that a step leaves at least. Late differences could otherwise make it negative."""

_VARIANCE_NAME = re.compile(r"(running_var|moving_variance|batch_stats\W.*\bvar)$")
_MEAN_NAME = re.compile(r"(running_mean|moving_mean|batch_stats\W.*\bmean)$")


def find_statistics(model: Arrays) -> np.ndarray:
    """Return the positions of running means and variances in the flattened model, by PyTorch's, Keras's or Flax's names."""
    return _find_elements(model, lambda name: _MEAN_NAME.search(name) or _VARIANCE_NAME.search(name))


def _find_elements(model: Arrays, matches: Callable[[str], object]) -> np.ndarray:
    names = list_float_tensors(model)
    return np.flatnonzero(np.repeat([bool(matches(name)) for name in names], [model[name].size for name in names]))


class GatewayOptimizer:
    """The momentum and the gains for one line of models, which have the tensors of `model`."""

    def __init__(self, model: Arrays) -> None:
        self._statistics = find_statistics(model)
        self._variances = _find_elements(model, _VARIANCE_NAME.search)
        self._velocity = np.zeros_like(flatten(model))
        self._offset = np.zeros_like(self._velocity)
        self._submitted: np.ndarray | None = None
        """The model after this gateway's step, until the merged one arrives."""
        self._rounds = 0
        self._latest: np.ndarray | None = None
        self._distance = np.zeros_like(self._velocity)
        """The latest model minus the moving average of the models."""
        self._mean_square_distance = np.zeros_like(self._velocity)
        self._mean_square_change = np.zeros_like(self._velocity)

    def observe(self, merged: Arrays) -> None:
        """Take note of a merged model. One that is loaded twice counts once."""
        earlier, self._latest = self._latest, flatten(merged)
        submitted, self._submitted = self._submitted, None
        if submitted is not None:
            pull = (1 - MOMENTUM) * (submitted - self._latest)
            self._offset += (pull - self._offset) / (OFFSET_ROUNDS * self._choose_gains())
            self._offset[self._statistics] = 0
        if earlier is None or np.array_equal(earlier, self._latest):
            return
        change = self._latest - earlier
        change[self._statistics] = 0
        self._rounds += 1
        rate = 1 / min(self._rounds, AVERAGED_ROUNDS)
        self._distance = (1 - rate) * (self._distance + change)
        with np.errstate(over="ignore", invalid="ignore"):
            self._mean_square_change += rate * (np.square(change) - self._mean_square_change)
            # This average fades faster, so that the gain of a weight that stands still returns to 1.
            self._mean_square_distance += min(1, 2 * rate) * (np.square(self._distance) - self._mean_square_distance)

    def apply(self, model: Arrays, change: np.ndarray, damping: float) -> dict[str, np.ndarray]:
        """Return the model after a step. A step with a `damping` below 1 gets that instead of the gains."""
        self._velocity[self._statistics] = 0
        self._velocity *= MOMENTUM
        self._velocity += self._offset + (change - self._offset) * (damping if damping < 1 else self._choose_gains())
        lowest = (MIN_KEPT_VARIANCE - 1) * flatten(model)[self._variances]
        self._velocity[self._variances] = np.maximum(self._velocity[self._variances], lowest)
        stepped = add_flattened(model, self._velocity)
        self._submitted = flatten(stepped)
        return stepped

    def _choose_gains(self) -> np.ndarray:
        with np.errstate(all="ignore"):
            wanted = TYPICAL_GAIN**2 * self._mean_square_change.mean()
            safe = GAIN_PER_STEADY_ROUND**2 * self._mean_square_distance
            ratios = np.sqrt(np.minimum(wanted, safe) / self._mean_square_change)
        gains: np.ndarray = np.minimum(np.fmax(ratios, 1), MAX_GAIN)  # A weight that has not moved has NaN, and gets 1.
        return gains
