"""The groups, overlaps and terms that an analysis declares in a `Release`."""

import math
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import combinations, filterfalse

import numpy as np

from swarmp2p.ml.tabular.data_dictionary import ColumnDefinition
from swarmp2p.statistics.analyses.analysis import Grouping, NumericTerm, Reader, Release, SiteData, Split
from swarmp2p.statistics.analyses.design import Design
from swarmp2p.statistics.analyses.factors import Categorical, Effect, name_effect
from swarmp2p.statistics.analyses.outcome import BoolArray, category_codes, category_names, read_values
from swarmp2p.statistics.survival.fixed_point_sums import FloatArray

EVENT_LABELS = ("no event", "event")


def count_groups(*groupings: Grouping) -> int:
    """Return the number of groups, including empty ones."""
    return sum(math.prod(len(split.labels) for split in grouping) for grouping in groupings)


def split_by(column: ColumnDefinition, *, with_missing: bool = False) -> Split:
    """Return the split by a categorical column."""
    labels = (*category_names(column), *["missing"] * with_missing)
    return Split(column.name, labels, lambda site, rows: category_codes(site.table, column)[rows])


def split_by_event(column: ColumnDefinition, read: Reader) -> Split:
    """Return the split by an event, for which `read` gives 1."""
    return Split(column.name, EVENT_LABELS, read)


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


def list_terms(
    design: Design, matrix: Callable[[SiteData], FloatArray], *, has_weights: bool = False
) -> dict[str, NumericTerm]:
    """Return each effect with a numeric factor, as the columns of the design `matrix` that use only its predictors."""

    def read(positions: list[int], site: SiteData) -> FloatArray:
        return matrix(site)[:, positions] if positions[1:] else matrix(site)[:, positions[0], None]

    terms = {}
    for effect in filterfalse(_is_categorical, design.formula.effects):
        names = frozenset(factor.column.name for factor in effect)
        related = {
            position: name_effect(other)
            for position, other in enumerate(design.effect_by_term)
            if all(factor.column.name in names for factor in other)
        }
        labels = tuple(f"{name} {design.terms[position]}" for position, name in related.items())
        terms[name_effect(effect)] = NumericTerm(
            names, labels, partial(read, [*related]), has_weights and not labels[1:]
        )
    return terms


def list_related_terms(releases: Sequence[Release], release: Release, name: str) -> list[tuple[Release, NumericTerm]]:
    """Return a term, and the terms of earlier releases that sum further functions of its columns."""
    related = [(release, own := release.terms[name])]
    labels = {*own.labels}
    for other in releases[: releases.index(release)]:
        for term in other.terms.values():
            is_new = not labels >= {*term.labels} or (term.is_squared and term.labels != own.labels * own.is_squared)
            if is_new and (term.columns <= own.columns or term.columns > own.columns):
                related.append((other, term))
                labels.update(term.labels)
    return related


def _is_categorical(effect: Effect) -> bool:
    return all(isinstance(factor, Categorical) for factor in effect)
