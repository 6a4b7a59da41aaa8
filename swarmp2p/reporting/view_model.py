"""The JSON-serializable views of a `DashboardState` that the web page shows.

They stay small however long a swarm trains, because curves have a limited number of points and lists are paginated.

Members are identified by their owners' addresses, and models by the rounds that merged them. Round 0 is the genesis.
Those are the contract's rounds. The page shows the training's, which are beside them under keys such as `training_round`.
"""

import time
from collections.abc import Container, Iterable, Mapping, Sequence
from itertools import pairwise
from statistics import median
from typing import Any, NamedTuple

from swarmp2p.common.experiment_names import DEFAULT_EXPERIMENT
from swarmp2p.common.identity import keccak256
from swarmp2p.common.terminal import escape_to_single_line
from swarmp2p.control.chain.json_rpc import from_hex, to_hex
from swarmp2p.control.terms.summary import single_founder_trust_warning
from swarmp2p.core.chain_view import Member, View
from swarmp2p.core.contributions import Contribution
from swarmp2p.core.local_state import LocalState
from swarmp2p.core.model_slices import aggregator_count_per_slice, shuffle_members, slice_aggregator_at_rank
from swarmp2p.core.pacing import training_start_time
from swarmp2p.core.round_rules import count_awaited_members, count_consecutive_missed_rounds
from swarmp2p.core.training_summary import ModelSummary, TrainingSummary, describe_uncounted_merges
from swarmp2p.core.types import Address, Bitmap, Phase, Status, StopReason, bitmap_of
from swarmp2p.dataplane.content.unixfs import cid_text
from swarmp2p.money.contribution_metering import recover_merge_signers
from swarmp2p.peer.status.status_text import ACTION_DESCRIPTIONS
from swarmp2p.reporting.fit_stage import STAGE_NAMES
from swarmp2p.reporting.history import RoundRecord, SwarmHistory
from swarmp2p.reporting.state import DashboardState

JsonObject = dict[str, Any]

DEV_CHAIN_IDS = (1337, 31337, 31415)
"""The usual IDs of development chains: `geth --dev`, anvil, and the embedded chain."""
MAX_VISIBLE_MEMBERS = 12
"""The largest number of members that the page shows all at once."""
MEDIAN_DURATION_WINDOW_ROUNDS = 50
"""The number of recent rounds over which the median duration of a round is taken."""
_ROLES_WITHOUT_UPDATES = ("finished", "evaluates", "no_data", "few_rows", "gateway")
"""The roles in which a member misses rounds although it is present."""
_RETURNS = ("rolled_back", "reopened")
"""The kinds of events that make an earlier model the latest one."""


class SwarmStopReasonText(NamedTuple):
    """The reason why a swarm stopped training, worded as a sentence for the dashboard and as a clause after "ended"
    for the HTML report.
    """

    sentence: str
    clause: str


SWARM_STOP_REASON_TEXTS = {
    StopReason.TARGET: SwarmStopReasonText(
        "The model reached the target metric.", "when the model reached the target metric"
    ),
    StopReason.PATIENCE: SwarmStopReasonText(
        "Training stopped early because the model no longer improved.", "early because the model no longer improved"
    ),
    StopReason.MAX_ROUNDS: SwarmStopReasonText(
        "All planned rounds are complete.", "after the planned number of rounds"
    ),
    StopReason.VOTE: SwarmStopReasonText("The members voted to stop training.", "by a vote of the members"),
    StopReason.ABANDONED: SwarmStopReasonText(
        "The swarm was stopped because no round had completed for too long.",
        "because no round had completed for too long",
    ),
}


def _stop_reason_explanation(reason: StopReason) -> str | None:
    return SWARM_STOP_REASON_TEXTS[reason].sentence if reason in SWARM_STOP_REASON_TEXTS else None


