"""A training that its operators interrupt at random steps, and the same training without any interruption."""

import pickle
import shutil
from contextlib import asynccontextmanager
from dataclasses import dataclass
from random import Random
from types import SimpleNamespace
from typing import NamedTuple

import numpy as np
import pytest
import trio
from safetensors.numpy import save_file

from swarmp2p import AutoLearner, SwarmPeer, load_weights
from swarmp2p.common.home import KEY_FILE
from swarmp2p.common.identity import Key, save_key
from swarmp2p.common.tracebacks import unwrapped
from swarmp2p.control.audit.history_checks import audit_on_chain_history
from swarmp2p.control.audit.record import Record, record_path
from swarmp2p.core.types import Phase
from swarmp2p.peer.files.saved_models import MODEL_KINDS, Merge, find_served_models
from swarmp2p.peer.hosting import ending, hosted_member, member_histories, own_history
from swarmp2p.peer.learner import LearnerThread
from swarmp2p.testing.fake_control_plane import MEMORY_CHAIN_ID
from swarmp2p.testing.memory_network import open_memory_network
from tests.combinations.memory_hosting import host_in_memory
from tests.peer.hosting.memory_tickets import answer_tickets_in_memory

FOUNDER = "founder"
ROWS = {FOUNDER: 300, "north": 900, "south": 100, "east": 200}
STEPS = ("train", "publish", "submit", "fetch", "claim", "attest", "finalize", "apply")
EVENTS = ("restart", "more_rounds", "move", "recovery")
TIMEOUT = 400
"""The virtual seconds after which a swarm counts as stalled."""


class Training(NamedTuple):
    """Everything that may affect the result. With a low `turn`, the validation loss rises again early."""

    method: str
    founder_trains: bool
    turn: float

    @property
    def trainers(self):
        return [FOUNDER, "north", "south"] if self.founder_trains else ["north", "south", "east"]


@dataclass(frozen=True)
class Sequence:
    seed: int
    training: Training
    has_own_chain: bool
    events: tuple[str, ...]

    def __str__(self):
        return "-".join([str(self.seed), self.training.method, *self.events])


def draw_sequence(seed):
    rng = Random(seed)
    events = tuple(rng.choices(EVENTS, k=rng.randint(1, 4)))
    method = ("fedavg", "auto")[seed % 2]
    # A restored founder has lost the weights with which `auto` would correct its drift.
    founder_trains = rng.random() < 0.6 and not (method == "auto" and "recovery" in events)
    has_own_chain = "recovery" in events or rng.random() < 0.5
    return Sequence(seed, Training(method, founder_trains, rng.choice([0.03, 0.08, 0.6])), has_own_chain, events)


class Descent:
    """A learner without any state. The sites' validation data differ, so that they disagree on some models."""

    def __init__(self, name, turn):
        rng = np.random.default_rng(len(name) + ROWS[name])
        self.weight = ROWS[name]
        self.values = np.ones(4)
        self._target = 2 + rng.uniform(-0.5, 0.5, 4)
        self._rate = rng.uniform(0.01, 0.03, 4)
        self._validation_target = 1 + turn * (0.6 if name == "north" else 1.6)

    def train(self, interval):
        for _ in range(interval):
            self.values = self.values + self._rate * (self._target - self.values)

    def evaluate(self):
        return float(np.abs(self.values - self._validation_target).mean())

    def get_weights(self):
        return {"values": self.values}

    def set_weights(self, weights):
        self.values = np.array(weights["values"])


