"""The comparison of a study's runs as a table, as CSV files and as an HTML page."""

import json
from collections.abc import Sequence
from html import escape
from typing import Any

from swarmp2p.common.csv_output import format_csv
from swarmp2p.reporting.external_validation import build_validation_tables
from swarmp2p.reporting.tables import DisplayTable, make_table, render_table_html
from swarmp2p.studies.results.comparison import Comparison, SettingRow
from swarmp2p.studies.results.run_results import VALUE_KINDS

COMPARISON_PAGE_FILE = "comparison.html"
_NO_VALUE = "–"
_PAGE_STYLE = (
    "body{font:16px/1.5 system-ui,sans-serif;max-width:70rem;margin:2rem auto;padding:0 1rem}.scroll{overflow:auto}"
    "table{border-collapse:collapse;font-variant-numeric:tabular-nums}.quiet{color:#56637a}"
    "th,td{text-align:left;vertical-align:top;padding:.3rem .6rem;border-bottom:1px solid #d9dfe7}"
)


def settings_table(comparison: Comparison) -> DisplayTable:
    """Lay out the settings of a study, best first."""
    parameters = sorted({name for row in comparison.settings for name in row.params})
    rows = [
        [
            *(_format_parameter(row.params[name]) if name in row.params else _NO_VALUE for name in parameters),
            f"{row.finished}/{row.planned}",
            _format_mean(row),
            _NO_VALUE if row.worst_site is None else f"{_format_number(row.worst_value)} ({row.worst_site})",
            "; ".join(row.notes),
        ]
        for row in comparison.settings
    ]
    note = (
        "No run has a result yet."
        if comparison.kind is None
        else f"Each run's value is {VALUE_KINDS[comparison.kind]}, for its best model. "
        f"{'Higher' if comparison.maximize else 'Lower'} is better."
    )
    head = [*parameters, "runs finished", f"{comparison.metric} (mean ± SD)", "worst site", "notes"]
    return make_table(f"Study {comparison.study}: comparison of settings", note, head, rows)


def runs_table(comparison: Comparison) -> DisplayTable:
    """Lay out the runs of a study in their planned order."""
    rows = [
        [
            run.label,
            run.status,
            _format_number(run.value),
            _NO_VALUE if run.best_round is None else str(run.best_round),
            "; ".join(run.notes),
        ]
        for run in comparison.runs
    ]
    head = ["run", "status", comparison.metric, "best round", "notes"]
    return make_table(f"Study {comparison.study}: runs", "", head, rows)


def validation_tables(comparison: Comparison) -> list[DisplayTable]:
    """Lay out the validation sites' results for each run."""
    return [
        table
        for label, validation in comparison.external_validation.items()
        for table in build_validation_tables(validation, f"External validation of {comparison.study}/{label}", 3)
    ]


def render_comparison_html(comparison: Comparison) -> str:
    """Render all tables as HTML sections."""
    tables = [settings_table(comparison), runs_table(comparison), *validation_tables(comparison)]
    return "".join(map(render_table_html, tables))


def render_comparison_files(comparison: Comparison) -> dict[str, str]:
    """Return the text of the HTML page and the CSV files by file name. The CSV files have unrounded values."""
    common, sites = [comparison.metric, comparison.kind], comparison.site_names
    settings = sorted({name for row in comparison.settings for name in row.params})
    parameters = sorted({name for run in comparison.runs for name in run.params})
    setting_rows: list[list[object]] = [
        [*(f"param_{name}" for name in settings), "finished", "planned", "count", "metric", "kind", "mean", "sd",
         "worst_site", "worst_value", "notes"],
        *([*_csv_parameters(row.params, settings), row.finished, row.planned, row.count, *common, row.mean, row.sd,
           row.worst_site, row.worst_value, "; ".join(row.notes)] for row in comparison.settings),
    ]  # fmt: skip
    run_rows: list[list[object]] = [
        ["run", *(f"param_{name}" for name in parameters), "held_out", "status", "metric", "kind", "value",
         *(f"site_{name}" for name in sites.values()), "best_round", "best_model", "notes"],
        *([run.label, *_csv_parameters(run.params, parameters), run.held_out, run.status, *common, run.value,
           *map(run.by_site.get, sites), run.best_round, run.best_model, "; ".join(run.notes)]
          for run in comparison.runs),
    ]  # fmt: skip
    title = escape(f"Study {comparison.study}")
    page = (
        '<!doctype html>\n<html lang="en"><head><meta charset="utf-8">'
        f'<meta name="viewport" content="width=device-width, initial-scale=1"><title>{title}</title>'
        f"<style>{_PAGE_STYLE}</style></head><body><main><h1>{title}</h1>"
        f"{render_comparison_html(comparison)}"
        '<p class="quiet">This comparison is meant for the sites of the study. It has every result that they '
        "have shared.</p></main></body></html>\n"
    )
    files = {COMPARISON_PAGE_FILE: page, "comparison.csv": format_csv(setting_rows), "runs.csv": format_csv(run_rows)}
    return files | ({"validation.csv": _validation_csv(comparison)} if comparison.external_validation else {})


def _validation_csv(comparison: Comparison) -> str:
    rows = [
        [label, site["name"], site["cases"], metric, figure["value"], figure["low"], figure["high"]]
        for label, validation in comparison.external_validation.items()
        for site in validation["sites"]
        for metric, figure in site["metrics"].items()
    ]
    return format_csv([["run", "site", "cases", "metric", "value", "low", "high"], *rows])


def _csv_parameters(params: dict[str, Any], names: Sequence[str]) -> list[object]:
    return [json.dumps(value) if isinstance(value, list | dict | bool) else value for value in map(params.get, names)]


def _format_parameter(value: Any) -> str:
    return value if isinstance(value, str) else json.dumps(value)


def _format_number(value: float | None) -> str:
    return _NO_VALUE if value is None else f"{value:.3f}" if value == 0 or 0.01 <= abs(value) < 1e6 else f"{value:.3g}"


def _format_mean(row: SettingRow) -> str:
    spread = "" if row.sd is None else f" ± {_format_number(row.sd)}"
    return _format_number(row.mean) + spread + (f" (n = {row.count})" if 0 < row.count < row.finished else "")
