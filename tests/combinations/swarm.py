"""The sites of one case, as real peers that an operator can start and stop."""

from contextlib import asynccontextmanager

import pytest
import trio

from swarmp2p import SwarmPeer
from swarmp2p.common.home import KEY_FILE
from swarmp2p.common.identity import Key, save_key
from swarmp2p.common.tracebacks import unwrapped
from swarmp2p.core.contract_events import Merged, Updated
from swarmp2p.peer.learner import LearnerThread
from swarmp2p.testing.memory_network import open_memory_network
from tests.combinations import task
from tests.combinations.learners import SiteLearner
from tests.combinations.memory_hosting import host_in_memory
from tests.combinations.task import FOUNDER
from tests.peer.hosting.memory_tickets import answer_tickets_in_memory

TIMEOUT = 300
"""The virtual seconds after which a swarm counts as stalled."""
POLL_INTERVAL = 0.5
MIN_UPDATES_BY_RULE = {"trimmed_mean": 4, "krum": 5, "multi_krum": 5}


def choose_settings(case, sites):
    """Return the arguments of `create`. They state only what the manual asks a founder to state."""
    settings = {"rule": case.rule, "metric": "loss", "sync_interval": task.BATCHES_PER_ROUND}
    if case.codec != "plain":
        settings["codec"] = case.codec
    if case.is_masked:
        settings["rule"] += ";codec=masked"
    if case.rule in MIN_UPDATES_BY_RULE:
        settings["min_updates"] = min(case.size, MIN_UPDATES_BY_RULE[case.rule])
    if case.pacing.startswith("paced"):
        settings["every"] = 2
    if case.pacing != "waiting" and case.sites == "large_site":
        settings["draft"] = {"timing": {"interval": task.LONG_ROUND_SECONDS}}
    return settings


class Swarm:
    """Training takes virtual time, and lasts at least until `allowed_merges` has room for its merge.

    Attributes:
        peers: The running peers by name.
        learners: Every learner that was ever created.
        devices: The directory of each site's present device, with its home and its privacy ledger.
    """

    def __init__(self, case, folder, chains, nursery):
        self.case = case
        self.sites = {site.name: site for site in task.list_sites(case)}
        self.devices = {name: folder / name for name in self.sites}
        self.settings = choose_settings(case, self.sites.values())
        self.peers = {}
        self.learners = []
        self.allowed_merges = 0
        self._chains = chains
        self._nursery = nursery
        self._names = {}
        self._runs = {}

    @property
    def founder(self):
        return self.peers[FOUNDER]

    @property
    def contract(self):
        return [*self._chains.values()][-1].model

    def count_merges(self):
        return sum(chain.model.merged_rounds for chain in self._chains.values())

    def list_merges(self):
        """Return the round and the included sites of each merge in any contract."""
        merges = []
        for chain in self._chains.values():
            names = {}
            for event in chain.records:
                if isinstance(event, Updated):
                    names[event.index] = self._names[event.address]
                elif isinstance(event, Merged):
                    merges.append((event.round, [name for index, name in names.items() if event.included >> index & 1]))
        return merges

    async def start(self, name, ticket=None):
        """Start a site's program, with a new learner."""
        device = self.devices[name]
        key = Key.from_seed(f"{self.case.seed} {device.name}")
        if key.address not in self._names:
            self._names[key.address] = name
            save_key(key, device / "home" / KEY_FILE)
        learner = SiteLearner(self.case, self.sites[name], device / "ledgers")
        self.learners.append(learner)
        if name == FOUNDER:
            opening = SwarmPeer.create(learner=learner, home=device / "home", listen="127.0.0.1:4001", **self.settings)
        else:
            opening = SwarmPeer.join(ticket, learner=learner, home=device / "home")
        with trio.fail_after(TIMEOUT):
            await self._nursery.start(self._run, name, opening)

    async def _run(self, name, opening, task_status):
        has_ended = trio.Event()
        with trio.CancelScope() as scope:
            self._runs[name] = scope, has_ended
            async with opening as self.peers[name]:
                task_status.started()
                await trio.sleep_forever()
        has_ended.set()

    async def stop(self, name):
        scope, has_ended = self._runs.pop(name)
        del self.peers[name]
        scope.cancel()
        await has_ended.wait()

    async def until(self, condition):
        async with self.making_progress():
            while not condition():
                await trio.sleep(POLL_INTERVAL)

    @asynccontextmanager
    async def making_progress(self):
        with trio.move_on_after(TIMEOUT) as scope:
            yield
        assert not scope.cancelled_caught, f"The swarm has stalled: {self._describe_peers()}"

    def _describe_peers(self):
        statuses = {name: peer.status() for name, peer in self.peers.items()}
        peers = {name: (each.round, each.phase, each.wait_reason, each.last_error) for name, each in statuses.items()}
        return f"{peers}, with the orders {[*map(str, self.founder.orders())]}"


@asynccontextmanager
async def open_swarm(case, folder):
    train = LearnerThread.train

    async def train_slowly(thread, base, batches):
        site = thread._learner.site
        # The peers' timers make virtual time costly, so only one round is long. The first one would wait in any case.
        is_long = site.is_large and swarm.count_merges() == 1 + case.seed % 3
        seconds_per_batch = (task.LONG_ROUND_SECONDS if is_long else site.seconds_per_round) / task.BATCHES_PER_ROUND
        await trio.sleep(seconds_per_batch * batches)
        while swarm.count_merges() >= swarm.allowed_merges:
            await trio.sleep(POLL_INTERVAL)
        trained = await train(thread, base, batches)
        thread.seconds_per_batch = seconds_per_batch
        return trained

    with pytest.MonkeyPatch.context() as patch, unwrapped():
        async with open_memory_network(case.seed) as network, trio.open_nursery() as nursery:
            swarm = Swarm(case, folder, host_in_memory(patch, network), nursery)
            answer_tickets_in_memory(patch, lambda caller: FOUNDER in swarm.peers)
            patch.setattr(LearnerThread, "train", train_slowly)
            yield swarm
            nursery.cancel_scope.cancel()
