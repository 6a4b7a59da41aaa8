"""A short summary of Adam's second moments, which the members average.

Adam divides each step by the size of the site's own gradients, so a site pushes as hard on a class that it lacks as on
one that it has. With common second moments, the mean of the steps follows the mean of the gradients again. As in
Adafactor (N. Shazeer and M. Stern, 2018), a tensor is rebuilt from its mean and the means along each axis. A matrix of
1,000 by 1,000 thus needs 2,001 numbers.

The summary holds their square roots: the tensor's *scale*, and a *profile* for each axis. Each profile is divided by its
maximum, and the scale is sent as its arcsinh. No site's large gradients can then dominate the mean, or overflow a codec.
"""

import math
from collections.abc import Mapping, Sequence

import numpy as np

from swarmp2p.ml.merge.floats import TensorElementArray

MAX_SHARE_OF_WEIGHTS = 0.04
MIN_BUDGET = 128
"""The limit on the summary's length is that share of the weights, or this number for a tiny model."""
MAX_GROWTH_PER_MERGE = 4.0
"""The limit on the scale that a member sends, relative to the swarm's, so that one extreme batch is soon forgotten."""
MAX_SLOWDOWN = 3.0
"""The multiple of its own scale up to which a member adopts the swarm's. Beyond that, another site's data has other units."""
MAX_STEP = 3.0
"""The largest step that a first moment may cause after the second moments were replaced, in learning rates."""


class MomentSummary:
    """The layout of the summary for parameters of the given shapes. Axes whose means cover the most weights come first."""

    def __init__(self, shapes: Mapping[str, Sequence[int]]) -> None:
        self._shapes = {name: tuple(shapes[name]) for name in sorted(shapes) if all(shapes[name])}
        self._axes: dict[str, list[int]] = {name: [] for name in self._shapes}
        budget = max(MIN_BUDGET, MAX_SHARE_OF_WEIGHTS * sum(map(math.prod, self._shapes.values())))
        candidates = sorted(
            (length / math.prod(shape), length, name, axis)
            for name, shape in self._shapes.items()
            for axis, length in enumerate(shape)
        )
        for _, length, name, axis in candidates:
            if 1 < length <= budget:
                self._axes[name].append(axis)
                budget -= length
        self.length = 0
        self.slices: dict[str, slice] = {}
        """Each parameter's part of the summary."""
        for name, shape in self._shapes.items():
            self.slices[name] = slice(self.length, self.length + 1 + sum(shape[axis] for axis in self._axes[name]))
            self.length = self.slices[name].stop

    def summarize(
        self, name: str, moments: TensorElementArray, bias_correction: float, received: TensorElementArray
    ) -> TensorElementArray:
        """Return a parameter's part of this member's summary, given that part of the swarm's."""
        other_axes = [tuple(other for other in range(moments.ndim) if other != axis) for axis in self._axes[name]]
        with np.errstate(all="ignore"):
            scale = _scale_of(moments, bias_correction)
            if received[0] > 0:
                scale = min(scale, MAX_GROWTH_PER_MERGE * np.sinh(received[0]))
            profiles = [np.sqrt(moments.mean(axes, np.float64)) for axes in other_axes]
            own: TensorElementArray = np.hstack([np.arcsinh(scale), *(profile / profile.max() for profile in profiles)])
        return own if np.isfinite(own).all() else received

    def rebuild(
        self, name: str, moments: TensorElementArray, bias_correction: float, received: TensorElementArray
    ) -> TensorElementArray | None:
        """Return the square roots of the moments that replace a member's own, or None if the swarm has no usable ones."""
        shape = self._shapes[name]
        position = 1
        with np.errstate(all="ignore"):
            own = _scale_of(moments, bias_correction)
            scale = np.sinh(received[0])
            roots: TensorElementArray = np.full(shape, own if scale > MAX_SLOWDOWN * own else scale, np.float32)
            for axis in self._axes[name]:
                profile = np.abs(received[position : position + shape[axis]], dtype=np.float64)
                profile /= np.sqrt(np.square(profile).mean())
                roots *= profile.astype(np.float32).reshape(-1, *[1] * (len(shape) - axis - 1))
                position += shape[axis]
            return roots if received[0] > 0 and np.isfinite(np.square(roots.max())) else None


def _scale_of(moments: TensorElementArray, bias_correction: float) -> float:
    return math.sqrt(moments.mean(dtype=np.float64) / bias_correction)
