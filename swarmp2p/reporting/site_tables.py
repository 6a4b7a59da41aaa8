"""Layout of the results by site as tables. The terminal, the web page and the report all show the same cells."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, TypeAlias

from swarmp2p.core.training_summary import describe_round
from swarmp2p.ml.detail_summary import CALIBRATION_SLOPE, OBSERVED_OVER_EXPECTED, describe_bad_calibration
from swarmp2p.reporting.tables import DisplayTable, TableCell

JsonObject: TypeAlias = Mapping[str, Any]

EMPTY_CELL: TableCell = ("–", "")
MAX_METRIC_COLUMNS = 8
MAX_INLINE_CLASS_COUNTS = 3
"""The largest number of classes whose counts are shown next to the number of cases. More classes get their own table."""


def find_models_tested_at_other_sites(by_site: JsonObject) -> list[JsonObject]:
    """Return the members' locally trained models that at least one other site has evaluated on its own data."""
    local_models = (model for model in by_site["models"] if model["trained_by"] is not None)
    return [model for model in local_models if any(row["member"] != model["trained_by"] for row in model["sites"])]


def build_site_tables(by_site: JsonObject, metric: str, decimals: int = 3) -> list[DisplayTable]:
    """Lay out the per-site evaluation results as display tables, and leave out the empty ones.

    Args:
        by_site: The output of `results_by_site`.
        metric: The name of the swarm's metric.
        decimals: The number of decimal places of each metric value.
    """
    models = [entry for entry in by_site["models"] if entry["sites"] or entry["together"]]
    if not models:
        return []
    merged, local_models = (
        [entry for entry in models if (entry["trained_by"] is None) == is_merged] for is_merged in (True, False)
    )
    best, formatter = (
        next((entry for entry in merged if entry["best"]), merged[0] if merged else None),
        _TableFormatter(decimals),
    )
    sites = {row["member"]: row["name"] for entry in models for row in entry["sites"]}
    compared = [*dict.fromkeys([metric, "accuracy"])]
    tables = []
    if best is not None:
        tables = [*build_model_tables(best, decimals), formatter.comparison_table(best, local_models, compared)]
    if shared := find_models_tested_at_other_sites(by_site):
        note = "Each row is a model, and each column is the site on whose test data it was evaluated."
        rows = [*filter(None, [best]), *shared]
        tables += [
            formatter.matrix_table(f"Cross-site evaluation: {name}", note, rows, sites, name) for name in compared
        ]
    if len(merged) > 1:
        by_round = sorted(merged, key=lambda entry: entry["round"])
        tables.append(
            formatter.matrix_table(
                f"Recent rounds: {metric}",
                "Each site evaluated each round's global model when it was aggregated.",
                by_round,
                sites,
                metric,
            )
        )
    return [table for table in tables if any(cell != EMPTY_CELL for row in table.rows for cell in row[1:])]


def build_model_tables(model: JsonObject, decimals: int) -> list[DisplayTable]:
    """Lay out one model's results, beginning with its metrics by site. Some tables may be empty."""
    formatter = _TableFormatter(decimals)
    details = build_detail_tables(model["details"], decimals) if "details" in model else []
    return [formatter.site_table(model), *formatter.class_tables(model), *details]


def build_detail_tables(details: JsonObject, decimals: int = 3) -> list[DisplayTable]:
    """Lay out the output of `summarize_details` as display tables, and leave out the empty ones."""
    formatter = _TableFormatter(decimals)
    return [table for table in formatter.detail_tables(details) if table.rows]


