"""A learner that is slower than the others is called with fewer batches, and keeps its weight."""

from pathlib import Path

import numpy as np
import pytest
import trio

from swarmp2p.peer.learner import LearnerThread
from swarmp2p.peer.round import interval as planning
from swarmp2p.testing.memory_swarm import run_all
from tests.core.builders import GENESIS, HEAD
from tests.peer.swarm_support import Counting
from tests.quick_swarm import open_quick_swarm


@pytest.mark.integration
async def test_fast_learner_gets_one_train_call_per_interval(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    learners = {"alice": Counting(), "bob": Counting()}
    async with open_quick_swarm(
        {"mean": np.zeros(3, np.float32)}, [*learners], rounds=3, folder=tmp_path, sync_interval=8
    ) as swarm:
        with trio.fail_after(60):
            await run_all(swarm, learners)
    assert [learner.calls for learner in learners.values()] == [[8] * 3] * 2
    assert "ran out of time" not in caplog.text


@pytest.mark.integration
async def test_an_update_that_a_deadline_cuts_short_keeps_its_weight(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(planning, "batches_until_next_deadline_check", lambda left, trained, *_: min(3, 4 - trained))
    learners = {"alice": Counting(), "bob": Counting()}
    start, long = (
        {"mean": np.zeros(3, np.float32)},
        {"interval_seconds": planning.LONG_TRAINING_INTERVAL_SECONDS, "collect_timeout": 100},
    )
    async with open_quick_swarm(start, [*learners], rounds=2, folder=tmp_path, sync_interval=8, **long) as swarm:
        with trio.fail_after(60):
            await run_all(swarm, learners)
        weights = [member.weight for member in swarm.chain.model.state().members]
    assert learners["alice"].calls == [1, 3, 3, 1], "the first batch shows how long one takes"
    assert weights == [10, 10]
    cuts = [message for message in caplog.messages if "ran out of time after 4 of 8 batches" in message]
    assert sum("Rounds affected so far: 1." in message for message in cuts) == len(cuts) == 2


async def test_batches_of_a_cancelled_train_call_are_counted(tmp_path: Path) -> None:
    learner = Counting()
    thread, began, goes_on = LearnerThread(learner), trio.Event(), trio.Event()
    token = trio.lowlevel.current_trio_token()

    def train(batches: int) -> None:
        trio.from_thread.run_sync(began.set, trio_token=token)
        trio.from_thread.run(goes_on.wait, trio_token=token)

    learner.train = train  # type: ignore[method-assign]
    async with trio.open_nursery() as nursery:
        nursery.start_soon(thread.train, HEAD, 5)
        await began.wait()
        nursery.cancel_scope.cancel()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(trio.lowlevel.checkpoint)
        goes_on.set()
        assert await thread.batches_trained_from(HEAD) == 5
    assert await thread.batches_trained_from(GENESIS) == 0
    assert thread.seconds_per_batch is not None


async def test_progress_is_estimated_from_the_last_batch_duration() -> None:
    thread, seen = LearnerThread(learner := Counting()), list[int]()
    learner.train = lambda interval: seen.append(thread.progress())  # type: ignore[method-assign]
    await thread.train(HEAD, 5)
    assert (seen, thread.progress()) == ([0], 5), "nothing is known of the first call"
    for batch in (1e-12, 1e12):
        thread.seconds_per_batch = batch
        await thread.train(HEAD, 3)
    assert (seen, thread.progress()) == ([0, 8, 8], 11), "never more than there are"
    thread.state.on_batches_consumed()
    assert thread.progress() == 0
