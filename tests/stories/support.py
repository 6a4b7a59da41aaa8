"""Learners, swarms and checks that several stories share."""

import re
from collections import Counter
from contextlib import ExitStack

import numpy as np
import pytest
import trio
from safetensors.numpy import save_file

from interop.acceptance.embedding.example_nodes import prepare_device, prepare_founder, start_device
from interop.support.cli_runner import edit
from interop.support.counting_learner import genesis
from swarmp2p import NotAMember, load_weights
from swarmp2p.common.identity import Key
from swarmp2p.common.ports import free_ports
from swarmp2p.core.contract_events import Merged, Updated
from tests.combinations.interruptions import FOUNDER, Operators
from tests.harness.clocks import WATCHDOG_SECONDS
from tests.peer.hosting.virtual_fleet import PATIENCE

ROWS = {FOUNDER: 300, "north": 900, "south": 100, "east": 200, "spare": 100}
SITES = (FOUNDER, "north", "south")
DEVICES = ("north", "south", "east")
"""The trainers of a swarm whose founder has no learner."""
STEP = 0.01
BATCHES = 4
MANY_ROUNDS = 100_000
"""The limit of a swarm that the test stops with an order."""
MOVE = {"experiment": "production", "start_from": "default"}

watchdog = pytest.mark.timeout(WATCHDOG_SECONDS)
"""The mark of a test on the real clock, which would otherwise have no time limit because it is `long`."""


class Tally:
    """A learner that adds `STEP` to its site's own coordinate in each round, so the model shows each site's influence.

    Args:
        name: The site.
        best: The round with the lowest loss.
        hangs_in: "train" or "evaluate", if that method never returns for the model of the round `hangs_after`.
    """

    def __init__(self, name, *, best=500, hangs_in=None, hangs_after=None):
        self.weight = ROWS[name]
        self.values = np.ones(len(ROWS))
        self.is_stuck = False
        self._step = STEP * (np.array([*ROWS]) == name)
        self._rounds = 0
        self._best = best
        self._hang = hangs_in, hangs_after

    def train(self, interval):
        self.is_stuck = self._hang == ("train", self._rounds)
        self.values = self.values + self._step * interval / BATCHES

    def evaluate(self):
        self.is_stuck = self._hang == ("evaluate", self._rounds)
        return 10.0 + abs(self._best - self._rounds)

    def get_weights(self):
        return {"values": self.values}

    def set_weights(self, weights):
        self.values = np.array(weights["values"])
        self._rounds = round((self.values - 1).sum() / STEP)


class Sites(Operators):
    """Operators whose swarm has the default settings, and any members.

    Attributes:
        learners: The learner with which each home starts next. A home that is not listed has none.
        errors: The error of each home whose membership has ended.
        homes: The name of each home, by its address as a contribution states it.
    """

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.settings = {"members": 3, "metric": "loss", "sync_interval": BATCHES}
        self.learners = {}
        self.errors = {}
        self.homes = {}

    @property
    def founder(self):
        return self.peers[FOUNDER]

    async def found(self, rounds, learners, **options):
        self.settings["rounds"] = rounds
        self.learners |= learners
        await self.start(FOUNDER, **options)
        for name in learners:
            if name != FOUNDER:
                await self.start(name, ticket=self.founder.ticket(name))

    def choose_learner(self, name):
        return self.learners.get(name)

    async def start(self, name, **options):
        self.homes[f"0x{Key.from_seed(name).address.hex()}"] = name
        await super().start(name, **options)

    async def _run(self, name, opening, task_status):
        try:
            await super()._run(name, opening, task_status)
        except NotAMember as error:
            self.errors[name] = error
            del self.peers[name]

    async def restart_founder(self, **settings):
        await self.stop(FOUNDER)
        self.settings |= settings
        await self.start(FOUNDER)

    def list_merges(self):
        """Return the homes whose updates each merge has included, in all contracts."""
        merges = []
        for chain in self._chains.values():
            authors = {}
            for event in chain.records:
                if isinstance(event, Updated):
                    authors[event.index] = self.homes[f"0x{event.address.hex()}"]
                elif isinstance(event, Merged):
                    merges.append({name for index, name in authors.items() if event.included >> index & 1})
        return merges

    async def wait_for_merge_of(self, *names):
        earlier = len(self.list_merges())
        await self.until(lambda: {*names} in self.list_merges()[earlier:])

    def has_followed(self, name):
        return self.peers[name].context.manifest.contract == self.founder.context.manifest.contract

    async def wait_for_results(self, *names):
        """Return what `run` gives at each of `names`, or at all running members, once the latest limit applies."""
        names = names or [*self.peers]
        await self.until(lambda: self.has_stopped and self.founder.status().max_rounds == self.settings["rounds"])
        await self.until(lambda: all(map(self.has_followed, names)))
        await self.until(lambda: all(self.peers[name]._participation.is_over() for name in names))
        return {name: await self.peers[name].run() for name in names}


