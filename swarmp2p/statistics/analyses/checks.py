"""The checks that the disclosure gate derives from the analyses' declarations. Their order and sizes are a format."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import combinations, product
from typing import Literal

from swarmp2p.statistics.analyses.analysis import Grouping, Release
from swarmp2p.statistics.analyses.patient_counter import PatientCounter, RowSet, TermSupport
from swarmp2p.statistics.analyses.patient_sets import EVENT_LABELS, count_groups, list_related_terms
from swarmp2p.statistics.analyses.settings import AnalysisSettings

MIN_PATIENTS_IN_OVERLAP = 3
"""The minimum count for an overlap. Most adjusted models have two categories that share fewer than ten patients."""
_TERM_LEVEL = 7
"""The level that follows the finest overlaps, which are those of two three-way interactions."""
_ALIGN_HINT = "If a few rows lack a value, set `complete_cases = true` at the top of analysis.toml. "
_FIRST_ROW_HINT = "If a few patients' first rows are incomplete, remove `[cohort]`, which uses no later row instead. "


@dataclass(frozen=True, slots=True, eq=False)
class Check:
    """Sets of patients that must each be empty or large for `release` to be sent."""

    kind: Literal["rows", "groups", "overlap", "term", "functions", "count", "difference", "combination", "products"]
    release: Release
    size: int = 0
    """The number of sets that the sites can count together."""
    level: int = 0
    """The number of columns that define the finest of the sets."""
    grouping: Grouping = ()
    name: str = ""
    """The key of a term or a count in the release."""
    other: Release | None = None
    """The same or an earlier release, whose sums could be subtracted."""

    @property
    def step(self) -> int:
        """The step in which the sites count the sets. A level's differences follow its groups."""
        return 1 + 2 * self.level + (self.kind == "difference")

    @property
    def compares_releases(self) -> bool:
        """Whether the outcome depends on which earlier releases are sent."""
        return self.kind in ("combination", "products") or self.other not in (None, self.release)

    def limit_minimum(self, minimum: int) -> int:
        """Return the minimum count of these sets, given that of a group."""
        return MIN_PATIENTS_IN_OVERLAP if self.kind == "overlap" else minimum

    def list_sets(self, counter: PatientCounter) -> Iterator[RowSet]:
        """Yield one site's part of each group, overlap, count or difference."""
        if self.kind == "count":
            yield from counter.counted_sets(self.release, self.name)
        elif self.other is None:
            yield from counter.groups(self.release, self.grouping)
        else:
            for first, second in _pair_groupings(self.release, self.other, self.level):
                own = counter.groups(self.release, first)
                is_same = self.other is self.release and first is second
                pairs = combinations(own, 2) if is_same else product(own, counter.groups(self.other, second))
                yield from (one ^ another for one, another in pairs)

    def find_support(self, counter: PatientCounter, cap: int) -> TermSupport | None:
        """Return one site's support of a term or of its functions, or None for any other kind."""
        find = {"term": counter.support, "functions": counter.joint_support}.get(self.kind)
        return find(self.release, self.name, cap) if find else None

    def describe(self, other_title: str) -> str:
        """Name the sets, given the title of the `other` release."""
        if self.other is self.release:
            return "the difference between two of its groups"
        if self.other:
            return f"the difference from {other_title}"
        if self.grouping:
            columns = " and ".join(repr(split.column) for split in self.grouping)
            return f"{'an overlap' if self.kind == 'overlap' else 'a group'} by {columns}"
        return {
            "count": self.name,
            "term": f"the rows that determine the term {self.name!r}",
            "functions": f"the rows that the term {self.name!r} separates together with its square or with other models",
            "combination": "a combination of several groups or terms",
            "products": self.release.unjudged or "a combination of terms and their overlaps",
        }.get(self.kind, "the rows with values")

    def suggest_change(self, settings: AnalysisSettings) -> str:
        """Say how the proposer can change `settings` to pass the check."""
        align_hint = "" if settings.complete_cases is True else _ALIGN_HINT
        if self.release.name in ("site_effects", "leave_one_site_out") and self.kind != "rows":
            return f"Remove `{self.release.name}`, which reveals each site's own sums."
        if self.release.unjudged and self.kind in ("overlap", "products"):
            return "Remove `stratified = false`."
        if self.grouping:
            return _suggest_other_groups(self.grouping, align_hint)
        similar = "Remove one of any two columns that divide the patients almost alike."
        if self.kind in ("difference", "combination"):
            if settings.repeated_patients == "cluster" and settings.cohort is not None:
                align_hint += _FIRST_ROW_HINT
            return similar if self.other is self.release else f"{align_hint}{similar}{self.release.difference_hint}"
        return {
            "count": "Use wider categories, and let each site list the codes for missing values in its own.toml.",
            "term": "Check the column for extreme values, move a spline's knots toward the median, or remove the term.",
            "functions": "Write the column alike in all models. If it has few values, make it categorical.",
            "products": "Use fewer terms or interactions. The site's review names the columns.",
        }.get(self.kind, "Use fewer columns, especially of those with many missing values.")


