"""A short summary of Adam's second moments, which the members average.

Adam divides each step by the size of the site's own gradients, so a site pushes as hard on a class that it lacks as on
one that it has. With common second moments, the mean of the steps follows the mean of the gradients again. As in
Adafactor (N. Shazeer and M. Stern, 2018), a tensor is rebuilt from its mean and the means along each axis. A matrix of
1,000 by 1,000 thus needs 2,001 numbers.

The summary holds their square roots: the tensor's *scale*, and a *profile* for each axis. Each profile is divided by its
maximum, and the scale is sent as its arcsinh. No site's large gradients can then dominate the mean, or overflow a codec.
"""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import product
from typing import NamedTuple, TypeAlias

import numpy as np

from swarmp2p.ml.merge.floats import TensorElementArray

MAX_SHARE_OF_WEIGHTS = 0.04
MIN_BUDGET = 128
"""The limit on the summary's length is that share of the weights, or this number for a tiny model."""
MAX_GROWTH_PER_MERGE = 4.0
"""The limit on the scale that a member sends, relative to the swarm's, so that one extreme batch is soon forgotten."""
MAX_SLOWDOWN = 3.0
"""The multiple of its own scale up to which a member adopts the swarm's. Beyond that, another site's data has other units."""
OUTLIER_MULTIPLE = 10.0
"""The multiple of the swarm's scale from which a member's own moments come from an extreme value in its data."""
MAX_STEP = 3.0
"""The largest step that a first moment may cause after the second moments were replaced, in learning rates."""
BLOCK_ELEMENTS = 1 << 20
"""The most elements of a tensor that are copied at a time."""

Block: TypeAlias = tuple[slice, ...]
"""A part of a tensor, with a slice for each axis."""
BlockReader: TypeAlias = Callable[[Block], TensorElementArray]


def iter_blocks(shape: Sequence[int]) -> Iterator[Block]:
    """Divide a tensor into blocks, in the order of its elements."""
    slices = []
    for axis, length in enumerate(shape):
        step = max(1, BLOCK_ELEMENTS // math.prod(shape[axis + 1 :]))
        slices.append([slice(start, min(length, start + step)) for start in range(0, length, step)])
    return product(*slices)


class SharedRoots(NamedTuple):
    """The square roots of the second moments that a member adopts: the product of a scale, and of a profile by axis."""

    scale: np.float32
    profiles: Mapping[int, TensorElementArray]
    is_outlier: bool = False
    """Whether the member's own moments are far larger."""

    def read(self, block: Block) -> TensorElementArray:
        roots: TensorElementArray = np.full([part.stop - part.start for part in block], self.scale, np.float32)
        for axis, profile in self.profiles.items():
            roots *= profile[block[axis]].reshape(-1, *[1] * (len(block) - axis - 1))
        return roots


class MomentSummary:
    """The layout of the summary for parameters of the given shapes. Axes whose means cover the most weights come first."""

    def __init__(self, shapes: Mapping[str, Sequence[int]]) -> None:
        self.shapes = {name: tuple(shapes[name]) for name in sorted(shapes) if all(shapes[name])}
        self._axes: dict[str, list[int]] = {name: [] for name in self.shapes}
        budget = max(MIN_BUDGET, MAX_SHARE_OF_WEIGHTS * sum(map(math.prod, self.shapes.values())))
        candidates = sorted(
            (length / math.prod(shape), length, name, axis)
            for name, shape in self.shapes.items()
            for axis, length in enumerate(shape)
        )
        for _, length, name, axis in candidates:
            if 1 < length <= budget:
                self._axes[name].append(axis)
                budget -= length
        self.length = 0
        self.slices: dict[str, slice] = {}
        """Each parameter's part of the summary."""
        for name, shape in self.shapes.items():
            self.slices[name] = slice(self.length, self.length + 1 + sum(shape[axis] for axis in self._axes[name]))
            self.length = self.slices[name].stop

    def summarize(
        self, name: str, moments: BlockReader, bias_correction: float, received: TensorElementArray
    ) -> TensorElementArray:
        """Return a parameter's part of this member's summary, given that part of the swarm's."""
        with np.errstate(all="ignore"):
            mean, means_by_axis = _compute_means(moments, self.shapes[name], self._axes[name])
            scale = math.sqrt(mean / bias_correction)
            if received[0] > 0:
                scale = min(scale, MAX_GROWTH_PER_MERGE * np.sinh(received[0]))
            profiles = map(np.sqrt, means_by_axis)
            own: TensorElementArray = np.hstack([np.arcsinh(scale), *(profile / profile.max() for profile in profiles)])
        return own if np.isfinite(own).all() else received

    def rebuild(
        self, name: str, moments: BlockReader, bias_correction: float, received: TensorElementArray
    ) -> SharedRoots | None:
        """Return the roots of the moments that replace a member's own, or None if the swarm has no usable ones."""
        shape = self.shapes[name]
        position = 1
        profiles = {}
        with np.errstate(all="ignore"):
            own = math.sqrt(_compute_means(moments, shape, ())[0] / bias_correction)
            shared = np.sinh(received[0])
            scale = np.float32(own if shared > MAX_SLOWDOWN * own else shared)
            for axis in self._axes[name]:
                profile = np.abs(received[position : position + shape[axis]], dtype=np.float64)
                profiles[axis] = (profile / np.sqrt(np.square(profile).mean())).astype(np.float32)
                position += shape[axis]
            largest = math.prod((profile.max() for profile in profiles.values()), start=scale)
            roots = SharedRoots(scale, profiles, is_outlier=OUTLIER_MULTIPLE * shared < own < math.inf)
            return roots if received[0] > 0 and np.isfinite(np.square(largest)) else None


def _compute_means(
    tensor: BlockReader, shape: Sequence[int], axes: Sequence[int]
) -> tuple[float, list[TensorElementArray]]:
    """Return a tensor's mean, and for each of the `axes` the means over all other axes."""
    total = 0.0
    sums = {axis: np.zeros(shape[axis]) for axis in axes}
    for block in iter_blocks(shape):
        values = tensor(block)
        total += float(values.sum(dtype=np.float64))
        for axis, axis_sums in sums.items():
            other_axes = tuple(other for other in range(len(shape)) if other != axis)
            axis_sums[block[axis]] += values.sum(other_axes, np.float64)
    size = math.prod(shape)
    return total / size, [axis_sums / (size // shape[axis]) for axis, axis_sums in sums.items()]
