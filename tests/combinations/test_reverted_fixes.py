"""The generated cases find four faults of release 0.4.0, each of which is put back alone."""

import re

import pytest

from swarmp2p.control.terms import timeouts
from swarmp2p.peer.notices.size_exchange import OtherUpdates, SizeExchange
from swarmp2p.peer.round.line import ModelLine
from tests.combinations.cases import list_pairwise_cases

pytestmark = [pytest.mark.integration, pytest.mark.long]


def drop_large_sites(patch):
    """A round waits for `grace`, whether or not the missing members are working."""
    patch.setattr(timeouts, "_waits_for_work", lambda *_: False)


def replay_updates_after_a_rollback(patch):
    """Residuals and optimizers keep their state when the head moves back."""

    async def keep_state(line):
        pass

    patch.setattr(ModelLine, "end", keep_state)


def stall_at_the_update_limit(patch):
    """The first limit is fixed, and larger first updates are scaled down, however large the others' are."""

    async def ask_nobody(*_):
        return OtherUpdates([], is_alone=False)

    patch.setattr(SizeExchange, "ask", ask_nobody)


def spend_budgets_twice(patch):
    """A ledger is checked only against the present key."""
    patch.setattr("swarmp2p.peer.training.earlier_spending.find_recorded_budget", lambda learner, manifest: None)


@pytest.mark.parametrize(
    ("revert", "features", "finding"),
    [
        (drop_large_sites, {"sites": "large_site", "pacing": "waiting"}, "dropped the healthy sites"),
        (replay_updates_after_a_rollback, {"event": "rollback", "codec": "topk"}, "The model is .* off"),
        (
            stall_at_the_update_limit,
            {"sites": "unscaled", "pacing": "endless", "scores": "improving"},
            "The model is .* off",
        ),
        (spend_budgets_twice, {"event": "replacement", "privacy": "short_budget"}, "has exceeded its budget"),
    ],
    ids=["large site", "rollback", "update limit", "budget"],
)
async def test_a_pairwise_case_finds_the_fault(virtual_time, play, revert, features, finding):
    """To save time, only the cases with the given `features` run."""
    for case in list_pairwise_cases():
        if features.items() <= case._asdict().items():
            try:
                with pytest.MonkeyPatch.context() as patch:
                    revert(patch)
                    await play(case)
            except AssertionError as error:
                if re.search(finding, str(error)):
                    print(f"{case}: {str(error).splitlines()[0]}")
                    await play(case)  # With the fix, the same case passes.
                    return
    pytest.fail("No case has found the fault.")
