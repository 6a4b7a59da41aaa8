"""The timings and results that the demo derives from its peers' events."""

import json
from typing import Any

import pytest

from swarmp2p.apps.demo.options import DemoOptions
from swarmp2p.apps.demo.run import (
    TIMED_ROUND_PHASES,
    CollectedPeerEvents,
    DemoPeerStatus,
    PlainTextProgressDisplay,
    build_demo_results,
    print_report,
)


def lines_of_a_round(number: int, start: float) -> list[tuple[int, dict[str, Any]]]:
    """Return the events of four peers in a round of two seconds."""
    told: list[tuple[int, dict[str, Any]]] = []

    def say(kind: str, after: float, **data: Any) -> None:
        told.extend((i, {"kind": kind, "round": number, "time": start + after + i * 0.01, **data}) for i in range(4))

    say("phase", 0.0, phase="collecting", head=f"model {number - 1}")
    say("submit", 0.5)
    say("submitted", 0.6, gas=70_000)
    say("phase", 0.8, phase="merging", k=1, leaders=["0xaa"])
    say("claim", 1.0)
    say("attest", 1.2)
    say("applied", 2.1, metric=1 / number)
    say("tested", 2.1, accuracy=number / 10)
    return told


@pytest.fixture
def record() -> CollectedPeerEvents:
    record = CollectedPeerEvents([DemoPeerStatus() for _ in range(4)])
    for index in range(4):
        record.add_event(index, {"kind": "started", "time": 1000.0, "peer_id": f"id {index}"})
    for number in range(1, 4):
        for index, line in lines_of_a_round(number, 1000.0 + 2 * number):
            record.add_event(index, line)
    return record


def test_record_gives_round_and_phase_durations(record: CollectedPeerEvents) -> None:
    assert record.round_seconds() == pytest.approx([2.0, 2.0])
    assert record.latencies() == pytest.approx([1.6, 1.6, 1.6])
    phases = record.phases()
    assert list(phases) == list(TIMED_ROUND_PHASES)
    assert phases["train"] == pytest.approx(0.53)
    assert all(seconds >= 0 for seconds in phases.values())


def test_the_last_round_lasts_until_the_swarm_has_stopped(record: CollectedPeerEvents) -> None:
    before = record.phases()
    for index in range(4):
        record.add_event(
            index, {"kind": "phase", "round": 3, "time": 1008.0 + index * 0.01, "phase": "stopped", "head": "h"}
        )
    assert record.phases() == pytest.approx(before)


def test_json_results_have_the_expected_keys_and_values(record: CollectedPeerEvents) -> None:
    for index in range(4):
        record.add_event(index, {"kind": "stopped", "time": 1010.0, "head": "h", "best_accuracy": 0.4})
    result = json.loads(
        json.dumps(build_demo_results(DemoOptions(), record, {"alone": [0.3] * 4, "central": 0.9}, "h", 15))
    )
    assert list(result) == [
        "peers", "rounds", "k", "accuracy", "head", "contract_head", "round_seconds", "phases", "killed",
        "transactions", "gas_per_submit",
    ]  # fmt: skip
    assert result["accuracy"] == {"alone": [0.3] * 4, "swarm": 0.4, "latest": 0.3, "central": 0.9}
    assert result["head"] == {f"id {index}": "h" for index in range(4)}
    assert result["killed"] is None
    assert result["gas_per_submit"] == [70_000] * 12


def test_json_results_describe_a_killed_peer(record: CollectedPeerEvents) -> None:
    record.add_event(2, {"kind": "killed", "time": 1007.0, "round": 3, "step": "claim", "rank": 0})
    record.add_event(2, {"kind": "submitted", "time": 1012.0, "round": 5, "gas": 70_000})
    killed = build_demo_results(DemoOptions(), record, {"alone": [], "central": 0.9}, "h", 15)["killed"]
    assert killed == {
        "peer": "id 2",
        "round": 3,
        "step": "claim",
        "rank": 0,
        "recovered_seconds": pytest.approx(1.12),
        "rejoined_round": 5,
    }


def test_recovery_from_a_kill_in_a_masked_round_lasts_until_the_next_merge(record: CollectedPeerEvents) -> None:
    """The round may be aborted without a merge. If the swarm then stops, there is no recovery time."""
    record.add_event(2, {"kind": "killed", "time": 1009.5, "round": 4, "step": "fetch", "rank": 0})
    baseline = {"alone": [], "central": None}
    for seconds in (None, pytest.approx(4.63)):
        result = build_demo_results(DemoOptions(masked=True), record, baseline, "h", 15)
        assert result["killed"]["recovered_seconds"] == seconds
        print_report(DemoOptions(masked=True), result, record, 1.0, 2.0)
        for index, line in lines_of_a_round(6, 1012.0):
            if index != 2:
                record.add_event(index, line)


def test_retries_do_not_count_as_progress(record: CollectedPeerEvents) -> None:
    before = record.progress_count
    for kind in ("fetch", "trouble"):
        record.add_event(0, {"kind": kind, "round": 4, "time": 1010.0})
    assert record.progress_count == before > 0
    record.add_event(0, {"kind": "applied", "round": 4, "time": 1010.0, "metric": 0.4})
    assert record.progress_count == before + 1


def test_each_line_names_the_leaders_of_its_own_round(capsys: pytest.CaptureFixture[str]) -> None:
    record = CollectedPeerEvents([DemoPeerStatus() for _ in range(3)])
    for number, leaders in {1: ["0xc", "0xa"], 3: ["0xb"], 4: ["0xa"]}.items():
        merging = {"kind": "phase", "phase": "merging", "k": len(leaders), "leaders": leaders}
        record.add_event(0, {**merging, "round": number, "time": 0.0})
    for index in range(3):
        record.add_event(index, {"kind": "tested", "round": 3, "time": 0.0, "accuracy": None})
    PlainTextProgressDisplay(["0xa", "0xb", "0xc"]).show(record)
    assert [line.partition("  model")[0] for line in capsys.readouterr().out.splitlines()] == [
        "round   1  slices 2  led by peers 2, 0",
        "round   2  no leaders",
        "round   3  slices 1  led by peer 1",
    ]
