"""Counts of one site's patients in the sets that the analyses declare."""

from bisect import bisect_left
from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import Any, NamedTuple, TypeAlias

import numpy as np
import pandas as pd
from numpy.typing import NDArray

from swarmp2p.ml.disclosure.leverage import MIN_SHARE_OF_OTHER_ROWS, find_isolated_sets, is_isolated, orthonormalize
from swarmp2p.ml.disclosure.sums import sum_by_patient
from swarmp2p.statistics.analyses.analysis import AnalysisPlan, Grouping, Release, SiteData, Split, TooFewPatientsError
from swarmp2p.statistics.analyses.outcome import BoolArray
from swarmp2p.statistics.analyses.patient_sets import list_related_terms
from swarmp2p.statistics.survival.concentration import weights_single_out_rows
from swarmp2p.statistics.survival.fixed_point_sums import FloatArray

RowSet: TypeAlias = int
"""One bit for each row of the site's table. This makes it cheap to compare all pairs of sets."""
DesignPart: TypeAlias = RowSet | tuple[Release, str]
"""The indicator of a set of rows, or the columns of a release's numeric term."""


class TermSupport(NamedTuple):
    """The fewest patients outside of whom a combination of a term's columns is almost constant."""

    patients: int
    rank: int
    has_full_rank: bool
    """If not, some combination is constant at this site, whose patients then hide nobody at another site."""
    is_minority: bool = False
    """Whether the count says more than that the site is small."""
    has_outliers: bool = False
    """Whether a few values are so large that they would also dominate the total over all sites."""


