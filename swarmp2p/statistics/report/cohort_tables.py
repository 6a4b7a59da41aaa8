"""The publishable cohort tables and histograms."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from swarmp2p.ml.small_counts import select_publishable_parts
from swarmp2p.statistics.analyses.cohort import MIN_SITES_IN_REMAINDER, MIN_VALUES_FOR_QUARTILES
from swarmp2p.statistics.analyses.cohort_result import CohortColumn, CohortResult, ColumnSummary, GroupSummary
from swarmp2p.statistics.analyses.results import StatisticsResults
from swarmp2p.statistics.report import suppression
from swarmp2p.statistics.report.content import (
    SUPPRESSED,
    UNDEFINED,
    Block,
    Notice,
    Plot,
    Table,
    explain_marks,
    label_with_unit,
)
from swarmp2p.statistics.report.published_counts import (
    ALL_ROWS,
    MISSING,
    OTHER_SITES,
    SITE,
    Cell,
    PublishedCounts,
    cell,
)
from swarmp2p.statistics.survival.fixed_point_sums import FloatArray

MISSING_LABEL, OBSERVED_LABEL = "missing", "any value"


@dataclass(frozen=True, slots=True)
class _Group:
    """One column of a cohort table, which may merge several outcome groups or sites."""

    label: str
    rows: int
    members: dict[Cell, GroupSummary]
    """The merged groups. The sites that are not shown have none, and their counts follow by subtraction."""


class _Row(NamedTuple):
    label: str
    indices: tuple[int, ...]
    """The merged cells, as indices into the output of `_list_counts`."""


def describe_cohort(results: StatisticsResults, cohort: CohortResult, published: PublishedCounts) -> Iterator[Block]:
    """Yield the cohort tables, the coding warnings and the histograms, and record their counts in `published`."""
    if cohort.overall.rows < results.min_count:
        yield Notice(f"The cohort table is suppressed, because it describes fewer than {results.min_count} rows.")
        return
    for warning in cohort.warnings:
        yield Notice(f"{results.site_names[warning.site]}, column {warning.column}: {warning.message}")
    published.shown[ALL_ROWS].append(cohort.overall.rows)
    published.few_valued |= {column.definition.name for column in cohort.columns if column.has_few_values}
    everyone = _Group("all", cohort.overall.rows, {ALL_ROWS: cohort.overall})
    by_outcome = _group_by_outcome(cohort, published)
    columns = [_format_groups(cohort, groups, published) for groups in ([everyone], by_outcome) if groups]
    labels = [("rows", "n"), *(label for column in cohort.columns for label in _row_labels(cohort, column, published))]

    def build_table(name: str, title: str, groups: list[_Group], parts: list[list[list[str]]]) -> Table:
        rows = [
            [*label, *(text for part in texts for text in part)] for label, *texts in zip(labels, *parts, strict=True)
        ]
        note = "Percentages refer to n, which includes missing values. Rare categories are merged with others. "
        if any(row[1].startswith(OBSERVED_LABEL) for row in rows):
            note += f'A row "{OBSERVED_LABEL}" merges all values of a column. '
        head = ["column", "value", *(group.label for group in groups if group.members)]
        return Table(name, title, head, rows, (note + explain_marks(rows, results.min_count)).strip(), 2)

    title = "Characteristics overall and by outcome" if by_outcome else "Characteristics"
    yield build_table("cohort", title, [everyone, *by_outcome], columns)
    if by_site := _group_by_site(results, cohort, published):
        yield build_table(
            "cohort_by_site", "Characteristics by site", by_site, [_format_groups(cohort, by_site, published)]
        )
    elif 0 < cohort.agreeing_sites > results.plan.sites - MIN_SITES_IN_REMAINDER and not cohort.by_site:
        yield (
            "No site is described separately. One or two sites did not agree to that, and the total minus the other "
            "sites would reveal their figures."
        )
    yield from _describe_histograms(results, cohort)


def _group_by_outcome(cohort: CohortResult, published: PublishedCounts) -> list[_Group]:
    if cohort.outcome is None:
        return []
    groups, last = [], len(cohort.by_outcome) - 1
    for row in _merge_rows(cohort, cohort.columns[0], published.min_count):
        members = {cell(cohort.outcome, MISSING if i == last else i): cohort.by_outcome[i] for i in row.indices}
        if rows := sum(member.rows for member in members.values()):
            groups.append(_Group(f"{cohort.outcome}: {row.label}", rows, members))
    return groups if len(groups) > 1 else []


def _group_by_site(results: StatisticsResults, cohort: CohortResult, published: PublishedCounts) -> list[_Group]:
    shown = {site: group for site, group in cohort.by_site.items() if group.rows >= results.min_count}
    while shown and 0 < cohort.overall.rows - sum(group.rows for group in shown.values()) < results.min_count:
        del shown[min(shown, key=lambda site: shown[site].rows)]
    groups = [_Group(results.site_names[site], group.rows, {cell(SITE, site): group}) for site, group in shown.items()]
    for site, group in shown.items():
        published.shown[cell(SITE, site)].append(group.rows)
    if groups and (remainder := cohort.overall.rows - sum(group.rows for group in groups)):
        published.shown[cell(SITE, OTHER_SITES)].append(remainder)
        groups.append(_Group("", remainder, {}))
    return groups


def _list_counts(column: CohortColumn, group: GroupSummary) -> list[int | None]:
    summary = group.columns[column.definition.name]
    return [*(summary.counts if column.is_counted else [summary.observed]), summary.missing]


def _merge_rows(cohort: CohortResult, column: CohortColumn, min_count: int) -> list[_Row]:
    """Return the counted rows of a column, merged so that none is small overall. A numeric column has at most two."""
    counts = [count or 0 for count in _list_counts(column, cohort.overall)]
    if column.has_few_values:
        return _merge_bins(column, counts, min_count)
    names = [*(column.categories or [OBSERVED_LABEL]), MISSING_LABEL]
    parts = suppression.merge_categories(counts, min_count)
    return [_Row(" or ".join(names[index] for index in part), part) for part in parts]


def _merge_bins(column: CohortColumn, counts: Sequence[int], min_count: int) -> list[_Row]:
    rows, missing = [], len(counts) - 1
    for part in suppression.merge_bins(counts[:-1], counts[-1], min_count):
        labels = []
        if bins := [index for index in part if index != missing]:
            low = f"{column.edges[bins[0] - 1]:.12g}" if bins[0] else ""
            high = f"{column.edges[bins[-1]]:.12g}" if bins[-1] < len(column.edges) else ""
            labels.append(
                f"{low} to <{high}" if low and high else f"≥{low}" if low else f"<{high}" if high else OBSERVED_LABEL
            )
        rows.append(_Row(" or ".join([*labels, *[MISSING_LABEL] * (missing in part)]), part))
    return rows


def _displayed_rows(cohort: CohortResult, column: CohortColumn, rows: Sequence[_Row]) -> list[int]:
    """Return the positions of the counted rows that a table has. Only a numeric column's last one is of interest."""
    if not cohort.overall.columns[column.definition.name].missing:
        return [position for position, row in enumerate(rows) if column.is_counted and row != _missing_row(column)]
    return [*range(len(rows))] if column.is_counted else [len(rows) - 1]


