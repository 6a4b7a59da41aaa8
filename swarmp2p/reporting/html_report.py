"""The output of `swarmp2p report`: one HTML page for a publication or a committee, and the data files behind it.

All of it may be published. No file contains a count of cases or samples below ten, or anything from which one follows.

This module needs the `report` extra.
"""

import json
import math
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, replace
from importlib.resources import files
from itertools import chain
from typing import Any

import jinja2
from markupsafe import Markup

from swarmp2p.common.csv_output import format_csv, iter_csv
from swarmp2p.common.json_output import iter_json
from swarmp2p.common.paged import PagedList
from swarmp2p.common.terminal import escape_to_single_line
from swarmp2p.control.audit.report import AuditReport, report_to_json
from swarmp2p.control.chain.json_rpc import from_hex, to_hex
from swarmp2p.control.terms import summary
from swarmp2p.core.contributions import format_share
from swarmp2p.core.training_summary import describe_round, describe_uncounted_merges
from swarmp2p.core.types import Address, Phase
from swarmp2p.core.version import VERSION
from swarmp2p.dataplane.content.unixfs import cid_text
from swarmp2p.ml.detail_summary import CALIBRATION_SLOPE, PUBLISHED_METRIC_DECIMALS, describe_bad_calibration
from swarmp2p.ml.metrics import MIN_CLASS_SIZE_TO_DISCLOSE
from swarmp2p.ml.plots import plot_training_curves, render_inline_svg
from swarmp2p.peer.evaluation.signed_results import EncryptedPredictionsResponse, PredictionRequest, statements_of_kind
from swarmp2p.reporting import report_evaluation
from swarmp2p.reporting.external_validation import ExternalValidation, build_validation_tables
from swarmp2p.reporting.model_description import ModelDescription
from swarmp2p.reporting.model_provenance import (
    TrainingScriptChange,
    contributions_to_best_model,
    describe_provenance,
    first_join_round_by_member,
    first_training_round_by_member,
    sites_not_in_best_model_warning,
)
from swarmp2p.reporting.rounds_table import rounds_json
from swarmp2p.reporting.site_results import (
    REDACTED_SMALL_COUNT_LABEL,
    latest_site_result_tables,
    results_by_site,
    sites_with_rare_test_class,
)
from swarmp2p.reporting.site_tables import build_site_tables, find_models_tested_at_other_sites
from swarmp2p.reporting.state import DashboardState
from swarmp2p.reporting.tripod import TRIPOD_CREDIT
from swarmp2p.reporting.view_model import (
    DEV_CHAIN_IDS,
    SWARM_STOP_REASON_TEXTS,
    JsonObject,
    downsample_indices,
)

REPORT_PAGE_FILE = "report.html"
MAX_LISTED_MODELS, MAX_CURVE_POINTS = 12, 500
"""The limits on the models and the curve points that the page shows. The data files have all of them."""
MIN_ROUNDING_STEPS_ON_AXIS = 20
"""The least height of a learning curve's axis, so that a change of the last published digit looks small."""
_CONSENT_SENTENCE = (
    "At least one site consented to sending sums over fewer patients than its minimum, from which the other members may "
    "recover those patients' rows."
)


