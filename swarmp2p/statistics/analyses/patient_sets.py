"""The groups, overlaps and terms that an analysis declares in a `Release`."""

import math
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import combinations

import numpy as np

from swarmp2p.ml.tabular.data_dictionary import ColumnDefinition
from swarmp2p.statistics.analyses.analysis import Grouping, Reader, SiteData, Split
from swarmp2p.statistics.analyses.design import Design
from swarmp2p.statistics.analyses.factors import Categorical, Effect, name_effect
from swarmp2p.statistics.analyses.outcome import BoolArray, category_codes, category_names, read_values
from swarmp2p.statistics.survival.fixed_point_sums import FloatArray


def count_groups(*groupings: Grouping) -> int:
    """Return the number of groups, including empty ones."""
    return sum(math.prod(len(split.labels) for split in grouping) for grouping in groupings)


def split_by(column: ColumnDefinition, *, with_missing: bool = False) -> Split:
    """Return the split by a categorical column."""
    labels = (*category_names(column), *["missing"] * with_missing)
    return Split(column.name, labels, lambda site, rows: category_codes(site.table, column)[rows])


def split_by_event(column: ColumnDefinition, read: Reader) -> Split:
    """Return the split by an event, for which `read` gives 1."""
    return Split(column.name, ("no event", "event"), read)


def list_categories(column: ColumnDefinition, site: SiteData, rows: BoolArray) -> list[BoolArray]:
    """Return those of `rows` that are in each of a column's categories, if it has any, and those that lack a value."""
    values = read_values(site.table, column)
    return [*(rows & (values == code) for code in range(len(category_names(column)))), rows & np.isnan(values)]


def list_groupings(design: Design, *, only_interactions: bool = False) -> list[Grouping]:
    """Return the categories and cells of a model's effects, or of those that are part of an interaction."""
    interacting = {factor for effect in design.formula.effects if effect[1:] for factor in effect}
    return [
        tuple(split_by(factor.column) for factor in effect)
        for effect in design.formula.effects
        if _is_categorical(effect) and (effect[0] in interacting or not only_interactions)
    ]


def list_overlaps(design: Design, event: Sequence[Grouping], *, has_weights: bool) -> Iterator[Grouping]:
    """Yield the intersections of two effects from which a model's sums could reveal a further value.

    That value is the numeric factor of an interaction, or a weight that depends on all of a row's predictors. Without
    either, a table of three or more columns still shows the last category of a patient whom the others identify.
    """
    groupings = list_groupings(design)
    with_numbers = [
        {factor.column.name for factor in effect} for effect in design.formula.effects if not _is_categorical(effect)
    ]
    weighted = [own for own in groupings if any({split.column for split in own} <= names for names in with_numbers)]
    seen = {*map(frozenset, groupings)}
    for first, second in combinations([*groupings, *event], 2):
        both = tuple(dict.fromkeys(first + second))
        is_summed = first in weighted or second in weighted or (has_weights and second not in event)
        for overlap in [both] if is_summed else combinations(both, len(both) - 1):
            if overlap[1:] and frozenset(overlap) not in seen and frozenset(both) not in map(frozenset, groupings):
                seen.add(frozenset(overlap))
                yield overlap


def list_terms(design: Design, matrix: Callable[[SiteData], FloatArray]) -> dict[str, Reader]:
    """Return each effect with a numeric factor, as the columns of the design `matrix` that use only its predictors."""

    def read(effect: Effect, site: SiteData, rows: BoolArray) -> FloatArray:
        names = {factor.column.name for factor in effect}
        related = [all(factor.column.name in names for factor in other) for other in design.effect_by_term]
        first, *others = np.flatnonzero(related)
        return matrix(site)[:, related] if others else matrix(site)[:, first, None]

    effects = (effect for effect in design.formula.effects if not _is_categorical(effect))
    return {name_effect(effect): partial(read, effect) for effect in effects}


def _is_categorical(effect: Effect) -> bool:
    return all(isinstance(factor, Categorical) for factor in effect)
