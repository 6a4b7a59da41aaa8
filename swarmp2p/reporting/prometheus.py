"""Export of the dashboard state in the Prometheus text format 0.0.4.

See https://prometheus.io/docs/instrumenting/exposition_formats/.
"""

from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from prometheus_client import Metric, generate_latest

from swarmp2p.core.types import Phase
from swarmp2p.reporting.state import DashboardState
from swarmp2p.reporting.view_model import build_swarm_overview, find_last_read_time

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
_MOMENTARY_METRICS = ("phase", "submissions", "reports", "waits_for", "member_absent")
"""The metrics that are left out while the chain does not answer, because their last values would pass as current."""
LabeledMetricSample = tuple[Mapping[str, str], float]


def render_metrics(state: DashboardState) -> str:
    """Render all metric families of the dashboard state in the Prometheus text format."""
    return generate_latest(_DashboardCollector(state)).decode()


@dataclass
class _DashboardCollector:
    state: DashboardState

    def collect(self) -> Iterator[Metric]:
        for name, kind, help_text, samples in _metric_families(self.state):
            family = Metric(f"swarmp2p_{name}".removesuffix("_total"), help_text, kind)
            for labels, value in samples:
                family.add_sample(f"swarmp2p_{name}", dict(labels), value)
            if samples and not (self.state.trouble and name in _MOMENTARY_METRICS):
                yield family


def _metric_families(state: DashboardState) -> Iterator[tuple[str, str, str, list[LabeledMetricSample]]]:
    view, history = state.view, state.past
    yield (
        "chain_answers",
        "gauge",
        "1 if the blockchain node is responding, otherwise 0.",
        [({}, float(view is not None and state.record is None and not state.trouble))],
    )
    if state.manifest.founded:
        labels = {"experiment": state.experiment, "contract": f"0x{state.manifest.contract.hex()}"}
        yield "experiment_info", "gauge", "The swarm that these metrics describe.", [(labels, 1)]
    if state.balance is not None:
        yield (
            "account_balance_wei",
            "gauge",
            "Balance of the local account for transaction fees (gas), in wei.",
            [({}, state.balance)],
        )
    for name, help_text, value in state.chain_health.gauges() if state.chain_health else ():
        yield name, "gauge", help_text, [({}, value)]
    local_status = state.own or {}
    yield (
        "peer_running",
        "gauge",
        "1 if the local peer is running, otherwise 0.",
        [({}, float(local_status.get("running", False)))],
    )
    yield (
        "peer_healthy",
        "gauge",
        "1 if the local peer is running, and nothing keeps it from taking part, otherwise 0.",
        [({}, float(local_status.get("running", False) and not local_status.get("problems")))],
    )
    for name, help_text in (("received", "received from other members"), ("sent", "sent to other members")):
        if name in local_status:
            yield (
                f"peer_{name}_bytes",
                "unknown",  # A counter's name would have to end in _total.
                f"Bytes of models and updates {help_text}.",
                [({}, local_status[name])],
            )
    if privacy := local_status.get("privacy"):
        privacy_metrics = (
            ("epsilon", "Differential privacy budget (epsilon) that the local peer has spent so far."),
            ("budget", "Total differential privacy budget (maximum epsilon) of the local peer."),
        )
        for name, help_text in privacy_metrics:
            yield f"peer_privacy_{name}", "gauge", help_text, [({}, privacy[name])]
    if local_status.get("running"):
        yield (
            "peer_connected",
            "gauge",
            "Number of members that the local peer is connected to.",
            [({}, len(local_status["connected"]))],
        )
    if view is None:
        return
    yield "chain_block", "gauge", "Number of the latest block read from the blockchain.", [({}, view.block_number)]
    yield (
        "chain_read_seconds",
        "gauge",
        "Unix time at which the swarm's state was last known to be current.",
        [({}, find_last_read_time(state, view))],
    )
    yield (
        "training_round",
        "gauge",
        "The current round, as the dashboard, the log and the commands count it.",
        [({}, state.summarize().current_round)],
    )
    yield "round", "gauge", "The contract's number for the current round.", [({}, view.round)]
    yield "phase", "gauge", "1 for the current phase of the round, 0 for the other phases.", [
        ({"phase": phase.name.lower()}, float(view.phase is phase)) for phase in Phase
    ]  # fmt: skip
    yield (
        "merged_rounds",
        "gauge",
        "Number of the contract's rounds that produced an aggregated model.",
        [({}, view.merged_rounds)],
    )
    yield (
        "total_rounds",
        "gauge",
        "Number of merged rounds since the start of the training.",
        [({}, state.summarize().rounds)],
    )
    yield "max_rounds", "gauge", "Number of completed rounds after which the swarm stops.", [({}, view.max_rounds)]
    yield "submissions", "gauge", "Number of model updates submitted in the current round.", [({}, view.count)]
    yield (
        "reports",
        "gauge",
        "Number of evaluation reports on the latest global model in the current round.",
        [({}, view.reports)],
    )
    yield "round_opened_seconds", "gauge", "Unix time at which the current round started.", [({}, view.opened_at)]
    yield from _member_metric_families(state)
    durations = history.round_durations(state.manifest.every or 0)
    yield "timed_rounds_total", "counter", "Number of completed rounds whose duration is known.", [({}, len(durations))]
    yield "collecting_seconds_total", "counter", "Total seconds that completed rounds spent collecting updates.", [
        ({}, sum(collecting for _, collecting, _ in durations))
    ]  # fmt: skip
    yield "merging_seconds_total", "counter", "Total seconds that completed rounds spent aggregating updates.", [
        ({}, sum(merging for _, _, merging in durations))
    ]  # fmt: skip


def _member_metric_families(state: DashboardState) -> Iterator[tuple[str, str, str, list[LabeledMetricSample]]]:
    overview = build_swarm_overview(state)
    members = overview["members"]
    yield "member_absent", "gauge", "1 for a member that should train and is absent, otherwise 0.", [
        ({"member": member["id"], "name": member["name"] or ""}, float(bool(member["absence"])))
        for member in members
        if member["doing"] != "gone"
    ]  # fmt: skip
    yield "members", "gauge", "Number of members by status.", [
        ({"status": status}, count) for status, count in Counter(member["status"] for member in members).items()
    ]  # fmt: skip
    yield "waits_for", "gauge", "Number of members that the current round is waiting for.", [
        ({}, sum(member["doing"] == "waited" for member in members))
    ]  # fmt: skip
    metric = {"metric": state.manifest.metric.name}
    if overview["score"] is not None:
        yield (
            "metric",
            "gauge",
            "Weighted mean of the members' evaluation metric for the latest evaluated global model.",
            [(metric, overview["score"]["value"])],
        )
    yield "member_metric", "gauge", "Each member's evaluation metric for the latest global model that it reported on.", [
        (metric | {"member": member["id"], "name": member["name"] or ""}, member["metric"]["value"])
        for member in members
        if member["metric"] is not None
    ]  # fmt: skip
