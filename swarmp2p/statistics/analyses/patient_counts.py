"""The numbers of patients behind a model's terms. They decide what a report shows."""

import math
from collections.abc import Sequence

import numpy as np
import pandas as pd

from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.disclosure.sums import declare_counts
from swarmp2p.statistics.analyses.analysis import NamedSums
from swarmp2p.statistics.analyses.design import GROUP_SIZE_FORMAT, Design
from swarmp2p.statistics.analyses.factors import Categorical, Effect, name_effect
from swarmp2p.statistics.analyses.regression_result import GroupSize, Term
from swarmp2p.statistics.analyses.row_selection import SelectedRows
from swarmp2p.statistics.survival.fixed_point_sums import FloatArray
from swarmp2p.statistics.survival.learner import NamedArrays, TensorShapesAndFormats


class PatientCounts:
    """The patients overall, in each category of a predictor, and in each combination of categories of an interaction.

    The first axis of each table counts all patients, those with an event, and those with a row without an event. A
    family has only the counts on which its estimates rest. Version 1 has no such sums, so its rows count as patients.
    """

    def __init__(self, design: Design, family: str, version: int) -> None:
        self._design, self._is_sent = design, version > 1
        self.kinds = {"linear": 1, "logistic": 3}.get(family, 2)
        effects = [(), *(effect for effect in design.formula.effects if _categorical(effect) == effect)]
        self._tables = {f"patients.{index}": _categorical(effect) for index, effect in enumerate(effects)}

    def sum_layout(self) -> TensorShapesAndFormats:
        """Return the layout of `local_sums`. The array `patients.0` has the overall counts."""
        tables = self._tables.items() if self._is_sent else ()
        return {name: ((self.kinds, *_shape(factors)), GROUP_SIZE_FORMAT) for name, factors in tables}

    def local_sums(self, table: pd.DataFrame, rows: SelectedRows, events: FloatArray) -> NamedSums:
        """Return one site's counts, given the `events` of each of its selected rows."""
        subsets = [np.ones(len(events), bool), events > 0, events == 0][: self.kinds]
        return {
            name: declare_counts([_count_patients(table, rows, self._tables[name], subset) for subset in subsets])
            for name in self.sum_layout()
        }

    def from_sizes(self, sizes: Sequence[GroupSize]) -> FloatArray:
        """Return the counts of groups in which each row is a patient."""
        rows, events = np.array([(size.rows, size.events or 0) for size in sizes], np.float64).T
        return np.array([rows, np.minimum(rows, events), rows - events][: self.kinds])

    def overall(self, totals: NamedArrays, size: GroupSize) -> list[int]:
        """Return the counts over all analyzed rows."""
        return [*map(round, (totals["patients.0"] if self._is_sent else self.from_sizes([size])[:, 0]).tolist())]

    def require_occupied_interactions(self, totals: NamedArrays) -> None:
        """Raise `ConfigError` if an interaction has an empty cell, which would change what other coefficients mean."""
        for effect in (effect for effect in self._design.formula.effects if len(effect) > 1):
            if not totals[self._find_table(effect)][0].all():
                raise ConfigError(
                    f"The interaction {name_effect(effect)!r} has a category or combination without any complete row.",
                    "Remove or combine categories in data.toml, or remove the interaction.",
                )

    def find_support(self, totals: NamedArrays, size: GroupSize, terms: Sequence[Term]) -> list[int]:
        """Return the smallest count among the cells that each coefficient compares, beginning with the intercept.

        Beside an interaction, a main effect compares cells at the reference categories of the other factors.
        """
        sizes, overall = self._design.category_sizes(totals), min(self.overall(totals, size))
        references = {term.column: term.reference for term in terms if term.reference is not None}
        support = []
        for own, term in zip([(), *self._design.effect_by_term], [Term(), *terms], strict=True):
            compared, counts = {part.column: part.category for part in term.parts or [term]}, [overall]
            for effect in self._design.formula.effects:
                if _categorical(effect) and all(factor in effect for factor in own):
                    factors = self._tables[name := self._find_table(effect)]
                    table = totals[name] if self._is_sent else self.from_sizes([*sizes[factors[0].name].values()])
                    positions = [
                        [
                            index
                            for index, category in enumerate(factor.categories)
                            if category in (references[factor.name], compared.get(factor.name))
                        ]
                        for factor in factors
                    ]
                    counts.append(round(table.min(axis=0)[np.ix_(*positions)].min()))
            support.append(min(counts))
        return support

    def _find_table(self, effect: Effect) -> str:
        wanted = {*_categorical(effect)}
        return next(name for name, factors in self._tables.items() if {*factors} == wanted)


def _categorical(effect: Effect) -> tuple[Categorical, ...]:
    return tuple(factor for factor in effect if isinstance(factor, Categorical))


def _shape(factors: Sequence[Categorical]) -> tuple[int, ...]:
    return tuple(len(factor.categories) for factor in factors)


def _count_patients(
    table: pd.DataFrame, rows: SelectedRows, factors: Sequence[Categorical], subset: np.ndarray
) -> FloatArray:
    """Count the distinct patients of a `subset` of the selected rows, in each combination of categories."""
    cells, size = np.zeros(len(subset), np.intp), math.prod(_shape(factors))
    for factor in factors:
        cells = cells * len(factor.categories) + factor.codes(table, rows.mask)
    distinct = cells[subset] if rows.patients is None else pd.unique((rows.patients * size + cells)[subset]) % size
    return np.bincount(distinct, minlength=size).reshape(_shape(factors)).astype(np.float64)