def render_report(
    state: DashboardState,
    audit: AuditReport,
    changes: Sequence[TrainingScriptChange] | None = None,
    deviations: Sequence[str] = (),
    model: ModelDescription | None = None,
    validation: ExternalValidation | None = None,
) -> dict[str, str | Iterator[str]]:
    """Render the report's HTML page and its data files.

    Args:
        state: The dashboard state after it was read from the chain, with the statements and the status of one home.
        audit: The result of auditing the chain.
        changes: The changes of the training script that this home has recorded, or None if it keeps no such record.
        deviations: Sentences about how a study's run deviated from its plan, which come first among the limitations.
        model: The description of the model and its predictors, if the member's files provide one.
        validation: The results of a study's validation sites.

    Returns:
        The text of each file, keyed by file name. The files with a part for each round are iterators.
    """
    sites, members = results_by_site(state, public=True), _member_rows(state)
    rounds, plotted_members = _training_round_rows(state)
    requests = _prediction_request_rows(state)
    model, details = model or ModelDescription(), report_evaluation.best_model_details(sites)
    validation, metric, predictors = (
        validation or ExternalValidation(),
        state.manifest.metric.name,
        model.predictor_table(),
    )
    external = validation.as_json(metric, public=True)
    details = {kind: [*rows, *external["details"][kind]] for kind, rows in details.items()}
    grids = [*build_validation_tables(external), *build_site_tables(sites, metric, PUBLISHED_METRIC_DECIMALS)]
    if changes:  # The founders' script may not be the one that trained the model.
        model = replace(model, script=b"")
    tables = [*grids, *filter(None, [predictors, model.importance_table(), model.coefficient_table()])]
    table_files = dict(report_evaluation.export_tables(tables))
    tables_with_files = [*zip(tables, table_files, strict=True)]
    plots, plot_files = report_evaluation.render_curves(details)
    checklist = report_evaluation.build_report_checklist(
        sites, predictors, bool(model.dictionary and model.dictionary.label)
    )
    packages = [
        [table["name"], name, version, table["cid"]]
        for table in sites["statements"]
        for name, version in table["packages"].items()
    ]
    data_files: dict[str, str | Iterator[str]] = {
        **table_files,
        **plot_files,
        "tripod.csv": format_csv([("item", "topic", "section"), *checklist]),
        "software.csv": format_csv([("site", "package", "version", "statement"), *packages]),
        "terms.json": state.manifest.canonical().decode(),
        "members.csv": _to_csv(members),
        "rounds.csv": iter_csv(chain((row.keys() for row in rounds[:1]), (row.values() for row in rounds))),
        "sites.csv": _to_csv(_site_metric_csv_rows(sites)),
        "statements.json": _to_json(
            {"tables": sites["statements"], "requests": requests, "own_budget": _privacy_budget_json(state)}
        ),
        "script_changes.json": _to_json(changes and [_script_change_json(state, change) for change in changes]),
        "audit.json": _iter_audit_json(audit),
    }
    template = jinja2.Environment(
        autoescape=True, undefined=jinja2.StrictUndefined, trim_blocks=True, lstrip_blocks=True
    )
    page = template.from_string((files(__package__) / "report" / REPORT_PAGE_FILE).read_text(encoding="utf-8")).render(
        _overview_template_variables(state),
        swarm_name=escape_to_single_line(state.manifest.name),
        members=members,
        curves=_render_curves_svg(state, rounds, plotted_members),
        grids=tables_with_files[: len(grids)],
        model=model,
        performance=report_evaluation.summarize_performance(sites, metric, external["sites"]),
        model_tables=tables_with_files[len(grids) :],
        plots={name: Markup(svg) for name, svg in plots.items()},  # Matplotlib has already escaped the names.
        calibration_warnings=describe_bad_calibration(details),
        checklist=checklist,
        checklist_credit=TRIPOD_CREDIT,
        statements=sites["statements"],
        lineage=_model_lineage_rows(rounds),
        provenance=[*describe_provenance(state, changes)],
        audit=audit,
        requests=requests,
        privacy=[*_privacy_section_sentences(state, sites), *[_CONSENT_SENTENCE] * model.fitted.has_consent],
        limits=[
            *deviations,
            *_limitations_section_sentences(state, sites, plotted_members, validation, model),
            *_explain_missing_slope(model, details),
        ],
    )
    return data_files | {REPORT_PAGE_FILE: page}