def build_swarm_overview(state: DashboardState) -> JsonObject:
    """Return the data of the dashboard's overview: the swarm's configuration, its members and their activity, the
    current round, and how it ended.

    Curves and paginated lists are served separately.
    """
    view, manifest = state.view, state.manifest
    swarm = {
        "name": escape_to_single_line(manifest.name),
        "purpose": manifest.purpose,
        "experiment": None if state.experiment == DEFAULT_EXPERIMENT else state.experiment,
        "every": manifest.every or 0,
        "contract": to_hex(manifest.contract),
        "chain": manifest.chain_id,
        "metric": {
            "name": manifest.metric.name, "maximize": manifest.metric.maximize, "target": manifest.metric.target,
            "alone": state.alone, "only_votes": manifest.only_votes,
        },
        "size": manifest.size,
        "update_size": manifest.update_size or manifest.size,
        "rule": manifest.rule,
        "colluders": manifest.f,
        "play_money": manifest.chain_id in DEV_CHAIN_IDS,
        "doubt": single_founder_trust_warning(manifest),
    }  # fmt: skip
    result: JsonObject = {"now": time.time(), "swarm": swarm, "trouble": state.trouble, "own": _local_peer_json(state)}
    result |= {
        "notices": [*state.notices, *_record_notices(state)],
        "founded": manifest.founded,
        "version": state.version,
    }
    if view is None:
        return result | {"round": None}
    summary = state.summarize()
    if uncounted := describe_uncounted_merges(state.count_merges()):
        result["notices"].append([uncounted])
    return result | {
        "round": _current_round_json(state, view) | {"training_round": summary.current_round},
        "read_at": find_last_read_time(state, view),
        "score": _latest_score_json(state, summary),
        "merged_rounds": view.merged_rounds,
        "max_rounds": view.max_rounds,
        "total_rounds": summary.rounds,
        "max_total_rounds": summary.max_rounds,
        "head": _model_json(state, summary.latest),
        "head_round": summary.latest.round,
        "best": _model_json(state, summary.best),
        "best_round": summary.best.round,
        "is_best_judged": summary.is_best_judged,
        "best_note": summary.explain_missing_judgment() if state.has_best_model and state.fit_stage is None else "",
        "fit_stage": None if state.fit_stage is None else STAGE_NAMES[state.fit_stage],
        "shortfalls": state.describe_shortfalls()[:MAX_VISIBLE_MEMBERS],
        "ended": None if view.phase is not Phase.STOPPED else _swarm_stop_details_json(state, view),
        "seconds": _median_round_phase_durations(state),
        "seconds_per_round": _estimate_seconds_per_round(state),
        "members": _members_json(state, summary),
        "devices": (state.own or {}).get("devices"),
        "money": _stakes_and_rewards_json(state),
    }


def find_last_read_time(state: DashboardState, view: View) -> float:
    """Return the Unix time at which `view` was last known to be current."""
    return max(state.read_at, min(view.block_timestamp, time.time()))


def _latest_score_json(state: DashboardState, summary: TrainingSummary) -> JsonObject | None:
    """Return the swarm's latest metric, with the members whose reports it lacks.

    Reports on the final model arrive after the stop, with no deadline. It counts once half of the weight has reported.
    """
    history = state.past

    def reported_weight(round_: int) -> int:
        return sum(report.weight for report in history.reports.get(round_, {}).values())

    round_: int | None = history.head_round
    if summary.view.phase is Phase.STOPPED and (parent := history.parents.get(history.head_round)) is not None:
        round_ = parent if 2 * reported_weight(history.head_round) < reported_weight(parent) else round_
    while round_ is not None and history.mean_metric(round_) is None:
        round_ = history.parents.get(round_)
    if round_ is None:
        return None
    reports = history.reports[round_]
    without = [
        state.display_name(member.owner)
        for member in summary.view.members
        if member.status.enrolled and not member.is_observer and member.owner not in reports
    ]
    return {"value": history.mean_metric(round_), "training_round": summary.round_of_model(round_), "without": without}


def _record_notices(state: DashboardState) -> list[list[str]]:
    if (record := state.record) is None:
        return []
    notices = [record.describe_start(state.earlier.merges)]
    if record.is_complete:
        notices.append(
            "This page shows the local record of the finished swarm, because its blockchain is not available."
        )
    return [[notice] for notice in notices if notice]


def _model_json(state: DashboardState, model: ModelSummary) -> JsonObject:
    return {"round": model.contract_round, "cid": cid_text(model.digest, state.manifest.size)}


def _swarm_stop_details_json(state: DashboardState, view: View) -> JsonObject:
    last_stop = next((event for event in reversed(state.past.happenings) if event.kind == "stopped"), None)
    return {
        "reason": view.stop_reason.name.lower(),
        "explanation": _stop_reason_explanation(view.stop_reason),
        "at": last_stop.at if last_stop else 0,
    }


