"""With default settings, rounds wait for every site that works. Whole peers run on a virtual clock."""

import logging
import math
from itertools import pairwise
from random import Random

import numpy as np
import pytest
import trio

from swarmp2p import PeerSettings, load_weights
from swarmp2p.peer.learner import LearnerThread
from swarmp2p.testing.memory_swarm import open_memory_swarm
from tests.peer.virtual_swarm import merges_of

pytestmark = pytest.mark.integration

HOUR = 3600
DAY = 24 * HOUR
BATCHES = 20
SHORT_WAIT = 5 + 8 + 3
"""The seconds for a missing score, for `offline_grace`, and until it is a member's turn to seal the round."""
MASKED = {"rule": "weighted_mean;codec=masked"}


class Site:
    """A round of training adds 1 to the site's own coordinate, so the model shows each site's influence."""

    def __init__(self, index, rows=1000, training=1.0, validation=0.0):
        self.index = index
        self.weight = rows
        self.training = training
        self.validation = validation
        self.busy_for = 0.0
        self.model = np.zeros(20, np.float32)

    def train(self, interval):
        self.busy_for += self.training * interval / BATCHES
        self.model[self.index] += interval / BATCHES

    def evaluate(self):
        self.busy_for += self.validation
        return float(self.model.sum())

    def get_weights(self):
        return {"model": self.model.copy()}

    def set_weights(self, weights):
        self.model = np.array(weights["model"])


@pytest.fixture(autouse=True)
def calls_take_virtual_time(few_threads, monkeypatch):
    """Like a thread, a site stays busy for its `busy_for` seconds even if the call is cancelled."""
    call = LearnerThread.call
    busy_until = {}

    async def call_slowly(thread, method):
        await trio.sleep_until(busy_until.get(thread, 0))
        result = await call(thread, method)
        busy_until[thread] = trio.current_time() + thread._learner.busy_for
        thread._learner.busy_for = 0.0
        await trio.sleep_until(busy_until[thread])
        return result

    def running_call(thread):
        return busy_until[thread] if trio.current_time() < busy_until.get(thread, 0) else None

    monkeypatch.setattr(LearnerThread, "call", call_slowly)
    monkeypatch.setattr(LearnerThread, "call_started_at", property(running_call))


@pytest.fixture
def rare_polls(monkeypatch):
    """Spare hours of virtual time the polls for lost connections, for a changed chain and for new evaluations."""
    monkeypatch.setattr("swarmp2p.peer.notices.presence.WAITING_CHECK_INTERVAL", 120)
    monkeypatch.setattr("swarmp2p.peer.chain.chain_watcher.CONTRACT_STATE_REFRESH_INTERVAL", HOUR)


@pytest.fixture
def run_sites(tmp_path):
    """Run each site to the end, and return the swarm and the peers. `run_last` replaces that for the last site."""

    async def run(sites, rounds, run_last=None, **terms):
        names = [f"site{site.index}" for site in sites]
        peers = {}

        async def run_site(name, site):
            async with swarm.peer(name, site) as peers[name]:
                await peers[name].run()

        opening = open_memory_swarm(
            sites[0], names, rounds=rounds, folder=tmp_path, settings=PeerSettings(), metric="accuracy", **terms
        )
        async with opening as swarm, trio.open_nursery() as background:
            if run_last:
                background.start_soon(run_last, swarm, names.pop(), sites[-1])
            async with trio.open_nursery() as nursery:
                for name, site in zip(names, sites, strict=False):
                    nursery.start_soon(run_site, name, site)
            background.cancel_scope.cancel()
        return swarm, peers

    return run


async def wait_for_merges(peer, count):
    async for merged in peer.rounds():
        if merged.merged_rounds >= count:
            return


def later_rounds(swarm):
    """Return the durations of the rounds after the first, and their numbers of updates."""
    merges = merges_of(swarm)
    durations = [later.block_timestamp - earlier.block_timestamp for earlier, later in pairwise(merges)]
    return durations, [merge.included.bit_count() for merge in merges[1:]]


def warnings_in(caplog):
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


def assert_every_site_counts_fully(swarm, peers, sites, rounds):
    assert [merge.included.bit_count() for merge in merges_of(swarm)] == [len(sites)] * rounds
    assert swarm.chain.model.judged_round == swarm.chain.model.head_round
    assert len({model for peer in peers.values() for model in (peer.best, peer.head)}) == 1
    rows = np.array([site.weight for site in sites])
    for name in peers:
        influence = load_weights(swarm.folder / name, "best")["model"][: len(sites)]
        assert influence == pytest.approx(rounds * rows / rows.sum(), abs=1e-4)


def random_sites(seed, count, longest_round):
    """Return sites whose sizes and speeds each span a factor of 30."""
    rng = Random(seed)

    def factors():
        return rng.sample([1, 30, *(30 ** rng.random() for _ in range(count - 2))], count)

    sites = []
    for index, (size, speed) in enumerate(zip(factors(), factors(), strict=True)):
        validation = rng.random() * longest_round / speed
        sites.append(Site(index, round(100 * size), longest_round / speed - validation, validation))
    return sites


