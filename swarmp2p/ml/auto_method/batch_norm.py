"""Training of a BatchNorm layer as if it normalized with the whole swarm's statistics.

In training, the layer removes its own site's mean and variance, so each site fits another function than the merged model
computes. Batch renormalization (S. Ioffe, 2017) restores the difference: it multiplies the normalized values by the ratio
of the deviations, and adds the offset between the means. Both stay fixed for a round here, so they can be folded into the
layer's scale and shift, which costs nothing per step and works in compiled models.

For example, a site's mean lies one deviation above the swarm's. It trains with shift + scale in place of the shift, and
subtracts the scale again for its update.
"""

from typing import NamedTuple

import numpy as np

from swarmp2p.ml.merge.floats import TensorElementArray

MAX_RATIO = 3.0
MAX_OFFSET = 5.0
"""The limits from the paper."""


class BatchNormTensors[ValueT](NamedTuple):
    """The names or the values of a layer's tensors."""

    scale: ValueT
    shift: ValueT
    mean: ValueT
    variance: ValueT


BatchNormValues = BatchNormTensors[TensorElementArray]


class SiteNormalization:
    """The difference between a site's statistics and the swarm's in one layer, which adds `epsilon` to its variance."""

    def __init__(self, epsilon: float) -> None:
        self._epsilon = epsilon
        self.reset()

    def reset(self) -> None:
        self._ratio: TensorElementArray = np.ones(1)
        self._offset: TensorElementArray = np.zeros(1)

    def measure(self, trained: BatchNormValues, merged: BatchNormValues) -> None:
        """Compare the site's layer at the end of a round with the model that this round has produced."""
        with np.errstate(all="ignore"):
            deviation = np.sqrt(merged.variance + self._epsilon)
            self._ratio = np.clip(np.sqrt(trained.variance + self._epsilon) / deviation, 1 / MAX_RATIO, MAX_RATIO)
            self._offset = np.clip((trained.mean - merged.mean) / deviation, -MAX_OFFSET, MAX_OFFSET)
        if not np.isfinite(self._ratio + self._offset).all():
            self.reset()

    def to_site(self, merged: BatchNormValues) -> BatchNormValues:
        """Return a layer that has the site's statistics, but predicts like `merged`."""
        variance = np.maximum(merged.variance, 0) + self._epsilon
        return BatchNormTensors(
            merged.scale * self._ratio,
            merged.shift + merged.scale * self._offset,
            merged.mean + self._offset * np.sqrt(variance),
            np.maximum(merged.variance + (self._ratio**2 - 1) * variance, 0),
        )

    def to_swarm(self, merged: BatchNormValues, start: BatchNormValues, trained: BatchNormValues) -> BatchNormValues:
        """Return the update of a layer that was trained from `start`, which is `to_site(merged)` in the layer's dtype.

        Its variance includes the site's offset, because the pooled variance also contains that between the sites.
        """
        scale_change = (trained.scale - start.scale) / self._ratio
        return BatchNormTensors(
            merged.scale + scale_change,
            merged.shift + (trained.shift - start.shift) - scale_change * self._offset,
            trained.mean,
            trained.variance + (start.mean - merged.mean) ** 2,
        )