def _ready_members(state: DashboardState, view: View) -> Bitmap:
    """Return the members that have submitted, or of which the local peer knows that they only wait for a slower one."""
    own = state.own or {}
    work = own.get("work", {}) if own.get("running") and own.get("round") == view.round else {}
    ready = (member.index for member in view.members if work.get(to_hex(member.address)) == "ready")
    return view.submitted | (bitmap_of(ready) if work and view.phase is Phase.COLLECTING else 0)


def _current_round_json(state: DashboardState, view: View) -> JsonObject:
    ready = _ready_members(state, view)
    waited = view.wait_for & ~ready if view.phase is Phase.COLLECTING else 0
    round_wait = state.wait.if_current(view, time.time())
    wait = round_wait.report
    record = state.past.rounds.get(view.round)
    return {
        "number": view.round,
        "phase": view.phase.name.lower(),
        "opened_at": view.opened_at,
        "trains_from": training_start_time(view, LocalState(b"", weight=1, pace=state.manifest.every or 0)),
        "sealed_at": view.sealed_at,
        "seal_at": view.seal_at,
        "submitted": view.count + (ready & ~view.submitted).bit_count(),
        "threshold": view.threshold,
        "last_update_at": max(record.submitted.values(), default=0) if record is not None else 0,
        "waits_for": [to_hex(member.owner) for member in view.members if waited >> member.index & 1],
        "not_joined": count_awaited_members(view, state.manifest.config()),
        "wait": None if wait is None else wait.to_json(),
        "missing_members": wait.text if wait is not None and round_wait.missing_members else "",
        "unused_tickets": round_wait.tickets,
        "founders_to_join": [
            state.display_name(founder) for founder in state.manifest.founders if founder not in state.past.people
        ],
        "slices": _aggregators_per_model_slice_json(state, view) if view.phase is Phase.MERGING else [],
    }


def _aggregators_per_model_slice_json(state: DashboardState, view: View) -> list[JsonObject]:
    """Return, for each slice (contiguous part) of the model, the members initially assigned to aggregate it and those
    that have done so.

    Other members take over from unresponsive ones, so a slice may end up being aggregated by someone else.
    """
    order = shuffle_members(view.roster, view.seed, keccak256)
    q = min(state.manifest.q, len(order))
    initial_ranks = range(aggregator_count_per_slice(q, 0, len(order)))
    local_status = state.own or {}
    is_current = local_status.get("round") == view.round
    merged = local_status["merged"] if is_current else {}
    mergers = local_status.get("mergers", []) if is_current else []
    if len(mergers) != view.k:  # Only a running peer knows the merge plan, so show the election.
        mergers = [
            [slice_aggregator_at_rank(order, slice_, rank, view.k) for rank in initial_ranks]
            for slice_ in range(view.k)
        ]

    def owner(index: int) -> str | None:
        member = view.member_at(index)
        return None if member is None else to_hex(member.owner)

    return [
        {
            "slice": slice_,
            "by": [owner(index) for index in mergers[slice_]],
            "done": [to_hex(_owner_of_node_key(view, key)) for key in merged.get(str(slice_), [])],
        }
        for slice_ in range(view.k)
    ]


def _owner_of_node_key(view: View, key: str) -> Address:
    address = from_hex(key)
    member = view.member(address)
    return address if member is None else member.owner


def _median_round_phase_durations(state: DashboardState) -> JsonObject:
    """Return the median seconds that recent rounds spent collecting model updates and merging them."""
    durations = state.past.round_durations(state.manifest.every or 0)[-MEDIAN_DURATION_WINDOW_ROUNDS:]
    return {
        "collecting": median(collecting for _, collecting, _ in durations) if durations else None,
        "merging": median(merging for _, _, merging in durations) if durations else None,
    }


def _estimate_seconds_per_round(state: DashboardState) -> float | None:
    """Return the usual time from one merge to the next, which includes the pause and the setup of masks."""
    merged_at = [record.merged_at for record in state.past.merged_rounds() if record.merged_at]
    if intervals := [later - earlier for earlier, later in pairwise(merged_at[-MEDIAN_DURATION_WINDOW_ROUNDS:])]:
        return median(intervals)
    durations = state.past.round_durations()
    return (state.manifest.every or 0) + sum(durations[0][1:]) if durations else None