@dataclass(frozen=True, slots=True)
class _TableFormatter:
    """A builder of the tables of per-site evaluation results, which formats metric values with `decimals` decimal
    places.
    """

    decimals: int

    def format_estimate(self, figure: JsonObject | None, sign: str = "") -> TableCell:
        """Format a value and its confidence interval as a cell."""
        if figure is None:
            return EMPTY_CELL
        value, low, high = (
            ""
            if number is None
            else f"{number:{sign}z.{self.decimals}{'f' if abs(number) < 1e6 else 'e'}}".replace("-", "−")
            for number in (figure["value"], figure["low"], figure["high"])
        )
        return value, low and f"{low} to {high}"

    def site_table(self, model: JsonObject) -> DisplayTable:
        """Build the table of one model's number of test samples and metrics at each site."""
        rows = [*model["sites"], *model["together"]]
        names = [
            *dict.fromkeys(
                name for row in sorted(rows, key=lambda row: -len(row["metrics"])) for name in row["metrics"]
            )
        ]
        names = names[:MAX_METRIC_COLUMNS]
        note = "Each site evaluates on its own test data."
        if any(self.format_estimate(row["metrics"].get(name))[1] for row in rows for name in names):
            note += " Intervals are 95% confidence intervals."
        note += describe_event_class(rows)
        if any(not row["summed"] and "AUC" in row["metrics"] for row in model["together"]):
            note += " The combined AUC only compares cases from the same site."
        if any(row["is_redacted"] for row in model["sites"]):
            note += (
                " A site with fewer than ten cases of a class withholds its counts, and shares a few rounded metrics."
            )
        return DisplayTable(
            f"{'Best' if _is_judged_best(model) else 'Latest'} model ({describe_round(model['training_round'])}) by site",
            note,
            ["site", "cases", *names],
            [
                [
                    (row["name"], ""),
                    _test_sample_count_cell(row),
                    *(self.format_estimate(row["metrics"].get(name)) for name in names),
                ]
                for row in rows
            ],
        )

    def class_tables(self, model: JsonObject) -> Iterator[DisplayTable]:
        """Yield the table of test sample counts and recalls by class, for the sites with too many classes to show in
        the main table.
        """
        sites = [
            row for row in (*model["sites"], *model["together"]) if len(row["classes"] or ()) > MAX_INLINE_CLASS_COUNTS
        ]

        def cell(site: JsonObject, name: str) -> TableCell:
            recall, interval = self.format_estimate(site["recalls"].get(name))
            return (
                (str(site["classes"][name]), interval and f"{recall}, {interval}")
                if name in site["classes"]
                else EMPTY_CELL
            )

        names = dict.fromkeys(name for site in sites for name in site["classes"])
        rows = [[(name, ""), *(cell(site, name) for site in sites)] for name in names]
        head = ["class", *(site["name"] for site in sites)]
        yield DisplayTable(
            "Cases by class",
            "Each cell shows the number of test cases in the class and the model's recall on them.",
            head,
            rows,
        )

    def detail_tables(self, details: JsonObject) -> Iterator[DisplayTable]:
        """Yield the tables of calibration, of the decision threshold, of each subgroup variable and of per-case scores."""

        def build(
            title: str, note: str, rows: Sequence[JsonObject], labels: Mapping[str, str], metrics: Sequence[str]
        ) -> DisplayTable:
            cells = [
                [
                    *(_label_cell(row, key) for key in labels.values()),
                    *(self.format_estimate(row["metrics"].get(name)) for name in metrics),
                ]
                for row in rows
            ]
            return DisplayTable(title, note, [*labels, *metrics], cells)

        site = {"site": "name", "cases": "cases"}
        note = "A ratio above 1 means that there were more events (cases of the second class) than the model predicted."
        note += " A slope below 1 means that the risks are too extreme. It is estimated from bins of predicted risk."
        yield build(
            "Calibration",
            " ".join([note, *describe_bad_calibration(details)]),
            details["calibration"],
            site | {"observed events": "events", "expected events": "expected"},
            [OBSERVED_OVER_EXPECTED, CALIBRATION_SLOPE],
        )
        yield build(
            "Decision threshold",
            "A case counts as positive if its predicted risk is at least the threshold. PPV and NPV are the positive and "
            "negative predictive values.",
            details["threshold"],
            site | {"threshold": "threshold"},
            ["sensitivity", "specificity", "PPV", "NPV"],
        )
        for variable in dict.fromkeys(row["variable"] for row in details["subgroups"]):
            rows = [row for row in details["subgroups"] if row["variable"] == variable]
            names = dict.fromkeys(name for row in rows for name in row["metrics"])
            at_threshold = [name for name in names if " at " in name]
            basic = ["AUC", OBSERVED_OVER_EXPECTED, *(at_threshold or ["accuracy", "sensitivity", "specificity"])]
            yield build(
                f"Subgroups: {variable}",
                "Each value is shown with its 95% confidence interval. The AUC only compares cases from the same site.",
                rows,
                {"site": "name", "group": "group", "cases": "cases"},
                [name for name in basic if name in names],
            )
        yield build(
            "Per-case scores",
            "Each mean is shown with its 95% confidence interval.",
            details["case_scores"],
            {"site": "name", "score": "score", "cases": "cases"},
            ["mean"],
        )

    def comparison_table(
        self, best: JsonObject, local_models: Sequence[JsonObject], metrics: Sequence[str]
    ) -> DisplayTable:
        """Build the table that compares each site's locally trained model with the swarm's model on that site's test
        data.
        """
        rows = []
        for model in local_models:
            local_row, swarm_row = _find_site_row(model, model["trained_by"]), _find_site_row(best, model["trained_by"])
            if local_row is not None and swarm_row is not None:
                rows.append([(model["name"], "")])
                for name in metrics:
                    rows[-1] += [self.format_estimate(row["metrics"].get(name)) for row in (local_row, swarm_row)]
                    rows[-1].append(self.format_estimate(local_row["gain"].get(name), "+"))
        head = ["local model", *(f"{name}: {column}" for name in metrics for column in ("local", "swarm", "gain"))]
        filled = [index for index in range(len(head)) if any(row[index] != EMPTY_CELL for row in rows)]
        head, rows = [head[index] for index in filled], [[row[index] for index in filled] for row in rows]
        note = "Both models are evaluated on the site's own test data."
        if any(title.endswith(": gain") for title in head):
            note += " If the confidence interval of the gain includes 0, the data does not show which model is better."
        else:
            note += " The difference has no confidence interval, so it may be due to chance."
        if any(not model["alone"] for model in local_models):
            note += (
                " A last update has already learned from the swarm, so it does not show what a site gained by joining. "
                "For that, the site trains a model with “swarmp2p run --local-only”."
            )
        return DisplayTable("Swarm model compared with each site's local model", note, head, rows)

    def matrix_table(
        self, title: str, note: str, models: Sequence[JsonObject], sites: Mapping[str, str], metric: str
    ) -> DisplayTable:
        """Build a table of one metric, with a row for each model and a column for each site."""
        rows = [
            [
                (model["name"], "best" * _is_judged_best(model)),
                *(
                    self.format_estimate((_find_site_row(model, site) or {}).get("metrics", {}).get(metric))
                    for site in sites
                ),
            ]
            for model in models
        ]
        return DisplayTable(title, note, ["model", *sites.values()], rows)


def _is_judged_best(model: JsonObject) -> bool:
    return bool(model["best"] and model.get("is_best_judged", True))


def _find_site_row(model: JsonObject, site: str) -> JsonObject | None:
    return next((row for row in model["sites"] if row["member"] == site), None)


def _label_cell(row: JsonObject, key: str) -> TableCell:
    if key == "cases" and "classes" in row:
        return _test_sample_count_cell(row)
    return f"{row[key]:.2f}" if key == "expected" else str(row[key]), ""


def describe_event_class(rows: Sequence[JsonObject]) -> str:
    """Return the sentence to append to a note, which names the event if a row has the counts of two classes."""
    for row in rows:
        if len(classes := [*(row["classes"] or ())]) == 2:
            return f" The second class, {classes[1]!r}, counts as the event, so sensitivity is its recall."
    return ""


def _test_sample_count_cell(row: JsonObject) -> TableCell:
    if row["cases"] is None:
        return ("withheld", "") if row["is_redacted"] else EMPTY_CELL
    classes = row["classes"] if len(row["classes"]) <= MAX_INLINE_CLASS_COUNTS else {}
    return str(row["cases"]), ", ".join(f"{name}: {cases}" for name, cases in classes.items())