def _overview_template_variables(state: DashboardState) -> JsonObject:
    manifest, view, history = state.manifest, state.view, state.past
    assert view is not None
    training = state.summarize()
    best = training.best
    # The first day of a history with a checkpoint is unknown.
    times = PagedList(each.merged_at for each in history.merged_rounds() if each.merged_at and not history.checkpoint)
    return {
        "manifest": manifest,
        "contract": to_hex(manifest.contract),
        "merged": training.rounds,
        "earlier_merges": state.earlier.merges,
        "best_origin": describe_round(best.round) if best.is_trained else "the initial model",
        "best_label": state.best_label,
        "best": cid_text(best.digest, manifest.size),
        "end": SWARM_STOP_REASON_TEXTS[view.stop_reason].clause
        if view.phase is Phase.STOPPED and view.stop_reason in SWARM_STOP_REASON_TEXTS
        else None,
        "days": " to ".join(dict.fromkeys(map(_format_date, [*times[:1], *times[-1:]]))),
        "block": view.block_number,
        "record": state.record,
        "record_end": state.record and state.record.describe_end(state.summarize().current_round),
        "today": _format_date(time.time()),
        "version": VERSION,
    }


def _script_change_json(state: DashboardState, change: TrainingScriptChange) -> JsonObject:
    return asdict(change) | {"signers": sorted(map(state.display_name, change.signers))}


def _format_date(seconds: float) -> str:
    return time.strftime("%Y-%m-%d", time.gmtime(seconds))


def _max_aggregation_weight_by_member(state: DashboardState) -> dict[Address, int]:
    """Return the largest aggregation weight (sample count) that each member has declared for a model update.

    A member that trains less, or no longer trains, declares less than its number of samples.
    """
    members = state.count_merges().members
    return {bytes.fromhex(owner): member.weight for owner, member in members.items() if member.weight}


def _member_rows(state: DashboardState) -> list[JsonObject]:
    assert state.view is not None
    weights, observers = (
        _max_aggregation_weight_by_member(state),
        {entry.owner for entry in state.view.members if entry.is_observer},
    )
    contributions = state.contributions()
    in_best = {owner: each for owner, each in contributions_to_best_model(state).items() if not each.only_evaluates}
    joined = first_join_round_by_member(state)
    joined_training = first_training_round_by_member(state)
    departures = {owner: record.departure for owner, record in state.past.people.items()}
    observers |= {owner for owner, each in contributions.items() if owner not in departures and each.role == "observes"}
    # Any member's share would reveal the total weight, and with it a redacted one.
    shows_shares = all(weight >= MIN_CLASS_SIZE_TO_DISCLOSE for weight in weights.values())

    is_best_counted = not state.count_merges(state.summarize().best).is_wholly_uncounted

    def count_in_best(owner: Address) -> int | str:
        if not is_best_counted:
            return "unknown"
        return in_best[owner].merges if owner in in_best else 0

    def show(owner: Address, share: float | None) -> str:
        return format_share(share) if shows_shares and contributions[owner].has_shares and share is not None else ""

    return [
        {
            "member": state.display_name(owner),
            "address": to_hex(owner),
            "role": ", ".join(
                filter(
                    None,
                    ["observer" if owner in observers else "site", departures.get(owner, "in an earlier contract")],
                )
            ),
            "weight": ""
            if owner not in weights
            else REDACTED_SMALL_COUNT_LABEL
            if weights[owner] < MIN_CLASS_SIZE_TO_DISCLOSE
            else weights[owner],
            "merged updates": contributions[owner].merges,
            "updates in the best model": count_in_best(owner),
            "joined in round": max(1, joined[owner]) if owner in joined else "",
            "possible merges": contributions[owner].possible_merges,
            "share of the merges": show(owner, contributions[owner].merge_share),
            "share of the data": show(owner, contributions[owner].data_share),
            "note": contributions[owner].describe_role(),
            "joined in training round": joined_training.get(owner) or "",
        }
        for owner in sorted(contributions, key=lambda owner: (owner in observers, state.display_name(owner)))
    ]


