"""Disclosure control: counts of a few patients are redacted, and all other counts are rounded."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import accumulate

REDACTED = "*"
ROUNDING_BASE = 5


@dataclass(frozen=True, slots=True)
class Disclosure:
    """The rules of one report. Its tables and figures get every count from here."""

    min_count: int
    allows_exact_counts: bool = False
    base: int = ROUNDING_BASE

    def unrounded(self, *related: float | None) -> "Disclosure":
        """Return rules without rounding, if the sites have agreed to that and none of the `related` counts is redacted.

        Exact counts beside a redacted one would give it away by subtraction.
        """
        return replace(self, base=1) if self.allows_exact_counts and None not in map(self.count, related) else self

    @property
    def is_exact(self) -> bool:
        """Whether nothing is redacted or rounded, so that the report must not be published."""
        return not self.min_count

    def count(self, value: float | None, patients: int | None = None) -> int | None:
        """Return a count as it is shown, or None if it is redacted. Pass `patients` if it counts something else."""
        if not value or self.is_exact:
            return None if value is None else round(value)
        if not self.allows(value, value if patients is None else patients):
            return None
        return self.base * max(round(value / self.base), math.ceil(self.min_count / self.base))

    def allows(self, *counts: float) -> bool:
        """Return whether an estimate that rests on these counts is shown."""
        return min(counts) >= self.min_count

    def shorten(self, value: float, decimals: int) -> float:
        """Round a value whose further digits would give the exact counts or sums behind it."""
        return float(value) if self.is_exact else round(float(value), decimals)

    def merge_bins(self, counts: Sequence[int]) -> list[slice]:
        """Split consecutive bins into runs that each reach the minimum count, and are as small and even as possible.

        Each run ends with an occupied bin. There is none if the total is below the minimum.
        """
        ends = [0, *(index + 1 for index, count in enumerate(counts) if count > 0)]
        totals, minimum = [*accumulate((counts[end - 1] for end in ends[1:]), initial=0)], max(1, self.min_count)
        best = {0: (0, 0)}  # The least sum of squared sizes up to each end, and the end before it.
        for last in range(1, len(ends)):
            options = [
                (best[first][0] + size**2, first)
                for first in range(max(0, last - 2 * minimum), last)
                if first in best and (size := totals[last] - totals[first]) >= minimum
            ]
            if options:
                best[last] = min(options)
        runs, last = [], len(ends) - 1
        while last and last in best:
            runs.append(slice(ends[best[last][1]], ends[last]))
            last = best[last][1]
        return runs[::-1]

    def describe(self) -> str:
        """Return the sentences that tell a reader these rules."""
        if self.is_exact:
            return "All counts are exact, and small counts are not redacted."
        rounded = "Other counts"
        if self.allows_exact_counts:
            rounded = (
                "The flow of rows, the cohort table, the sizes of models and curves, and the numbers at risk are exact, "
                "unless a related count is small. All other counts"
            )
        return (
            f"Counts of 1 to {self.min_count - 1} patients, and estimates that rest on fewer than {self.min_count}, are "
            f"redacted ({REDACTED}). {rounded} are rounded to multiples of {ROUNDING_BASE}, so they may not add up. "
            "Percentages are computed from the counts shown."
        )


EXACT = Disclosure(0)
