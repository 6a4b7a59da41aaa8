"""Tests of when a peer signs its bandwidth receipts, which must not compete with merging or loading a model."""

from dataclasses import MISSING, fields
from unittest.mock import MagicMock

import pytest
import trio

from swarmp2p.core.chain_view import View
from swarmp2p.core.handover import EarlierTraining
from swarmp2p.peer.context import Context
from swarmp2p.peer.round.bandwidth_receipts import POST_ROUND_RECEIPT_SIGNING_DELAY, TransferReceiptExchange
from tests.core.builders import MERGED, a_store, collecting, merging, stopped

NEXT_ROUND = collecting(round=4, head=MERGED, head_round=3)


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        pytest.param({}, 1, id="training"),
        pytest.param({0.25: stopped()}, 0.25, id="stopped while training"),
        pytest.param({0.5: merging(), 1.25: NEXT_ROUND, 1.5: MERGED}, 1.5, id="merged and loaded"),
        pytest.param({0.5: merging(), 1.25: stopped()}, 1.25, id="stopped while merging"),
        pytest.param({0.5: merging(), 1.25: merging()}, 2, id="slow merge"),
        pytest.param({0.5: merging(), 1.25: NEXT_ROUND}, 2, id="slow loading"),
    ],
)
async def test_signing_waits_briefly_for_the_training_phase(autojump_clock, changes, expected):
    """Each change is a new chain view or a model that the peer has loaded. Times are multiples of the signing delay."""
    mocks = {field.name: MagicMock() for field in fields(Context) if field.init and field.default_factory is MISSING}
    context = Context(**mocks | {"view": collecting(), "experiment": MagicMock(earlier=EarlierTraining())})
    context.view, context.store = collecting(), a_store()
    start = trio.current_time()

    async def apply_changes():
        for time, change in changes.items():
            await trio.sleep_until(start + time * POST_ROUND_RECEIPT_SIGNING_DELAY)
            if isinstance(change, View):
                context.set_view(change)
            else:
                context.store.applied = change
                context.notify_change()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(apply_changes)
        with trio.fail_after(10 * POST_ROUND_RECEIPT_SIGNING_DELAY):
            await TransferReceiptExchange(context, MagicMock())._wait_for_training_phase()
        assert trio.current_time() - start == pytest.approx(expected * POST_ROUND_RECEIPT_SIGNING_DELAY)