def _missing_row(column: CohortColumn) -> _Row:
    return _Row(MISSING_LABEL, (len(column.categories) or len(column.edges) + 1,))


def _row_labels(cohort: CohortResult, column: CohortColumn, published: PublishedCounts) -> list[tuple[str, str]]:
    rows = _merge_rows(cohort, column, published.min_count)
    labels = [rows[position].label for position in _displayed_rows(cohort, column, rows)]
    if not column.is_counted:
        labels = ["mean (SD)", "median (Q1 to Q3)", *[MISSING_LABEL] * len(labels)]
    return [(label_with_unit(column.definition), label) for label in labels]


def _format_groups(cohort: CohortResult, groups: list[_Group], published: PublishedCounts) -> list[list[str]]:
    """Return the table rows for groups that together hold all rows of the cohort."""
    lines = [[str(group.rows) for group in groups]]
    for column in cohort.columns:
        rows = _merge_rows(cohort, column, published.min_count)
        overall = np.array(_list_counts(column, cohort.overall), np.float64)
        counts = np.zeros((len(overall), len(groups)))
        for index, group in enumerate(groups):
            own = [np.array(_list_counts(column, member), np.float64) for member in group.members.values()]
            counts[:, index] = np.sum(own, axis=0) if own else overall - counts.sum(1)
        merged, totals = (np.array([values[[*row.indices]].sum(0) for row in rows]) for values in (counts, overall))
        sizes = np.array([group.rows for group in groups], np.float64)
        hidden = suppression.choose_hidden_cells(merged, totals, sizes, published.min_count)
        _record_counts(column, overall, rows, groups, counts, hidden, published)
        if not column.is_counted:
            hidden |= len(rows) == 1
            lines += _format_distributions(cohort, column, groups, hidden[-1], published.min_count)
        lines += [
            [
                SUPPRESSED if is_hidden else f"{count:.0f} ({100 * count / size:.0f}%)"
                for count, size, is_hidden in zip(merged[position], sizes, hidden[position], strict=True)
            ]
            for position in _displayed_rows(cohort, column, rows)
        ]
    return [[text for text, group in zip(line, groups, strict=True) if group.members] for line in lines]


