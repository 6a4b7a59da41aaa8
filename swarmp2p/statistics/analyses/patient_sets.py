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
from swarmp2p.statistics.analyses.outcome import BoolArray, category_codes, category_names
from swarmp2p.statistics.survival.fixed_point_sums import FloatArray


def count_groups(*groupings: Grouping) -> int:
    """Return the number of groups, including empty ones."""
    return sum(math.prod(len(split.labels) for split in grouping) for grouping in groupings)


def is_recoded(column: ColumnDefinition) -> bool:
    """Return whether `codes` maps several values of a column to one category."""
    return len(column.codes) > len({value for _, value in column.codes})


def split_by(column: ColumnDefinition, *, with_missing: bool = False) -> Split:
    """Return the split by a categorical column."""
    labels = (*category_names(column), *["missing"] * with_missing)
    return Split(column.name, labels, lambda site, rows: category_codes(site.table, column)[rows], is_recoded(column))


def split_by_event(column: ColumnDefinition, read: Reader) -> Split:
    """Return the split by an event, for which `read` gives 1."""
    return Split(column.name, ("no event", "event"), read, is_recoded(column) or len(column.categories) > 2)


def list_groupings(design: Design, *, only_interactions: bool = False) -> list[Grouping]:
    """Return the categories and cells of a model's effects, or of those that are part of an interaction."""
    interacting = {factor for effect in design.formula.effects if effect[1:] for factor in effect}
    return [
        tuple(split_by(factor.column) for factor in effect)
        for effect in design.formula.effects
        if _is_categorical(effect) and (effect[0] in interacting or not only_interactions)
    ]


def list_overlaps(design: Design, event: Sequence[Grouping], *, has_weights: bool) -> Iterator[Grouping]:
    """Yield the intersections of two effects in which a model sums more than a count.

    That is the other factor of an interaction, or a weight that depends on all of a row's predictors.
    """
    groupings = list_groupings(design)
    interacting = list_groupings(design, only_interactions=True)
    seen = {*map(frozenset, groupings)}
    for first, second in combinations([*groupings, *event], 2):
        both = tuple(dict.fromkeys(first + second))
        is_summed = first in interacting or second in interacting or (has_weights and second not in event)
        if is_summed and frozenset(both) not in seen:
            seen.add(frozenset(both))
            yield both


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
