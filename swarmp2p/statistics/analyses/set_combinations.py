"""The gate's searches for a few patients whom several sums isolate together. They use only one site's rows."""

from collections.abc import Sequence
from itertools import product

from swarmp2p.statistics.analyses.analysis import Release
from swarmp2p.statistics.analyses.patient_counter import PatientCounter, RowSet

MAX_SEARCHED_SETS = 1500
MAX_SEARCHED_CELLS = 10**8
"""The largest product of the numbers of sets and rows that is searched, which bounds the memory."""


def large_groups_isolate_patients(counter: PatientCounter, releases: Sequence[Release]) -> bool:
    """Return whether groups that are large, and far from each other, combine to a small set.

    Any other grouping is left out whole, because the sites count its small sets together.
    """
    kept: set[RowSet] = set()
    kept_by_term: dict[str, set[RowSet]] = {}

    def keep(groups: list[RowSet], compared: set[RowSet]) -> bool:
        if any(counter.is_small(group ^ other) for group, other in product(groups, {0, *compared})):
            return False
        compared.update(groups)
        return True

    for release in releases:
        if keep(counter.groups(release, ()), kept):
            for grouping in release.groupings:
                keep(counter.groups(release, grouping), kept)
            for term, groups in counter.indicator_groups(release).items():
                keep(groups, kept_by_term.setdefault(term, set()))
    return any(map(counter.is_small, counter.find_isolated(frozenset(kept.union(*kept_by_term.values())))))


def find_uncounted_sets(counter: PatientCounter, releases: Sequence[Release], minimum: int) -> set[RowSet] | None:
    """Return the small sets that arise from groups, overlaps and two-valued numbers, but are none of them.

    `minimum` applies to overlaps and combinations. The result is None if there are too many sets to search.
    """
    declared: set[RowSet] = set()
    groups: set[RowSet] = set()
    indicators: set[RowSet] = set()
    products: set[RowSet] = set()
    for release in releases:
        own = {rows for pair in counter.indicator_groups(release).values() for rows in pair}
        indicators |= own
        groups |= (own_groups := own.union(counter.all_groups(release)))
        declared |= own_groups.union(*(counter.groups(release, grouping) for grouping in release.overlaps))
        products |= {first & second for first, second in product(own, own_groups) if release.has_products}
    sets = frozenset(declared | products)
    if len(sets) > min(MAX_SEARCHED_SETS, MAX_SEARCHED_CELLS / len(counter.site.table)):
        return None
    found = {rows for rows in (*products, *counter.find_isolated(sets)) if counter.is_small(rows, minimum)}
    differences = (first ^ second for first, second in product(indicators, groups))
    return found.union(filter(counter.is_small, differences)) - declared
