"""The report says whose data the best model contains, who joined later, and how the script changed."""

from dataclasses import replace

from swarmp2p.control.terms.program_bundle import TrainingScriptBundle
from swarmp2p.reporting.model_provenance import (
    TrainingScriptChange,
    count_updates_in_best_model,
    describe_provenance,
    sites_not_in_best_model_warning,
)
from tests.reporting.told_swarm import ToldSwarm, report_of

SWARM = ToldSwarm(3, 8, stops=True)
NORTH, SOUTH, LATE = map(SWARM.address, range(3))


def board_with_best(round_):
    """Return a swarm of eight rounds that the third site joined in round 5."""
    board = SWARM.board()
    board.names = {NORTH: "north", SOUTH: "south", LATE: "late"}
    board.view = replace(board.view, best=SWARM.model(round_), best_round=round_)
    board.past.happenings = [replace(each, round=5) if each.member == LATE else each for each in board.past.happenings]
    for number in range(1, 5):
        del board.past.rounds[number].submitted[LATE]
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
    assert files["members.csv"].splitlines()[1].endswith(",0,5")
    assert sites_not_in_best_model_warning(board_with_best(5)) == ""


def test_excluded_updates_and_abandoned_rounds_do_not_count():
    swarm = ToldSwarm(3, 8, goes_back=5, stops=True)
    board = swarm.board()
    board.past.rounds[1].excluded = frozenset({NORTH})
    assert count_updates_in_best_model(board) == {NORTH: 4, SOUTH: 5, LATE: 5}  # Rounds 1, 2, 6, 7 and 8.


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
