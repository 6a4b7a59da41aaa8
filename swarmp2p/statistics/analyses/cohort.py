"""The cohort table ("Table 1"), computed from sums in five rounds.

Three rounds find the quantiles. The fourth gives the moments and the histograms. In the fifth, the sites that agree to be
described add their own figures, and say whether these suggest another unit or coding.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from swarmp2p.core.errors import ConfigError, SwarmError
from swarmp2p.ml.disclosure.sums import PatientGroup, declare_counts, declare_shared
from swarmp2p.ml.tabular.data_dictionary import ColumnDefinition
from swarmp2p.statistics.analyses import cohort_quantiles as quantiles
from swarmp2p.statistics.analyses.analysis import Analysis, AnalysisPlan, NamedSums, Release, SiteData, Split
from swarmp2p.statistics.analyses.cohort_coding import (
    PooledColumn,
    Sign,
    compare_counts,
    compare_numbers,
    describe_sign,
)
from swarmp2p.statistics.analyses.cohort_result import (
    CodingWarning,
    CohortColumn,
    CohortResult,
    ColumnSummary,
    GroupSummary,
)
from swarmp2p.statistics.analyses.design import find_categorical_column
from swarmp2p.statistics.analyses.outcome import (
    BoolArray,
    category_codes,
    category_names,
    find_column,
    outcome_column,
    positive_categories,
    read_values,
)
from swarmp2p.statistics.analyses.patient_sets import list_categories
from swarmp2p.statistics.analyses.recoded_columns import may_select_patients, selects_patients
from swarmp2p.statistics.analyses.row_selection import RowSelector
from swarmp2p.statistics.survival.fixed_point_sums import (
    COUNT_FIXED_POINT_FORMAT,
    WIDE_RANGE_FIXED_POINT_FORMAT,
    FixedPointFormat,
    FloatArray,
)
from swarmp2p.statistics.survival.learner import AnalysisProgress, NamedArrays, TensorShapesAndFormats
from swarmp2p.statistics.survival.state_record import ForgedStateError

MAX_OUTCOME_GROUPS = 10
"""The number of categories above which the table is not split by outcome."""
MAX_CHOSEN_GROUPS = 20
MAX_FEW_VALUES = 5
MIN_SITES_IN_REMAINDER = 3
"""The fewest sites that may decline to be described while others are. The total minus the described sites would reveal a
single declining site to everybody, and would reveal two declining sites to each other."""
MIN_VALUES_FOR_QUARTILES = 5
"""The fewest values for which no quartile is the first or the last in order."""
_MOMENTS_STEP, _LAST_STEP = quantiles.ZOOM_ROUNDS, quantiles.ZOOM_ROUNDS + 1
_DECLINES, _AGREES = 1, 2
"""A site's entry of `site_rows` in the round before the last. A stored model may have 0 there."""
_GROUPS = "groups"
_VALUE_HASH_BITS = 6
_ZOOM_FORMAT = FixedPointFormat(3, 0)


