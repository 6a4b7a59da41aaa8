"""Swarms with a pace, and members that sit out. Whole peers run on a virtual clock."""

import logging
from contextlib import AsyncExitStack
from datetime import timedelta
from itertools import pairwise

import numpy as np
import pytest
import trio

from swarmp2p import PeerSettings
from swarmp2p.core.config import UNLIMITED_ROUNDS
from swarmp2p.core.types import Phase
from tests.peer.virtual_swarm import Buffered, draft_of, merges_of
from tests.quick_swarm import open_quick_swarm

HOUR, DAY = 3600, 86_400


def open_swarm(folder, names, every=HOUR, **settings):
    draft = draft_of(every=every, rounds=None)
    settings |= {key: getattr(draft, key) for key in ("every", "grace", "collect_timeout", "abandon_after")}
    return open_quick_swarm(
        Buffered().get_weights(), names, rounds=draft.max_rounds, folder=folder, settings=PeerSettings(), **settings
    )


def test_the_timeouts_follow_from_the_pace():
    def timeouts(**arguments):
        draft = draft_of(**arguments)
        return draft.every, draft.grace, draft.collect_timeout, draft.abandon_after // DAY

    assert timeouts(every=None) == (None, 8, 600, 30)
    assert timeouts(every=timedelta(minutes=5), rounds=None) == (300, 30, 60, 3650)
    assert timeouts(every=0.5, draft={"timing": {"interval": 20}}) == (1, 20, 60, 30)
    assert timeouts(every=30 * DAY, grace=7) == (30 * DAY, 7, 600, 300)
    assert draft_of(rounds=None).max_rounds == UNLIMITED_ROUNDS


@pytest.mark.integration
@pytest.mark.parametrize(
    ("settings", "minimum"), [({}, 2), ({"every": None}, 2), ({"rule": "weighted_mean;wire=masked"}, 3)]
)
async def test_a_round_needs_enough_members_with_data_and_the_others_get_its_model(
    tmp_path, virtual_time, few_threads, settings, minimum
):
    learners = [Buffered(1) for _ in "abcd"]
    pause = 2 * HOUR if "every" not in settings else 200
    async with open_swarm(tmp_path, "abcd", **settings) as swarm, AsyncExitStack() as stack:
        for name, learner in zip("abcd", learners, strict=True):
            await stack.enter_async_context(swarm.peer(name, learner, weight=None))
        await trio.sleep(100)
        for number in range(1, 5):
            for learner in learners[1:minimum]:
                learner.buffer = [number]
            await trio.sleep(pause)
            assert len(merges_of(swarm)) == number
            learners[0].buffer = [number + 2] * (minimum - 1)
            await trio.sleep(200)
            assert merges_of(swarm)[number].included.bit_count() == minimum
            assert [learner.mean[0] for learner in learners] == pytest.approx([number + 1] * 4, abs=1e-3)
        assert swarm.chain.model.state().voters.bit_count() == (2 if "every" in settings else 4)


@pytest.mark.integration
async def test_an_unlimited_daily_swarm_stops_when_every_budget_is_spent(
    tmp_path, virtual_time, few_threads, monkeypatch
):
    learners = [Buffered(1), Buffered(2)]
    async with open_swarm(tmp_path, "ab", every=DAY) as swarm, AsyncExitStack() as stack:
        for name, learner in zip("ab", learners, strict=True):
            await stack.enter_async_context(swarm.peer(name, learner, weight=None))
        await trio.sleep(DAY - 2 * HOUR)
        for learner in learners:
            learner.finished = True
        await trio.sleep(4 * HOUR)
        assert swarm.chain.model.state().phase is Phase.STOPPED


@pytest.mark.long
@pytest.mark.parametrize("days", [2, 30])
async def test_five_members_follow_drifting_data_unattended(tmp_path, virtual_time, few_threads, caplog, days):
    """The true mean rises by 1 each hour. Two members are off at night, and all restart and lack data at random."""
    served = {"latest": [], "best": []}

    def hour():
        return trio.current_time() / HOUR

    async def serve(peer, which):
        async for merged in peer.models(which):
            served[which].append((hour(), merged.weights["mean"][0]))

    async def live(name):
        rng = np.random.default_rng(ord(name))
        while hour() < 24 * days:
            learner = Buffered(hour())
            async with swarm.peer(name, learner, weight=None) as peer, trio.open_nursery() as nursery:
                for which in served if name == "a" else ():
                    nursery.start_soon(serve, peer, which)
                while hour() < 24 * days and rng.random() > 0.03 and not (name in "de" and hour() % 24 > 16):
                    await trio.sleep(rng.uniform(0.3, 0.7) * HOUR)
                    if rng.random() < 0.6:
                        learner.buffer.append(hour() + rng.normal(scale=0.1))
                nursery.cancel_scope.cancel()
            await trio.sleep((24.01 - hour() % 24) * HOUR if name in "de" and hour() % 24 > 16 else 30)

    async with open_swarm(tmp_path, "abcde") as swarm, trio.open_nursery() as nursery:
        for name in "abcde":
            nursery.start_soon(live, name)
    merges = merges_of(swarm)
    gaps = [(later.block_timestamp - earlier.block_timestamp) / HOUR for earlier, later in pairwise(merges)]
    lags = {
        which: [until - mean for (_, mean), (until, _) in pairwise([*models, (24 * days, 0)])]
        for which, models in served.items()
    }
    print(f"{len(merges)} merges, at most {max(gaps):.1f} h apart. Longest lags: {[max(lag) for lag in lags.values()]}")
    assert min(gaps) >= 1
    assert len(merges) > 20 * days
    assert {merge.included.bit_count() for merge in merges} == {2, 3, 4, 5}
    assert max(lags["latest"]) < 5
    assert max(lags["best"]) < 8
    assert swarm.chain.model.state().phase is not Phase.STOPPED
    assert not [record for record in caplog.records if record.levelno > logging.WARNING]
    assert "far larger than usual" not in caplog.text
    assert [
        record.getMessage() for record in caplog.records if record.name == "swarmp2p.peer.status.score_warnings"
    ] == []
