"""The rounds in which sites agree on each column's mean and standard deviation.

A site sends the moments of its winsorized values, so no cell counts for more than a few standard deviations. They are
expressed in a shared unit and relative to a shared origin, as `ml.tabular.scaling` describes. Secure aggregation clips
large numbers and rounds small ones. A site whose moments do not fit therefore sends only their order of magnitude, and
the round is repeated with better units.
"""

from collections.abc import Callable
from typing import Any

import numpy as np
from numpy.typing import NDArray

from swarmp2p.ml.boosting.linear import Tensors
from swarmp2p.ml.boosting.slots import MIN_SHARE
from swarmp2p.ml.tabular.scaling import ColumnMoments, FloatArray, divide_or_zero, power_of_two_scaled_std_devs

MAX_ROUNDS = 8
_LAST_SHRINKING_ROUND = 5
_MAX_ROOT_MEAN_SQUARE = 2
_MIN_DEVIATION = 2.0**-5
_ROUNDING_ERROR = 2.0**-9
"""The deviation, in the shared unit, that the rounding of secure aggregation can feign or hide."""
_ORIGIN_BITS = 19
"""The size of an origin, which keeps its changes within the range of secure aggregation for integers."""
_LOGARITHM_SCALE = 256
_MAX_EXPONENT = 900


def initial_tensors(prefix: str, columns: int) -> Tensors:
    """Return the tensors of a scaler that has no statistics, with the names and types of a `SwarmScaler`'s."""
    return {
        **{f"{prefix}scaler.{name}": np.zeros(columns, np.int64) for name in ("exponent", "origin")},
        **{f"{prefix}scaler.{name}": np.zeros(columns) for name in ("present", "mean", "square")},
        f"{prefix}scaler.first": np.zeros(1, np.bool_),
    }


def magnitudes_name(prefix: str) -> str:
    """Return the name of the tensor whose three rows hold, for each column, the share of the rows whose moments did not
    fit, the logarithm of their size, and a checksum of the units that the sites used.
    """
    return f"sums.{prefix}magnitudes"


def local_sums(state: Tensors, prefix: str, moments: ColumnMoments, *, is_first_round: bool) -> Tensors:
    """Return a site's part of a round. In the first one, there are no units yet."""
    exponent, origin = _read_units(state, prefix)
    mean = np.ldexp(moments.mean, -exponent) - origin
    size = np.hypot(mean, np.ldexp(np.sqrt(moments.variance), -exponent))
    fits = size <= (0 if is_first_round else _MAX_ROOT_MEAN_SQUARE)
    left_out = moments.present * ~fits
    logarithm = np.log2(np.where(fits, 1, size)).clip(-_MAX_EXPONENT, _MAX_EXPONENT) / _LOGARITHM_SCALE
    return {
        f"{prefix}scaler.present": moments.present * fits,
        f"{prefix}scaler.mean": moments.present * np.where(fits, mean, 0),
        f"{prefix}scaler.square": moments.present * np.where(fits, size, 0) ** 2,
        magnitudes_name(prefix): np.stack([left_out, left_out * logarithm, _checksum(exponent, origin)]),
    }


def hide_partial_totals(update: Tensors, prefix: str, draw_noise: Callable[[tuple[int, ...]], FloatArray]) -> Tensors:
    """Adapt `local_sums` to a masked fit, where a total without one site would reveal that site's moments.

    A site whose moments do not fit spoils their total, and rounds their size up to a power of two.
    """
    left_out, logarithm, _ = update[magnitudes_name(prefix)]
    is_left_out = left_out > 0
    rounded = np.ceil(_LOGARITHM_SCALE * divide_or_zero(logarithm, left_out)) / _LOGARITHM_SCALE
    names = [f"{prefix}scaler.{name}" for name in ("present", "mean", "square")]
    return {
        **{name: np.where(is_left_out, draw_noise(left_out.shape), update[name]) for name in names},
        magnitudes_name(prefix): np.stack([is_left_out, rounded, _checksum(*_read_units(update, prefix))]),
    }


def improve_units(merged: Tensors, prefix: str, rounds: int) -> Tensors:
    """Return the units for another round, or nothing if the moments that were merged after `rounds` rounds are final."""
    exponent, origin = _read_units(merged, prefix)
    left_out, logarithm, checksum = merged[magnitudes_name(prefix)]
    moments = {name: merged[f"{prefix}scaler.{name}"] for name in ("present", "mean", "square")}
    deviation = power_of_two_scaled_std_devs(moments)
    must_grow = left_out > MIN_SHARE
    has_values = (moments["present"] > MIN_SHARE) & (moments["square"] > 0)
    may_shrink = has_values & ~must_grow & (deviation < _MIN_DEVIATION) & (rounds <= _LAST_SHRINKING_ROUND)
    change = np.select(
        [must_grow, may_shrink],
        [
            _LOGARITHM_SCALE * divide_or_zero(logarithm, left_out) + (2 if rounds == 1 else 0),
            np.log2(np.maximum(deviation, _ROUNDING_ERROR)) + 2,
        ],
    )
    shift = divide_or_zero(moments["mean"], moments["present"]).clip(-_MAX_ROOT_MEAN_SQUARE, _MAX_ROOT_MEAN_SQUARE)
    center = np.ldexp(origin + may_shrink * shift, exponent)
    smallest = np.where(center == 0, -_MAX_EXPONENT, np.frexp(center)[1] - _ORIGIN_BITS)
    # Machines that round differently must choose the same unit.
    improved = np.maximum(exponent + np.ceil(change.round(6)), smallest).clip(-_MAX_EXPONENT, _MAX_EXPONENT)
    is_intact = np.abs(checksum - _checksum(exponent, origin)) < 0.5  # Very small weights can garble masked integers.
    if (is_intact & ~must_grow & (improved == exponent)).all():
        return {}
    return {
        f"{prefix}scaler.exponent": improved.astype(np.int64),
        f"{prefix}scaler.origin": np.rint(np.ldexp(center, -improved.astype(np.int64))).astype(np.int64),
    }


def _read_units(model: Tensors, prefix: str) -> tuple[NDArray[Any], NDArray[Any]]:
    exponent = model[f"{prefix}scaler.exponent"].clip(-_MAX_EXPONENT, _MAX_EXPONENT)
    return exponent, model[f"{prefix}scaler.origin"]


def _checksum(exponent: NDArray[Any], origin: NDArray[Any]) -> FloatArray:
    return np.asarray((origin + 3 * exponent) % 7, np.float64)
