"""Each learner has one thread for all of its calls, which ends with the learner or the event loop."""

import gc
import threading

import trio

from swarmp2p.peer.learner import LearnerThread
from swarmp2p.peer.runtime.lasting_threads import count_idle_threads


class Learner:
    pass


async def test_each_learner_keeps_its_own_thread_also_when_its_peer_reopens():
    learners = [Learner() for _ in range(3)]
    threads = [set() for _ in learners]
    for _ in range(3):
        for learner, seen in zip(learners, threads, strict=True):
            seen.add(await LearnerThread(learner).call(lambda _: threading.get_ident()))
            await trio.to_thread.run_sync(int)
    assert [len(seen) for seen in threads] == [1, 1, 1]
    assert len(set.union(*threads)) == 3


async def test_a_thread_ends_with_its_learner():
    learner = Learner()
    await LearnerThread(learner).call(id)
    assert count_idle_threads() == 1
    del learner
    while count_idle_threads():  # The thread may not have dropped its last call yet.
        gc.collect()
        await trio.lowlevel.checkpoint()


async def test_a_call_waits_for_an_abandoned_one():
    may_end = threading.Event()
    ended = []
    thread = LearnerThread(Learner())
    with trio.CancelScope() as scope:

        def train(_):
            trio.from_thread.run_sync(scope.cancel)
            may_end.wait()
            ended.append("train")

        await thread.call(train)
    assert not ended
    may_end.set()
    assert await thread.call(lambda _: ended) == ["train"]
