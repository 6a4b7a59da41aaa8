"""When a peer is idle, on a virtual clock."""

from dataclasses import replace
from types import SimpleNamespace

import pytest
import trio

from swarmp2p.core.progress import WaitRecord
from swarmp2p.core.types import Phase
from swarmp2p.dataplane.network.activity import Activity
from swarmp2p.peer.chain.idling import idle_between_rounds
from tests.core import builders


@pytest.mark.parametrize(
    ("pace", "changes", "expected"),
    [
        (300, {}, [(15, True), (100, False), (115, True), (265, True), (288, True), (300, False), (370, True)]),
        (0, {}, [(70, True), (100, False), (170, True)]),
        (0, {"submitted": 1}, []),
        (0, {"phase": Phase.MERGING}, []),
    ],
    ids=["in a pause", "without data", "awaiting updates", "merging"],
)
async def test_connection_checks_and_idle_state(autojump_clock, nursery, monkeypatch, pace, changes, expected):
    monkeypatch.setattr("swarmp2p.timeouts.load_factor", lambda: 1.0)
    activity = Activity()
    checks = []
    activity.check_connections = lambda: checks.append((trio.current_time(), activity.is_idle))
    context = SimpleNamespace(
        view=replace(builders.collecting(), opened_at=0, quiet_since=0, merged_rounds=1, **changes),
        store=builders.a_store(pace=pace, wait=WaitRecord(interval=5)),
    )
    nursery.start_soon(idle_between_rounds, context, activity, trio.current_time, lambda: None)
    await trio.sleep(100)
    activity.wake()
    await trio.sleep(3600)
    assert checks == expected