def _members_json(state: DashboardState, summary: TrainingSummary) -> list[JsonObject]:
    """Return all current and former members, sorted by name with the former ones last.

    In a large swarm, the members that the round waits for come first, because they could otherwise be on another page.
    In a small one, the members keep their positions.
    """
    view = summary.view
    contributions = state.contributions()
    enrolled = {member.owner: member for member in view.members if member.status is not Status.NONE}
    record = state.past.rounds.get(view.round)
    ready = _ready_members(state, view)
    rows = [
        _member_json(state, summary, enrolled.get(owner), owner, record, contributions[owner], ready)
        for owner in state.past.people
    ]
    order = {"waited": 0 if len(rows) > MAX_VISIBLE_MEMBERS else 1, "gone": 2}
    return sorted(rows, key=lambda row: (order.get(row["doing"], 1), (row["name"] or "~").lower(), row["id"]))


def _member_json(
    state: DashboardState,
    summary: TrainingSummary,
    member: Member | None,
    owner: Address,
    round_record: RoundRecord | None,
    contribution: Contribution,
    ready: Bitmap,
) -> JsonObject:
    view = summary.view
    record = state.past.people[owner]
    status = _member_status(view, member, record.departure)
    doing = "gone" if status in ("left", "expelled") else "resting"
    if member is not None and doing != "gone" and view.phase is not Phase.STOPPED:
        if ready >> member.index & 1:
            doing = "merging" if view.phase is Phase.MERGING else "submitted"
        elif view.phase is Phase.COLLECTING and view.wait_for >> member.index & 1:
            doing = "waited"
    link = None if doing == "gone" else _connection_status(state, record.key)
    return {
        "id": to_hex(owner),
        "key": to_hex(record.key),
        "name": state.member_name(owner),
        "status": status,
        "doing": doing,
        "submitted_at": round_record.submitted.get(owner) if round_record is not None else None,
        "joined_at": record.joined_at,
        "weight": member.weight if member is not None else None,
        "merged": contribution.merges,
        "possible_merges": contribution.possible_merges,
        "shares": contribution.describe_shares(),
        "role": contribution.describe_role(),
        "last_round": record.last_round,
        "metric": None
        if record.latest_metric is None
        else {
            "round": record.latest_metric[0],
            "training_round": summary.round_of_model(record.latest_metric[0]),
            "value": record.latest_metric[1],
        },
        "link": link,
        "is_observer": member is not None and member.is_observer,
        "absence": "" if member is None else _explain_absence(state, summary, member, link, contribution),
    }


def _explain_absence(
    state: DashboardState, summary: TrainingSummary, member: Member, link: str | None, contribution: Contribution
) -> str:
    """Say why a member that should train is absent, or return "" if it is not."""
    view = summary.view
    if view.phase is Phase.STOPPED or not member.status.enrolled or member.is_observer:
        return ""
    if not member.is_authorized(view.block_timestamp):
        return "membership expired"
    if link == "missing":
        return "not connected"
    if link == "self" and not (state.own or {}).get("running"):
        return "not running"
    has_missed_rounds = member.status is Status.IDLE or count_consecutive_missed_rounds(view, member) > 0
    has_given_reason = contribution.role in _ROLES_WITHOUT_UPDATES
    if not has_missed_rounds or has_given_reason or member.last_round >= max(view.head_round, view.round - 1):
        return ""
    last_round = summary.round_in_progress(member.last_round) if member.last_round else None
    return "no update yet" if last_round is None else f"no update since round {last_round}"


def _member_status(view: View, member: Member | None, departure: str) -> str:
    if member is None or member.status is Status.BARRED:
        return departure or "left"
    if member.expires < view.block_timestamp:
        return "expired"
    return member.status.name.lower()


def _connection_status(state: DashboardState, key: Address) -> str | None:
    """Return "self", "connected" or "missing" for the local peer's link to a node key, or None if that is unknown."""
    local_status, address = state.own, to_hex(key)
    if local_status is None or local_status["address"] == address:
        return None if local_status is None else "self"
    return ("connected" if address in local_status["connected"] else "missing") if local_status["running"] else None


