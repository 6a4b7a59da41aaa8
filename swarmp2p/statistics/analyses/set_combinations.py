"""The disclosure gate's searches for a few patients whom several sums reveal together.

Each sum that a site sends has the form `x @ y`. Here `y` is a column, such as the outcome, and `x` is either a group's
indicator or a numeric term, such as a dose. All `x` for one `y` form the design. A recipient can add and scale the sums,
and so learns `c @ y` for every linear combination `c` of the design. If such a `c` is zero outside a small set of
patients, the design isolates that set, however many patients each single sum covers.

For example, a trial fits `outcome ~ treated + dose`, and one treated patient got half the dose:

    patients   treated   dose   treated - dose / 100
          50         0      0                      0
          49         1    100                      0
           1         1     50                    0.5

Both `treated @ outcome` and `dose @ outcome` cover 50 patients. Yet the first, less a hundredth of the second, is half
of that one patient's outcome.

This module assembles the designs from one site's rows, and `ml/disclosure/leverage.py` searches them. The gate refuses
an analysis if `find_exposed_patients` finds a set. The sets of the two other searches need the site's consent.
"""

from collections.abc import Container, Iterable, Iterator, Sequence
from itertools import product
from typing import NamedTuple, TypeAlias

from swarmp2p.statistics.analyses.analysis import Grouping, Release
from swarmp2p.statistics.analyses.design import MIN_ROWS_PER_PARAMETER
from swarmp2p.statistics.analyses.patient_counter import DesignPart, PatientCounter, RowSet

MAX_SEARCHED_SETS = 1500
MAX_SEARCHED_CELLS = 10**8
"""The largest product of the numbers of sets and rows that is searched, which bounds the memory."""
MAX_EXPLAINED_PARTS = 400
"""The size of a design above which all its columns are named, because finding the decisive ones would take too long."""

WholeDesign: TypeAlias = dict[DesignPart, frozenset[str]]
"""The groups and terms of all analyses that sum one column, each with the columns that define it."""
Sets: TypeAlias = dict[RowSet, frozenset[str]]
Terms: TypeAlias = Container[tuple[Release, str]]


class Isolation(NamedTuple):
    """A small set, and the design that isolates it."""

    rows: RowSet
    design: WholeDesign

    def name_columns(self, counter: PatientCounter) -> list[str]:
        """Return columns that suffice to isolate the set, none of which can be left out."""
        design = self.design
        for name in sorted(_list_columns(design)) if len(design) <= MAX_EXPLAINED_PARTS else ():
            fewer = {part: columns for part, columns in design.items() if name not in columns}
            design = fewer if counter.isolates(fewer, self.rows) else design
        return sorted(_list_columns(design))


def find_exposed_patients(counter: PatientCounter, releases: Sequence[Release], small_terms: Terms) -> list[Isolation]:
    """Return the small sets that a design isolates although no group, and no difference of two groups, is small.

    The search finds single patients, as in the module's example, and patients who agree in every two-valued column.
    It omits the `small_terms`, and each grouping with a small group or difference, because the sites count the
    patients of those together.
    """
    design: WholeDesign = {}
    kept: set[RowSet] = set()

    def keep(release: Release, grouping: Grouping) -> bool:
        groups = counter.groups(release, grouping)
        if any(counter.is_small(group ^ other) for group, other in product(groups, {0, *kept})):
            return False
        kept.update(groups)
        design.update(_list_groups(counter, release, [grouping]).items())
        return True

    for release in releases:
        if not keep(release, ()):
            continue
        counted = [{split.column for split in each} for each in release.groupings if not keep(release, each)]
        names = release.terms.keys()
        if len(counter.site.table) < MIN_ROWS_PER_PARAMETER * len(names):  # With fewer rows, chance isolates patients.
            names = counter.indicator_groups(release).keys()
        # An interaction's term includes the indicators of its categories.
        large = [name for name in names if not any(columns <= release.terms[name].columns for columns in counted)]
        _add_terms(design, release, large, small_terms)
    minimum = counter.site.min_count
    # The wider search is cached, and `find_isolated_patients` usually needs it for the same design.
    found = counter.find_isolated(design, minimum) and counter.find_isolated(design, minimum, only_alike=True)
    return [Isolation(rows, design) for rows in found]


def find_isolated_patients(counter: PatientCounter, releases: Sequence[Release], small_terms: Terms) -> list[Isolation]:
    """Return the small sets that the whole design isolates, apart from the `small_terms`."""
    design: WholeDesign = {}
    for release in releases:
        design.update(_list_groups(counter, release, [(), *release.groupings]).items())
        _add_terms(design, release, release.terms, small_terms)
    return [Isolation(rows, design) for rows in counter.find_isolated(design, counter.site.min_count)]


def find_uncounted_sets(counter: PatientCounter, releases: Sequence[Release], minimum: int) -> list[Isolation] | None:
    """Return the small sets that arise from groups, overlaps and two-valued numbers, but are none of them.

    `minimum` applies to overlaps and combinations. The result is None if there are too many sets to search.
    """
    declared: Sets = {}
    products: Sets = {}
    groups: Sets = {}
    indicators: Sets = {}
    for release in releases:
        own = {
            rows: release.terms[name].columns
            for name, sets in counter.indicator_groups(release).items()
            for rows in sets
        }
        own_groups = own | _list_groups(counter, release, [(), *release.groupings])
        indicators |= own
        groups |= own_groups
        declared |= _list_groups(counter, release, release.overlaps)
        if release.has_products:
            products |= {first & second: columns for first, second, columns in _pair_sets(own, own_groups)}
    declared |= groups
    design: WholeDesign = dict((products | declared).items())
    if len(design) > min(MAX_SEARCHED_SETS, MAX_SEARCHED_CELLS / len(counter.site.table)):
        return None
    found = [Isolation(rows, design) for rows in counter.find_isolated(design, minimum, only_alike=True)]
    found += (Isolation(rows, {rows: columns}) for rows, columns in products.items() if counter.is_small(rows, minimum))
    found += (
        Isolation(first ^ second, {first ^ second: columns})
        for first, second, columns in _pair_sets(indicators, groups)
        if counter.is_small(first ^ second)
    )
    return [each for each in found if each.rows not in declared]


def _list_groups(counter: PatientCounter, release: Release, groupings: Sequence[Grouping]) -> Sets:
    """Return the groups. A set that several groupings have gets the columns of the first."""
    return {
        rows: frozenset(split.column for split in grouping)
        for grouping in reversed(groupings)
        for rows in counter.groups(release, grouping)
    }


def _add_terms(design: WholeDesign, release: Release, names: Iterable[str], small_terms: Terms) -> None:
    design |= {(release, name): release.terms[name].columns for name in names if (release, name) not in small_terms}


def _pair_sets(firsts: Sets, seconds: Sets) -> Iterator[tuple[RowSet, RowSet, frozenset[str]]]:
    return ((first, second, firsts[first] | seconds[second]) for first, second in product(firsts, seconds))


def _list_columns(design: WholeDesign) -> set[str]:
    return {name for columns in design.values() for name in columns}
