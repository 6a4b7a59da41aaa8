"""The time and event columns of the `[survival]` analyses."""

import math

import numpy as np
import pandas as pd

from swarmp2p.core.errors import ConfigError
from swarmp2p.statistics.analyses.analysis import AnalysisPlan, Split
from swarmp2p.statistics.analyses.design import read_events
from swarmp2p.statistics.analyses.outcome import (
    BoolArray,
    category_names,
    find_category,
    find_column,
    outcome_column,
    positive_categories,
    read_values,
)
from swarmp2p.statistics.analyses.patient_sets import split_by_event
from swarmp2p.statistics.analyses.settings import obvious_event, suggests_censoring
from swarmp2p.statistics.survival.fixed_point_sums import FloatArray
from swarmp2p.statistics.survival.follow_up_data import TIME_GRID_TOLERANCE, SiteTimeToEventData

MAX_TIME_POINTS = 10_000
HORIZON_HINT = " If a few events lie beyond `horizon`, move it."

_EVENT_VALUE_HINT = "Under [survival] in analysis.toml, set `event_value` to the value that means the event."


class FollowUp:
    """The definition of each row's follow-up time and event.

    Raises:
        ConfigError: If the settings do not suit the data dictionary.
    """

    def __init__(self, plan: AnalysisPlan) -> None:
        if (settings := plan.settings.survival) is None:
            raise ConfigError("analysis.toml has no [survival] table.", "Add one with `time` and `event`.")
        self.settings = settings
        if max(settings.times, default=0) > settings.horizon:
            raise ConfigError("`times` under [survival] has a time beyond `horizon`.", "Remove it, or raise `horizon`.")
        self.regular_grid = _make_time_grid(settings.interval, settings.horizon)
        """The grid without the points that `times` adds."""
        added = [time for time in settings.times if np.abs(self.regular_grid / time - 1).min() > TIME_GRID_TOLERANCE]
        self.grid = np.union1d(self.regular_grid, added)
        self.time = find_column(plan, settings.time, "survival.time")
        if not self.time.is_numeric or settings.time == settings.event:
            raise ConfigError(
                f"The setting `survival.time` in analysis.toml names the column {settings.time!r}, which holds no times.",
                "Choose a numeric column with each row's follow-up time.",
            )
        self.event = find_column(plan, settings.event, "survival.event")
        self.event_values = self._read_event_values() if settings.event_value else self._infer_event_values(plan)

    def read(self, table: pd.DataFrame, rows: BoolArray) -> tuple[SiteTimeToEventData, SiteTimeToEventData]:
        """Return the follow-up of `rows` on the grid and with exact times, or raise `ConfigError` if it is invalid."""
        time = read_values(table, self.time)[rows]
        if not (np.isfinite(time) & (time >= 0)).all():
            raise ConfigError(
                f"The column {self.time.name!r} has negative or infinite follow-up times.",
                "Correct them, or mark them as missing in own.toml.",
            )
        on_grid = SiteTimeToEventData(time, self._read_events(table, rows), self.grid)
        return on_grid, SiteTimeToEventData(np.minimum(time, self.grid[-1]), on_grid.event, None)

    def split_by_event(self) -> Split:
        """Return the split by whether a row has an event up to the horizon."""
        return split_by_event(self.event, lambda site, rows: self.read(site.table, rows)[0].event.astype(np.float64))

    def split_by_time(self) -> Split:
        """Return the split by the point of the grid at which a row's follow-up ends."""
        labels = tuple(f"up to {time:g}" for time in self.grid)
        return Split(self.time.name, labels, lambda site, rows: self.read(site.table, rows)[0].time_index * 1.0)

    def split_by_event_value(self) -> Split:
        """Return the split that ignores the horizon, beyond which rows hide no censored row's time."""
        labels = ("censored", "event at any time")
        return Split(self.event.name, labels, lambda site, rows: self._read_events(site.table, rows))

    def _read_events(self, table: pd.DataFrame, rows: BoolArray) -> FloatArray:
        if self.settings.event_value:
            if self.event.is_numeric:
                return np.isin(read_values(table, self.event)[rows], self.settings.event_value).astype(np.float64)
        # The constructor must accept such a column, so that stored results still open.
        elif suggests_censoring(self.event.name) and self.event_values in (("1",), ("yes",)):
            raise ConfigError(
                f"The name of the column {self.event.name!r} suggests that 1 or yes may mean that the event did not occur.",
                f"{_EVENT_VALUE_HINT} For a censoring indicator, write `event_value = 0`.",
            )
        try:
            return read_events(table, self.event, self.event_values, rows)
        except ConfigError as error:
            raise ConfigError(error.args[0], _EVENT_VALUE_HINT) from None

    def _read_event_values(self) -> tuple[str, ...]:
        values = self.settings.event_value
        if not self.event.is_numeric:
            return tuple(find_category(self.event, value, "event_value") for value in values)
        if any(isinstance(value, str) for value in values):
            raise ConfigError(
                f"`event_value` is text, but the column {self.event.name!r} is numeric.",
                "Write an integer without quotation marks.",
            )
        return tuple(str(int(value)) for value in values)

    def _infer_event_values(self, plan: AnalysisPlan) -> tuple[str, ...]:
        if self.event.is_numeric:
            return ("1",)
        # The default of `positive` is the second category, which may well be "alive" or "no".
        if plan.settings.positive and self.event == outcome_column(plan):
            return positive_categories(plan)
        if event := obvious_event(category_names(self.event)):
            return (event,)
        raise ConfigError(
            f"It is unclear which values of the column {self.event.name!r} mean that the event occurred.",
            _EVENT_VALUE_HINT,
        )


def _make_time_grid(interval: float, horizon: float) -> FloatArray:
    """Return the multiples of `interval` below `horizon`, followed by `horizon`."""
    if horizon / interval > MAX_TIME_POINTS:
        raise ConfigError(
            f"The settings `interval` and `horizon` in [survival] give more than {MAX_TIME_POINTS:,} time points.",
            "Choose a longer interval, such as a month instead of a day.",
        )
    points = math.ceil(horizon / interval * (1 - TIME_GRID_TOLERANCE))
    return np.append(interval * np.arange(1.0, points), horizon)
