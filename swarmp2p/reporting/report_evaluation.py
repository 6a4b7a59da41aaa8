"""The parts of the report that show detailed results: ROC and calibration plots, table exports and the checklist."""

import re
from collections.abc import Iterable, Iterator, Sequence

from swarmp2p.common.csv_output import format_csv
from swarmp2p.ml.detail_summary import PUBLISHED_METRIC_DECIMALS, summarize_details
from swarmp2p.ml.plots import plot_calibration_curves, plot_roc_curves, render_inline_svg
from swarmp2p.reporting.site_tables import JsonObject
from swarmp2p.reporting.tables import DisplayTable
from swarmp2p.reporting.tripod import ChecklistRow, build_tripod_checklist

TABLE_FILE_PREFIX = "table-"
MIN_PLOTTED_POINTS = 2
"""The number of bins below which a curve says no more than the tables do."""


def best_model_details(by_site: JsonObject) -> JsonObject:
    """Return the best model's detailed results from the output of `results_by_site`. Their rows may be empty."""
    return next((model["details"] for model in by_site["models"] if model["best"]), summarize_details([]))


def summarize_performance(by_site: JsonObject, metric: str, external: Sequence[JsonObject] = ()) -> list[str]:
    """Describe the best model's main metrics in one line for each combination of sites, or else for each site."""
    best: JsonObject = next((model for model in by_site["models"] if model["best"]), {"sites": [], "together": []})
    lines = []
    validated = ({**row, "name": f"external validation at {row['name']}"} for row in external)
    for row in (*(best["together"] or best["sites"]), *validated):
        names = [name for name in dict.fromkeys(["AUC", "accuracy", metric]) if name in row["metrics"]]
        if figures := ", ".join(f"{name} {_format_figure(row['metrics'][name])}" for name in names):
            cases = f", {row['cases']:,} test cases" if isinstance(row["cases"], int) else ""
            lines.append(f"{figures} ({row['name']}{cases})")
    return lines


def _format_figure(figure: JsonObject) -> str:
    value, low, high = (f"{figure[key] or 0:.{PUBLISHED_METRIC_DECIMALS}f}" for key in ("value", "low", "high"))
    return value if figure["low"] is None else f"{value} [95% CI {low} to {high}]"


def export_tables(tables: Iterable[DisplayTable]) -> Iterator[tuple[str, str]]:
    """Yield a unique file name and the CSV text for each table. A cell's smaller text gets a column of its own."""
    used = set[str]()
    for table in tables:
        stem = TABLE_FILE_PREFIX + "-".join(re.findall("[a-z0-9]+", table.title.lower()))[:60]
        while stem in used:
            stem += "-2"
        used.add(stem)
        columns = [
            (index, part)
            for index in range(len(table.head))
            for part in (0, 1)
            if not part or any(row[index][1] for row in table.rows)
        ]
        head = [table.head[index] + " (detail)" * part for index, part in columns]
        rows = [[row[index][part].replace("−", "-") for index, part in columns] for row in table.rows]
        yield f"{stem}.csv", format_csv([head, *rows])


def list_linked_csv_files(page: str) -> set[str]:
    """Return the names of the CSV files that belong to a report, given its HTML page."""
    return {*re.findall(r'href="([a-z0-9-]+\.csv)"', page)}


def render_curves(details: JsonObject) -> tuple[dict[str, str], dict[str, str]]:
    """Return the plots "roc" and "calibration" as SVG, and their points as CSV by file name. Either may be absent."""
    rows = sorted(details["calibration"], key=lambda row: -row["cases"])
    plots, files = dict[str, str](), dict[str, str]()
    if roc := [row for row in rows if len(row["roc"]) > MIN_PLOTTED_POINTS]:
        rates = {
            row["name"]: (
                [1 - point["specificity"] for point in row["roc"]],
                [point["sensitivity"] for point in row["roc"]],
            )
            for row in roc
        }
        plots["roc"] = render_inline_svg(plot_roc_curves(rates))
        points = [[row["name"], point["sensitivity"], point["specificity"]] for row in roc for point in row["roc"]]
        files["roc.csv"] = format_csv([["site", "sensitivity", "specificity"], *points])
    if calibration := [row for row in rows if len(row["curve"]) >= MIN_PLOTTED_POINTS]:
        keys = ["risk_from", "risk_to", "cases", "events", "predicted"]
        bins = [
            [[row["name"], *(point[key] for key in keys), *point["observed"].values()] for point in row["curve"]]
            for row in calibration
        ]
        curves = {}
        for curve in bins:
            names, *_, predicted, observed, low, high = zip(*curve, strict=True)
            curves[names[0]] = predicted, observed, low, high
        plots["calibration"] = render_inline_svg(plot_calibration_curves(curves))
        head = ["site", *keys, "observed", "low", "high"]
        files["calibration.csv"] = format_csv([head, *(point for curve in bins for point in curve)])
    return plots, files


def list_detail_figures(details: JsonObject) -> Iterator[tuple[JsonObject, str, JsonObject]]:
    """Yield each figure of the detailed results with its row and a name that is unique for the row's site."""
    names = {
        "calibration": "calibration",
        "threshold": "threshold {threshold}",
        "subgroups": "subgroup {variable} = {group}",
        "case_scores": "score {score}",
    }
    for kind, name in names.items():
        for row in details[kind]:
            counts = {key: row[key] for key in ("threshold", "cases", "events", "expected") if key in row}
            counts |= {f"cases: {label}": cases for label, cases in row.get("classes", {}).items()}
            figures = {key: {"value": value, "low": None, "high": None} for key, value in counts.items()} | row[
                "metrics"
            ]
            for key, figure in figures.items():
                yield row, f"{name.format_map(row)}: {key}", figure


def build_report_checklist(
    by_site: JsonObject, predictors: DisplayTable | None, has_outcome: bool
) -> Sequence[ChecklistRow]:
    """Return the TRIPOD+AI checklist, which names a section for an item only if this report has material for it."""
    best: JsonObject = next((model for model in by_site["models"] if model["best"]), {"sites": [], "together": []})
    rows, details = [*best["sites"], *best["together"]], best_model_details(by_site)
    has_intervals = bool(details["case_scores"]) or any(
        figure["low"] is not None for row in rows for figure in row["metrics"].values()
    )
    performance, model = "Performance by site", "Model and predictors"
    sections = {
        "6a": "Participants",
        "8a": model * has_outcome,
        "9b": model * (predictors is not None),
        "12c": "How the model was trained",
        "12e": performance * has_intervals,
        "14": performance * bool(details["subgroups"]),
        "15": performance * bool(details["threshold"]),
        "21": performance * any(row["classes"] for row in rows),
        "23a": performance * has_intervals,
        "23b": performance * (sum(bool(row["metrics"]) for row in best["sites"]) > 1),
        "26": "Limitations",
    }
    return build_tripod_checklist({item: section for item, section in sections.items() if section})
