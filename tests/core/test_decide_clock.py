"""Deadlines use Unix time, and delays use monotonic time (docs/reference/protocol.md, section 4)."""

from dataclasses import replace

import pytest

from swarmp2p.core.actions import Finish, SendAdvance, SendUpdate, Sign, Wake
from tests.core.builders import (
    CONFIG,
    PEER_SETTINGS,
    T0,
    a_store,
    collecting,
    in_round,
    merging,
    of,
    own_update,
    stopped,
    wanted,
)

DAY = 86_400.0


@pytest.mark.parametrize("ahead", [-DAY, DAY])
def test_deadline_follows_the_wall_clock(ahead: float) -> None:
    """After a suspend or clock change, the peer's monotonic time differs from the chain's time."""
    view = collecting(4, 0b11, seal_at=int(T0 + 60))
    store = a_store(unix_offset=ahead)
    on_time = T0 + 60 - ahead
    assert not of(SendAdvance, wanted(view, store, on_time))
    assert of(SendAdvance, wanted(view, store, on_time + PEER_SETTINGS.slack + 4 * PEER_SETTINGS.stagger))
    assert min(wake.at for wake in of(Wake, wanted(view, store, on_time))) > on_time


@pytest.mark.parametrize("ahead", [-DAY, DAY])
def test_a_membership_ends_by_unix_time(ahead: float) -> None:
    view = collecting()
    view = replace(view, members=tuple(replace(m, expires=int(T0)) for m in view.members))
    store = a_store(update=own_update(), unix_offset=ahead)
    assert of(SendUpdate, wanted(view, store, T0 - ahead))
    assert not of(SendUpdate, wanted(view, store, T0 + 1 - ahead))


def test_clock_jump_does_not_trigger_local_timeouts() -> None:
    view, store = merging(), a_store()
    current = in_round(view, store)
    current.failing_since[1] = T0
    before = wanted(view, store, T0 + 1)
    store.unix_offset = DAY
    now = [action for action in wanted(view, store, T0 + 1) if not isinstance(action, SendAdvance | Wake)]
    assert now == [action for action in before if not isinstance(action, Wake)]
    assert not of(Sign, now)

    store = a_store()
    wanted(stopped(), store, T0)
    store.unix_offset = DAY
    assert not of(Finish, wanted(stopped(), store, T0 + 1))


def test_peer_suspended_past_the_merge_timeout_sends_advance() -> None:
    view, store = merging(), a_store()
    in_round(view, store)
    store.unix_offset = CONFIG.merge_timeout + 100.0
    assert of(SendAdvance, wanted(view, store, T0 + 1))