def _suggest_other_groups(grouping: Grouping, align_hint: str) -> str:
    """Advise on categories only if some can be combined."""
    predictors = [split for split in grouping if split.labels != EVENT_LABELS]
    if not predictors:
        return "Choose an outcome that enough patients at each site have and lack, or leave out the site."
    names = " or ".join(repr(split.column) for split in predictors)
    hint = f"Leave out {names}."
    if any(len({*split.labels} - {"missing"}) > 2 for split in predictors):
        hint = f"Combine rare categories with `codes` in data.toml, or leave out {names}."
    return f"{hint} {align_hint}".rstrip() if grouping[0].labels[-1] == "missing" else hint


def list_checks(releases: Sequence[Release]) -> Iterator[Check]:
    """Yield the checks of each release in turn."""
    for position, release in enumerate(releases):
        yield Check("rows", release)
        for grouping in ((), *release.groupings):
            yield Check("groups", release, count_groups(grouping), _find_level(release, grouping), grouping)
        for name in release.terms:
            yield Check("term", release, 1, _TERM_LEVEL, name=name)
            if release.terms[name].is_squared or list_related_terms(releases, release, name)[1:]:
                yield Check("functions", release, 1, _TERM_LEVEL, name=name)
        for name in release.counts:
            yield Check("count", release, name=name)
        for grouping in release.overlaps:
            yield Check("overlap", release, count_groups(grouping), _find_level(release, grouping), grouping)
        earlier = [other for other in releases[:position] if other.columns & release.columns]
        for other in [release] * bool(release.groupings[1:]) + earlier:
            yield from _list_differences(release, other)
        yield Check("combination", release)
        yield Check("products", release)


def _list_differences(release: Release, other: Release) -> Iterator[Check]:
    levels = {_find_level(each, grouping) for each in (release, other) for grouping in ((), *each.groupings)}
    for level in sorted(levels):
        size = 0
        for first, second in _pair_groupings(release, other, level):
            count = count_groups(first)
            is_same = other is release and first is second
            size += count * (count - 1) // 2 if is_same else count * count_groups(second)
        if size:
            yield Check("difference", release, size, level, other=other)


def _pair_groupings(release: Release, other: Release, level: int) -> Iterator[tuple[Grouping, Grouping]]:
    """Yield the pairs of two releases' groupings whose finer one has the given level."""
    for position, first in enumerate(((), *release.groupings)):
        for second in ((), *other.groupings)[position if other is release else 0 :]:
            if max(_find_level(release, first), _find_level(other, second)) == level:
                yield first, second


def _find_level(release: Release, grouping: Grouping) -> int:
    """Count a grouping's columns. Its groups are a level finer if they can be withheld without the whole analysis."""
    return len(grouping) + bool(grouping and release.requires is not None)
