"""Finds the numbers of rows and events that a report's rounded intervals and ratios allow, by enumeration."""

import re

import numpy as np
from scipy import stats

Z = stats.norm.ppf(0.975)


def read_ranges(text):
    """Return the range of unrounded values for each number in a table cell."""
    ranges = []
    for number, decimals, exponent in re.findall(r"(-?\d+(?:\.(\d+))?(?:e([+-]\d+))?)", text):
        error = 0.500001 * 10.0 ** (int(exponent or 0) - len(decimals))
        ranges.append(float(number) + np.array([-error, error]))
    return ranges


def list_runs(counts):
    """Return the first and last count of each run of consecutive counts."""
    return [(run[0], run[-1]) for run in np.split(counts, np.flatnonzero(np.diff(counts) > 1) + 1) if len(run)]


def _overlap(*ranges):
    lows, highs = (np.broadcast_arrays(*side) for side in zip(*ranges, strict=True))
    return np.max(lows, 0) <= np.min(highs, 0)


def _fits_score_interval(text, variance):
    """Return whether some estimate rounds as published and lies Z standard errors from both published bounds."""
    value, low, high = np.clip(read_ranges(text), 0, 1)
    return _overlap(value, [x + Z * np.sqrt(variance(x)) for x in low], [x - Z * np.sqrt(variance(x)) for x in high])


def _divide_bounds_by_estimate(text):
    value, *bounds = np.clip(read_ranges(text), 1e-9, None)
    return [bound / value[::-1] for bound in bounds]


def _fits_logistic_ratio(text, rate):
    """Return whether one effective sample size, which is not published, gives both bounds of observed/expected."""
    low, high = _divide_bounds_by_estimate(text)
    z2_per_case = [
        [(x - 1) ** 2 / (x * np.maximum(1 - rate * x, 1e-12)) for x in side]
        for side in (np.minimum(low, 1)[::-1], np.maximum(high, 1))
    ]
    return _overlap(*z2_per_case) & (rate * high[0] <= 1)


def list_logistic_sizes(values, candidates):
    """Return the allowed (rows, fewest events, most events) for a row of metrics, or None if it has no interval."""
    if "(" not in values.get("Brier", ""):
        return None
    sizes = []
    for rows in candidates[_fits_score_interval(values["Brier"], lambda x: x * (1 - x) / candidates)]:
        events = np.arange(1, rows)

        def variance(x, rows=rows, events=events):
            return x * (1 - x) * (1 + (rows / 2 - 1) * ((1 - x) / (2 - x) + x / (1 + x))) / (events * (rows - events))

        fits = _fits_score_interval(values["AUC"], variance)
        if "(" in values["observed/expected"]:
            fits &= _fits_logistic_ratio(values["observed/expected"], events / rows)
        sizes += [(rows, *run) for run in list_runs(events[fits])]
    return sizes


def list_linear_sizes(values, candidates):
    """Return the same for a linear model of a binary outcome, whose variance is RMSE² / (1 - R²)."""
    if values.get("R²", "*") in "*–":
        return None
    (error,), (explained,) = read_ranges(values["RMSE"]), read_ranges(values["R²"])
    sizes, variance = [], error**2 / np.maximum(1 - explained, 1e-9)
    for rows in candidates:
        events = np.arange(1, rows)
        sizes += [
            (rows, *run) for run in list_runs(events[_overlap(variance, [events * (rows - events) / rows**2] * 2)])
        ]
    return sizes


def list_poisson_events(text, candidates):
    """Return the numbers of events that the score interval of observed/expected allows."""
    value, low, high = read_ranges(text)
    center, half_width = 1 + Z**2 / 2 / candidates, Z * np.sqrt(candidates + Z**2 / 4) / candidates
    return candidates[
        _overlap(value, [x / (center - half_width) for x in low], [x / (center + half_width) for x in high])
    ]


def list_linear_rows(coefficients, candidates):
    """Return the numbers of rows whose t quantile turns each published standard error into its interval."""
    candidates = candidates[candidates > len(coefficients)]
    for _, interval, error, _ in coefficients:
        if "(" in interval and error != "*":
            (value, low, high), (errors,) = read_ranges(interval), read_ranges(error)
            quantiles = stats.t.ppf(0.975, candidates - len(coefficients))
            widths = value - low[::-1], high - value[::-1], (high - low[::-1]) / 2
            candidates = candidates[_overlap([x * quantiles for x in errors], *widths)]
    return candidates