def _local_peer_json(state: DashboardState) -> JsonObject | None:
    """Return the local peer's status for the dashboard, without the fields that are more reliably read from the
    blockchain.
    """
    local_status = state.own
    if local_status is None:
        return None
    keys = ("address", "running", "doing", "connected", "trying", "trouble", "trained", "interval", "received", "sent")
    balance = None if state.balance is None else str(state.balance)
    # Remove duplicates, because several actions may have the same description.
    doing = [*dict.fromkeys(ACTION_DESCRIPTIONS.get(action, action) for action in local_status["doing"])]
    # A stored status may lack these fields.
    optional_fields = {"metrics": local_status.get("metrics", {}), "privacy": local_status.get("privacy")}
    optional_fields |= {"relayed": local_status.get("relayed", 0), "unreached": local_status.get("unreached", [])}
    optional_fields |= {
        "problems": local_status.get("problems", []),
        "time": local_status.get("time"),
        "node_state": state.node_state,
    }
    return {name: local_status[name] for name in keys} | {"doing": doing, "balance": balance} | optional_fields


def _stakes_and_rewards_json(state: DashboardState) -> JsonObject | None:
    money = state.money
    if money is None:
        return None
    show = money.unit.show

    def format_amount(amount: int) -> str:
        """Format an amount in whole tokens if the token has decimals, and in its smallest unit otherwise."""
        text = show(amount)
        return text.partition("(")[2].rstrip(")") or text

    return {
        "pool": format_amount(money.totals.pool),
        "unsettled": format_amount(money.unsettled) if money.unsettled else None,
        "per_round": format_amount(money.terms.per_round),
        "accounts": [
            {
                "id": to_hex(account.account),
                "name": state.member_name(account.account),
                "earned": format_amount(account.earned + account.unsettled),
                "owed": format_amount(account.held.owed),
                "stake": format_amount(account.held.stake),
                "slashed": format_amount(account.slashed) if account.slashed else None,
            }
            for account in sorted(
                money.accounts, key=lambda account: (state.member_name(account.account) or "~").lower()
            )
        ],
    }


def build_events_page(state: DashboardState, before: int | None, count: int) -> JsonObject:
    """Return one page of the swarm's notable events, such as membership changes and rollbacks, newest first.

    Args:
        state: The dashboard state.
        before: The `next` value of the previous page, or None for the first page.
        count: The largest number of events on the page.
    """
    events = state.past.happenings
    end = len(events) if before is None else max(0, min(before, len(events)))
    first = max(0, end - count)
    summary = state.summarize() if state.view else None
    rows = [
        {
            "kind": event.kind,
            "round": event.round,
            "training_round": summary and summary.round_in_progress(event.round),
            "at": event.at,
            "who": to_hex(event.member) if event.member else None,
            "name": state.member_name(event.member) if event.member else None,
            "to_round": event.to_round,
            "to_training_round": summary.round_of_model(event.to_round) if summary and event.kind in _RETURNS else None,
            "votes": event.votes,
            "slash": event.slash,
            "reason": None if event.reason is StopReason.NONE else event.reason.name.lower(),
            "explanation": _stop_reason_explanation(event.reason),
        }
        for event in reversed(events[first:end])
    ]
    return {"rows": rows, "total": len(events), "first": len(events) - end, "next": first or None}


MAX_CURVE_POINTS = 240
"""The largest number of points in a curve. Even a wide screen cannot show more."""


