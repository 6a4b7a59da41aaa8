"""A builder of peer `Status` objects for tests of the run output."""

from typing import Any, cast

from swarmp2p.peer import Status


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
