"""A founder and its devices on the virtual clock. They start as real members do, but the chain and network are in memory."""

import shutil
import time
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import trio

from swarmp2p import PeerSettings, SwarmError, SwarmPeer
from swarmp2p.common.home import KEY_FILE
from swarmp2p.common.identity import Key, save_key
from swarmp2p.control.terms.founder_agreement import agree, manifest_with_founder_signatures
from swarmp2p.control.terms.manifest_file import render
from swarmp2p.control.terms.roster_facts import AutomaticRenewal
from swarmp2p.core.config import UNLIMITED_ROUNDS
from swarmp2p.core.errors import TransactionFailed
from swarmp2p.peer.files.roster_file import ROSTER_FILE
from swarmp2p.peer.hosting import hosted_member
from swarmp2p.peer.hosting.founder_records import FounderRecords
from swarmp2p.peer.hosting.node_settings import INVITATION_FILE, NodeSettings
from swarmp2p.peer.startup import OpenedPeerResources
from swarmp2p.peer.votes import proposals
from swarmp2p.testing.fake_control_plane import InMemorySwarmContractClient
from swarmp2p.testing.memory_content import MemoryStore
from tests.peer.hosting.memory_tickets import answer_tickets_in_memory
from tests.peer.virtual_clock import avoid_threads
from tests.peer.virtual_swarm import merges_of
from tests.quick_swarm import open_quick_swarm

FOUNDER = "founder"
PACE = 20
START_TIMEOUT = 60
PATIENCE = 600
"""The virtual seconds within which anything that can happen has happened."""


class Stepper:
    """Adds `step` to one number in each round, and scores a model by that number."""

    weight = 1
    finished = False

    def __init__(self, step=1.0):
        self.step = step
        self.value = np.zeros(1, np.float32)
        self.rounds = 0

    def train(self, interval):
        self.rounds += 1
        self.value = self.value + np.float32(self.step)

    def evaluate(self):
        return float(self.value[0])

    def get_weights(self):
        return {"value": self.value}

    def set_weights(self, weights):
        self.value = np.array(weights["value"])


class VirtualFleet:
    """Members are named by their homes. `errors` has what ended a member's last run, if anything did."""

    def __init__(self, swarm, nursery):
        self.swarm = swarm
        self.peers = {}
        self.errors = {}
        self.learners = {}
        self.keys = dict(swarm.keys)
        self.cut_off = set()
        self.blocks_votes = False
        self._nursery = nursery
        self._runs = {}

    @property
    def founder(self):
        return self.peers[FOUNDER]

    @property
    def merges(self):
        return len(merges_of(self.swarm))

    @property
    def view(self):
        return self.swarm.chain.model.state()

    def home(self, name):
        return self.swarm.folder / name

    def address(self, name):
        return self.keys[name].address

    def is_connected(self, one, other):
        return self.address(other) in self.swarm.network.neighbours(self.address(one))

    async def start(self, name=FOUNDER, ticket=None, **options):
        """Start a member, and return its peer, or None if it is refused or keeps waiting."""
        if name not in self.keys:
            self.keys[name] = Key.from_seed(name)
            self.swarm.stores[name] = MemoryStore()
            save_key(self.keys[name], self.home(name) / KEY_FILE)
            self.partition(self.cut_off)
        learner = self.learners.setdefault(name, Stepper())
        options = {"home": self.home(name), "learner": learner, "content": self.swarm.stores[name]} | options
        if name == FOUNDER:
            opening = SwarmPeer.open(self.home(name) / "swarm.toml", **options)
        else:
            opening = SwarmPeer.join(ticket, **options)
        self.errors.pop(name, None)
        await self._run(name, opening, is_peer=True)
        return self.peers.get(name)

    async def join(self, name, **options):
        return await self.start(name, self.founder.ticket(name), **options)

    async def steal(self, name):
        """Replace a device's peer by a program that keeps dialing every member with its key."""

        @asynccontextmanager
        async def dial_everybody():
            async with self.swarm.network.open_host(self.keys[name].secret) as host, trio.open_nursery() as nursery:

                async def keep_dialing():
                    while True:
                        host.know(other.multiaddrs()[0] for other in [*self.swarm.network.hosts.values()])
                        await trio.sleep(5)

                nursery.start_soon(keep_dialing)
                yield

        await self.stop(name)
        await self._run(name, dial_everybody(), is_peer=False)

    async def _run(self, name, opening, is_peer):
        scope = trio.CancelScope(deadline=trio.current_time() + START_TIMEOUT)
        has_started, has_ended = trio.Event(), trio.Event()
        self._runs[name] = scope, has_ended

        async def run():
            try:
                with scope:
                    async with opening as peer:
                        scope.deadline = float("inf")
                        if is_peer:
                            self.peers[name] = peer
                        has_started.set()
                        await trio.sleep_forever()
            except SwarmError as error:
                self.errors[name] = error
            finally:
                self.peers.pop(name, None)
                has_started.set()
                has_ended.set()

        self._nursery.start_soon(run)
        await has_started.wait()

    async def stop(self, name=FOUNDER):
        if name in self._runs:
            scope, has_ended = self._runs.pop(name)
            scope.cancel()
            await has_ended.wait()

    async def restart(self, name=FOUNDER, **options):
        await self.stop(name)
        return await self.start(name, **options)

    def partition(self, names):
        self.cut_off = set(names)
        self.swarm.network.partition(*([*map(self.address, side)] for side in (self.cut_off, self.keys.keys() - names)))

    def back_up(self, label):
        copy_records(self.home(FOUNDER), self.home(f"backup-{label}"))

    async def restore(self, label):
        """Stop the founder, and replace its tickets and roster by a backup."""
        await self.stop()
        copy_records(self.home(f"backup-{label}"), self.home(FOUNDER))

    async def until(self, condition):
        deadline = trio.current_time() + PATIENCE
        while not condition():
            assert trio.current_time() < deadline, (self.errors, [peer.status() for peer in self.peers.values()])
            await trio.sleep(1)

    async def merge(self, count=1):
        wanted = self.merges + count
        await self.until(lambda: self.merges >= wanted)