class CohortAnalysis(Analysis[CohortResult]):
    """Counts, missing values, means, standard deviations, quartiles and histograms, overall, by outcome and by site.

    Args:
        plan: The plan.
        others: The plan's other analyses. If all of them exclude the rows without a group, the table may do so too.

    Raises:
        ConfigError: If the settings name an unknown column or one with free text.
    """

    def __init__(self, plan: AnalysisPlan, others: Sequence[Analysis[Any]] = ()) -> None:
        super().__init__(plan)
        chosen = plan.settings.cohort.columns if plan.settings.cohort else None
        if chosen is None:
            definitions = [column for column in plan.dictionary.fields if column.is_numeric or column.allowed_values]
        else:
            definitions = [find_column(plan, name, "cohort.columns") for name in dict.fromkeys(chosen)]
        for column in definitions:
            if not (column.is_numeric or column.allowed_values):
                raise ConfigError(
                    f"The cohort table cannot describe the column {column.name!r}, because it holds free text.",
                    "List its `categories` in data.toml, or remove it from `cohort.columns` in analysis.toml.",
                )
        self._outcome, self._positive = _find_grouping(plan)
        by = self._outcome if plan.has_gate_rounds and plan.sites > 1 else None
        main_releases = (each for other in others for each in other.releases() if not each.name)
        is_required = by and all(by.name in each.columns for each in main_releases)
        self._selector = RowSelector(plan, "cohort", grouping=by if is_required else None)
        if self._outcome:
            definitions = [self._outcome, *(column for column in definitions if column != self._outcome)]
        if not definitions:
            raise ConfigError(
                "The cohort table has no column to describe.",
                "List numeric or categorical columns in data.toml and in `cohort.columns` in analysis.toml.",
            )
        self._definitions = definitions
        self._numeric = [column.name for column in definitions if column.is_numeric]
        # Group 0 has all rows. The outcome's groups follow, and then the rows without an outcome.
        self._groups = len(self._categories(self._outcome)) + 2 if self._outcome else 1
        # Each column has one cell for each category or bin, and a last one for missing values.
        sizes = [(len(self._categories(column)) or quantiles.MAX_HISTOGRAM_BINS) + 1 for column in definitions]
        ends = np.cumsum(sizes).tolist()
        self._cells = {
            column.name: slice(end - size, end) for column, size, end in zip(definitions, sizes, ends, strict=True)
        }
        self._cell_count: int = ends[-1]

    def sum_layout(self) -> TensorShapesAndFormats:
        # An array is never empty, even without a numeric column.
        sites, numeric, count = self.plan.sites, max(len(self._numeric), 1), COUNT_FIXED_POINT_FORMAT
        return {
            "agreeing": ((1,), count),
            "counts": ((self._groups, self._cell_count), count),
            "zoom": ((numeric, self._groups, len(quantiles.PROBABILITIES), quantiles.ZOOM_BINS), _ZOOM_FORMAT),
            "value_hashes": ((numeric, 2**_VALUE_HASH_BITS), count),
            "fractions": ((numeric,), count),
            "moments": ((numeric, self._groups, 2), WIDE_RANGE_FIXED_POINT_FORMAT),
            "site_rows": ((sites,), count),
            # A count is sent as one more than its value, so that zero stands for a withheld count.
            "site_counts": ((sites, self._cell_count), count),
            "site_numbers": ((sites, numeric, 6), WIDE_RANGE_FIXED_POINT_FORMAT),
            "site_signs": ((sites, len(self._definitions), 2), count),
            **self._selector.sum_layout(),
        }

    def state_shapes(self) -> Mapping[str, tuple[int, ...]]:
        numeric = max(len(self._numeric), 1)
        return {
            "step": (1,),
            "agreeing": (1,),
            "keys": (numeric, self._groups, len(quantiles.PROBABILITIES)),
            "kinds": (numeric, 2),
            "counts": (self._cell_count,),
            "mean_and_sd": (numeric, 2),
        }

    def releases(self) -> list[Release]:
        """Declare each column overall and by group, so that a sparse column or a small group costs only its own part."""

        def select(column: ColumnDefinition | None, site: SiteData) -> BoolArray:
            rows = self._selector.select(site).mask
            return rows & ~np.isnan(read_values(site.table, column)) if column else rows

        def list_bins(column: ColumnDefinition, site: SiteData) -> Iterator[BoolArray]:
            for rows in (np.ones(len(site.table), bool), select(None, site)) * selects_patients(site.table, column):
                yield from list_categories(column, site, rows)

        everyone = Release("", frozenset(), partial(select, None))
        releases = [replace(everyone, counts=self._selector.declare_counts())]
        if by := self._outcome:
            labels = (*self._categories(by), "missing")
            groupings = [(Split(by.name, labels, lambda site, rows: self._category_codes(site, by)[rows]),)]
            releases.append(replace(everyone, name=_GROUPS, groupings=groupings))
        for column in self._definitions:
            release = Release(repr(column.name), frozenset([column.name]), partial(select, column), requires="")
            name = f"a category or the missing values of {column.name!r}, as data.toml defines them"
            bins = {name: partial(list_bins, column)} if may_select_patients(column) else {}
            overall = bins if self._selector.columns else {}  # Otherwise, these counts involve no second column.
            releases.append(replace(release, counts=overall, is_by_site=lambda site: site.shares_by_site))
            if by and column != by:
                by_group = _name_by_group(column)
                releases.append(replace(release, name=by_group, groupings=groupings, counts=bins, requires=_GROUPS))
        return releases

    def _count_sent_groups(self, column: ColumnDefinition) -> int:
        """Return for how many groups a column is described: none, only that of all rows, or all."""
        if repr(column.name) in self.withheld:
            return 0
        return 1 if self.withheld.keys() & {_GROUPS, _name_by_group(column)} else self._groups

    def check_site(self, site: SiteData) -> None:
        self._selector.select(site)
        for column in self._definitions:
            if column.name not in site.table:
                raise ConfigError(
                    f"This site's table has no column {column.name!r}.", "Read the table with the study's data.toml."
                )
            if column.is_numeric and (np.abs(_numbers(site, column)) >= quantiles.MAX_MAGNITUDE).any():
                raise ConfigError(
                    f"The column {column.name!r} has a value of {quantiles.MAX_MAGNITUDE:g} or more in magnitude.",
                    "Correct the value, or choose a larger unit in data.toml.",
                )

    def local_sums(self, site: SiteData, state: NamedArrays) -> NamedSums:
        step, keys = round(state["step"][0]), np.rint(state["keys"])
        layout = self.sum_layout()
        sums = {name: declare_shared(np.zeros(layout[name][0])) for name in ("moments", "site_numbers", "site_signs")}
        counts = {name: np.zeros(shape) for name, (shape, _) in layout.items() if name not in sums}
        selected = self._selector.select(site)
        site = replace(site, table=site.table[selected.mask])
        counts["agreeing"][0] = site.shares_by_site
        masks = self._group_masks(site)
        for column in self._columns(state):
            groups = masks[: self._count_sent_groups(column.definition)]
            cells = self._cells[column.definition.name]
            codes = self._cell_codes(site, column)
            counts["counts"][: len(groups), cells] = [
                np.bincount(codes[rows], minlength=cells.stop - cells.start) for rows in groups
            ]
            if not column.definition.is_numeric:
                continue
            index, values = self._numeric.index(column.definition.name), _numbers(site, column.definition)
            observed = ~np.isnan(values)
            if not step:
                counts["value_hashes"][index] = _count_value_hashes(values[observed])
                counts["fractions"][index] = (values[observed] % 1 != 0).sum()
            for group, rows in enumerate(groups):
                own = values[rows & observed]
                if step < _MOMENTS_STEP:
                    zoom = quantiles.count_in_zoom_bins(quantiles.to_keys(own), keys[index, group], step)
                    counts["zoom"][index, group] = zoom
                else:
                    # Deviations from the median keep the variance accurate for values that are far from zero.
                    deviations = own - quantiles.from_key(keys[index, group, quantiles.MEDIAN])
                    terms = np.array([deviations, np.square(deviations)]).T
                    sums["moments"][index, group] = selected.group.where(rows & observed).sum(terms)
        if step == _MOMENTS_STEP:
            counts["site_rows"][site.index] = _AGREES if site.shares_by_site else _DECLINES
        declining = self.plan.sites - round(state["agreeing"][0])
        # Colluders can pose as declining sites, and at least two honest ones must remain.
        is_remainder_hidden = not declining or declining >= max(MIN_SITES_IN_REMAINDER, site.colluders + 2)
        if step == _LAST_STEP and site.shares_by_site and is_remainder_hidden:
            self._add_signs(site, selected.group, state, sums)  # A sign's ratio reveals the site's mean.
            self._add_own_figures(site, selected.group, state, counts, sums)
        return {name: declare_counts(values) for name, values in counts.items()} | sums | selected.sums

    def check_totals(self, site: SiteData, state: NamedArrays, totals: NamedArrays) -> None:
        """Refuse a miscount of the agreeing sites.

        Under secure aggregation, any site can alter another's entry, so each site checks its own. Its refusal protects
        it, because the round with the agreeing sites' figures cannot be unmasked without it.
        """
        if round(state["step"][0]) != _MOMENTS_STEP:
            return
        choices = totals["site_rows"]
        is_count_possible = (choices == _AGREES).sum() <= totals["agreeing"][0] <= (choices != _DECLINES).sum()
        if not is_count_possible or choices[site.index] != (_AGREES if site.shares_by_site else _DECLINES):
            raise ForgedStateError(
                "The totals misstate which sites have set `share_site_statistics`, so this site sends no more sums.",
                "If you have just changed that setting, repeat the analysis in a new swarm or study. Otherwise, another "
                "site has sent false sums. Tell your partners.",
            )

    def advance(self, state: NamedArrays, totals: NamedArrays) -> AnalysisProgress[CohortResult]:
        step = round(state["step"][0])
        if not any(map(self._count_sent_groups, self._definitions)):
            return AnalysisProgress(SwarmError(" ".join(self.describe_withheld())))
        if step == _LAST_STEP:
            return AnalysisProgress(self._build_result(state, totals))
        following = {name: np.rint(values) for name, values in state.items()}
        following |= {"step": np.array([step + 1.0]), "agreeing": totals["agreeing"]}
        if not step:
            has_few_values = (totals["value_hashes"] > 0).sum(-1) <= MAX_FEW_VALUES
            has_values = totals["value_hashes"].any(-1)
            following["kinds"] = np.stack([totals["fractions"] == 0, has_few_values & has_values], -1).astype(float)
        if step == _MOMENTS_STEP:
            overall = self._summarize_group(state, totals, 0).columns
            following["counts"] = totals["counts"][0]
            for index, name in enumerate(self._numeric):
                if name in overall:
                    following["mean_and_sd"][index] = overall[name].mean or 0, overall[name].sd or 0
        elif self._numeric:
            observed = np.array([totals["counts"][:, self._cells[name]][:, :-1].sum(-1) for name in self._numeric])
            following["keys"] = quantiles.extend_prefixes(following["keys"], totals["zoom"], observed)
        return AnalysisProgress(SwarmError("The cohort table is not complete.", "Run more rounds."), following)

    def compare_site(self, site: SiteData, result: CohortResult) -> tuple[CodingWarning, ...]:
        """Return the signs that a site uses another unit or coding. The comparison is local and sends nothing.

        Args:
            site: A site that contributed to `result`, whether or not it agreed to be described.
            result: The result of this analysis.
        """
        site, warnings = replace(site, table=site.table[self._selector.select(site).mask]), []
        for column in result.columns:
            summary = result.overall.columns[column.definition.name]
            median = summary.quartiles[1] if summary.quartiles else 0.0
            pooled = PooledColumn(summary.observed or 0, summary.mean or 0, summary.sd or 0, median)
            sign, ratio = self._compare_column(site, column, np.array(summary.counts, np.float64), pooled)
            if sign:
                warnings.append(CodingWarning(site.index, column.definition.name, describe_sign(sign, ratio)))
        return tuple(warnings)

    def _categories(self, column: ColumnDefinition) -> tuple[str, ...]:
        names = category_names(column)
        if column != self._outcome or not self._positive:
            return names
        return tuple(", ".join(name for name in names if (name in self._positive) == event) for event in (False, True))

    def _category_codes(self, site: SiteData, column: ColumnDefinition) -> FloatArray:
        codes = category_codes(site.table, column)
        if column != self._outcome or not self._positive:
            return codes
        events = [index for index, name in enumerate(category_names(column)) if name in self._positive]
        return np.where(np.isnan(codes), np.nan, np.isin(codes, events))

    def _group_masks(self, site: SiteData) -> list[NDArray[np.bool_]]:
        everyone = np.ones(len(site.table), bool)
        if not self._outcome:
            return [everyone]
        codes = self._category_codes(site, self._outcome)
        return [everyone, *(codes == code for code in range(self._groups - 2)), np.isnan(codes)]

    def _columns(self, state: NamedArrays) -> Iterator[CohortColumn]:
        """Yield the described columns. A numeric column has a single bin until its quantiles are known."""
        for column in filter(self._count_sent_groups, self._definitions):
            if not column.is_numeric or round(state["step"][0]) < _MOMENTS_STEP:
                yield CohortColumn(column, self._categories(column))
                continue
            index = self._numeric.index(column.name)
            integers, has_few_values = (bool(round(flag)) for flag in state["kinds"][index])
            low, *_, high = state["keys"][index, 0]
            # The key 0 is below that of every value. It remains if the column has no values.
            edges = round(low) and quantiles.choose_histogram_edges(
                quantiles.from_key(low), quantiles.from_key(high), integers=integers
            )
            yield CohortColumn(column, edges=edges or (), has_few_values=has_few_values, has_integers=integers)

    def _cell_codes(self, site: SiteData, column: CohortColumn) -> NDArray[np.int64]:
        cells = self._cells[column.definition.name]
        if column.definition.is_numeric:
            values = _numbers(site, column.definition)
            codes: FloatArray = np.where(np.isnan(values), np.nan, np.searchsorted(column.edges, values, "right"))
        else:
            codes = self._category_codes(site, column.definition)
        return np.nan_to_num(codes, nan=cells.stop - cells.start - 1).astype(np.int64)

    def _compare_column(
        self, site: SiteData, column: CohortColumn, counts: FloatArray, pooled: PooledColumn
    ) -> tuple[Sign, float]:
        if column.is_counted:
            own = np.bincount(self._cell_codes(site, column), minlength=len(counts))[: len(counts)]
            return compare_counts(own.astype(np.float64), counts), 0.0
        values = _numbers(site, column.definition)
        return compare_numbers(values[~np.isnan(values)], pooled)

    def _add_signs(self, site: SiteData, group: PatientGroup, state: NamedArrays, sums: NamedSums) -> None:
        for column in self._columns(state):
            position = self._definitions.index(column.definition)
            counts = np.rint(state["counts"][self._cells[column.definition.name]][:-1])
            pooled = PooledColumn(counts.sum(), 0, 0, 0)
            if column.definition.is_numeric:
                index = self._numeric.index(column.definition.name)
                mean, sd = state["mean_and_sd"][index]
                pooled = PooledColumn(
                    counts.sum(), mean, sd, quantiles.from_key(state["keys"][index, 0, quantiles.MEDIAN])
                )
            sign, ratio = self._compare_column(site, column, counts, pooled)
            observed = group.where(~np.isnan(read_values(site.table, column.definition)))
            key = quantiles.to_keys(np.array([min(ratio, 1e15)]))[0]
            sums["site_signs"][site.index, position] = observed.summarize([sign, key])

    def _add_own_figures(
        self, site: SiteData, group: PatientGroup, state: NamedArrays, counted: NamedArrays, sums: NamedSums
    ) -> None:
        min_count = max(site.min_count, self.plan.settings.min_count)
        if len(site.table) < min_count:
            return
        counted["site_rows"][site.index] = len(site.table)
        for column in self._columns(state):
            cells = self._cells[column.definition.name]
            counts = counted["counts"][0, cells]
            if column.is_counted:
                counted["site_counts"][site.index, cells] = _encode_large_counts(counts, min_count)
                continue
            sent = _encode_large_counts(np.array([counts[:-1].sum(), counts[-1]]), min_count)
            counted["site_counts"][site.index, [cells.start, cells.stop - 1]] = sent
            values = _numbers(site, column.definition)
            observed = group.where(~np.isnan(values))
            values = values[~np.isnan(values)]
            if len(values) >= max(min_count, MIN_VALUES_FOR_QUARTILES):
                quartiles = np.quantile(values, quantiles.PROBABILITIES[quantiles.QUARTILES], method="inverted_cdf")
                figures = [1, values.mean(), values.std(ddof=1), *quantiles.to_keys(quartiles)]
                index = self._numeric.index(column.definition.name)
                sums["site_numbers"][site.index, index] = observed.summarize(figures)

    def _summarize_group(self, state: NamedArrays, totals: NamedArrays, group: int) -> GroupSummary:
        summaries = {}
        rows = 0
        for column in self._columns(state):
            name = column.definition.name
            if group >= self._count_sent_groups(column.definition):
                summaries[name] = ColumnSummary((None,) * _bins(column), None, None)
                continue
            *counts, missing = map(round, totals["counts"][group, self._cells[name]].tolist())
            observed, mean, sd, quartiles = sum(counts), None, None, None
            if column.definition.is_numeric and observed:
                index = self._numeric.index(name)
                quartiles = tuple(map(quantiles.from_key, state["keys"][index, group, quantiles.QUARTILES]))
                total, squares = totals["moments"][index, group].tolist()
                mean = quartiles[1] + total / observed
                sd = math.sqrt(max(squares - total**2 / observed, 0) / (observed - 1)) if observed > 1 else None
            summaries[name] = ColumnSummary(tuple(counts[: _bins(column)]), observed, missing, mean, sd, quartiles)
            rows = observed + missing
        return GroupSummary(rows, summaries)

    def _summarize_site(self, state: NamedArrays, totals: NamedArrays, site: int) -> GroupSummary:
        rows, summaries = round(totals["site_rows"][site]), {}
        for column in self._columns(state):
            name = column.definition.name
            sent = totals["site_counts"][site, self._cells[name]].tolist()
            *counts, missing = (round(count) - 1 if count else None for count in sent)
            observed = None if missing is None else rows - missing
            summaries[name] = ColumnSummary(
                tuple(counts[: _bins(column)]) if column.is_counted else (), observed, missing
            )
            if not column.is_counted:
                is_sent, mean, sd, *keys = totals["site_numbers"][site, self._numeric.index(name)].tolist()
                if is_sent:
                    summaries[name] = ColumnSummary(
                        (), observed, missing, mean, sd, tuple(map(quantiles.from_key, keys))
                    )
        return GroupSummary(rows, summaries)

    def _build_result(self, state: NamedArrays, totals: NamedArrays) -> CohortResult:
        overall = self._summarize_group(state, totals, 0)
        groups = self._count_sent_groups(self._outcome) if self._outcome else 1
        return CohortResult(
            tuple(self._columns(state)),
            overall,
            self._outcome.name if self._outcome and groups > 1 else None,
            tuple(self._summarize_group(state, totals, group) for group in range(1, groups)),
            {site: self._summarize_site(state, totals, site) for site in np.flatnonzero(totals["site_rows"]).tolist()},
            round(totals["agreeing"][0]),
            tuple(
                CodingWarning(site, column.name, describe_sign(Sign(round(sign)), quantiles.from_key(ratio)))
                for site, signs in enumerate(totals["site_signs"].tolist())
                for column, (sign, ratio) in zip(self._definitions, signs, strict=True)
                if sign
            ),
            flow=self._selector.read_flow(totals, overall.rows),
            withheld=tuple(self.describe_withheld()),
        )


