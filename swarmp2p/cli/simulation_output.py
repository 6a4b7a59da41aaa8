"""The tables that `swarmp2p simulate` prints after the last round."""

from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

from swarmp2p.common.terminal import SCRIPT_OUTPUT_PREFIX
from swarmp2p.reporting.site_tables import build_detail_tables
from swarmp2p.reporting.tables import DisplayTable
from swarmp2p.sandbox.untrusted_output import prefix_script_metric_names
from swarmp2p.simulation import History


def format_simulation_results(history: History, *, is_script: bool) -> Iterator[str]:
    """Yield the best model, the comparison with the baselines, and the detailed and held-out results, where they exist.

    The calibration table alone is not printed for the last merged model, because `simulate` warns if it is bad.

    Args:
        history: The result of the simulation.
        is_script: Whether the results come from a training script, whose choice of names is marked as untrusted.
    """
    if best := history.describe_best():
        yield best
    if comparison := history.comparison():
        yield comparison
    if history.standard_models:
        yield _format_standard_models(history)
    if any(rows for kind, rows in history.details.items() if kind != "calibration"):
        yield from _format_details(history.details, is_script, "")
    if history.held_out:
        if is_script:
            main = history.rounds[-1].metric_name
            marked = ((name, prefix_script_metric_names(metrics, main)) for name, metrics in history.held_out.items())
            history = replace(history, held_out=dict(marked))
        yield history.held_out_table()
    if history.held_out_details:
        yield from _format_details(history.held_out_details, is_script, " (held out)")


def _format_standard_models(history: History) -> str:
    names = [*next(iter(history.standard_models.values()))]
    rows = [
        [(model, ""), *((f"{metrics[name]:.4f}" if name in metrics else "", "") for name in names)]
        for model, metrics in {"swarm": history.rounds[-1].metrics, **history.standard_models}.items()
    ]
    note = "The baselines are scikit-learn's, with default settings. Each value is the weighted mean over the members."
    return "\n".join(DisplayTable("Standard models", note, ["model", *names], rows).lines())


def _format_details(details: Mapping[str, Any], is_script: bool, title_suffix: str) -> Iterator[str]:
    if is_script:
        details = {kind: [*map(_mark_script_names, rows)] for kind, rows in details.items()}
    for table in build_detail_tables(details):
        yield "\n".join(replace(table, title=table.title + title_suffix).lines())


def _mark_script_names(row: Mapping[str, Any]) -> dict[str, Any]:
    return {**row, **{key: SCRIPT_OUTPUT_PREFIX + row[key] for key in ("variable", "group", "score") if key in row}}
