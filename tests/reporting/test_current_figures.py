"""The dashboard and its metrics pass no partial or outdated figure as a current one."""

import math
import time
from dataclasses import replace

import pytest

from swarmp2p.core.contract_events import Reported, Sealed, Updated
from swarmp2p.core.contributions import RoleNotice
from swarmp2p.core.types import Phase
from swarmp2p.ml.plots import plot_training_curves
from swarmp2p.peer.status.wait_report import WaitReport
from swarmp2p.reporting.prometheus import render_metrics
from swarmp2p.reporting.round_wait import RoundWait
from swarmp2p.reporting.rounds_table import rounds_json
from swarmp2p.reporting.view_model import build_metric_curves, build_scores_page, build_swarm_overview
from tests.reporting.told_swarm import BEGUN, REPORT, ToldSwarm, merging

NAMES = ("north", "south", "east")


def board_of(swarm):
    return replace(swarm.board(), names={swarm.address(index): name for index, name in enumerate(NAMES)})


def metrics_of(board):
    samples = (line.rsplit(" ", 1) for line in render_metrics(board).splitlines() if not line.startswith("#"))
    return {name.removeprefix("swarmp2p_"): float(value) for name, value in samples}


def test_a_mean_waits_for_the_reports_of_its_round_and_names_those_that_never_came():
    swarm = ToldSwarm(3, 4)
    board = board_of(swarm)
    before = build_swarm_overview(board)["score"]
    assert (before["training_round"], before["without"]) == (3, [])

    def report(index, weight, metric):
        return Updated(5, swarm.address(index), index, bytes(32), weight, REPORT, BEGUN, round(metric * 1e6))

    board.past.apply_records([report(0, 10, 0.99), report(1, 90, 0.5)])
    assert build_swarm_overview(board)["score"] == before
    assert metrics_of(board)['metric{metric="accuracy"}'] == before["value"]
    assert build_metric_curves(board)["rounds"] == [1, 2, 3]
    assert [*rounds_json(board)["rounds"]][3]["metric"] is None

    board.past.apply_records([Sealed(5, bytes(32), 0b11, 1, BEGUN)])
    assert build_swarm_overview(board)["score"] == {"value": 0.549, "training_round": 4, "without": ["east"]}


def test_the_final_model_is_the_headline_once_half_of_the_weight_has_reported():
    swarm = ToldSwarm(3, 4, stops=True)
    board = board_of(swarm)
    headlines = []
    for index in range(3):
        board.past.apply_records([Reported(swarm.model(4), swarm.address(index), REPORT, 900_000)])
        score = build_swarm_overview(board)["score"]
        headlines.append((score["training_round"], score["without"]))
    assert headlines == [(3, []), (4, ["east"]), (4, [])]


def test_absent_members_are_named_with_the_reason():
    swarm = ToldSwarm(3, 6)
    board = board_of(swarm)

    def absences(**changes):
        members = build_swarm_overview(replace(board, **changes))["members"]
        return {member["name"]: member["absence"] for member in members if member["absence"]}

    def with_north(**changes):
        north, *others = board.view.members
        return replace(board.view, members=(replace(north, **changes), *others))

    assert absences() == {}, "north is only training"
    assert absences(own=swarm.own(1)) == {"north": "not connected"}
    assert absences(own=swarm.own(1) | {"running": False}) == {"south": "not running"}
    assert absences(view=with_north(expires=BEGUN)) == {"north": "membership expired"}
    gone = with_north(last_round=4, seq=4)
    assert absences(view=gone) == {"north": "no update since round 4"}
    assert metrics_of(replace(board, view=gone))[f'member_absent{{member="0x{swarm.address(0).hex()}",name="north"}}']
    assert absences(view=with_north(last_round=0, seq=0, max_weight=0)) == {}, "an observer"
    board.roles.notices[swarm.address(0)] = RoleNotice("no_data", 5, 7)
    assert absences(view=gone) == {}


def test_a_pause_is_not_training_but_counts_for_the_remaining_time():
    board = ToldSwarm(3, 6).board()
    board.manifest = replace(board.manifest, every=45)
    board.view = replace(board.view, quiet_since=board.view.opened_at)
    overview = build_swarm_overview(board)
    assert (overview["seconds"], overview["seconds_per_round"]) == ({"collecting": 10, "merging": 5}, 60)
    assert overview["round"]["trains_from"] == board.view.opened_at + 45
    assert build_metric_curves(board)["times"]["collecting"][1:] == [10] * 5


def test_a_wait_is_not_shown_after_its_phase_or_its_pause():
    board = ToldSwarm(3, 2).board()
    pause = WaitReport("pause", "the end of the pause", until=time.time() + 3600)
    board.wait = RoundWait(pause, stage=(board.view.round, Phase.COLLECTING))
    assert build_swarm_overview(board)["round"]["wait"]["reason"] == "pause"
    assert build_swarm_overview(merging(board, 1))["round"]["wait"] is None
    board.wait = replace(board.wait, report=replace(pause, until=time.time() - 1))
    assert build_swarm_overview(board)["round"]["wait"] is None


def test_the_pages_of_scores_have_every_round_of_a_sampled_curve():
    board = ToldSwarm(2, 300).board()
    rounds, before = [], None
    while before is not None or not rounds:
        page = build_scores_page(board, before, 70)
        rounds, before = page["rounds"] + rounds, page["next"]
    assert rounds == [*range(1, 300)]
    curves = build_metric_curves(board)
    assert [rounds[position] for position in curves["positions"]] == curves["rounds"] != rounds


def test_metrics_of_the_moment_end_when_the_chain_does_not_answer():
    swarm = ToldSwarm(3, 2)
    board = replace(swarm.board(), own=swarm.own(0), read_at=time.time() + 1)
    assert (metrics_of(board)["submissions"], metrics_of(board)["peer_healthy"]) == (2, 1)
    stale = metrics_of(replace(board, trouble="No answer.", own=swarm.own(0) | {"problems": ["No answer."]}))
    assert not [name for name in stale if name.startswith(("phase", "submissions", "waits_for", "member_absent"))]
    assert (stale["chain_answers"], stale["peer_running"], stale["peer_healthy"]) == (0, 1, 0)
    assert (stale["chain_read_seconds"], stale["total_rounds"]) == (pytest.approx(board.read_at, abs=0.01), 2)


@pytest.mark.integration
def test_a_plotted_curve_has_a_gap_where_a_member_did_not_report():
    figure = plot_training_curves([1, 2, 3, 4], "loss", [1.0] * 4, [("north", [1.0, None, 2.0, 3.0])], {})
    north = figure.axes[0].lines[0]
    assert [*map(math.isnan, north.get_ydata())] == [False, True, False, False]
    assert north.get_markevery() == [0]