class PatientCounter:
    """One site's sets of rows, and the numbers of patients in them."""

    def __init__(self, plan: AnalysisPlan, site: SiteData, releases: Sequence[Release]) -> None:
        self.site = site
        self._releases = releases
        is_clustered = plan.settings.repeated_patients == "cluster"
        self._patients = pd.factorize(site.table[plan.dictionary.patient_id])[0] if is_clustered else None
        self._max_rows_per_patient = 1 if self._patients is None else int(np.bincount(self._patients).max())
        self._rows: dict[Release, BoolArray] = {}
        self._categories: dict[tuple[Release, Split], list[RowSet]] = {}
        self._indicators: dict[Release, dict[str, list[RowSet]]] = {}
        self._isolated: dict[tuple[frozenset[DesignPart], int, bool], list[RowSet]] = {}

    def rows(self, release: Release) -> BoolArray:
        """Return the rows of a release, or raise `TooFewPatientsError`."""
        if release not in self._rows:
            self._rows[release] = release.rows(self.site)
        return self._rows[release]

    def groups(self, release: Release, grouping: Grouping) -> list[RowSet]:
        """Return the groups in the order of `itertools.product`."""
        groups = [pack_rows(rows := self.rows(release))]
        for split in grouping:
            if (release, split) not in self._categories:
                codes = np.full(len(rows), -1)
                codes[rows] = np.nan_to_num(split.read(self.site, rows), nan=len(split.labels) - 1)
                self._categories[release, split] = [pack_rows(codes == code) for code in range(len(split.labels))]
            groups = [group & category for group in groups for category in self._categories[release, split]]
        return groups

    def counted_sets(self, release: Release, name: str) -> list[RowSet]:
        """Return the sets of one of a release's `counts`."""
        return [*map(pack_rows, release.counts[name](self.site))]

    def indicator_groups(self, release: Release) -> dict[str, list[RowSet]]:
        """Return the rows with each value, for each numeric term whose functions have enough sums to separate them here."""
        if release not in self._indicators:
            rows = self.rows(release)
            self._indicators[release] = {}
            for name, term in release.terms.items():
                related = list_related_terms(self._releases, release, name)
                most = 1 + len({label for _, each in related for label in each.labels})
                x = term.read(self.site)
                if len(np.unique(x[: 100 * most], axis=0)) <= most:
                    codes = np.full(len(rows), -1)
                    codes[rows] = pd.DataFrame(x).groupby([*range(x.shape[1])], sort=False).ngroup()
                    if 0 < codes.max() < most:
                        self._indicators[release][name] = [pack_rows(codes == code) for code in range(codes.max() + 1)]
        return self._indicators[release]

    def is_small(self, rows: RowSet, minimum: int = 0) -> bool:
        """Return whether a set has patients, but fewer than `minimum`, which defaults to the site's."""
        minimum = minimum or self.site.min_count
        return 0 < self.count(rows, minimum) < minimum

    def count(self, rows: RowSet, cap: int) -> int:
        """Return the number of patients with a row in the set, or `cap` if there are more."""
        count = rows.bit_count()
        if self._patients is not None and 1 < count < cap * self._max_rows_per_patient:
            count = len(pd.unique(self._patients[self._unpack(rows)]))
        return min(count, cap)

    def find_isolated(self, parts: Collection[DesignPart], minimum: int, *, only_alike: bool = False) -> list[RowSet]:
        """Return the small sets that a linear combination of a design's parts isolates, as `find_isolated_sets` does."""
        if (key := (frozenset(parts), minimum, only_alike)) not in self._isolated:
            design, rows = self._build_design(parts)
            patients = None if self._patients is None else self._patients[rows]
            found = find_isolated_sets(design, minimum, patients, only_alike=only_alike)
            self._isolated[key] = [pack_rows(np.isin(np.arange(len(self.site.table)), rows[each])) for each in found]
        return self._isolated[key]

    def isolates(self, parts: Collection[DesignPart], isolated: RowSet) -> bool:
        """Return whether a linear combination of a design's parts lies on a set."""
        design, rows = self._build_design(parts)
        return is_isolated(design, np.flatnonzero(self._unpack(isolated)[rows]))

    def _build_design(self, parts: Collection[DesignPart]) -> tuple[FloatArray, NDArray[np.intp]]:
        """Return a design's matrix, which is zero outside each part's release, and the positions of its rows."""
        columns: list[NDArray[Any]] = [self._unpack(part).astype(np.float64) for part in parts if isinstance(part, int)]
        is_used = np.logical_or.reduce([np.zeros(len(self.site.table), bool), *columns])
        for release, name in (part for part in parts if not isinstance(part, int)):
            for values in release.terms[name].read(self.site).T:
                if np.ptp(values):
                    columns.append(np.zeros(len(is_used)))
                    columns[-1][self.rows(release)] = values - values.mean()
        design = np.array(columns).reshape(len(columns), len(is_used)).T
        return design if is_used.all() else design[is_used], np.flatnonzero(is_used)

    def support(self, release: Release, name: str, cap: int) -> TermSupport:
        """Return the support of a term on its own, up to `cap`."""
        return self._find_support(release.terms[name].read(self.site), self.rows(release), cap)

    def joint_support(self, release: Release, name: str, cap: int) -> TermSupport:
        """Return the support of a term together with its related terms and squares, in the rows that they share."""
        parts = []
        for other, term in list_related_terms(self._releases, release, name):
            with suppress(TooFewPatientsError):
                parts.append((self.rows(other), term))
        shared = np.logical_and.reduce([rows for rows, _ in parts])
        if not shared.any():
            return TermSupport(0, 0, False)
        columns: dict[str, FloatArray] = {}
        for rows, term in parts:
            x = term.read(self.site)[shared[rows]] if parts[1:] else term.read(self.site)
            columns |= dict(zip(term.labels, x.T, strict=True))
            if term.is_squared:
                columns[f"{term.labels[0]} squared"] = np.square(x[:, 0] - x.mean())
        joint = self._find_support(np.array([*columns.values()]).T, shared, cap)
        adds_nothing = joint.patients < cap and joint.rank <= self.support(release, name, cap).rank
        return joint._replace(is_minority=joint.is_minority and not adds_nothing, has_outliers=False)

    def _find_support(self, x: FloatArray, rows: BoolArray, cap: int) -> TermSupport:
        """Search the patients of highest leverage for the support of the columns `x`, which belong to `rows`."""
        centered = x - x.mean(axis=0)
        products = centered.T @ centered
        norms = np.sqrt(np.diag(products))
        ranges = np.ptp(x, axis=0)
        varies = ranges * norms > 0
        if varies.all():  # This bound on the leverage spares a large table the decomposition.
            least = np.linalg.eigvalsh(products / np.outer(norms, norms))[0]
            if 8 * cap * self._max_rows_per_patient * np.square(ranges / norms).sum() < least:
                return TermSupport(cap, 1 + len(norms), True)
        basis = orthonormalize(np.c_[np.full(len(x), len(x) ** -0.5), centered[:, varies] / norms[varies]])
        patients = None if self._patients is None else pd.factorize(self._patients[rows])[0]
        leverage = sum_by_patient(np.square(basis).sum(axis=1), patients)
        if 2 * cap * leverage.max() < 1:
            return TermSupport(cap, basis.shape[1], basis.shape[1] > len(norms))
        order = np.argsort(-leverage)

        def suffices(count: int) -> bool:
            own = basis[order[:count] if patients is None else np.isin(patients, order[:count])]
            return bool(np.linalg.norm(own, 2) ** 2 > 1 - MIN_SHARE_OF_OTHER_ROWS)

        count = 1 + bisect_left(range(1, min(cap, len(order))), True, key=suffices)
        squares = sum_by_patient(np.square(x), patients).T
        return TermSupport(
            count,
            basis.shape[1],
            basis.shape[1] > len(norms),
            count <= len(order) // (2 if len(norms) == 1 else 4),
            any(np.count_nonzero(own) >= cap and weights_single_out_rows(own, cap) for own in squares),
        )

    def _unpack(self, rows: RowSet) -> BoolArray:
        size = len(self.site.table)
        return np.unpackbits(np.frombuffer(rows.to_bytes((size + 7) // 8), np.uint8), count=size).view(bool)


def pack_rows(rows: BoolArray) -> RowSet:
    """Return the set of the selected rows of a site's table."""
    return int.from_bytes(np.packbits(rows).tobytes())
