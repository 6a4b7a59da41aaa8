"""The dashboard's JSON stays small in long runs, and is correct after rollbacks, expulsions and other events."""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from swarmp2p.core.errors import ConfigError
from swarmp2p.core.types import VoteKind
from swarmp2p.reporting.history import SwarmHistory
from swarmp2p.reporting.prometheus import render_metrics
from swarmp2p.reporting.rounds_table import plot_rounds, rounds_json
from swarmp2p.reporting.state import DashboardState
from swarmp2p.reporting.view_model import (
    MAX_CURVE_POINTS,
    _aggregators_per_model_slice_json,
    build_events_page,
    build_metric_curves,
    build_models_page,
    build_swarm_overview,
    downsample_indices,
)
from tests.control.audit.eventful_run import LEFT_BEHIND, LINEAGE, eventful_run
from tests.long_runs import long_cases
from tests.reporting.told_swarm import SECONDS, ToldSwarm, merging


@pytest.fixture(scope="module")
def eventful() -> DashboardState:
    """The state after a run of real peers with every kind of vote."""
    run, past = eventful_run(), SwarmHistory()
    past.apply_records(run.evidence.records)
    names = {run.address(name): name for name in ("alice", "bob", "carol", "dave", "erin")}
    return DashboardState(run.manifest, names, past, run.evidence.view, run.evidence.domain)


@pytest.mark.integration
def test_models_page_shows_the_lineage_and_abandoned_branches(eventful: DashboardState) -> None:
    rows = build_models_page(eventful, None, 100)["rows"]
    assert [row["round"] for row in rows] == [9, 7, 6, 4, 3, 2, 1, 0]
    assert {row["round"] for row in rows if row.get("left_behind")} == set(LEFT_BEHIND)
    assert [row["round"] for row in rows if row["lane"] == 0 and row["round"]] == LINEAGE[::-1]
    by_round = {row["round"]: row for row in rows}
    assert by_round[9]["through"] == [], "nothing is newer"
    assert by_round[7]["through"] == [0], "from 9 down to 2"
    assert by_round[2]["children"] == sorted({0, by_round[3]["lane"], by_round[6]["lane"]})
    assert by_round[3]["excluded"] == [{"id": by_round[3]["excluded"][0]["id"], "name": "dave"}]
    assert by_round[0]["cid"] == str(eventful.manifest.genesis_cid)
    assert by_round[9]["head"]


@pytest.mark.integration
def test_models_page_lists_the_signers_of_each_slice(eventful: DashboardState) -> None:
    for row in build_models_page(eventful, None, 100)["rows"][:-1]:
        signed = [slice_ for each in row["merged_by"] for slice_ in each["slices"]]
        assert all(signed.count(slice_) >= eventful.manifest.q for slice_ in (0, 1))
        assert {each["name"] for each in row["merged_by"]} <= {"alice", "bob", "carol", "dave", "erin"}


@pytest.mark.integration
def test_events_page_lists_membership_changes_and_votes_in_order(eventful: DashboardState) -> None:
    rows = build_events_page(eventful, None, 100)["rows"][::-1]
    told = [(row["kind"], row["round"], row["name"]) for row in rows if row["kind"] != "joined"]
    assert told == [
        ("expelled", 3, "dave"),
        ("excluded", 3, "dave"),
        ("left", 4, "erin"),
        ("rolled_back", 5, None),
        ("stopped", 8, None),
        ("reopened", 8, None),
        ("stopped", 9, None),
    ]
    assert [row["votes"] for row in rows if row["kind"] == "rolled_back"] == [2]
    assert [row["reason"] for row in rows if row["kind"] == "stopped"] == [
        VoteKind.STOP.name.replace("STOP", "vote"),
        "max_rounds",
    ]


@pytest.mark.integration
def test_overview_shows_member_status_and_the_stop_reason(eventful: DashboardState) -> None:
    found = build_swarm_overview(eventful)
    assert found["ended"]["reason"] == "max_rounds"
    assert found["ended"]["explanation"] == "All planned rounds are complete."
    assert [(each["name"], each["status"], each["merged"]) for each in found["members"]] == [
        ("alice", "active", len(LINEAGE)),
        ("bob", "active", len(LINEAGE)),
        ("carol", "active", len(LINEAGE)),
        ("dave", "expelled", 2),
        ("erin", "left", 2),
    ]


def test_overview_describes_collecting_and_merging_rounds() -> None:
    swarm = ToldSwarm(4, 3)
    board = swarm.board()
    found = build_swarm_overview(board)
    first = "0x" + swarm.address(0).hex()
    assert found["round"]["waits_for"] == [first]
    assert {each["id"]: each["doing"] for each in found["members"]}[first] == "waited"
    assert found["round"]["submitted"] == 3
    assert found["seconds"] == {"collecting": SECONDS - 5, "merging": 5}
    slices = build_swarm_overview(merging(board, 4))["round"]["slices"]
    assert [len(set(each["by"])) for each in slices] == [2] * 4, "f + 1 begin with each"
    assert {each["by"][0] for each in slices} == {"0x" + swarm.address(i).hex() for i in range(4)}
    board = merging(board, 4)
    own = {"round": board.view.round, "merged": {}, "mergers": [[0, 1], [0, 2], [0, 3], [0, 1]]}
    assert {each["by"][0] for each in _aggregators_per_model_slice_json(replace(board, own=own), board.view)} == {first}


