"""A submission that the seal has overtaken is no error."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from swarmp2p.core.actions import SendUpdate
from swarmp2p.core.errors import TransactionFailed
from swarmp2p.peer.round.transactions import TransactionSender
from tests.core.builders import collecting, merging, update_of


@pytest.mark.parametrize(
    ("error", "view", "is_raised"),
    [
        ("WrongPhase", merging(), False),
        ("WrongRound", collecting(round=4), False),
        ("WrongPhase", collecting(), True),
        ("BadWeight", merging(), True),
    ],
)
async def test_a_rejected_update_is_an_error_unless_its_round_has_been_sealed(error, view, is_raised):
    async def submit_update(*_):
        raise TransactionFailed("Rejected.", error=error)

    async def wait_for_view(condition, timeout):
        return condition()

    ctx = SimpleNamespace(view=collecting(), report_step=lambda *_: None, wait_for_view=wait_for_view)
    ctx.contract = SimpleNamespace(submit_update=submit_update, look=lambda: setattr(ctx, "view", view))
    sender = TransactionSender(ctx, lambda *_: None, lambda _: None)
    with pytest.raises(TransactionFailed) if is_raised else nullcontext():
        await sender.submit(SendUpdate(3, update_of(0), 1, 0, 0))
