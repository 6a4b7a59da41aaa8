"""Export of a swarm's round history as a text table, JSON, CSV or a plot."""

from collections.abc import Iterable, Iterator, Mapping
from collections.abc import Set as AbstractSet
from pathlib import Path
from typing import Any

from swarmp2p.common.csv_output import iter_csv
from swarmp2p.control.chain.json_rpc import from_hex, to_hex
from swarmp2p.core.errors import ConfigError
from swarmp2p.core.training_summary import TrainingSummary, describe_round
from swarmp2p.dataplane.content.unixfs import cid_text
from swarmp2p.reporting.history import RoundRecord
from swarmp2p.reporting.state import DashboardState
from swarmp2p.reporting.view_model import build_metric_curves


def rounds_json(state: DashboardState) -> dict[str, Any]:
    """Return all training rounds, including those that produced no merged model, as a dictionary for `iter_json`.

    Its `rounds` are an iterator. Times are Unix seconds, and members are identified by the Ethereum addresses of the
    accounts that own them.
    """
    history = state.past
    summary = state.summarize()
    lineage = history.lineage()
    metric = state.manifest.metric
    return {
        "name": state.manifest.name,
        "metric": metric.name,
        "maximize": metric.maximize,
        "is_best_judged": summary.is_best_judged,
        "best_round": summary.best.round,
        "members": {to_hex(owner): state.member_name(owner) for owner in history.people},
        "rounds": (_round_json(state, summary, record, lineage) for record in history.rounds.values()),
    }


def _round_json(
    state: DashboardState, summary: TrainingSummary, record: RoundRecord, lineage: AbstractSet[int]
) -> dict[str, Any]:
    reports = state.past.reports.get(record.number, {})
    return {
        "round": record.number,
        "training_round": summary.round_in_progress(record.number),
        "model": cid_text(record.merged, state.manifest.size) if record.merged else None,
        "trained_from": record.trained_from,
        "left_behind": bool(record.merged) and record.number not in lineage,
        "updates": [to_hex(owner) for owner in record.submitted],
        "excluded": [to_hex(owner) for owner in record.excluded],
        "metric": state.past.mean_metric(record.number),
        "metrics": {to_hex(owner): report.metric for owner, report in reports.items() if report.metric is not None},
        "opened_at": record.opened_at or None,
        "sealed_at": record.sealed_at or None,
        "merged_at": record.merged_at or None,
        "best": record.number == summary.best.contract_round,
    }


def rounds_csv(state: DashboardState) -> Iterator[str]:
    """Yield the rounds as lines of CSV, with one row per round and a column for each member's metric."""
    return iter_csv(_iter_csv_rows(state))


def _iter_csv_rows(state: DashboardState) -> Iterator[list[object]]:
    data = rounds_json(state)
    columns = ["round", "model", "trained_from", "left_behind", "best", "updates", "excluded", "metric"]
    metric_columns = [f"metric {name or member}" for member, name in data["members"].items()]
    yield [*columns, *metric_columns, "training_round"]
    for row in data["rounds"]:
        with_counts = row | {
            "updates": len(row["updates"]),
            "excluded": len(row["excluded"]),
            "left_behind": int(row["left_behind"]),
            "best": int(row["best"]),
        }
        metrics = (row["metrics"].get(member) for member in data["members"])
        yield [*map(with_counts.get, columns), *metrics, row["training_round"]]


def format_rounds_as_text(state: DashboardState) -> Iterable[str]:
    """Yield the rounds as the lines of a human-readable table. It adds the contract's numbers if any of them differs."""
    data = rounds_json(state)
    summary = state.summarize()
    has_two_numbers = any(number != summary.round_in_progress(number) for number in state.past.rounds)

    def format_numbers(training_round: object, contract_round: object) -> str:
        return f"{training_round:>5}  {contract_round:>14}" if has_two_numbers else f"{training_round:>5}"

    best_label = state.best_label
    numbers = format_numbers("round", "contract round")
    yield f"{numbers}  {data['metric'][:12]:>12}  {'min … max':>19}  {'updates':>7}  {'seconds':>7}  model"
    for row in data["rounds"]:
        record = state.past.rounds[row["round"]]
        if state.manifest.masked and not record.sealed_at and record.is_over:
            continue  # The members only joined in this round, and the next one has their masked updates.
        values = sorted(row["metrics"].values())
        spread = f"{_format_metric(values[0])} … {_format_metric(values[-1])}" if len(values) > 1 else ""
        merged = len(row["updates"]) - len(row["excluded"])
        yield (
            f"{format_numbers(row['training_round'], row['round'])}  {_format_metric(row['metric']):>12}  {spread:>19}  "
            f"{merged:7}  {_format_duration(record):>7}  {_format_round_outcome(state, row, best_label)}"
        )
    best = summary.best
    if best.is_trained and not best.contract_round:
        model = cid_text(best.digest, state.manifest.size)
        yield f"The {best_label} model is from an earlier contract: {describe_round(best.round)}, CID {model}."


def _format_metric(value: float | None) -> str:
    return "" if value is None else f"{value:.4g}"


def _format_duration(record: RoundRecord) -> str:
    return str(record.merged_at - record.began_at) if record.began_at and record.merged_at else ""


def _format_round_outcome(state: DashboardState, row: Mapping[str, Any], best_label: str) -> str:
    if row["model"] is None:
        return "in progress" if not state.past.rounds[row["round"]].is_over else "no merge"
    marks = [name for name, applies in ((best_label, row["best"]), ("rolled back", row["left_behind"])) if applies]
    names: list[str] = [state.display_name(from_hex(owner)) for owner in row["excluded"]]
    marks += [f"without {', '.join(names)}"] if names else []
    return " ".join([row["model"], *(["(" + "; ".join(marks) + ")"] if marks else [])])


def plot_rounds(state: DashboardState, path: Path) -> None:
    """Plot the swarm's and the members' metric curves to a file.

    The file's extension selects the format: PDF, SVG, PNG, or any other that matplotlib writes.

    Raises:
        ConfigError: If the format is unknown, or there are no metrics to plot.
    """
    from swarmp2p.ml.plots import plot_training_curves, save_figure  # Only plots need matplotlib.

    curve_data = build_metric_curves(state, max_points=2000)
    if state.manifest.only_votes:
        raise ConfigError(
            "There are no metrics to plot, because the members of this swarm do not share them.",
            "Each member can see its own metrics in the output of `swarmp2p run`.",
        )
    if not curve_data["rounds"]:
        raise ConfigError(
            "There are no metrics to plot yet.",
            "Try again later: members report the metrics of each global model with their update in the following round.",
        )
    members = [
        (member["name"] or state.display_name(from_hex(member["id"])), member["values"])
        for member in curve_data["members"]
    ]
    metric = state.manifest.metric
    levels = {"target": metric.target, "alone": state.alone}
    reference_lines = {name: float(level) for name, level in levels.items() if level is not None}
    save_figure(
        plot_training_curves(curve_data["training_rounds"], metric.name, curve_data["swarm"], members, reference_lines),
        path,
    )
