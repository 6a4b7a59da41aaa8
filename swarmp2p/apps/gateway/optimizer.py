"""How a gateway turns the step of its memory into the next model, with a gain for each weight.

A device trains for only a few batches, so most weights of a network move far more slowly than they could. A weight's *gain*
multiplies its step. It is between `MIN_GAIN` and `MAX_GAIN`, and is the lower of two ratios, which are measured over the
recent merged models:

* The change per round of all weights, to that of this one. As in RMSprop, this speeds up the weights that hardly move.
* This weight's distance from its recent average, to its change per round. That is high while it travels in one direction,
  and low once it oscillates. It has no unit, so it protects a weight that moves little only because its scale is small,
  such as the coefficient of an unscaled column.

There is no momentum. Remembered differences act late, so with momentum, devices that report in a fixed order diverge.

A gateway whose devices are unlike the others' keeps pulling in one direction, even when the merged model has settled. This
*offset* gets no gain, since the gateway with the higher gains would otherwise count for more. Gateways therefore need not
agree on their gains, which begin at 1 after a restart.

The running statistics of a batch normalization are measurements, so they get no gain.
"""

import re
from collections.abc import Callable

import numpy as np

from swarmp2p.device.differences import Arrays, add_flattened, flatten, list_float_tensors

MIN_GAIN = 0.25
MAX_GAIN = 16.0
TYPICAL_GAIN = 12.0
"""The gain of a weight that changes as much as the root mean square of all weights."""
GAIN_PER_STEADY_ROUND = 0.5
"""The gain that a weight may have for each round's change that lies between it and its recent average."""
AVERAGED_ROUNDS = 32
FULL_STEP_ROUNDS = 8
"""The rounds for which no gain is below 1. The lower limit then falls to `MIN_GAIN`."""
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
    """The gains for one line of models, which have the tensors of `model`."""

    def __init__(self, model: Arrays) -> None:
        self._statistics = find_statistics(model)
        self._variances = _find_elements(model, _VARIANCE_NAME.search)
        self._offset = np.zeros_like(flatten(model))
        self._submitted: np.ndarray | None = None
        """The model after this gateway's step, until the merged one arrives."""
        self._rounds = 0
        self._latest: np.ndarray | None = None
        self._distance = np.zeros_like(self._offset)
        """The latest model minus the moving average of the models."""
        self._mean_square_distance = np.zeros_like(self._offset)
        self._mean_square_change = np.zeros_like(self._offset)

    def observe(self, merged: Arrays) -> None:
        """Take note of a merged model. One that is loaded twice counts once."""
        earlier, self._latest = self._latest, flatten(merged)
        submitted, self._submitted = self._submitted, None
        if submitted is not None:
            pull = submitted - self._latest
            self._offset += (pull - self._offset) / (OFFSET_ROUNDS * np.maximum(self._choose_gains(), 1))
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
            # This average fades faster, so that a weight that stands still loses its gain.
            self._mean_square_distance += min(1, 2 * rate) * (np.square(self._distance) - self._mean_square_distance)

    def apply(self, model: Arrays, change: np.ndarray, damping: float) -> dict[str, np.ndarray]:
        """Return the model after a step. A `damping` below 1 is the highest gain of that step."""
        gains = self._choose_gains()
        if damping < 1:
            np.minimum(gains, damping, out=gains)
        step = self._offset + (change - self._offset) * gains
        step[self._statistics] = change[self._statistics] * damping
        lowest = (MIN_KEPT_VARIANCE - 1) * flatten(model)[self._variances]
        step[self._variances] = np.maximum(step[self._variances], lowest)
        stepped = add_flattened(model, step)
        self._submitted = flatten(stepped)
        return stepped

    def _choose_gains(self) -> np.ndarray:
        with np.errstate(all="ignore"):
            wanted = TYPICAL_GAIN**2 * self._mean_square_change.mean()
            safe = GAIN_PER_STEADY_ROUND**2 * self._mean_square_distance
            ratios = np.sqrt(np.minimum(wanted, safe) / self._mean_square_change)
        # A weight that has not moved has NaN. The first rounds cannot show yet whether a weight oscillates.
        lowest = max(MIN_GAIN, min(1, FULL_STEP_ROUNDS / (1 + self._rounds)))
        gains: np.ndarray = np.clip(np.nan_to_num(ratios, nan=1), lowest, MAX_GAIN)
        return gains
