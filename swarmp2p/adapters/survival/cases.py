"""A site's cases: how long each was followed and whether that ended in the event, on the times that all agreed on."""

from dataclasses import dataclass
from statistics import NormalDist
from typing import Any

import numpy as np
from numpy.typing import NDArray

from swarmp2p.adapters.survival.exact_sums import Numbers
from swarmp2p.core.errors import ConfigError

NEAR = 2.0**-23
"""A time that is so near to one of the grid is that one: 0.1 as float32 is a little more than 0.1."""


@dataclass(frozen=True, slots=True, eq=False)
class Counted:
    """Of whom a result is."""

    sites: int
    cases: int
    events: int
    """Up to the last of the agreed times."""
    rounded: int
    """Cases whose time is none of the agreed ones, and counts as the next one."""
    beyond: int
    """Cases that were followed beyond the last one, and count as censored there."""

    def heading(self, what: str) -> str:
        """For the first lines of a table."""
        lines = [f"{what}: {self.sites} site{'s' * (self.sites != 1)}, {self.cases} cases, {self.events} events"]
        if self.rounded:
            lines.append(f"{self.rounded} times are rounded up to the grid")
        if self.beyond:
            lines.append(f"{self.beyond} cases go beyond the grid, and are censored at its end")
        return "\n".join(lines)


class Cases:
    """Raises ConfigError for what is no follow-up. `grid`: None leaves the times as they are.

    Attributes:
        times: the grid, or all times that there are.
        place: of each case among them.
        event: whether it had the event there.
        given: a row for each case, with its time and event as they were given.
        counts: as `Counted` has them, from `cases` on.
    """

    def __init__(self, time: Any, event: Any, grid: Numbers | None) -> None:
        time, event = _column("time", time), _column("event", event)
        require_one_each("event", len(event), len(time))
        if (time < 0).any():
            raise ConfigError(f"time has the value {time.min():g}.", "Give how long each case was followed: 0 or more.")
        if (other := event[(event != 0) & (event != 1)]).size:
            raise ConfigError(f"event has the value {other[0]:g}.", "Give 1 or True for the event, 0 for censored.")
        self.given = np.column_stack([time, event])
        self.times = np.unique(time) if grid is None else grid
        place = np.searchsorted(self.times, time if grid is None else time * (1 - NEAR))
        within = place < len(self.times)
        self.place = np.minimum(place, len(self.times) - 1)
        self.event: NDArray[np.bool_] = (event == 1) & within
        rounded = self.times[self.place] > time * (1 + NEAR)
        self.counts = np.array([len(time), self.event.sum(), rounded.sum(), (~within).sum()], np.float64)

    def __len__(self) -> int:
        return len(self.place)

    def by_time(self, values: NDArray[Any]) -> Numbers:
        """For each time, the sum over the cases whose follow-up ends there."""
        return np.bincount(self.place, values, len(self.times)).astype(np.float64, copy=False)


def from_the_end(by_time: Numbers) -> Numbers:
    """Of sums over those who leave at each time (the last axis), the sums over those who are at risk."""
    return np.cumsum(by_time[..., ::-1], axis=-1)[..., ::-1]


def grid_of(times: Any) -> Numbers:
    """Raises ConfigError: they are no times in their order."""
    grid = _column("times", times, "Give the times that all sites agreed on, such as range(1, 61) for 60 months.")
    if grid[0] < 0 or (np.diff(grid) <= 0).any():
        raise ConfigError("times do not rise from 0 or more.", "Give each once, in their order.")
    return grid


def require_one_each(name: str, count: int, cases: int) -> None:
    if count != cases:
        raise ConfigError(f"{name} is of {count} cases, and time of {cases}.", "Give the same cases in both.")


def deviations(level: float) -> float:
    """How many standard errors an interval reaches to each side. Raises ConfigError."""
    if not 0 < level < 1:
        raise ConfigError(f"level is {level!r}.", "Give a part of 1, such as 0.95.")
    return NormalDist().inv_cdf((1 + level) / 2)


def _column(
    name: str, given: Any, mend: str = "Give a number for each case; leave cases out that have none."
) -> Numbers:
    if getattr(getattr(given, "dtype", None), "kind", "") in ("m", "M"):
        raise ConfigError(f"{name} has dates or durations.", "Make them numbers, in the same unit at all sites.")
    try:
        # pandas' own <NA> is no number to NumPy
        values = np.array(given.to_numpy(np.float64, na_value=np.nan) if hasattr(given, "iloc") else given, np.float64)
    except (TypeError, ValueError) as error:
        raise ConfigError(f"{name} has values that are no numbers: {error}.", mend) from None
    if values.ndim != 1 or not values.size:
        raise ConfigError(f"{name} has the shape {values.shape}.", mend)
    if gaps := int((~np.isfinite(values)).sum()):
        raise ConfigError(f"{name} is missing or infinite in {gaps} of {len(values)} rows.", mend)
    return values
