"""The sections about a regression: the model, its performance, and its validation by site."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from swarmp2p.ml.calibration import find_cuts_between_large_bins
from swarmp2p.ml.detailed_results import estimate_decision_metrics
from swarmp2p.ml.metrics import wilson_interval
from swarmp2p.ml.small_counts import list_cuts
from swarmp2p.statistics.analyses.regression_result import Estimate, Performance, RegressionResult
from swarmp2p.statistics.report.coefficient_tables import ModelTables, describe_warnings
from swarmp2p.statistics.report.content import (
    UNDEFINED,
    Block,
    Notice,
    Plot,
    Record,
    Table,
    format_count,
    format_estimate,
    tidy_estimate,
)
from swarmp2p.statistics.report.disclosure import REDACTED

_CELLS_BY_THRESHOLD_METRIC = {"sensitivity": (0, 2), "specificity": (1, 3), "PPV": (0, 1), "NPV": (2, 3)}
"""The positions in `ConfusionCounts` of the counts on which each metric rests."""


@dataclass(frozen=True, slots=True)
class RegressionTables(ModelTables):
    """The tables and curves of one regression."""

    model: RegressionResult

    @property
    def _is_shown(self) -> bool:
        return self.rules.allows(
            *self.model.patients, self.model.two_valued.get(self.model.outcome, self.model.size.rows)
        )

    def _name_file(self, subject: str) -> str:
        return f"{self.name}_{subject}" if ":" in self.key else subject

    def describe_model(self) -> Iterator[Block]:
        """Yield the model's size, warnings, predictors and coefficients."""
        model, time = self.model, self.model.person_time
        offset = " It has no offset, so it ignores differences in follow-up time." * (
            model.family == "poisson" and not time
        )
        event = f" The event is {model.outcome} = {' or '.join(model.positive)}." if model.positive else ""
        yield (
            f"A {model.family.replace('poisson', 'Poisson')} regression of {model.outcome} was fitted to the rows that "
            f"have the outcome and all predictors.{event}{offset}"
        )
        yield from describe_warnings(self.results, model.warnings, self.rules)
        if time and not self.rules.is_exact:
            time = float(f"{time:.3g}")
        yield (
            self.describe_size({"person-time": f"{time:.10g}"}, {"person.time": time})
            if time
            else self.describe_size({}, {})
        )
        yield self.describe_predictors()
        if self._is_shown:
            yield from self.describe_coefficients()
        else:
            yield Notice(
                f"The estimates are redacted, because a value of the outcome has fewer than {self.rules.min_count} patients."
            )

    def describe_performance(self) -> Iterator[Block]:
        """Yield the apparent performance, its curves, and the performance in subgroups."""
        if not self._is_shown:
            return
        overall, text = (
            self.model.performance,
            "The performance in this section is apparent: it was measured on the rows to which the model was fitted.",
        )
        if self.is_clustered:
            text += " Only each patient's first analyzed row counts."
        elif self.model.family != "linear":
            text += (
                " The fit forces observed/expected to be 1 over all rows, so that is no evidence of good calibration."
            )
        yield text
        metrics = self._select_metrics(overall)
        rows = [[name, _format_metric(estimate)] for name, estimate in metrics.items()]
        if overall.confusion and self.rules.allows(overall.support):
            rows += [
                [name.replace("_", " "), format_count(self.rules.count(count))]
                for name, count in overall.confusion._asdict().items()
            ]
        tidy = [{"metric": name, **tidy_estimate(estimate)} for name, estimate in metrics.items()]
        yield Table(
            self._name_file("performance"), "All rows", ["metric", "value (95% CI)"], rows, self._note(), tidy=tidy
        )
        yield from self._describe_roc_curve()
        yield from self._describe_calibration()
        for number, (column, parts) in enumerate(self.model.subgroups.items(), 1):
            yield self._describe_parts(f"subgroups_{number}", f"By {column}", column, parts.items())

    def describe_held_out_sites(self) -> Iterator[Block]:
        """Yield the performance at each site of the model that was fitted to all other sites."""
        if self._is_shown and self.model.held_out:
            yield "Each row shows the performance at one site of a model that was fitted to all other sites."
            parts = zip(self.results.site_names, self.model.held_out, strict=True)
            yield self._describe_parts("leave_one_site_out", "By held-out site", "site", parts)

    def _select_metrics(self, part: Performance) -> dict[str, Estimate | None]:
        """Return the metrics as they are shown, with None for a redacted one."""
        # A linear model does not count events, but the RMSE and R² of a part would give those of a binary outcome.
        gives_events = self.model.family == "linear" and self.model.outcome in self.model.two_valued
        if not self.rules.allows(0 if gives_events and part is not self.model.performance else part.support):
            return dict.fromkeys(part.metrics)
        metrics: dict[str, Estimate | None] = {**part.metrics}
        if part.confusion:
            cells = [*map(self.rules.count, part.confusion)]
            rounded = estimate_decision_metrics(*(cell or 0 for cell in cells))
            for name in metrics.keys() & _CELLS_BY_THRESHOLD_METRIC:
                is_redacted = any(cells[index] is None for index in _CELLS_BY_THRESHOLD_METRIC[name])
                metrics[name] = None if is_redacted else Estimate(*rounded[name])
        return metrics

    def _describe_roc_curve(self) -> Iterator[Block]:
        risks, name = self.model.performance.risks, self._name_file("roc")
        if (
            not risks
            or not (edges := find_cuts_between_large_bins(*risks, self.rules.min_count))
            or not self.model.performance.support
        ):
            return
        exact = list_cuts(*risks)
        cuts = [[self.rules.count(count) or 0 for count in exact[edge]] for edge in reversed(edges)]
        points = [
            *dict.fromkeys(
                (round(1 - rejected / cuts[0][1], 4), round(1 - missed / cuts[0][0], 4)) for missed, rejected in cuts
            )
        ]
        yield Plot(
            "roc",
            name,
            "The ROC curve. It joins bins of risk, so it can be coarser than the AUC.",
            {"all rows": points},
        )
        yield Table(
            name, "ROC", ["1 - specificity", "sensitivity"], [[*map(str, point)] for point in points], is_plot_data=True
        )

    def _describe_calibration(self) -> Iterator[Block]:
        totals, name = self.model.performance.calibration, self._name_file("calibration")
        if not totals or not (totals := totals.merge_small_bins(self.rules.min_count)):
            return
        curve, rows = [], []
        for point in totals.curve():
            cases, events = (self.rules.count(count) or 0 for count in (point.cases, point.events))
            curve.append(tuple(round(value, 3) for value in (point.predicted, *wilson_interval(events / cases, cases))))
            rows.append([f"{point.risk_from:g} to {point.risk_to:g}", *map(str, (cases, events, *curve[-1]))])
        caption = "The calibration curve: the observed proportion of events in bins of predicted risk."
        yield Plot("calibration", name, caption, {"all rows": curve})
        yield Table(
            name,
            "Calibration",
            ["risk", "rows", "events", "predicted", "observed", "low", "high"],
            rows,
            is_plot_data=True,
        )

    def _describe_parts(
        self, subject: str, title: str, heading: str, parts: Iterable[tuple[str, Performance | None]]
    ) -> Table:
        names = [name for name in self.model.performance.metrics if name not in ("PPV", "NPV")]
        head, rows, tidy = ["rows", *["events"] * (self.model.family == "logistic")], [], list[Record]()
        for label, part in parts:
            if part is None:
                rows.append([label, *[UNDEFINED] * (len(head) + len(names))])
                continue
            metrics, is_large = self._select_metrics(part), self.rules.allows(part.size.rows)
            counts = [self.rules.count(count) if is_large else None for count in part.size[: len(head)]]
            texts = (
                UNDEFINED if is_large and name not in metrics else _format_metric(metrics.get(name)) for name in names
            )
            rows.append([label, *map(format_count, counts), *texts])
            sizes = dict(zip(("nobs", "nevent"), counts, strict=False))
            tidy += [{"group": label, **sizes, "metric": name, **tidy_estimate(metrics.get(name))} for name in names]
        return Table(self._name_file(subject), title, [heading, *head, *names], rows, self._note(), tidy=tidy)

    def _note(self) -> str:
        return f"A predicted risk of {self.model.threshold:g} or more counts as positive." * (
            self.model.family == "logistic"
        )


def _format_metric(estimate: Estimate | None) -> str:
    return format_estimate(estimate) if estimate else REDACTED
