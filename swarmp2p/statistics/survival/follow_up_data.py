"""A site's survival data: each case's follow-up time and event indicator, mapped to the agreed time grid."""

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import NormalDist
from typing import Any, TypeAlias

import numpy as np
from numpy.typing import NDArray

from swarmp2p.core.errors import ConfigError
from swarmp2p.statistics.survival.fixed_point_sums import FloatArray

TIME_GRID_TOLERANCE = 2.0**-23
"""The relative distance within which a time equals a grid point. For example, 0.1 in float32 is slightly above 0.1."""


@dataclass(frozen=True, slots=True, eq=False)
class SurvivalAnalysisSampleSizes:
    """The numbers of sites, subjects (cases) and observed events on which the result of a survival analysis is based."""

    sites: int
    cases: int
    events: int
    """The number of events up to the end of the time grid."""
    rounded: int
    """The number of cases whose time is not on the grid and was rounded to it."""
    beyond: int
    """The number of cases that were followed beyond the end of the grid and count as censored there."""

    def heading(self, what: str) -> str:
        """Return the heading of a printed survival analysis result, with the numbers of sites, subjects and events.

        Args:
            what: The name of the analysis.
        """
        lines = [f"{what}: {self.sites} site{'s' * (self.sites != 1)}, {self.cases} cases, {self.events} events"]
        if self.rounded:
            lines.append(f"{self.rounded} follow-up times were rounded to the time grid")
        if self.beyond:
            lines.append(f"{self.beyond} cases were followed beyond the time grid, and are censored at its last point")
        return "\n".join(lines)


class SiteTimeToEventData:
    """The validated follow-up times and event indicators of one site's subjects (cases) in a survival analysis.

    Args:
        time: The follow-up time of each case.
        event: 1 or `True` for an event, and 0 for a censored case.
        grid: The time points to round to, or `None` to keep the times as they are. An event counts at the next point,
            and a censored case at the nearest one, so that its time at risk is not overstated on average.

    Attributes:
        times: The grid, or the distinct times if there is no grid.
        time_index: The index of each case's time in `times`.
        event: Whether each case had the event at that time.
        raw: One row per case, with its original time and event.
        counts: The values of `cases`, `events`, `rounded` and `beyond` for `SurvivalAnalysisSampleSizes`.

    Raises:
        ConfigError: If a time or an event is missing or invalid.
    """

    def __init__(self, time: Any, event: Any, grid: FloatArray | None) -> None:
        time, event = _to_finite_vector("time", time), _to_finite_vector("event", event)
        require_one_value_per_subject("event", len(event), len(time))
        if (time < 0).any():
            raise ConfigError(
                f"`time` contains the negative value {time.min():g}.",
                "Pass each subject's follow-up time, which must be 0 or more.",
            )
        if (invalid := event[(event != 0) & (event != 1)]).size:
            raise ConfigError(
                f"`event` contains the invalid value {invalid[0]:g}.",
                "Use 1 or True for an observed event, and 0 or False for a censored subject.",
            )
        self.raw = np.column_stack([time, event])
        self.times = np.unique(time) if grid is None else grid
        index = np.searchsorted(self.times, time if grid is None else time * (1 - TIME_GRID_TOLERANCE))
        within_grid = index < len(self.times)
        self.time_index = np.minimum(index, len(self.times) - 1)
        self.event: NDArray[np.bool_] = (event == 1) & within_grid
        rounded = self.times[self.time_index] > time * (1 + TIME_GRID_TOLERANCE)
        earlier = np.maximum(self.time_index - 1, 0)
        is_nearer_to_earlier = time - self.times[earlier] < self.times[self.time_index] - time
        self.time_index = np.where((event == 0) & is_nearer_to_earlier, earlier, self.time_index)
        self.counts = np.array([len(time), self.event.sum(), rounded.sum(), (~within_grid).sum()], np.float64)

    def __len__(self) -> int:
        return len(self.time_index)

    def sum_by_time(self, values: NDArray[Any]) -> FloatArray:
        """Return, for each time point, the sum of the per-subject `values` over the subjects whose follow-up ends then."""
        return np.bincount(self.time_index, values, len(self.times)).astype(np.float64, copy=False)


Strata: TypeAlias = Sequence[tuple[NDArray[np.intp] | slice, SiteTimeToEventData]]
"""The positions of each stratum's cases among those of a site, with their follow-up."""


def sum_over_risk_sets(by_time: FloatArray) -> FloatArray:
    """Convert sums over the subjects whose follow-up ends at each time point (the last axis) to sums over the subjects
    still at risk then.
    """
    return np.cumsum(by_time[..., ::-1], axis=-1)[..., ::-1]


def parse_time_grid(times: Any) -> FloatArray:
    """Return a survival analysis's shared time points as an array, or raise `ConfigError` unless they are non-negative
    and strictly increasing.
    """
    grid = _to_finite_vector(
        "times", times, "Pass the time points that all sites agreed on, such as range(1, 61) for 60 months."
    )
    if grid[0] < 0 or (np.diff(grid) <= 0).any():
        raise ConfigError(
            "`times` must be non-negative and strictly increasing.", "List each time point once, in ascending order."
        )
    return grid


def require_one_value_per_subject(name: str, count: int, cases: int) -> None:
    """Raise `ConfigError` if the length `count` of the argument `name` differs from `cases`, the number of subjects."""
    if count != cases:
        raise ConfigError(
            f"`{name}` has length {count}, but `time` has length {cases}.",
            "Pass one entry per subject in both arguments.",
        )


def critical_z_value(level: float) -> float:
    """Return the half-width of a two-sided normal confidence interval, in standard errors.

    Raises:
        ConfigError: If `level` is not strictly between 0 and 1.
    """
    if not 0 < level < 1:
        raise ConfigError(
            f"Invalid value for `level`: {level!r}.", "Pass a confidence level between 0 and 1, such as 0.95."
        )
    return NormalDist().inv_cdf((1 + level) / 2)


def _to_finite_vector(
    name: str, column: Any, hint: str = "Pass one number per subject, and exclude subjects whose value is missing."
) -> FloatArray:
    if getattr(getattr(column, "dtype", None), "kind", "") in ("m", "M"):
        raise ConfigError(
            f"`{name}` contains dates or durations.", "Convert them to numbers, using the same unit at every site."
        )
    try:
        # NumPy cannot convert pandas' <NA> to a number.
        values = np.array(
            column.to_numpy(np.float64, na_value=np.nan) if hasattr(column, "iloc") else column, np.float64
        )
    except (TypeError, ValueError) as error:
        raise ConfigError(f"`{name}` contains non-numeric values: {error}.", hint) from None
    if values.ndim != 1 or not values.size:
        raise ConfigError(
            f"`{name}` must be a non-empty one-dimensional array, but has the shape {values.shape}.", hint
        )
    if num_invalid := int((~np.isfinite(values)).sum()):
        raise ConfigError(f"`{name}` is missing or infinite in {num_invalid} of {len(values)} rows.", hint)
    return values