def test_overview_warns_about_secure_aggregation_with_a_single_founder() -> None:
    board = ToldSwarm(4, 3).board()
    assert len(board.manifest.founders) == 1
    assert build_swarm_overview(board)["swarm"]["doubt"] == ""
    masked = replace(board, manifest=replace(board.manifest, rule="weighted_mean/1;wire=masked"))
    assert build_swarm_overview(masked)["swarm"]["doubt"].startswith(
        "The swarm's only founder can admit accounts that it controls"
    )


def test_overview_includes_the_local_peers_status() -> None:
    swarm = ToldSwarm(3, 2)
    board = merging(swarm.board(), 2)
    key = ["0x" + swarm.address(i).hex() for i in range(3)]
    own = swarm.own(0) | {"connected": [key[1]], "merged": {"1": [key[2]]}}
    found = build_swarm_overview(replace(board, own=own))
    assert [each["done"] for each in found["round"]["slices"]] == [[], [key[2]]]
    assert {each["id"]: each["link"] for each in found["members"]} == dict(
        zip(key, ("self", "connected", "missing"), strict=True)
    )
    assert found["own"]["doing"] == ["training"]
    assert found["own"]["privacy"]["epsilon"] == 3.25
    assert found["own"]["unreached"] == [], "as of a peer of an earlier release, which does not tell it"
    busy = build_swarm_overview(replace(board, own=own | {"doing": ["Merge", "Sign", "FetchSlice", "OfALaterRelease"]}))
    assert busy["own"]["doing"] == ["merging", "signing a message", "OfALaterRelease"]
    stopped = build_swarm_overview(replace(board, own=own | {"running": False}))
    assert [each["link"] for each in stopped["members"]].count(None) == 2


def test_vote_only_swarm_shows_votes_but_no_metrics(tmp_path: Path) -> None:
    board = ToldSwarm(3, 4, only_votes=True).board()
    shown = build_swarm_overview(board)
    assert shown["swarm"]["metric"]["only_votes"]
    assert [each["metric"] for each in shown["members"]] == [None] * 3
    assert build_metric_curves(board)["rounds"] == []
    assert {each["metric"] for each in rounds_json(board)["rounds"]} == {None}
    assert all(each["metrics"] == {} for each in rounds_json(board)["rounds"])
    assert "swarmp2p_metric" not in render_metrics(board)
    assert "swarmp2p_member_metric" not in render_metrics(board)
    newest = build_models_page(board, None, 10)["rows"][1]
    assert (newest["metric"], newest["improved"], newest["reports"]) == (None, 3, 3)
    with pytest.raises(ConfigError, match="no metrics to plot, because the members of this swarm do not share them"):
        plot_rounds(board, tmp_path / "curves.svg")


@pytest.mark.integration
@pytest.mark.parametrize("rounds", [260, *long_cases([1000])])
def test_responses_stay_small_in_a_long_run_of_a_hundred_members(rounds: int) -> None:
    swarm = ToldSwarm(100, rounds, expels=100, idles=150, goes_back=200)
    assert len(swarm.records) > 100 * rounds
    board = swarm.board()
    found = build_metric_curves(board)
    assert len(found["rounds"]) == len(found["swarm"]) == MAX_CURVE_POINTS
    assert all(len(each["values"]) == MAX_CURVE_POINTS for each in found["members"])
    assert not {198, 199} & set(found["rounds"]), "they were left behind"
    sizes = [
        len(json.dumps(each))
        for each in (
            found,
            build_swarm_overview(board),
            build_models_page(board, None, 20),
            build_events_page(board, None, 20),
        )
    ]
    assert sizes[0] < 400_000
    assert max(sizes[1:]) < 50_000
    assert build_swarm_overview(board)["members"][0]["doing"] == "waited", "in sight, though there are many"


def test_pagination_covers_every_row_once() -> None:
    board = ToldSwarm(3, 25, goes_back=12).board()
    seen, before = list[int](), None
    while True:
        page = build_models_page(board, before, 7)
        seen += [row["round"] for row in page["rows"]]
        before = page["next"]
        if before is None:
            break
    assert seen == [*range(25, 12, -1), *range(11, -1, -1)]
    first = build_events_page(board, None, 2)
    rest = build_events_page(board, first["next"], 100)
    assert len(first["rows"]) + len(rest["rows"]) == first["total"]
    assert rest["next"] is None


def test_downsampling_keeps_endpoints_and_outliers() -> None:
    values = [0.5] * 10_000
    values[7_321] = 0.1
    kept = downsample_indices(values, 100)
    assert len(kept) == len(set(kept)) == 100
    assert (kept[0], kept[-1]) == (0, 9_999)
    assert 7_321 in kept
    assert downsample_indices([1.0, 2.0], 100) == [0, 1]