def build_metric_curves(state: DashboardState, max_points: int = MAX_CURVE_POINTS) -> dict[str, Any]:
    """Return the metric curves over the ancestors of the current global model, and the durations of the rounds.

    There is one curve for the swarm, which is the weighted mean, and one for each member, with None where that member
    did not report. If the members only vote, `own` has the local peer's curve. Each has at most `max_points` points.
    """
    history = state.past
    durations = history.round_durations(state.manifest.every or 0)
    durations = durations[:: max(1, -(-len(durations) // max_points))]
    return {
        **_scores_json(state, _sample(_list_swarm_scores(state), max_points)),
        "own": _local_curve(state, max_points),
        "times": {
            "rounds": [round_ for round_, _, _ in durations],
            "training_rounds": _number_models(state, (round_ for round_, _, _ in durations)),
            "collecting": [collecting for _, collecting, _ in durations],
            "merging": [merging for _, _, merging in durations],
        },
    }  # fmt: skip


class _Score(NamedTuple):
    position: int
    """The index among all scores of a curve, by which the page asks for those that a sample leaves out."""
    round: int
    value: float


def _list_swarm_scores(state: DashboardState) -> list[_Score]:
    means = ((round_, state.past.mean_metric(round_)) for round_ in sorted(state.past.lineage() | {0}))
    known = [(round_, mean) for round_, mean in means if mean is not None]
    return [_Score(position, *point) for position, point in enumerate(known)]


def _list_local_scores(state: DashboardState) -> list[_Score]:
    known = [
        (round_, state.own_metrics[model])
        for round_ in sorted(state.past.lineage() if state.own_metrics and state.manifest.only_votes else ())
        if (model := cid_text(state.past.rounds[round_].merged, state.manifest.size)) in state.own_metrics
    ]
    return [_Score(position, *point) for position, point in enumerate(known)]


def _sample(scores: Sequence[_Score], max_points: int) -> list[_Score]:
    return [scores[index] for index in downsample_indices([score.value for score in scores], max_points)]


def _scores_json(state: DashboardState, scores: Sequence[_Score]) -> JsonObject:
    reports = [state.past.reports.get(score.round, {}) for score in scores]

    def list_values(owner: Address) -> list[float | None]:
        metrics = (each[owner].metric if owner in each else None for each in reports)
        return [None if metric is None else _round_to_display_precision(metric) for metric in metrics]

    curves = {owner: list_values(owner) for owner in state.past.people}
    return {
        "positions": [score.position for score in scores],
        "rounds": [score.round for score in scores],
        "training_rounds": _number_models(state, (score.round for score in scores)),
        "swarm": [_round_to_display_precision(score.value) for score in scores],
        "members": [
            {"id": to_hex(owner), "name": state.member_name(owner), "values": values}
            for owner, values in curves.items()
            if any(value is not None for value in values)
        ],
    }


def build_scores_page(state: DashboardState, before: int | None, count: int) -> JsonObject:
    """Return consecutive points of the curves, which skip no round. If the members only vote, they are the local peer's.

    Args:
        state: The dashboard state.
        before: The position after the page's last point, or None for the newest points.
        count: The largest number of points on the page.
    """
    scores = _list_local_scores(state) if state.manifest.only_votes else _list_swarm_scores(state)
    end = len(scores) if before is None else max(0, min(before, len(scores)))
    start = max(0, end - count)
    page = {"total": len(scores), "first": len(scores) - end, "next": start or None}
    return _scores_json(state, scores[start:end]) | page


def _number_models(state: DashboardState, contract_rounds: Iterable[int]) -> list[int]:
    """Return the training's rounds for an axis. An initial model of an unknown round comes just before the first merge."""
    if state.view is None:
        return []
    summary = state.summarize()
    numbers = map(summary.round_of_model, contract_rounds)
    return [state.earlier.merges if number is None else number for number in numbers]


def _local_curve(state: DashboardState, max_points: int) -> JsonObject:
    scores = _sample(_list_local_scores(state), max_points)
    return {
        "positions": [score.position for score in scores],
        "rounds": [score.round for score in scores],
        "training_rounds": _number_models(state, (score.round for score in scores)),
        "values": [_round_to_display_precision(score.value) for score in scores],
    }


def downsample_indices(values: Sequence[float], max_points: int) -> list[int]:
    """Return the indices of at most `max_points` values that preserve the shape of the curve.

    This is the largest-triangle-three-buckets algorithm. It keeps the first and the last value. From each bucket
    between them, it keeps the value that spans the largest triangle with the previously kept value and the mean of the
    next bucket.
    """
    count = len(values)
    if count <= max_points:
        return list(range(count))
    edges = [1 + (count - 2) * bucket // (max_points - 2) for bucket in range(max_points - 1)]
    indices = [0]
    for bucket in range(max_points - 2):
        first, end = edges[bucket], edges[bucket + 1]
        next_bucket = range(end, edges[bucket + 2]) if bucket + 2 < len(edges) else range(count - 1, count)
        mean_x, mean_y = (
            sum(next_bucket) / len(next_bucket),
            sum(values[index] for index in next_bucket) / len(next_bucket),
        )
        last = indices[-1]

        def area(index: int, last: int = last, mean_x: float = mean_x, mean_y: float = mean_y) -> float:
            return abs(
                (last - mean_x) * (values[index] - values[last]) - (last - index) * (mean_y - values[last])
            )  # fmt: skip

        indices.append(max(range(first, end), key=area))
    return [*indices, count - 1]


def _round_to_display_precision(value: float) -> float:
    """Round to six significant digits, which is more than a screen shows."""
    return float(f"{value:.6g}")


MAX_LINEAGE_GRAPH_LANES = 6
"""The number of parallel lanes in the model lineage graph. Any further branches share the last lane."""


def assign_lineage_graph_lanes(history: SwarmHistory) -> dict[int, int]:
    """Return the lane (column) of each merged round in the graph of model ancestry, which is drawn like a Git history.

    The ancestors of the current global model are in lane 0, and abandoned branches are in the other lanes.
    """
    lineage, lane_by_round = history.lineage(), dict[int, int]()
    continued = set[int]()
    last_round_by_lane = [0] * MAX_LINEAGE_GRAPH_LANES  # The round at which each lane's latest branch ended.
    for round_, parent in history.parents.items():
        if round_ in lineage:
            lane_by_round[round_] = 0
            continue
        if lane_by_round.get(parent) and parent not in continued:
            lane = lane_by_round[parent]
            continued.add(parent)
        else:
            lane = next(
                (
                    candidate
                    for candidate in range(1, MAX_LINEAGE_GRAPH_LANES)
                    if last_round_by_lane[candidate] <= parent
                ),
                MAX_LINEAGE_GRAPH_LANES - 1,
            )
        lane_by_round[round_], last_round_by_lane[lane] = lane, round_
    return lane_by_round


def build_models_page(state: DashboardState, before: int | None, count: int) -> dict[str, Any]:
    """Return one page of the dashboard's list of merged models, newest first. The last page ends with the initial
    model.

    Args:
        state: The dashboard state.
        before: The round at which the previous page ended, or None for the first page.
        count: The largest number of merged rounds on the page.
    """
    summary = state.summarize() if state.view else None
    history, lane_by_round = state.past, assign_lineage_graph_lanes(state.past)
    lineage = history.lineage()
    numbers = [round_ for round_ in history.parents if before is None or round_ < before]
    page_rounds = numbers[-count:][::-1]
    rows = [_merged_model_row(state, summary, history.rounds[round_], lane_by_round, lineage) for round_ in page_rounds]
    has_more = len(numbers) > count
    if not has_more and (page_rounds or before is None):
        rows.append(_common_model_row_fields(state, summary, 0, state.manifest.genesis, lane_by_round))
    return {
        "rows": rows,
        "total": len(history.parents),
        "first": len(history.parents) - len(numbers),
        "next": page_rounds[-1] if has_more else None,
        "lanes": max(lane_by_round.values(), default=0) + 1,
    }


def _merged_model_row(
    state: DashboardState,
    summary: TrainingSummary | None,
    record: RoundRecord,
    lanes: Mapping[int, int],
    lineage: Container[int],
) -> dict[str, Any]:
    reports = state.past.reports.get(record.number, {})
    return _common_model_row_fields(state, summary, record.number, record.merged, lanes) | {
        "at": record.merged_at,
        "left_behind": record.number not in lineage,
        "included": len(record.submitted) - len(record.excluded),
        "excluded": [{"id": to_hex(owner), "name": state.member_name(owner)} for owner in record.excluded],
        "improved": sum(report.improved for report in reports.values()),
        "reports": len(reports),
        "merged_by": _merged_model_signers_json(state, record),
    }


def _common_model_row_fields(
    state: DashboardState, summary: TrainingSummary | None, round_: int, digest: bytes, lanes: Mapping[int, int]
) -> dict[str, Any]:
    history, view, lane = state.past, state.view, lanes.get(round_, 0)
    parents = history.parents
    best = summary.best if summary and summary.is_best_judged else None
    return {
        "round": round_,
        "training_round": summary and summary.round_of_model(round_),
        "parent": parents.get(round_),
        "cid": cid_text(digest, state.manifest.size),
        "metric": history.mean_metric(round_),
        "head": view is not None and view.head_round == round_,
        "best": best is not None and (best.contract_round, best.digest) == (round_, digest),
        "lane": lane,
        "through": sorted({lanes[child] for child, parent in parents.items() if parent < round_ < child} - {lane}),
        "children": sorted({lanes[child] for child, parent in parents.items() if parent == round_}),
    }


def _merged_model_signers_json(state: DashboardState, record: RoundRecord) -> list[dict[str, Any]]:
    """Return the members that signed a round's merged model, and the slices of the model that each of them computed.

    Both come from the transaction that finalized the round.
    """
    if not state.domain:
        return []
    signed = recover_merge_signers(record.finalize, record.inputs, state.domain)
    owned = [(state.past.owner_of(signer), slices) for signer, slices in signed]
    return [{"id": to_hex(owner), "name": state.member_name(owner), "slices": list(slices)} for owner, slices in owned]
