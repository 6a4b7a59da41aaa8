"""Helpers that `test_run_line.py` shares with other tests."""

from typing import Any, cast

from swarmp2p.peer import Status


def status(**fields: Any) -> Status:
    """Of a peer that has trained 13 of 32 batches in round 3 of 10, and has nothing to do at the moment."""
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
