"""A builder of peer `Status` objects for tests of the run output."""

from dataclasses import replace
from typing import Any, cast

from swarmp2p.core.handover import EarlierTraining
from swarmp2p.core.training_summary import TrainingSummary
from swarmp2p.peer import Status
from tests.reporting.told_swarm import ToldSwarm


def summary(earlier_merges: int = 0, **changes: Any) -> TrainingSummary:
    """Return the summary of a contract that has merged 2 of 10 rounds, unless `changes` alter its state."""
    board = ToldSwarm(2, 2).board()
    view = replace(board.view, max_rounds=10, **changes)
    return TrainingSummary(view, board.manifest.config(), EarlierTraining(earlier_merges), None)


def status(**fields: Any) -> Status:
    """Return the status of an idle peer that has trained 13 of 32 batches in round 3 of 10."""
    given = {
        "round": 3,
        "phase": "collecting",
        "waits_for": (),
        "doing": (),
        "connected": (),
        "trying": (),
        "trouble": None,
    }
    more = {"merged_rounds": 2, "max_rounds": 10, "trained": 13, "interval": 32}
    return Status(**cast("Any", {"head": None, "best": None, **given, **more, **fields}))