class Operators:
    """The people who run the sites. Each event is a method with its name."""

    def __init__(self, training, folder, chains, nursery, rng):
        self.training = training
        self.folder = folder
        self.peers = {}
        self.models_by_round = {}
        self.settings = {"members": 3, "min_updates": 3, "metric": "loss", "sync_interval": 1}
        self._chains = chains
        self._nursery = nursery
        self._rng = rng
        self._runs = {}
        self._served = set()
        self._awaited_step = None
        self._step_reached = trio.Event()
        self._backup = None
        self._moves = 0

    def make_learner(self, name):
        learner = Descent(name, self.training.turn)
        return AutoLearner(learner) if self.training.method == "auto" else learner

    def choose_learner(self, name):
        return self.make_learner(name) if name in self.training.trainers else None

    async def begin(self, rounds):
        self.settings["rounds"] = rounds
        first = {}
        if not self.training.founder_trains:
            first["initial_model"] = self.folder / "initial.safetensors"
            weights = self.make_learner(FOUNDER).get_weights()
            save_file(weights, first["initial_model"], getattr(weights, "metadata", None))
        await self.start(FOUNDER, **first)
        for name in self.training.trainers:
            if name != FOUNDER:
                await self.start(name, ticket=self.peers[FOUNDER].ticket(name))
        self._back_up()

    async def start(self, name, **options):
        home = self.folder / name
        key = Key.from_seed(name)
        if not home.exists():
            save_key(key, home / KEY_FILE)
        options |= {"learner": self.choose_learner(name), "home": home, "on_step": self._on_step}
        if name == FOUNDER:
            opening = SwarmPeer.create(listen="127.0.0.1:4001", **self.settings, **options)
        else:
            opening = SwarmPeer.join(**options)
        await self._nursery.start(self._run, name, opening)

    async def _run(self, name, opening, task_status):
        has_ended = trio.Event()
        with trio.CancelScope() as scope:
            self._runs[name] = scope, has_ended
            async with opening as peer:
                self.peers[name] = peer
                self._chains.is_served |= name == FOUNDER
                task_status.started()
                while True:
                    async for round_ in peer.rounds():
                        self.models_by_round.setdefault(round_.total_rounds, set()).add(round_.merged)
                    await trio.sleep(1)
        has_ended.set()

    def cancel(self, name):
        self._runs[name][0].cancel()

    async def stop(self, name):
        scope, has_ended = self._runs.pop(name)
        del self.peers[name]
        if name == FOUNDER and self._chains.host is not None:
            self._chains.is_served = False
        scope.cancel()
        await has_ended.wait()
        await trio.sleep(self._rng.uniform(0, 2))

    def _on_step(self, step, round_, rank):
        self.check_models_are_served()
        if step == self._awaited_step and self._rng.random() < 0.5:
            self._step_reached.set()

    def check_models_are_served(self):
        for name in self.training.trainers:
            for kind in MODEL_KINDS:
                if find_served_models(self.folder / name, kind) is not None:
                    self._served.add((name, kind))
                assert (name, kind) not in self._served or find_served_models(self.folder / name, kind), name

    @property
    def summary(self):
        return self.peers[FOUNDER].context.summarize()

    @property
    def has_stopped(self):
        return self.summary.view.phase is Phase.STOPPED

    async def until(self, condition):
        while not condition():
            self.check_models_are_served()
            await trio.sleep(0.5)

    async def wait_for_random_step(self):
        """Return while a member takes a step, or once the swarm has stopped."""
        wanted = self.summary.rounds + self._rng.choice([0, 1, 1, 2])
        await self.until(lambda: self.summary.rounds >= max(1, wanted) or self.has_stopped)
        self._step_reached = trio.Event()
        self._awaited_step = self._rng.choice(STEPS)
        while not (self._step_reached.is_set() or self.has_stopped):
            with trio.move_on_after(1):
                await self._step_reached.wait()

    def _count_experiment_limit(self):
        return self.peers[FOUNDER].status().max_rounds

    async def restart(self):
        name = self._rng.choice([*self.peers])
        await self.stop(name)
        await self.start(name)

    async def more_rounds(self):
        self.settings["rounds"] = max(self.settings["rounds"], self._count_experiment_limit()) + 2
        if self.has_stopped and self._rng.random() < 0.5:
            peer = self.peers[FOUNDER]
            peer.continue_swarm(self.settings["rounds"] - peer.status().merged_rounds)
        else:
            await self.stop(FOUNDER)
            await self.start(FOUNDER)

    async def move(self):
        await self.stop(FOUNDER)
        self._moves += 1
        earlier = self.settings.get("experiment", "default")
        self.settings |= {"experiment": f"move-{self._moves}", "start_from": earlier, "rounds": 3}
        await self.start(FOUNDER)
        self._back_up()

    def _back_up(self):
        folder = self.folder / "backup"
        shutil.rmtree(folder, ignore_errors=True)
        shutil.copytree(
            self.folder / FOUNDER, folder, ignore=shutil.ignore_patterns("content", "journal.sqlite*", ".*")
        )
        self._backup = self._chains.back_up(), self.summary.rounds

    async def recovery(self):
        """The founder's disk is lost. A recovery needs a merge since the backup, and a round that is still to come."""
        chains, rounds_at_backup = self._backup
        await self.until(lambda: self.summary.rounds > rounds_at_backup)
        self.settings["rounds"] = max(self.settings["rounds"], self._count_experiment_limit()) + 1
        await self.stop(FOUNDER)
        for name, peer in self.peers.items():
            terms = peer.context.manifest
            path = record_path(self.folder / name, terms)
            path.parent.mkdir(exist_ok=True)
            path.write_bytes(pickle.dumps(self._chains[terms.contract].evidence()))
        self._chains.restore(chains)
        self._served -= {(FOUNDER, kind) for kind in MODEL_KINDS}
        shutil.rmtree(self.folder / FOUNDER)
        shutil.copytree(self.folder / "backup", self.folder / FOUNDER)
        deployments = self._chains.deployments
        await self.start(FOUNDER, recover=True)
        await self.until(lambda: self.peers[FOUNDER].context.manifest.contract[0] > deployments)
        self._back_up()

    async def finish(self):
        """Return the facts that each member has, once all have finished."""
        await self.until(lambda: self.has_stopped and self._count_experiment_limit() == self.settings["rounds"])
        contract = self.peers[FOUNDER].context.manifest.contract
        await self.until(lambda: all(peer.context.manifest.contract == contract for peer in self.peers.values()))
        await self.until(lambda: all(peer._participation.is_over() for peer in self.peers.values()))
        await trio.sleep(1)
        return {name: _read_facts(self.folder / name, peer.result) for name, peer in self.peers.items()}

    def describe_peers(self):
        statuses = {name: peer.status() for name, peer in self.peers.items()}
        return {name: (each.round, each.phase, each.wait_reason, each.last_error) for name, each in statuses.items()}