def copy_records(source: Path, destination: Path):
    shutil.rmtree(destination / "tickets", ignore_errors=True)
    (destination / ROSTER_FILE).unlink(missing_ok=True)
    destination.mkdir(exist_ok=True)
    for name, copy in (("tickets", shutil.copytree), (ROSTER_FILE, shutil.copy)):
        if (source / name).exists():
            copy(source / name, destination / name)


@asynccontextmanager
async def open_fleet(folder, *devices, rounds=UNLIMITED_ROUNDS, founder_trains=True, members=2, **settings):
    """Start a founder and `devices`, and wait for their first merge."""
    settings = {"every": PACE, "grace": 10, "collect_timeout": 30, "merge_timeout": 60, "min_updates": 2} | settings
    members = max(members, len(devices) + founder_trains)
    async with AsyncExitStack() as stack:
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        opening = open_quick_swarm(
            Stepper().get_weights(), [FOUNDER, *map(str, range(members - 1))], rounds=rounds, folder=folder,
            settings=PeerSettings(), abandon_after=10**8, **settings,
        )  # fmt: skip
        swarm = await stack.enter_async_context(opening)
        nursery = await stack.enter_async_context(trio.open_nursery())
        fleet = VirtualFleet(swarm, nursery)
        _prepare_founder(fleet, founder_trains)
        _connect_to_memory(fleet, patch)
        await fleet.start(**{} if founder_trains else {"learner": None})
        for name in devices:
            assert await fleet.join(name), fleet.errors
        if devices:
            await fleet.merge()
        yield fleet
        nursery.cancel_scope.cancel()


def _prepare_founder(fleet, trains):
    swarm, home, key = fleet.swarm, fleet.home(FOUNDER), fleet.keys[FOUNDER]
    manifest = replace(swarm.manifest, rpc=("http://192.0.2.1:8545",), transaction=b"t" * 32)
    (home / "swarm.toml").write_text(render(manifest_with_founder_signatures(manifest, [agree(manifest, key)])))
    NodeSettings(listen=["192.0.2.1:4001"]).save(home)
    swarm.max_weight = int(trains)
    swarm.invitation(FOUNDER).save(home / INVITATION_FILE)
    if manifest.max_rounds == UNLIMITED_ROUNDS:
        FounderRecords(home, key).sign(AutomaticRenewal(manifest.contract))


def _connect_to_memory(fleet, patch):
    swarm = fleet.swarm
    execute = InMemorySwarmContractClient.execute

    @asynccontextmanager
    async def open_resources(home, terms, options, reach, network, fallbacks, roster):
        async with swarm.network.open_host(home.key.secret) as host:
            control = swarm.chain.control(home.key.address)
            yield OpenedPeerResources(
                terms, swarm.chain.model.config, home, control, host, now=time.time, roster=roster
            )

    async def execute_unless_blocked(self, vote, signatures):
        if fleet.blocks_votes:
            raise TransactionFailed("The chain does not take this vote.")
        return await execute(self, vote, signatures)

    def reaches_founder(caller):
        return FOUNDER in fleet.peers and (caller in map(fleet.address, fleet.cut_off)) == (FOUNDER in fleet.cut_off)

    avoid_threads(patch)
    answer_tickets_in_memory(patch, reaches_founder)
    patch.setattr(hosted_member, "open_resources", open_resources)
    patch.setattr(InMemorySwarmContractClient, "execute", execute_unless_blocked)
    patch.setattr(proposals, "PROPOSAL_DIRECTORY_POLL_INTERVAL", 5)