def _training_round_rows(state: DashboardState) -> tuple[Sequence[JsonObject], list[Address]]:
    """Return a table row for each round that produced a merged model, and the members whose metric the rows include.

    Sites with few samples or a rare class are left out, because the discrete values of their metric would reveal the
    sample count.
    """
    small_sites = {
        owner
        for owner, weight in _max_aggregation_weight_by_member(state).items()
        if weight < MIN_CLASS_SIZE_TO_DISCLOSE
    } | sites_with_rare_test_class(state)
    reported = {
        owner for reports in state.past.reports.values() for owner, entry in reports.items() if entry.metric is not None
    }
    local = _local_member_with_shared_metrics(state) if state.manifest.only_votes else None
    plotted_members = sorted(({local} if local else reported) - small_sites, key=state.display_name)

    def mean(round_: int) -> float | None:
        """Return the weighted mean metric. A single small site is left out, because the other sites' curves would
        reveal it.
        """
        with_metric = {
            owner: entry for owner, entry in state.past.reports.get(round_, {}).items() if entry.metric is not None
        }
        reports = [
            entry
            for owner, entry in with_metric.items()
            if owner not in small_sites or len(small_sites & with_metric.keys()) > 1
        ]
        total = sum(entry.weight for entry in reports)
        return sum((entry.metric or 0) * entry.weight for entry in reports) / total if total else None

    rows = (
        {
            "round": entry["round"],
            "model": entry["model"],
            "trained from": entry["trained_from"],
            "left behind": int(entry["left_behind"]),
            "best": int(entry["best"]),
            "updates": len(entry["updates"]) - len(entry["excluded"]),
            "swarm": _round_metric_for_plot(mean(entry["round"])),
            **{
                _member_column_name(state, owner): _round_metric_for_plot(
                    state.own_metrics.get(entry["model"]) if local else entry["metrics"].get(to_hex(owner))
                )
                for owner in plotted_members
            },
            "training round": entry["training_round"],
        }
        for entry in rounds_json(state)["rounds"]
        if entry["model"]
    )
    return PagedList(rows, is_frozen=True), plotted_members


def _local_member_with_shared_metrics(state: DashboardState) -> Address | None:
    """Return this member, unless it keeps its test metrics from the others. Then it would not publish them either."""
    if state.own is None or not state.own_metrics:
        return None
    owner = state.past.owner_of(from_hex(state.own["address"]))
    table = latest_site_result_tables(state).get(owner)
    return owner if table is not None and table.says.results else None


def _member_column_name(state: DashboardState, owner: Address) -> str:
    return f"{state.display_name(owner)} ({to_hex(owner)})"


def _round_metric_for_plot(value: float | None) -> float | None:
    """Round a metric to the precision that a plot needs."""
    return (
        None
        if value is None
        else round(value, PUBLISHED_METRIC_DECIMALS)
        if abs(value) >= 0.1
        else float(f"{value:.2g}")
    )


def _render_curves_svg(
    state: DashboardState, rounds: Sequence[JsonObject], plotted_members: Sequence[Address]
) -> Markup | None:
    main = _member_column_name(state, plotted_members[0]) if state.manifest.only_votes and plotted_members else "swarm"
    plotted = PagedList((row for row in rounds if not row["left behind"] and row[main] is not None), is_frozen=True)
    values = PagedList((row[main] for row in plotted), is_frozen=True)
    rows = [plotted[index] for index in downsample_indices(values, MAX_CURVE_POINTS)]
    if len(rows) < 2:
        return None
    members = [
        (state.display_name(owner), [row[_member_column_name(state, owner)] for row in rows])
        for owner in plotted_members
    ]
    numbers, swarm = ([row[name] for row in rows] for name in ("training round", "swarm"))
    figure = plot_training_curves(numbers, state.manifest.metric.name, swarm, members)
    low, high = figure.axes[0].get_ylim()
    largest = max(abs(row[main]) for row in rows) or 1
    rounding_step = min(10.0**-PUBLISHED_METRIC_DECIMALS, 10.0 ** (math.floor(math.log10(largest)) - 1))
    padding = max(0, MIN_ROUNDING_STEPS_ON_AXIS * rounding_step - (high - low)) / 2
    figure.axes[0].set_ylim(low - padding, high + padding)
    return Markup(render_inline_svg(figure))  # Matplotlib has already escaped the names.


