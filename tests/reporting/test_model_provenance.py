"""The report says whose data the best model contains, who joined later, and how the script changed."""

import csv
from dataclasses import replace

import pytest

from swarmp2p.control.terms.program_bundle import TrainingScriptBundle
from swarmp2p.core.contract_events import Enrolled, Merged, Updated
from swarmp2p.core.contributions import Invitee, RoleNotice
from swarmp2p.reporting.model_provenance import (
    TrainingScriptChange,
    contributions_to_best_model,
    describe_provenance,
    sites_not_in_best_model_warning,
)
from tests.reporting.told_swarm import ToldSwarm, report_of

SWARM = ToldSwarm(3, 8, stops=True)
NORTH, SOUTH, LATE = map(SWARM.address, range(3))


def board_with_best(round_):
    """Return a swarm of eight rounds that the third site joined in round 5."""
    swarm = replace(SWARM)
    enrollment = next(each for each in swarm.records if isinstance(each, Enrolled) and each.address == LATE)
    start = next(index for index, each in enumerate(swarm.records) if isinstance(each, Updated) and each.round == 5)
    swarm.records[:start] = [
        *(each for each in swarm.records[:start] if getattr(each, "address", 0) != LATE),
        enrollment,
    ]
    board = swarm.board()
    board.names = {NORTH: "north", SOUTH: "south", LATE: "late"}
    board.view = replace(board.view, best=SWARM.model(round_), best_round=round_)
    return board


def test_a_site_that_joined_after_the_best_round_is_not_in_the_model():
    board = board_with_best(3)
    assert [*describe_provenance(board, None)] == [
        "The best model was trained on the data of north and south.",
        "The best model (round 3) was not trained on the data of late. It may perform worse there than later models do.",
        "Not all sites took part from the start: late joined in round 5.",
    ]
    files = report_of(board)
    assert files["report.html"].count("was not trained on the data of late") == 2, "also among the limits"
    assert files["members.csv"].splitlines()[1].endswith(",4,0,5,4,21%,43%,,5")
    assert sites_not_in_best_model_warning(board_with_best(5)) == ""


@pytest.mark.integration
def test_the_report_warns_of_a_missing_initial_member_without_the_name_on_its_ticket():
    board = board_with_best(8)
    board.invitees = [Invitee("absentee", None)]
    assert "never joined" not in report_of(board)["report.html"]
    board.manifest = replace(board.manifest, initial_members=4)
    assert "unknown site 1 has never joined" in report_of(board)["report.html"]
    assert any("absentee has never joined" in warning for warning in board.describe_shortfalls())
    assert board.contributions().keys() == {NORTH, SOUTH, LATE}


def test_excluded_updates_and_abandoned_rounds_do_not_count():
    swarm = ToldSwarm(3, 8, goes_back=5, stops=True)
    first = next(index for index, each in enumerate(swarm.records) if isinstance(each, Merged))
    swarm.records[first] = replace(swarm.records[first], included=0b110, excluded=0b001)
    merges = {owner: each.merges for owner, each in contributions_to_best_model(swarm.board()).items()}
    assert merges == {NORTH: 4, SOUTH: 5, LATE: 5}  # Rounds 1, 2, 6, 7 and 8.


def test_a_site_that_trained_before_it_only_evaluated_is_in_the_model():
    board = board_with_best(8)
    board.roles.notices[SOUTH] = RoleNotice("evaluates", 4, 8)
    assert "was not trained on the data of south" not in report_of(board)["report.html"]


def test_a_site_that_only_evaluates_is_not_in_the_model():
    board = board_with_best(8)
    board.roles.notices[SOUTH] = RoleNotice("evaluates", 1, 8)
    files = report_of(board)
    (south,) = (row for row in csv.DictReader(files["members.csv"].splitlines()) if row["note"])
    assert (south["updates in the best model"], south["share of the merges"], south["share of the data"]) == (
        "0",
        "",
        "",
    )
    page = files["report.html"]
    assert "was trained on the data of late and north." in page
    assert "was not trained on the data of south" in page
    assert "only evaluates" in page


@pytest.mark.integration
def test_the_size_of_a_masked_sum_is_qualified_if_a_site_only_evaluates():
    board = board_with_best(8)
    board.manifest = replace(board.manifest, rule="weighted_mean/1;hides=sums;top=1;wire=masked")
    assert "may cover fewer sites" not in report_of(board)["report.html"]
    board.roles.notices[SOUTH] = RoleNotice("evaluates", 1, 8)
    assert "may cover fewer sites" in report_of(board)["report.html"]


def test_no_share_reveals_the_size_of_a_small_site():
    swarm = replace(SWARM)
    swarm.records[:] = [
        replace(each, weight=7) if isinstance(each, Updated) and each.address == LATE else each
        for each in swarm.records
    ]
    assert "%" not in report_of(swarm.board())["members.csv"]


def test_a_model_that_was_not_judged_is_not_called_best():
    board = board_with_best(8)
    board.view = replace(board.view, judged_round=0)
    page = report_of(board)["report.html"]
    assert page.lower().count("best model") == page.count("Too few members validate to choose a best model") == 1


def test_script_changes_name_who_did_not_sign():
    board = board_with_best(8)
    board.manifest = replace(board.manifest, program=TrainingScriptBundle({"train.py": b""}).cid)
    change = TrainingScriptChange(2, "bafknew", ["train.py is changed"], [NORTH, SOUTH], 6, 7)
    *_, described, gap = describe_provenance(board, [change])
    assert described == (
        "The training script was changed (change 2: train.py is changed, bafknew). The change was signed by north and"
        " south. The reporting member saw the change approved in round 6. The reporting member began training with the"
        " changed script in round 7. The reporting member has no signature from late for this change. A site does not"
        " run a script change that it has not signed."
    )
    assert "Some numbered training script changes are missing from this list" in gap
    assert "recorded no changes" in [*describe_provenance(board, [])][-1]
    assert "keeps no record" in [*describe_provenance(board, None)][-1]