def _read_facts(home, result):
    facts = {"rounds": result.total_rounds, "head_round": result.head_round, "best_round": result.best_round}
    for kind in MODEL_KINDS:
        facts |= {f"{kind}[{index}]": value for index, value in enumerate(load_weights(home, kind)["values"])}
    for each in result.contributions:
        for field in ("merges", "possible_merges", "merge_share", "data_share"):
            facts[f"{each.name}.{field}"] = getattr(each, field) or 0
        facts[f"{each.name} {each.role}"] = 1
    return facts


def _load_record(path, terms):
    """In-memory contracts have no logs, so a member's record is the pickled history."""
    history = pickle.loads(path.read_bytes())
    return Record(path, history, audit_on_chain_history(history, terms))


def _read_end_of_record(history):
    view = pickle.loads(record_path(history._home, history._manifest).read_bytes()).view
    history._recorded = Merge(view.head_round, 0, view.head) if view.head_round else history._recorded
    history._recorded_head = view.head
    history._is_whole = True


@asynccontextmanager
async def open_sites(training, folder, seed, *, has_own_chain, operators_class=Operators, timeout=TIMEOUT):
    train = LearnerThread.train

    async def train_slowly(thread, base, batches):
        await trio.sleep(0.5 + thread._learner.weight / 1000)
        return await train(thread, base, batches)

    def refuse_merges(_, roster, contract, *, leaves):
        proxy = SimpleNamespace(is_ended=lambda transaction: False)
        tls = SimpleNamespace(relay=SimpleNamespace(rpc_proxy=proxy))
        ending.refuse_merges_in_left_contracts(tls, roster, contract, leaves=leaves)
        chains.is_ended = proxy.is_ended
        chains.is_served |= leaves

    with pytest.MonkeyPatch.context() as patch, unwrapped():
        async with open_memory_network(seed) as network, trio.open_nursery() as nursery:
            chains = host_in_memory(patch, network)
            operators = operators_class(training, folder, chains, nursery, Random(seed))
            answer_tickets_in_memory(patch, lambda caller: FOUNDER in operators.peers)
            patch.setattr(LearnerThread, "train", train_slowly)
            if has_own_chain:
                chains.host = Key.from_seed(FOUNDER).address
                patch.setattr(own_history, "DEFAULT_CHAIN_ID", MEMORY_CHAIN_ID)
                patch.setattr(own_history.OwnHistory, "_read_end_of_record", _read_end_of_record)
                patch.setattr(member_histories, "load_record", _load_record)
                patch.setattr(hosted_member, "refuse_merges_in_left_contracts", refuse_merges)
            else:
                operators.settings["rpc"] = "https://chain.invalid"
            with trio.move_on_after(timeout) as scope:
                yield operators
            assert not scope.cancelled_caught, f"The swarm has stalled: {operators.describe_peers()}"
            nursery.cancel_scope.cancel()
