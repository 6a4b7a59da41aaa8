"""The publishable tables and curves of a regression."""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

import numpy as np

from swarmp2p.ml.small_counts import list_cuts, select_publishable_parts
from swarmp2p.statistics.analyses.outcome import category_names, find_column
from swarmp2p.statistics.analyses.regression_result import Estimate, GroupSize, Performance, RegressionResult, Term
from swarmp2p.statistics.analyses.results import StatisticsResults
from swarmp2p.statistics.report.coefficient_tables import describe_coefficients, describe_predictors, describe_warnings
from swarmp2p.statistics.report.content import (
    SUPPRESSED,
    UNDEFINED,
    Block,
    Notice,
    Plot,
    Table,
    explain_marks,
    format_count,
    format_estimate,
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
from swarmp2p.statistics.report.suppression import has_small, round_coarsely, select_cuts

THRESHOLD_METRICS = ("sensitivity", "specificity", "PPV", "NPV")
MAX_SOLVABLE_PREDICTORS = 3
"""The most categorical predictors for which a model has as many standard errors as their tables have unknown cells."""
_METRIC_STYLES = {"Brier": ".3f", "RMSE": "#.3g", "MAE": "#.3g"}


@dataclass(slots=True)
class RegressionTables:
    """The sections about a regression. Call `describe_model` first, because it decides which counts are shown."""

    results: StatisticsResults
    model: RegressionResult
    published: PublishedCounts
    shows_counts: bool = False
    hides_decisions: bool = False
    """Whether the model's decisions and curves are sums of the cells of a table that has a suppressed cell."""
    hides_parts: bool = False
    """Whether the performance in a subgroup or at a site could be solved for that part's table of the outcome."""
    hides_performance: bool = True

    @property
    def _predictors(self) -> tuple[str, ...]:
        return tuple(dict.fromkeys(each.term.column for each in self.model.coefficients if each.term.column))

    def describe_model(self) -> Iterator[Block]:
        """Yield the model's size, warnings, predictors and coefficients."""
        model, published, min_count = self.model, self.published, self.results.min_count
        penalty = " Its ridge penalty shrinks the coefficients, so they have no intervals." * bool(model.ridge)
        offset = " It has no offset, so it ignores differences in follow-up time." * (model.family == "poisson")
        event = f" The event is {model.outcome} = {', '.join(model.positive)}." if model.positive else ""
        yield (
            f"A {model.family.replace('poisson', 'Poisson')} regression of {model.outcome} was fitted to the rows that "
            f"have the outcome and all predictors.{event}{offset}{penalty}"
        )
        yield from describe_warnings(self.results, model.warnings)
        is_rare = model.two_valued.get(model.outcome, min_count) < min_count or published.has_rare_value(model.outcome)
        if is_rare or not self._is_large(model.size):
            yield Notice(f"The model is suppressed, because a value of its outcome has fewer than {min_count} rows.")
            return
        self.shows_counts = not has_small(model.excluded_rows, min_count) and self._admit({ALL_ROWS: model.size})
        counts = {"analyzed rows": model.size.rows, "excluded rows": model.excluded_rows}
        counts |= {"events": model.size.events or 0} if model.family == "logistic" else {}
        row = [format_count(count if self.shows_counts else None) for count in counts.values()]
        note = "" if self.shows_counts else "The counts are suppressed, because they would reveal a small count."
        yield Table("regression_counts", "Analyzed rows", [*counts], [row], note, 0)
        yield describe_predictors(self.results, "regression", self._predictors)
        # A t interval divided by its standard error gives the degrees of freedom, and so the number of rows.
        shows_errors, withheld = self.shows_counts or model.family != "linear", self._choose_withheld_terms()
        yield from describe_coefficients(
            self.results, "regression", model.coefficients, model.ratio_name, withheld, shows_errors=shows_errors
        )
        if self.hides_performance:
            yield (
                "The coefficients and the performance are suppressed. Without a continuous predictor, a reader could "
                "solve them for the table of the predictors and the outcome, which may have a small count."
            )

    def _choose_withheld_terms(self) -> set[Term]:
        model, published, min_count = self.model, self.published, self.results.min_count
        rare = {
            (column, category)
            for column, sizes in model.category_sizes.items()
            for category, size in sizes.items()
            if not self._is_large(size)
        }
        columns = {
            column
            for column in self._predictors
            if published.has_rare_value(column) or model.two_valued.get(column, min_count) < min_count
        }
        rare_sites = {site for site, size in enumerate(model.site_sizes) if not self._is_large(size)}
        has_site_effects = any(each.term.site is not None for each in model.coefficients)
        # Without a continuous predictor, the coefficients and their standard errors are functions of a table's cells.
        if {*self._predictors} <= {*model.category_sizes, *model.two_valued, *published.few_valued}:
            columns |= {column for column, _ in rare} | {*filter(published.hides_part_of, self._predictors)}
            if has_site_effects and (rare_sites or published.hides_part_of(model.outcome, by_site=True)):
                rare_sites.add(0)
            factors = len(self._predictors) + has_site_effects
            if factors <= MAX_SOLVABLE_PREDICTORS:
                columns |= self._find_revealing_predictors(columns)
                rare_sites |= {0} if SITE in columns else set()
                self.hides_parts = model.outcome in model.two_valued
            self.hides_decisions = bool(columns) or (has_site_effects and 0 in rare_sites) or not self.shows_counts
            # The sums for these models do not show whether each cell has enough events.
            self.hides_decisions |= self.hides_parts and factors > 1
        # A linear model does not count events, but the RMSE and R² of a part give the variance of its outcome.
        self.hides_parts |= model.family == "linear" and model.outcome in model.two_valued
        self.hides_performance = {*self._predictors} <= columns and self.hides_decisions
        terms = [each.term for each in model.coefficients]
        without_reference = {
            term
            for term in terms
            if term.column in columns or (term.column, term.reference) in rare or (term.site and 0 in rare_sites)
        }
        withheld = {term for term in terms if (term.column, term.category) in rare or term.site in rare_sites}
        if self.hides_performance:
            return {*terms}
        return withheld | without_reference | {term for term in terms if term.is_intercept and without_reference}

    def _find_revealing_predictors(self, withheld: set[str]) -> set[str]:
        """Return the predictors whose coefficients reveal a small count, in a model that can be solved for its table."""
        model, min_count = self.model, self.results.min_count
        # The model gives its number of rows, which a reader could subtract from that of another analysis.
        reveals_rows = not self.shows_counts and (self.results.cohort or self.results.survival)
        # These models do not count the events or non-events behind some coefficients.
        lacks_counts = model.outcome in model.two_valued and (
            model.family == "linear" or (model.family == "poisson" and {*self._predictors} & {*model.two_valued})
        )
        if reveals_rows or lacks_counts:
            return {*self._predictors}
        columns = {
            column
            for column, sizes in model.category_sizes.items()
            if column not in withheld
            and not self._admit({cell(column, position): size for position, size in enumerate(sizes.values())})
        }
        for pair, rows in model.smallest_cells.items():
            if rows < min_count and withheld.isdisjoint(pair):
                columns.update(pair)
        return columns

    def describe_performance(self) -> Iterator[Block]:
        """Yield the apparent performance, its curves, and the performance in subgroups."""
        if self.hides_performance:
            return
        model, min_count = self.model, self.results.min_count
        overall = model.performance
        yield (
            "The performance in this section is apparent: it was measured on the rows to which the model was fitted."
            + " The fit forces observed/expected to be 1 over all rows, so that is no evidence of good calibration."
            * (model.family != "linear")
        )
        confusion = None if self.hides_decisions or has_small(overall.confusion or 0, min_count) else overall.confusion
        texts = self._format_metrics(overall, [*overall.metrics], exact=self.shows_counts, decisions=bool(confusion))
        rows = [[name, text] for name, text in zip(overall.metrics, texts, strict=True)]
        if overall.confusion:
            rows += [
                [name.replace("_", " "), format_count(count if confusion and self.shows_counts else None)]
                for name, count in overall.confusion._asdict().items()
            ]
        yield Table(
            "performance", "All rows", ["metric", "value (95% CI)"], rows, self._note(rows, exact=self.shows_counts)
        )
        if not self.hides_decisions:
            yield from self._describe_curves(
                [(confusion.false_negatives, confusion.true_negatives)] if confusion else []
            )
        if self.hides_parts and (model.subgroups or model.held_out):
            yield (
                "The performance by subgroup and by site is suppressed, because a reader could solve it for small counts "
                "of this model's binary outcome."
            )
            return
        for number, (column, parts) in enumerate(model.subgroups.items(), 1):
            yield self._describe_subgroups(f"subgroups_{number}", column, parts, decisions=bool(confusion))

    def _describe_curves(self, threshold_cuts: list[tuple[int, int]]) -> Iterator[Block]:
        overall, min_count = self.model.performance, self.results.min_count
        if overall.calibration is None or overall.risks is None:
            return
        totals = overall.calibration
        cuts = list_cuts(totals.events, np.subtract(totals.cases, totals.events).tolist())
        kept: list[tuple[int, ...]] = [cuts[0], cuts[-1], *threshold_cuts]
        # A calibration bin may end at the threshold, whose cut is already kept.
        inner = {*select_cuts(cuts, kept, min_count)} | {cuts.index(cut) for cut in threshold_cuts if cut in cuts}
        points = totals.merge_bins(sorted({0, *inner, len(cuts) - 1})).curve()
        select_cuts(list_cuts(*overall.risks), kept, min_count)

        def round_rate(count: int, total: int) -> float:
            return round(count / total, 3) if self.shows_counts else round_coarsely(count / total, total)

        events, non_events = cuts[-1]
        roc = [
            (round_rate(non_events - rejected, non_events), round_rate(events - missed, events))
            for missed, rejected in sorted({*kept}, reverse=True)
        ]
        caption = f"The ROC curve. Its points are at least {min_count} cases apart, so it is coarser than the AUC."
        yield Plot("roc", caption, {"all rows": roc}, source="roc")
        yield Table("roc", "ROC", ["1 - specificity", "sensitivity"], [[*map(str, x)] for x in roc], is_plot_data=True)
        curve, rows = [], []
        for point in points:
            observed, sizes = (round_rate(point.events, point.cases), math.nan, math.nan), [SUPPRESSED] * 2
            if self.shows_counts:
                observed = (observed[0], round(point.observed[1], 3), round(point.observed[2], 3))
                sizes = [str(point.cases), str(point.events)]
            curve.append((round(point.predicted, 2), *observed))
            rows.append(
                [
                    f"{point.risk_from:g} to {point.risk_to:g}",
                    *sizes,
                    *(str(x).replace("nan", SUPPRESSED) for x in curve[-1]),
                ]
            )
        caption = (
            "The calibration curve: the observed proportion of events in bins of predicted risk. Small bins are merged."
        )
        yield Plot("calibration", caption, {"all rows": curve}, source="calibration")
        head = ["risk", "rows", "events", "predicted", "observed", "low", "high"]
        yield Table("calibration", "Calibration", head, rows, is_plot_data=True)

    def _describe_subgroups(
        self, name: str, column: str, parts: Mapping[str, Performance], *, decisions: bool
    ) -> Table:
        overall, min_count = self.model.performance, self.results.min_count
        names = category_names(find_column(self.results.plan, column, "subgroups"))
        sizes = {cell(column, names.index(category)): part.size for category, part in parts.items()}
        # The rows whose subgroup is missing follow by subtraction.
        sizes[cell(column, MISSING)] = GroupSize(
            overall.size.rows - sum(size.rows for size in sizes.values()),
            (overall.size.events or 0) - sum(size.events or 0 for size in sizes.values()),
        )
        exact = self.shows_counts and self._admit(sizes)
        with_decisions: list[str | None] = []
        if decisions and overall.confusion:
            cells: dict[str | None, np.ndarray] = {
                category: np.array(part.confusion) for category, part in parts.items()
            }
            cells[None] = np.array(overall.confusion) - sum(cells.values())
            with_decisions = select_publishable_parts(
                [category for category in cells if cells[category].any()],
                lambda chosen: bool(np.sum([cells[category] for category in chosen], 0).min() >= min_count),
                lambda category: int(cells[category].sum()),
            )
        rows = [
            self._format_part(category, parts.get(category), exact=exact, decisions=category in with_decisions)
            for category in names
        ]
        return Table(name, f"By {column}", [column, *self._part_headings()], rows, self._note(rows, exact=exact))

    def describe_held_out_sites(self) -> Iterator[Block]:
        """Yield the performance at each site of the model that was fitted to all other sites."""
        model, min_count = self.model, self.results.min_count
        if self.hides_performance or self.hides_parts or not model.held_out:
            return
        yield "Each row shows the performance at one site of a model that was fitted to all other sites."
        sizes = {cell(SITE, site): size for site, size in enumerate(model.site_sizes)}
        if others := [size for rows, size in sizes.items() if rows not in self.published.shown]:
            sizes[cell(SITE, OTHER_SITES)] = GroupSize(*np.sum([(x.rows, x.events or 0) for x in others], 0).tolist())
        exact = self.shows_counts and self._admit(sizes)
        rows = []
        for name, part, size in zip(self.results.site_names, model.held_out, model.site_sizes, strict=True):
            decisions = not self.hides_decisions and part is not None and min(part.confusion or [0]) >= min_count
            rows.append(self._format_part(name, part, exact=exact, decisions=decisions))
            if part is None and self._is_large(size):
                rows[-1][1:] = [UNDEFINED] * (len(rows[-1]) - 1)
        yield Table(
            "leave_one_site_out",
            "By held-out site",
            ["site", *self._part_headings()],
            rows,
            self._note(rows, exact=exact),
        )

    def _part_metrics(self) -> list[str]:
        return [name for name in self.model.performance.metrics if name not in ("PPV", "NPV")]

    def _part_headings(self) -> list[str]:
        return ["rows", *["events"] * (self.model.family == "logistic"), *self._part_metrics()]

    def _format_part(self, label: str, part: Performance | None, *, exact: bool, decisions: bool) -> list[str]:
        if part is None or not self._is_large(part.size):
            return [label, *[SUPPRESSED] * len(self._part_headings())]
        counts = part.size if self.model.family == "logistic" else [part.size.rows]
        metrics = self._format_metrics(part, self._part_metrics(), exact=exact, decisions=decisions)
        return [label, *(format_count(count if exact else None) for count in counts), *metrics]

    def _format_metrics(self, part: Performance, names: Sequence[str], *, exact: bool, decisions: bool) -> list[str]:
        texts = []
        for name in names:
            estimate = part.metrics.get(name)
            if name in THRESHOLD_METRICS and not (decisions and (exact or name in THRESHOLD_METRICS[:2])):
                texts.append(SUPPRESSED)
            elif name in THRESHOLD_METRICS and not exact and estimate:
                events = part.size.events or 0
                texts.append(
                    f"≈{round_coarsely(estimate.value, events if name == 'sensitivity' else part.size.rows - events):.2f}"
                )
            else:
                # The width of an interval gives the numbers of rows and events behind it.
                shown = estimate if exact or estimate is None else Estimate(estimate.value)
                texts.append(format_estimate(shown, _METRIC_STYLES.get(name, ".2f")))
        return texts

    def _note(self, rows: Sequence[Sequence[str]], *, exact: bool) -> str:
        threshold = f"A predicted risk of {self.model.threshold:g} or more counts as positive. "
        intervals = "Confidence intervals are omitted, because they would reveal suppressed counts. "
        family, marks = self.model.family, explain_marks(rows, self.results.min_count)
        return (threshold * (family == "logistic") + intervals * (not exact and family != "linear") + marks).strip()

    def _has_binary_outcome(self, size: GroupSize) -> bool:
        is_binary = self.model.family == "logistic" or self.model.outcome in self.model.two_valued
        return is_binary and size.events is not None and size.events <= size.rows

    def _is_large(self, size: GroupSize) -> bool:
        counts = [size.rows] if size.events is None else [size.rows, size.events]
        if self._has_binary_outcome(size):
            counts.append(size.rows - (size.events or 0))
        return min(counts) >= self.results.min_count

    def _admit(self, sizes: Mapping[Cell, GroupSize]) -> bool:
        counts = {rows: size.rows for rows, size in sizes.items()}
        # A Poisson model prints no events, but the interval of observed/expected gives them.
        if has_small([size.events or 0 for size in sizes.values()], self.results.min_count):
            return False
        if self._has_binary_outcome(self.model.size):
            for rows, size in sizes.items():
                counts[rows | cell(self.model.outcome, 1)] = size.events or 0
                counts[rows | cell(self.model.outcome, 0)] = size.rows - (size.events or 0)
        return self.published.admit(counts, (self.model.outcome, *self._predictors))