def _find_grouping(plan: AnalysisPlan) -> tuple[ColumnDefinition | None, tuple[str, ...]]:
    """Return the column by which the table is split, and any of its categories that form one group of events."""
    if not (by := plan.settings.cohort and plan.settings.cohort.by):
        outcome, positive = outcome_column(plan), positive_categories(plan)
        is_grouped = outcome and (positive or 1 < len(outcome.allowed_values) <= MAX_OUTCOME_GROUPS)
        return outcome if is_grouped else None, positive
    column = find_categorical_column(plan, by, "cohort.by")
    if len(column.allowed_values) > MAX_CHOSEN_GROUPS:
        raise ConfigError(
            f"The setting `cohort.by` names the column {by!r}, which has more than {MAX_CHOSEN_GROUPS} categories.",
            "Combine categories in data.toml, or choose another column.",
        )
    return column, ()


def _name_by_group(column: ColumnDefinition) -> str:
    return f"{column.name!r} by group"


def _bins(column: CohortColumn) -> int:
    return len(column.categories) or len(column.edges) + 1


def _numbers(site: SiteData, column: ColumnDefinition) -> FloatArray:
    return np.asarray(site.table[column.name], np.float64)


def _count_value_hashes(values: FloatArray) -> NDArray[np.int64]:
    """Count the values by a short hash. The number of occupied buckets is at most the number of distinct values."""
    bits = (values + 0.0).view(np.uint64)  # The addition turns -0.0 into 0.0.
    hashes = ((bits ^ (bits >> np.uint64(32))) * np.uint64(0x9E3779B97F4A7C15)) >> np.uint64(64 - _VALUE_HASH_BITS)
    return np.bincount(hashes.astype(np.int64), minlength=2**_VALUE_HASH_BITS)


def _encode_large_counts(counts: FloatArray, min_count: int) -> FloatArray:
    """Return each count plus 1, or 0 for a count that is small or would reveal a small one by subtraction."""
    withheld = (counts > 0) & (counts < min_count)
    for index in np.argsort(counts, kind="stable"):
        if 0 < counts[withheld].sum() < min_count and counts[index]:
            withheld[index] = True
    return np.where(withheld, 0.0, counts + 1)