def _model_lineage_rows(rounds: Sequence[JsonObject]) -> list[JsonObject | None]:
    """Select the rounds whose models the report lists: the first few, the best one and the last few. None marks a gap."""
    count, rows = sum(not row["left behind"] for row in rounds), list[JsonObject | None]()
    for index, row in enumerate(row for row in rounds if not row["left behind"]):
        if count <= MAX_LISTED_MODELS or row["best"] or not 2 <= index < count - 4:
            rows.append(row)
        elif rows[-1] is not None:
            rows.append(None)
    return rows


def _site_metric_csv_rows(sites: JsonObject) -> Iterator[JsonObject]:
    """Yield one CSV row for each metric value in the per-site evaluation results."""
    for model in sites["models"]:
        for row in (*model["sites"], *model["together"]):
            counts = {} if row["cases"] is None else {"cases": row["cases"]}
            counts |= {f"cases: {name}": cases for name, cases in (row["classes"] or {}).items()}
            figures = {name: {"value": value, "low": None, "high": None} for name, value in counts.items()} | row[
                "metrics"
            ]
            figures |= {f"recall: {name}": figure for name, figure in row["recalls"].items()}
            figures |= {f"gain of the best model: {name}": figure for name, figure in row.get("gain", {}).items()}
            for name, figure in figures.items():
                labels = {"model": model["name"], "cid": model["model"], "site": row["name"], "figure": name}
                yield labels | figure | {"statements": " ".join(row["statements"])}
        for row, name, figure in report_evaluation.list_detail_figures(model["details"]):
            labels = {"model": model["name"], "cid": model["model"], "site": row["name"], "figure": name}
            yield labels | dict(figure) | {"statements": " ".join(row["statements"])}


def _prediction_request_rows(state: DashboardState) -> list[JsonObject]:
    def names(accounts: Iterable[Address]) -> list[str]:
        return sorted({state.display_name(state.past.owner_of(item)) for item in accounts})

    answers = statements_of_kind(state.statements, EncryptedPredictionsResponse)
    return [
        {
            "cid": item.cid,
            "day": _format_date(item.time / 1000),
            "by": names([item.member])[0],
            "for": names(item.says.accounts),
            "answered_by": names(answer.member for answer in answers if answer.says.request == item.cid),
        }
        for item in statements_of_kind(state.statements, PredictionRequest)
    ]


def _privacy_budget_json(state: DashboardState) -> JsonObject | None:
    """Return the differential privacy budget that the local peer has spent.

    The data set's name is left out, and so is delta, which would reveal the number of samples.
    """
    spent = (state.own or {}).get("privacy")
    if state.own is None or spent is None:
        return None
    member = state.display_name(state.past.owner_of(from_hex(state.own["address"])))
    return {"member": member, "epsilon": round(spent["epsilon"], 2), "budget": spent["budget"]}


def _explain_missing_slope(model: ModelDescription, details: JsonObject) -> Iterator[str]:
    has_slope = any(CALIBRATION_SLOPE in row["metrics"] for row in details["calibration"])
    if model.predicts_risks and not has_slope:
        yield (
            "The calibration slope is missing. It needs shared test results with enough events to be published, and "
            "predicted risks that vary."
        )


def _privacy_section_sentences(state: DashboardState, sites: JsonObject) -> Iterator[str]:
    manifest = state.manifest
    visibility = summary.describe_update_visibility(manifest, state.contributions().values())
    yield f"Members exchange model weights, not data records. {visibility}"
    yield (
        summary.describe_privacy_budget(manifest)
        or "Differential privacy is disabled: the swarm's terms set no privacy budget."
    )
    if (spent := _privacy_budget_json(state)) is not None:
        yield f"{spent['member']} has spent epsilon = {spent['epsilon']:g} of its privacy budget of {spent['budget']:g}."
    reported_value = (
        "its vote on each model"
        if manifest.only_votes
        else f"the {manifest.metric.name} that it measured for each model"
    )
    yield f"The blockchain records each member's address, its aggregation weight, and {reported_value}."
    if sharing_sites := [
        state.display_name(from_hex(model["trained_by"])) for model in find_models_tested_at_other_sites(sites)
    ]:
        yield f"{summary.join_with_and(sharing_sites)} shared a locally trained model with the other sites for evaluation."
    yield (
        f"In this report and its data files, case and sample counts below {MIN_CLASS_SIZE_TO_DISCLOSE} are "
        f"shown as “{REDACTED_SMALL_COUNT_LABEL}”. If a site has such a small class, its other class counts, "
        f"its learning curve and most of its metrics are also omitted, because they would reveal the small count. "
        f"For the same reason, bins of the curves are merged, and subgroups and results at a threshold may be omitted."
    )