def make_tallies(names=SITES, **options):
    return {name: Tally(name, **options) for name in names}


def check_results(sites, results):
    """Compare each member's model and contributions with the merges on the chain."""
    merges = sites.list_merges()
    counts = Counter(name for names in merges for name in names)
    influence = dict.fromkeys(ROWS, 0.0)
    for names in merges:
        for name in names:
            influence[name] += ROWS[name] / sum(ROWS[other] for other in names)
    shares = {name: influence[name] / len(merges) for name in counts}
    for member, result in results.items():
        model = (load_weights(sites.folder / member, "latest")["values"] - 1) / STEP
        assert model.tolist() == pytest.approx([*influence.values()], abs=1e-3), member
        assert result.total_rounds == len(merges), member
        rows = {sites.homes[each.address]: each for each in result.contributions if each.merges}
        assert {name: each.merges for name, each in rows.items()} == counts, member
        assert {name: each.merge_share for name, each in rows.items()} == pytest.approx(shares), member
    assert len({(result.head, result.best) for result in results.values()}) == 1


async def wait_for_reason(swarm, text, *names):
    """Wait until the `wait_reason` of each of `names` contains `text`. `swarm` is a `Sites` or a `VirtualFleet`."""
    await swarm.until(lambda: all(text in (swarm.peers[name].status().wait_reason or "") for name in names))


def name_merged_devices(fleet):
    """Return the members whose updates the last merge has included."""
    view = fleet.view
    members = {name: view.member(fleet.address(name)) for name in fleet.keys}
    return {name for name, member in members.items() if member is not None and view.included >> member.index & 1}


async def wait_for_final_model(fleet, name):
    """Return a member's result, after checking that its model has had one step for each merge."""
    with trio.fail_after(PATIENCE):
        result = await fleet.peers[name].run()
    assert (result.reason, result.rounds) == ("vote", fleet.merges), name
    assert load_weights(fleet.home(name), "latest")["value"][0] == pytest.approx(fleet.merges, abs=1e-3), name
    return result


async def stop_fleet(fleet, *devices):
    """Order the stop, and return each member's number of merges by name, on which all of `devices` must agree."""
    fleet.founder.stop_swarm()
    results = [await wait_for_final_model(fleet, name) for name in (*devices, FOUNDER)]
    counts = [count_merges(result) for result in results]
    assert counts == [counts[0]] * len(results)
    return counts[0]


def save_genesis(folder):
    save_file(genesis(), folder / "genesis.safetensors")
    return folder / "genesis.safetensors"


def wait_for_merge(peer, updates, after=0):
    """Wait until a peer has loaded a model from this many updates, with more than `after` merges before it."""
    return next(each for each in peer.rounds() if each.included == updates and each.merged_rounds > after + 1)


def finish(homes, peers):
    """Return the result of each of `peers`, after checking that all have one model, which counts their merges."""
    results = {name: peer.run() for name, peer in peers.items()}
    assert len({(result.head, result.best) for result in results.values()}) == 1
    for name, result in results.items():
        assert homes.count(name) == result.total_rounds, name
    return results


def count_merges(result):
    return {each.name: each.merges for each in result.contributions if each.merges}


def raise_limits(learners, limit):
    for learner in learners:
        learner.limit = limit


class ExampleFleet(ExitStack):
    """A founder and devices that are copies of examples/node, each in its own process."""

    def __init__(self, folder):
        super().__init__()
        self.folder = folder
        self.founder = prepare_founder(self, folder / "founder", rounds='"unlimited"', initial=3)
        self.devices = {}
        self._address = f"127.0.0.1:{free_ports(1)[0]}"
        edit(self.founder.folder / "draft.toml", "grace = 10", "grace = 10\nevery = 1")

    def start_founder(self, *words):
        return self.founder.start("fleet", *words, "--listen", self._address)

    def install(self, name, *, allows_validator=False):
        ticket = self.founder.folder / "tickets" / f"{name}.ticket"
        folder = prepare_device(self.folder / name, len(self.devices), ticket)
        edit(folder / "node.conf", "LISTEN=127.0.0.1:0", f"LISTEN=127.0.0.1:{free_ports(1)[0]}")
        if allows_validator:
            edit(folder / "node.conf", "ALLOW_VALIDATOR=no", "ALLOW_VALIDATOR=yes")
        self.devices[name] = start_device(self, folder)

    def count_models(self, name):
        return len(re.findall(r"round number \d+ merged", self.devices[name].said))

    def wait_for_merges(self, *names):
        """Wait for two further merges of as many updates as there are `names`, and until each has the second model."""
        first = self.devices[names[0]]
        merge = rf"(?>.*?round number \d+ merged (\S+) included {len(names)} )"
        model = first.until(rf"(?s)\A.{{{len(first.said)}}}{merge}{{2}}")[1]
        for name in names:
            self.devices[name].until(f"merged {model} ")
