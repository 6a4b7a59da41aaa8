"""Retries, warnings and ordering of a peer's actions."""

import itertools
import logging
from typing import get_args

import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from swarmp2p.core.actions import Action, FetchFile, Keep, Merge, Train
from swarmp2p.core.errors import ContentUnavailable, QuotaExceeded, StoreUnreachable, SwarmError
from swarmp2p.core.types import Digest
from swarmp2p.peer.main_loop import TrioActionTaskManager
from swarmp2p.peer.status.status_text import ACTION_DESCRIPTIONS

FETCH = FetchFile(Digest(bytes(32)), 0)


async def warnings_after_failures(error: SwarmError, times: int, caplog: pytest.LogCaptureFixture) -> list[str]:
    """Run an action that fails `times` times and then succeeds."""
    tries = 0
    changed = trio.Event()

    async def carry_out(action: Action) -> None:
        nonlocal tries
        tries += 1
        if tries <= times:
            raise error

    async with trio.open_nursery() as nursery:
        reconciler = TrioActionTaskManager(nursery, carry_out, lambda: changed.set())
        while tries <= times:
            changed = trio.Event()
            come_again = reconciler.reconcile([FETCH])
            with trio.move_on_at(come_again):
                await changed.wait()
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


async def test_briefly_unavailable_content_causes_no_warning(
    autojump_clock: MockClock, caplog: pytest.LogCaptureFixture
) -> None:
    assert await warnings_after_failures(ContentUnavailable("Nobody has it."), 5, caplog) == []


async def test_repeatedly_unavailable_content_warns_once(
    autojump_clock: MockClock, caplog: pytest.LogCaptureFixture
) -> None:
    assert await warnings_after_failures(ContentUnavailable("Nobody has it."), 20, caplog) == [
        "Error while fetching the merged model: Nobody has it. (retrying)"
    ]


async def test_alternating_errors_warn_once_each(autojump_clock: MockClock, caplog: pytest.LogCaptureFixture) -> None:
    wanted = [FETCH, Merge(1, Digest(bytes(32)), 0, 0)]
    tries, changed = 0, trio.Event()

    async def carry_out(action: Action) -> None:
        nonlocal tries
        tries += 1
        raise StoreUnreachable(f"{type(action).__name__} does not get through.")

    async with trio.open_nursery() as nursery:
        reconciler = TrioActionTaskManager(nursery, carry_out, lambda: changed.set())
        while tries < 40:
            changed = trio.Event()
            with trio.move_on_at(reconciler.reconcile(wanted)):
                await changed.wait()
        nursery.cancel_scope.cancel()
    assert sorted(record.getMessage() for record in caplog.records) == [
        "Error while fetching the merged model: FetchFile does not get through. (retrying)",
        "Error while merging: Merge does not get through. (retrying)",
    ]


@pytest.mark.integration
async def test_persistent_error_warns_periodically(autojump_clock: MockClock, caplog: pytest.LogCaptureFixture) -> None:
    """Otherwise the peer would appear to hang to a user who checks hours later."""
    assert len(await warnings_after_failures(ContentUnavailable("Nobody has it."), 2000, caplog)) == 7


@pytest.mark.parametrize("error", [QuotaExceeded("The disk is full."), StoreUnreachable("The IPFS node is silent.")])
async def test_storage_errors_warn_immediately(
    error: SwarmError, autojump_clock: MockClock, caplog: pytest.LogCaptureFixture
) -> None:
    assert await warnings_after_failures(error, 1, caplog) == [
        f"Error while fetching the merged model: {error} (retrying)"
    ]


@pytest.mark.usefixtures("no_jitter")
async def test_backoff_grows_even_if_another_action_succeeds_between_failures(
    autojump_clock: MockClock, caplog: pytest.LogCaptureFixture
) -> None:
    """For example, a learner that diverges to NaN reloads the head before each attempt."""
    load, loaded = FetchFile(Digest(bytes(31) + b"\1"), 0), False
    changed = trio.Event()
    failures: list[float] = []

    async def carry_out(action: Action) -> None:
        nonlocal loaded
        loaded = action == load
        if not loaded:
            failures.append(trio.current_time())
            raise QuotaExceeded("It is NaN.")

    async with trio.open_nursery() as nursery:
        reconciler = TrioActionTaskManager(nursery, carry_out, lambda: changed.set())
        while len(failures) < 5:
            changed = trio.Event()
            come_again = reconciler.reconcile([FETCH if loaded else load])
            with trio.move_on_at(come_again):
                await changed.wait()
    pauses = [after - before for before, after in itertools.pairwise(failures)]
    assert pauses == pytest.approx([0.1, 0.2, 0.4, 0.8])
    assert [record.getMessage() for record in caplog.records] == [
        "Error while fetching the merged model: It is NaN. (retrying)"
    ]


def test_every_action_has_a_description() -> None:
    assert {action.__name__ for action in get_args(Action)} == set(ACTION_DESCRIPTIONS)


@pytest.mark.parametrize("fails", [False, True])
async def test_training_starts_when_the_deletion_of_files_has_ended(
    mock_clock: MockClock, nursery: trio.Nursery, fails: bool
) -> None:
    keep, train, deleted = Keep(frozenset()), Train(Digest(bytes(32))), trio.Event()

    async def execute(action: Action) -> None:
        await (deleted if action == keep else trio.Event()).wait()
        if fails:
            raise QuotaExceeded("The disk is full.")

    def reconcile() -> None:
        reconciler.reconcile([keep, FETCH, train], after_keep=(Train,))

    reconciler = TrioActionTaskManager(nursery, execute, reconcile)
    reconcile()
    assert reconciler.running == [keep, FETCH]
    deleted.set()
    await wait_all_tasks_blocked()
    assert reconciler.running == [FETCH, train]