def random_case(seed):
    rng = Random(seed)
    count = rng.randint(2, 20)
    terms = MASKED if count > 3 and rng.random() < 0.3 else {}
    return pytest.param(seed, count, round((6 * HOUR) ** rng.random()), terms, marks=pytest.mark.long)


@pytest.mark.parametrize(
    ("seed", "count", "longest_round", "terms"),
    [
        (0, 2, 6 * HOUR, {}),
        (3, 5, 900, MASKED),
        (4, 9, 100, {}),
        pytest.param(4, 20, 100, {}, marks=pytest.mark.long),
        pytest.param(5, 20, 6 * HOUR, {}, marks=pytest.mark.long),
        *map(random_case, range(6, 20)),
    ],
)
async def test_every_healthy_site_is_in_every_merge(
    virtual_time, run_sites, rare_polls, seed, count, longest_round, terms
):
    sites = random_sites(seed, count, longest_round)
    swarm, peers = await run_sites(sites, 3, **terms)
    assert_every_site_counts_fully(swarm, peers, sites, 3)
    assert max(later_rounds(swarm)[0]) < 2 * longest_round + 10


@pytest.mark.parametrize(
    ("specs", "phase"),
    [
        ([(1000, 10, 10), (1000, 10, 10), (10_000, 10, 100)], "validating"),
        ([(1000, 20, 0), (1000, 20, 0), (1000, 200, 0)], "training"),
        ([(1000, 20, 100), (1000, 20, 120), (1000, 20, 140)], "validating"),
    ],
    ids=["large site", "slow site", "long validations"],
)
async def test_all_members_name_the_site_that_sets_the_pace(virtual_time, run_sites, caplog, monkeypatch, specs, phase):
    monkeypatch.setattr("swarmp2p.peer.status.status_text.FIRST_WAIT_REMINDER_DELAY", 10)
    sites = [Site(index, *spec) for index, spec in enumerate(specs)]
    swarm, peers = await run_sites(sites, 2)
    assert_every_site_counts_fully(swarm, peers, sites, 2)
    pace_setters = [peer.status().pace_setter for peer in peers.values()]
    assert [(each["name"], each["phase"]) for each in pace_setters] == [("site2", phase)] * 3
    assert warnings_in(caplog) == []


async def test_the_scores_of_slow_sites_decide_on_the_last_model(virtual_time, run_sites):
    class PrefersFirstModel(Site):
        def evaluate(self):
            return -super().evaluate()

    sites = [Site(0, 100), Site(1, 100), *(PrefersFirstModel(index, 3000, validation=300) for index in (2, 3))]
    swarm, _ = await run_sites(sites, 2)
    assert (swarm.chain.model.judged_round, swarm.chain.model.best_round) == (2, 1)


async def test_a_site_that_hangs_costs_the_limit_once_and_is_awaited_again_after_a_restart(
    virtual_time, run_sites, rare_polls, caplog
):
    class Hangs(Site):
        def train(self, interval):
            self.training = math.inf if self.model.any() else 1
            super().train(interval)

    async def hang_and_restart(swarm, name, site):
        async with swarm.peer(name, site) as peer:
            async for _ in peer.events():
                if len(merges_of(swarm)) >= 6:
                    break
        async with swarm.peer(name, Site(2, validation=300)) as peer:
            await peer.run()

    swarm, _ = await run_sites([Site(0, training=30), Site(1, training=30), Hangs(2)], 9, hang_and_restart)
    durations, included = later_rounds(swarm)
    assert DAY < durations[0] < DAY + 200
    assert max(durations[1:5]) <= 30 + SHORT_WAIT
    assert included == [2] * 6 + [3] * 2
    assert sum("24 h for site2" in text for text in warnings_in(caplog)) == 2


@pytest.mark.parametrize(
    ("fault", "longest"), [("no data", 1 + SHORT_WAIT), ("no learner", 1 + SHORT_WAIT), ("NaN", 60)]
)
async def test_a_site_that_cannot_deliver_is_not_awaited(virtual_time, run_sites, fault, longest):
    class Diverges(Site):
        def train(self, interval):
            self.model[0] = np.nan

    async def run_faulty(swarm, name, site):
        async with swarm.peer(name, site) as peer:
            await wait_for_merges(peer, 1)
        learner = {"no data": site, "no learner": None, "NaN": Diverges(2)}[fault]
        async with swarm.peer(name, learner, weight=(lambda: 0) if fault == "no data" else None) as peer:
            await peer.run()

    swarm, _ = await run_sites([Site(index) for index in range(3)], 3, run_faulty)
    durations, included = later_rounds(swarm)
    assert included == [2, 2]
    assert max(durations) <= longest


async def test_a_site_that_is_lost_during_a_long_wait_ends_it(virtual_time, run_sites):
    async def die_in_round_two(swarm, name, site):
        async with swarm.peer(name, site) as peer:
            await wait_for_merges(peer, 1)
            await trio.sleep(200)

    swarm, _ = await run_sites([Site(0), Site(1), Site(2, training=400)], 3, die_in_round_two)
    assert later_rounds(swarm) == (pytest.approx([213, 11], abs=2), [2, 2])