def _limitations_section_sentences(
    state: DashboardState,
    sites: JsonObject,
    plotted_members: Sequence[Address],
    validation: ExternalValidation,
    model: ModelDescription,
) -> Iterator[str]:
    manifest, tables = state.manifest, {table["member"]: table for table in sites["statements"]}
    if state.record is not None and (start := state.record.describe_start(state.earlier.merges)):
        yield f"{start} The learning curves and the list of models leave out the earlier rounds."
    if state.record is not None and not state.record.is_complete:
        end = state.record.describe_end(state.summarize().current_round)
        yield f"These results come from a member's local record and may not be final. {end}"
    elif state.view is not None and state.view.phase is not Phase.STOPPED:
        yield "The swarm is still running, so these results are preliminary."
    elif early := [table["name"] for table in tables.values() if not table["final"]]:
        yield f"The test results of {summary.join_with_and(early)} were reported before the evaluation had finished."
    if warning := sites_not_in_best_model_warning(state):
        yield warning
    training = state.summarize()
    yield from state.describe_shortfalls(training.best, names_invitees=False)
    judgment = training.explain_missing_judgment() if model.is_selected_on_test_data else ""
    yield from filter(None, [describe_uncounted_merges(state.count_merges()), judgment])
    if silent := sorted(
        state.display_name(owner) for owner in _max_aggregation_weight_by_member(state) if to_hex(owner) not in tables
    ):
        yield (
            f"No test results are available from {summary.join_with_and(silent)}, so the results by site do not "
            f"cover their data."
        )
    yield from model.warnings()
    yield from model.fitted.notes
    yield (
        "The sites' test data was also used to select the best model, so its results are optimistic. "
        if model.is_selected_on_test_data and state.best_label == "best"
        else "Although it did not select the model, the test data comes from the sites that trained the model. "
    ) + validation.describe()
    yield (
        "Metrics and aggregation weights are self-reported by each site. The audit shows who signed each "
        "aggregated model, but not that the data is correct."
    )
    yield (
        "Confidence intervals assume independent cases and are not corrected for multiple comparisons. "
        "Accuracy, sensitivity and specificity use the most probable class as the prediction, unless a threshold is named."
    )
    reported = {owner for reports in state.past.reports.values() for owner in reports}
    if not manifest.only_votes and (hidden := sorted(map(state.display_name, reported - {*plotted_members}))):
        yield (
            f"No learning curve is shown for "
            f"{summary.join_with_and(hidden)}{', which is also excluded from the mean' * (len(hidden) == 1)}."
        )
    if founder_warning := summary.founder_takeover_warning(manifest):
        yield founder_warning.partition(" Join only if")[0]
    if manifest.chain_id in DEV_CHAIN_IDS:
        yield "The swarm used a development blockchain, whose operator could have rewritten its history."


def _iter_audit_json(audit: AuditReport) -> Iterator[str]:
    body = report_to_json(audit)
    yield from iter_json(
        body | {"rounds": map(_redact_small_sample_counts, body["rounds"])}, indent=1, ensure_ascii=False
    )
    yield "\n"


def _redact_small_sample_counts(round_: JsonObject) -> JsonObject:
    for update in round_["inputs"]:
        if update["weight"] < MIN_CLASS_SIZE_TO_DISCLOSE:
            update["weight"] = REDACTED_SMALL_COUNT_LABEL
    return round_


def _to_json(value: Any) -> str:
    return json.dumps(value, indent=1, ensure_ascii=False) + "\n"


def _to_csv(rows: Iterable[Mapping[str, Any]]) -> str:
    records = [*rows]
    return format_csv([*(first.keys() for first in records[:1]), *(record.values() for record in records)])
