"""Quantiles of all sites' values, found by histograms that zoom in on each quantile from round to round.

Each value is rounded to four significant digits and numbered in ascending order by an integer *key*. A round's histogram
determines the next base-96 digit of a quantile's key. The resolution therefore depends on neither outliers nor skew.
"""

import math

import numpy as np
from numpy.typing import NDArray

from swarmp2p.statistics.survival.fixed_point_sums import FloatArray

PROBABILITIES = np.array([0.05, 0.25, 0.5, 0.75, 0.95])
"""The quartiles, and two outer quantiles that only determine the range of the coarse histogram."""
QUARTILES, MEDIAN = slice(1, 4), 2
ZOOM_BINS, ZOOM_ROUNDS = 96, 3
MAX_MAGNITUDE = 1e16
"""The limit on a value's magnitude, which keeps sums of squares within their fixed-point format."""
MAX_HISTOGRAM_BINS = 14
_MIN_EXPONENT, _FIRST_MANTISSA, _KEYS_PER_DECADE = -20, 1000, 9000
_KEY_OF_ZERO = ZOOM_BINS**ZOOM_ROUNDS // 2


def to_keys(values: FloatArray) -> NDArray[np.int64]:
    """Return the key of each value. Magnitudes below 1e-20 count as zero."""
    is_zero = np.abs(values) < 10.0**_MIN_EXPONENT
    magnitudes = np.where(is_zero, 1.0, np.abs(values))
    exponents = np.floor(np.log10(magnitudes))
    # A mantissa that is rounded up to 10,000 gets the key of the next decade's first mantissa, which is the same number.
    mantissas = np.rint(magnitudes / 10.0**exponents * _FIRST_MANTISSA)
    steps = (exponents - _MIN_EXPONENT) * _KEYS_PER_DECADE + mantissas - _FIRST_MANTISSA + 1
    return np.asarray(_KEY_OF_ZERO + np.where(is_zero, 0, np.sign(values) * steps), np.int64)


def from_key(key: float) -> float:
    """Return the value that a key stands for."""
    steps = round(key) - _KEY_OF_ZERO
    if not steps:
        return 0.0
    decade, mantissa = divmod(abs(steps) - 1, _KEYS_PER_DECADE)
    return math.copysign(float(f"{mantissa + _FIRST_MANTISSA}e{decade + _MIN_EXPONENT - 3}"), steps)


def count_in_zoom_bins(keys: NDArray[np.int64], prefixes: FloatArray, step: int) -> FloatArray:
    """Return a histogram of the next digit for each quantile, given the `step` digits of its key that are known.

    The first bin also counts all smaller keys, so that a cumulative sum is a rank among all values.
    """
    leading = keys // ZOOM_BINS ** (ZOOM_ROUNDS - 1 - step)
    digits = ((leading - round(prefix) * ZOOM_BINS).clip(0, ZOOM_BINS) for prefix in prefixes)
    return np.array([np.bincount(digit, minlength=ZOOM_BINS + 1)[:-1] for digit in digits], np.float64)


def extend_prefixes(prefixes: FloatArray, histograms: FloatArray, observed: FloatArray) -> FloatArray:
    """Append the next digit to each quantile's key, given the summed histograms and each group's number of values."""
    ranks = np.ceil(observed[..., None] * PROBABILITIES)
    return np.asarray(prefixes * ZOOM_BINS + (histograms.cumsum(-1) >= ranks[..., None]).argmax(-1), np.float64)


def choose_histogram_edges(low: float, high: float, *, integers: bool) -> tuple[float, ...]:
    """Return round, equally spaced edges from at most `low` to above `high`, for at most `MAX_HISTOGRAM_BINS` bins."""
    target = (high - low or abs(high) / 100 or 1) / (MAX_HISTOGRAM_BINS - 4)
    if integers:
        target = max(target, 1)
    power = 10.0 ** math.floor(math.log10(target))
    width = next(factor * power for factor in (1, 2, 5, 10) if factor * power >= target * (1 - 1e-9))
    first, last = (math.floor(value / width + 1e-9) for value in (low, high))
    return tuple(float(f"{index * width:.12g}") for index in range(first, last + 2))
