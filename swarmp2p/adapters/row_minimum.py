"""The part of a ready-made learner that knows the site's minimum and counts the rows behind an update."""

from collections.abc import Iterable
from functools import cached_property

from swarmp2p.adapters.script_host import find_site_minimum
from swarmp2p.adapters.site_minimum import SiteMinimum
from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.disclosure.update_rows import RowReport

__all__ = ["RowMinimum", "RowReport", "rows_in_weight"]


class RowMinimum:
    """A learner's source of `RowReport` objects (see `swarmp2p.ml.disclosure.update_rows`).

    Args:
        send_small_groups: Whether the member consents to updates from fewer than ten rows.
        has_relative_weight: Whether the member's weight is known not to be a number of rows.

    Raises:
        ConfigError: If `send_small_groups` is not a Boolean.
    """

    def __init__(self, send_small_groups: bool = False, *, has_relative_weight: bool = False) -> None:
        if send_small_groups not in (True, False):  # A string such as "no" must not count as consent.
            raise ConfigError(f"Invalid value for `send_small_groups`: {send_small_groups!r}.", "Pass True or False.")
        self._has_consent = send_small_groups
        self._has_relative_weight = has_relative_weight
        self._indices: set[int] = set()
        self._trained_rows: int | None = None

    @cached_property
    def site(self) -> SiteMinimum:
        """The site's minimum and consent."""
        return find_site_minimum(self._has_consent)

    @property
    def is_reached(self) -> bool:
        """Whether enough rows have been trained for the next update, so that no more need to be counted."""
        return self._trained_rows is not None and self._trained_rows >= self.site.required

    def count_rows(self, rows: int | None) -> None:
        """Record that a batch of `rows` rows was trained. A batch of unknown size counts as large enough."""
        self._trained_rows = (self._trained_rows or 0) + (self.site.required if rows is None else rows)

    def count_indices(self, indices: Iterable[int]) -> None:
        """Record that the rows with these indices were trained. Each row counts once."""
        for index in indices:
            if len(self._indices) >= self.site.required:
                break
            self._indices.add(int(index))
        self._trained_rows = len(self._indices)

    def on_model_loaded(self) -> None:
        """Start counting the rows of the next update."""
        self._indices.clear()
        self._trained_rows = None

    def report(self, rows: int | None, *, is_unweighted: bool = False, encodes_updates: bool = False) -> RowReport:
        """Return the report of a site with `rows` rows. With None, the member's weight stands for them."""
        site = self.site
        if rows is None and self._has_relative_weight:
            rows = site.required
        return RowReport(site.required, site.consent_hint, rows, self._trained_rows, is_unweighted, encodes_updates)


def rows_in_weight(weight: object) -> int | None:
    """Return the rows that a constant weight stands for, or None if it is a function or may mean "unweighted"."""
    return weight if isinstance(weight, int) and weight > 1 else None