def _record_counts(
    column: CohortColumn,
    overall: FloatArray,
    rows: Sequence[_Row],
    groups: Sequence[_Group],
    counts: FloatArray,
    hidden: NDArray[np.bool_],
    published: PublishedCounts,
) -> None:
    # The values of a numeric column are numbered without the empty bins, so that a 0/1 column has positions 0 and 1.
    used = [index for index in range(len(overall) - 1) if overall[index] or not column.has_few_values]
    positions = {index: position for position, index in enumerate(used) if column.is_counted}
    positions[len(overall) - 1] = MISSING
    for row, hidden_groups in zip(rows, hidden, strict=True):
        is_merged = sum(bool(overall[index]) for index in row.indices) > 1
        for index in positions.keys() & row.indices:
            for group, count, is_hidden in zip(groups, counts[index], hidden_groups, strict=True):
                for member in group.members or [cell(SITE, OTHER_SITES)]:
                    key = member | cell(column.definition.name, positions[index])
                    if len(group.members) > 1 or math.isnan(count):
                        published.hidden[key] = None
                    elif is_merged or is_hidden:
                        published.hidden[key] = round(count)
                    else:
                        published.shown[key].append(round(count))


def _format_distributions(
    cohort: CohortResult, column: CohortColumn, groups: Sequence[_Group], hidden: NDArray[np.bool_], min_count: int
) -> list[list[str]]:
    """Return the rows with the means and the quartiles of a numeric column.

    `hidden` marks the groups whose number of missing values is suppressed. An undefined mean would reveal that number.
    """
    name, needed = column.definition.name, max(min_count, MIN_VALUES_FOR_QUARTILES)
    overall = cohort.overall.columns[name]
    summaries = [_pool([member.columns[name] for member in group.members.values()]) for group in groups]
    # A site that withholds its number of values, but sends their mean, lacks fewer than `min_count` values.
    sizes = [
        summary.observed
        if summary.observed is not None
        else max(group.rows - min_count + 1, 1)
        if summary.mean is not None
        else 1
        for group, summary in zip(groups, summaries, strict=True)
    ]
    if not groups[-1].members:
        others = zip(groups[:-1], summaries, strict=False)
        upper = sum(group.rows if summary.observed is None else summary.observed for group, summary in others)
        sizes[-1] = max((overall.observed or 0) - upper, int(any(each.observed is None for each in summaries[:-1])))
    # The overall mean minus the shown means gives the mean of the rest, so the rest must be large enough too.
    shown = select_publishable_parts(
        [index for index, size in enumerate(sizes) if size],
        lambda indices: sum(sizes[index] for index in indices) >= needed,
        sizes.__getitem__,
    )
    spread = overall.sd or 1.0
    decimals = max(1 - math.floor(math.log10(spread)), int(spread < 100))
    means, quartiles = [], []
    for index, summary in enumerate(summaries):
        if index not in shown or summary.mean is None:
            means.append(UNDEFINED if summary.observed == 0 and not hidden[index] else SUPPRESSED)
            quartiles.append(means[-1])
            continue
        means.append(f"{summary.mean:z.{decimals}f} ({summary.sd:.{decimals}f})")
        quartiles.append("{1:g} ({0:g} to {2:g})".format(*summary.quartiles) if summary.quartiles else UNDEFINED)
    return [means, quartiles]


def _pool(summaries: Sequence[ColumnSummary]) -> ColumnSummary:
    """Combine the summaries of merged groups. Their quartiles cannot be combined."""
    if len(summaries) == 1:
        return summaries[0]
    sizes, means, sds = (
        np.array([(each.observed or 0, each.mean or 0, each.sd or 0) for each in summaries]).reshape(-1, 3).T
    )
    if (total := round(sizes.sum())) < 2:
        return ColumnSummary((), total, None)
    mean = float(sizes @ means / total)
    squares = (sizes - 1) @ sds**2 + sizes @ (means - mean) ** 2
    return ColumnSummary((), total, None, mean, math.sqrt(squares / (total - 1)))


def _describe_histograms(results: StatisticsResults, cohort: CohortResult) -> Iterator[Block]:
    # A histogram of follow-up times could be subtracted from the numbers at risk.
    survival, series = results.plan.settings.survival, {}
    for column in cohort.columns:
        if column.is_counted or (survival and column.definition.name == survival.time):
            continue
        summary = cohort.overall.columns[column.definition.name]
        counts = [count or 0 for count in (*summary.counts, summary.missing)]
        rows = [row for row in _merge_bins(column, counts, results.min_count) if row != _missing_row(column)]
        if len(rows) > 1:
            bars = [(row.label, sum(counts[index] for index in row.indices)) for row in rows]
            series[label_with_unit(column.definition)] = bars
    if series:
        caption = "The distributions of the numeric columns. Bins with few rows are merged, so their widths can differ."
        yield Plot("histogram", caption, series, "rows", "histograms")
        values = [[name, label, str(count)] for name, bars in series.items() for label, count in bars]
        yield Table("histograms", "Histograms", ["column", "value", "rows"], values, is_plot_data=True)
