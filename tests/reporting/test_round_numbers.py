"""People see merges, although a contract also numbers the rounds that only set up masks."""

import pickle
from dataclasses import replace

import pytest

from swarmp2p.cli.rollback_target import describe_rollback_target
from swarmp2p.cli.status_report import StatusReport
from swarmp2p.control.terms.ballot import Ballot
from swarmp2p.core.contract_events import Merged, Opened, Sealed, Stopped, Updated
from swarmp2p.core.contributions import Contribution, RoleNotice
from swarmp2p.core.handover import EarlierModel, EarlierTraining
from swarmp2p.core.merge_tally import MergeTally
from swarmp2p.core.messages import Vote
from swarmp2p.core.types import NO_ADDRESS, Status, VoteKind
from swarmp2p.peer.state.experiment import number_recent_round
from swarmp2p.peer.status.wait_report import WaitReport
from swarmp2p.reporting.rounds_table import format_rounds_as_text
from swarmp2p.reporting.view_model import build_metric_curves, build_swarm_overview
from tests.reporting.told_swarm import SWARM, ToldSwarm, merging, report_of


@pytest.fixture
def masked():
    """The dashboard of five merges in the contract's rounds 2, 4, 6, 8 and 10."""
    swarm = ToldSwarm(3, 5, stops=True)
    records = []
    for event in swarm.records:
        if isinstance(event, Opened):
            records.append(replace(event, round=2 * event.round - 1))
            event = replace(event, block_timestamp=event.block_timestamp + 20)
        if isinstance(event, Merged):
            event = replace(event, parent_round=2 * event.parent_round)
        records.append(
            replace(event, round=2 * event.round)
            if isinstance(event, Opened | Updated | Sealed | Merged | Stopped)
            else event
        )
    swarm.records = records
    return swarm.board()


def test_every_display_counts_merges(masked, tmp_path):
    page = build_swarm_overview(masked)
    assert (page["total_rounds"], page["head_round"], page["best_round"], page["round"]["training_round"]) == (
        5,
        5,
        5,
        5,
    )
    assert (page["head"]["round"], page["round"]["number"]) == (10, 10), "released keys stay the contract's"
    curves = build_metric_curves(masked)
    assert (curves["training_rounds"], curves["rounds"]) == ([1, 2, 3, 4], [2, 4, 6, 8])
    report = report_of(masked)["report.html"]
    assert "<dt>Best model</dt><dd>round 5</dd>" in report
    assert "round 10" not in report
    status = StatusReport(tmp_path, tmp_path / "swarm.toml", masked.manifest, masked.view, masked.count_merges(), [])
    assert status.to_lines()[0].endswith("round 5, stopped; 5 rounds merged")
    assert not any("round 10" in line for line in status.to_lines())


def test_a_masked_rounds_duration_includes_the_training_before_the_masks(masked):
    plain = ToldSwarm(3, 5, stops=True).board()
    assert build_swarm_overview(masked)["seconds"] == build_swarm_overview(plain)["seconds"]
    lines = [line for line in format_rounds_as_text(masked) if " baf" in line]
    assert [line.partition(" baf")[0].split()[-1] for line in lines] == ["95", "60", "60", "60", "60"]


def test_log_messages_number_every_round_of_the_contract(masked):
    masked.earlier = EarlierTraining(7, EarlierModel(masked.manifest.genesis, 7))
    assert [number_recent_round(masked.summarize(), round_) for round_ in (0, 1, 2, 3, 4, 10)] == [7, 8, 8, 9, 9, 12]
    summary = merging(ToldSwarm(3, 5).board(), 1).summarize()
    assert [number_recent_round(summary, round_) for round_ in (5, 6, 7)] == [5, 6, 7], (
        "a peer trains ahead during the merge"
    )


def test_status_calls_an_observer_that(tmp_path):
    board = ToldSwarm(2, 1).board()
    founder, device = board.view.members
    view = replace(board.view, members=(replace(founder, max_weight=0, status=Status.IDLE), device))
    status = StatusReport(tmp_path, tmp_path / "swarm.toml", board.manifest, view, board.count_merges(), [])
    assert f"{founder.address.hex()} observer weight" in "\n".join(status.to_lines())
    assert status.to_json()["members"][0]["status"] == "idle", "the contract's word"


def test_the_table_has_the_contracts_rounds_only_if_they_differ(masked):
    header, *rows = format_rounds_as_text(masked)
    assert "contract round" in header
    assert rows[-1].split()[:2] == ["5", "10"]
    assert "contract round" not in next(iter(format_rounds_as_text(SWARM.board())))


def test_a_rollback_names_the_round_of_the_training(masked):
    def describe(board, round_, kind=VoteKind.ROLLBACK):
        ballot = Ballot(1, board.manifest.contract, Vote(kind, NO_ADDRESS, round_, 0, 0))
        return describe_rollback_target(ballot, board.summarize())

    assert "round 2 of the training" in describe(masked, 4)
    assert "of the training that is" in describe(masked, 3), "a round that merged nothing gets no model's number"
    assert describe(masked, 0) == describe(masked, 4, VoteKind.REOPEN) == describe(SWARM.board(), 4) == ""
    masked.earlier = EarlierTraining(7, EarlierModel(masked.manifest.genesis, 7))
    assert "round 7 of the training" in describe(masked, 0)


def test_a_role_is_described_with_the_round_of_the_training(masked):
    owner = SWARM.address(0)
    masked.roles.notices[owner] = RoleNotice("finished", 7, 10)
    contribution = masked.contributions()[owner]
    assert (contribution.since_round, contribution.describe_role()) == (7, "finished training before round 4")


@pytest.mark.integration
def test_merges_without_a_history_are_named_and_blame_no_site():
    board = SWARM.board()
    board.earlier = EarlierTraining(7, EarlierModel(board.manifest.genesis, 7, MergeTally(uncounted_merges=7)))
    assert "leave out 7 of this model's 12 rounds" in build_swarm_overview(board)["notices"][0][0]
    report = report_of(board)["report.html"]
    assert "leave out 7 of" in report
    assert "was not trained on" not in report


def test_only_the_first_round_of_the_training_is_called_that():
    wait = WaitReport("joining", "south to join")
    assert wait.describe(1, 0).startswith("The first round is waiting")
    assert wait.describe(11, 0).startswith("Round 11 is waiting")


def test_a_contribution_of_an_earlier_release_can_be_unpickled(monkeypatch):
    contribution = Contribution("north", "0x11", 3, 4, 0.5, 0.5, "finished", 3, False, 2)
    assert pickle.loads(pickle.dumps(contribution)).since_training_round == 2
    earlier_state = contribution.__getstate__()[:9]
    monkeypatch.setattr(Contribution, "__getstate__", lambda _: earlier_state)
    assert str(pickle.loads(pickle.dumps(contribution))).endswith("before round 3")
