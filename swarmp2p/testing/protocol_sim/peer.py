"""A simulated peer that runs the real `step`, `decide_peer_actions`, reconciler, journal and inbox.

The effects of its actions are simulated (see `actions`), and it may crash at any step. Dishonest peers are in
`byzantine`.
"""

import hashlib
import math
from collections import Counter
from collections.abc import Callable, Coroutine, Hashable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain, count
from pathlib import Path
from random import Random
from typing import Any, TypeAlias

from swarmp2p.common.journal import CrashRecoveryJournal
from swarmp2p.core.actions import TRAINING_ACTIONS, Action, Apply, FetchFile, Finish, Hold, SendReport
from swarmp2p.core.chain_view import View
from swarmp2p.core.errors import SwarmError
from swarmp2p.core.facts import Connections, Fact, SiteConditions, StatusFrom, WithdrawnPlaces, step
from swarmp2p.core.local_state import LocalState
from swarmp2p.core.member_status import MemberStatus
from swarmp2p.core.messages import RoundMessage, Signed
from swarmp2p.core.pacing import current_stage
from swarmp2p.core.peer_action_outcomes import record_restored_state
from swarmp2p.core.presence import OFFLINE_AFTER
from swarmp2p.core.progress import WaitRecord
from swarmp2p.core.types import Address, Digest, Phase
from swarmp2p.peer.notices.presence import MIN_CHECK_INTERVAL
from swarmp2p.peer.round.attestations import RoundMessageInbox
from swarmp2p.peer.round.interval import TrainingIntervalPlanner
from swarmp2p.peer.task_reconciler import ActionTaskReconciler, update_state_and_decide_actions
from swarmp2p.testing.protocol_sim.chain import DiscreteEventLoop, SimChain, SimulatedSleep, Transaction
from swarmp2p.testing.protocol_sim.content import (
    ContentPieceId,
    SimulatedContentMetadata,
    chunk_hashes_piece_id,
    merged_slice_piece_id,
    whole_file_piece_id,
)
from swarmp2p.testing.protocol_sim.masking_model import FalseMaskingGroupInjector, UnmaskedUpdate
from swarmp2p.testing.protocol_sim.scenario import (
    SIMULATION_START_UNIX_TIME,
    TRAINING_BATCHES_PER_ROUND,
    Outage,
    PeerScenario,
    Scenario,
)
from swarmp2p.timeouts import scale_for_latency

ActionHandler: TypeAlias = Callable[["SimPeer", Any], Coroutine[SimulatedSleep, None, None]]
"""A coroutine function that performs an action with simulated pauses, and raises `SwarmError` to have it retried."""


@dataclass(eq=False, slots=True)
class ActionTask:
    """A simulated peer's protocol action, such as training or fetching, that is in progress."""

    action: Action
    coroutine: Coroutine[SimulatedSleep, None, None]
    cancelled: bool = False
    shielded: bool = False


class SimActionTaskReconciler(ActionTaskReconciler):
    """The scheduler that keeps one task running for each requested protocol action during one run of a simulated
    process, which may crash before or after each step of an action.
    """

    def __init__(self, peer: "SimPeer") -> None:
        super().__init__(peer.monotonic_time)
        self._peer = peer
        self._tasks: dict[ActionTask, None] = {}

    def start_action(self, action: Action) -> Callable[[], None]:
        task = ActionTask(action, self._peer.run_action(action))
        self._tasks[task] = None
        self._peer.world.loop.call_later(0.0, self._resume, task)
        return partial(self._cancel, task)

    def _cancel(self, task: ActionTask) -> None:
        """Cancel a task that is no longer wanted. If it is in a simulated sleep that is shielded from cancellation,
        that sleep finishes first.
        """
        task.cancelled = True
        if not task.shielded:
            self._end_task(task)

    def _resume(self, task: ActionTask) -> None:
        if task not in self._tasks or self._peer.maybe_crash():
            return
        failure: SwarmError | None = None
        try:
            pause = task.coroutine.send(None)
        except StopIteration:
            pass
        except SwarmError as error:
            failure = error
        else:
            task.shielded = pause.shielded
            if not task.cancelled or task.shielded:
                self._peer.world.loop.call_later(pause.seconds, self._resume, task)
                return
        if not self._peer.maybe_crash():
            self._end_task(task, failure)

    def _end_task(self, task: ActionTask, error: SwarmError | None = None) -> None:
        del self._tasks[task]
        if isinstance(task.action, OWN_WORK_ACTIONS):
            self._peer.worked_at = self._peer.world.loop.now
        task.coroutine.close()
        if self.on_action_ended(task.action, error, cancelled=task.cancelled):
            self._peer.notify_change()

    def close_all(self) -> None:
        """Close all tasks, because the simulated process has ended."""
        while self._tasks:
            self._tasks.popitem()[0].coroutine.close()

    def warn(self, text: str) -> None:
        """Discard a warning, because the simulator has no log."""


class SimLearner:
    """A simulated learner whose batches each take `seconds`. It finishes started work even if no task awaits it."""

    def __init__(self, loop: DiscreteEventLoop, seconds: float) -> None:
        self._loop, self._seconds = loop, seconds
        self._free_at = 0.0
        self.batch_time: float | None = None
        """The duration of the last batch in seconds, or None if no batch has finished yet."""

    async def train(self, batches: int) -> None:
        """Wait for the simulated time that `batches` batches take."""
        self._free_at = self._loop.now + batches * self._seconds
        self._loop.call_at(self._free_at, self._record_batch_time)
        await self.wait_until_idle()

    async def wait_until_idle(self) -> None:
        """Wait until the learner has finished its current work."""
        await SimulatedSleep(max(0.0, self._free_at - self._loop.now))

    def _record_batch_time(self) -> None:
        self.batch_time = self._seconds


def hash_with_sha256_instead_of_keccak(data: bytes) -> bytes:
    """Return the SHA-256 of `data` as a stand-in for Keccak-256.

    The protocol works with either hash, and Keccak is ten times slower without a native library.
    """
    return hashlib.sha256(data).digest()


CHAIN_VIEW_POLL_INTERVAL, TRANSACTION_VISIBILITY_TIMEOUT = 0.2, 5.0
"""Seconds between two checks of the view, and the longest wait for the view to show a transaction."""
FETCH_ROUND_TRIPS = 2
"""The round trips to fetch a distant piece on an open connection: one for its leaf list and one for its chunks."""
DECISIONS_PER_IDEMPOTENCE_CHECK = 16
"""The interval, in decisions, at which a decision is repeated to check that it gives the same result."""
OWN_WORK_ACTIONS = (*TRAINING_ACTIONS, FetchFile, Apply, SendReport, Finish)
"""The actions with which a peer does its own part in a round, as opposed to helping with the merge."""


class SimEnvironment:
    """The environment that the peers of a simulated swarm share, including its trace and its record of faults.

    `show`, if given, is called with each line of the trace.
    """

    chain: SimChain

    def __init__(self, plan: Scenario, show: Callable[[str], None] | None) -> None:
        self.plan, self.rng, self.start = plan, Random(plan.seed ^ 0x5EED), float(SIMULATION_START_UNIX_TIME)
        self.loop = DiscreteEventLoop(self.start)
        self.content_facts = SimulatedContentMetadata()
        self.faults: Counter[str] = Counter()
        self.false_rosters = FalseMaskingGroupInjector(
            Random(f"false rosters {plan.seed}"), plan.false_rosters, self.faults
        )
        self.violations: list[str] = []
        self.peers: list[SimPeer] = []
        self.by_address: dict[Address, SimPeer] = {}
        self.revoked: frozenset[Address] = frozenset()
        """The members that the swarm's operator has given up."""
        self.withdrawn_places = 0
        """The number of promised members whose unused tickets the operator has revoked. Only the founder knows it."""
        self._is_observation_scheduled = False
        self._show = show
        self._hash = hashlib.sha256()
        self._seen_keys: set[Hashable] = set()
        self._better: dict[Digest, bool] = {}

    def broadcast(self, sender: "SimPeer", messages: tuple[Signed, ...]) -> None:
        """Gossip messages to all other peers, with random loss, delay and duplication."""
        plan, rng = self.plan, self.rng
        if not sender.online:
            self.faults["message lost"] += len(self.peers) - 1
            return
        for peer in self.peers:
            if peer is sender:
                continue
            if rng.random() < plan.loss:
                self.faults["message lost"] += 1
                continue
            latency = sender.latency_to(peer)
            self.loop.call_later(latency + rng.expovariate(1.0 / plan.delay), peer.receive, messages)
            if rng.random() < plan.duplicates:
                self.faults["message doubled"] += 1
                self.loop.call_later(latency + rng.expovariate(0.2 / plan.delay), peer.receive, messages)

    def on_signing(self, peer: "SimPeer", body: RoundMessage) -> None:
        """Handle a message that an honest peer is about to sign. The default does nothing."""

    def on_deciding(self, peer: "SimPeer") -> None:
        """Handle a peer that is about to decide its next actions. The default does nothing."""

    def on_switching(self, peer: "SimPeer") -> None:
        """Handle a peer that has started or ended, or has lost or regained its network."""
        self.schedule_observation()

    def schedule_observation(self) -> None:
        """Let all peers check their connections soon. Real peers check regularly, which would slow the simulation."""
        if not self._is_observation_scheduled:
            self._is_observation_scheduled = True
            self.loop.call_later(MIN_CHECK_INTERVAL, self._observe)

    def _observe(self) -> None:
        self._is_observation_scheduled = False
        for peer in self.peers:
            if peer.up and peer.observe_presence():
                peer.notify_change()

    def is_better(self, head: Digest) -> bool:
        """Return whether honest validation finds that the merged model `head` improves on the best model so far."""
        return self._better.setdefault(head, self.rng.random() < self.plan.improvement_rate)

    def is_first_time(self, key: Hashable) -> bool:
        """Return True on the first call with a given key, and False afterward."""
        if key in self._seen_keys:
            return False
        self._seen_keys.add(key)
        return True

    def record_violation(self, description: str, peer: int | None = None) -> None:
        """Record that an invariant does not hold."""
        text = description if peer is None else f"{description} (peer {peer})"
        self.trace("violation", -1, text)
        if text not in self.violations:
            self.violations.append(text)

    def trace(self, event: str, peer: int, *details: object) -> None:
        """Append an event to the simulation's trace."""
        line = f"{self.loop.now - self.start:.6f} {event} {peer} {details}"
        self._hash.update(line.encode())
        if self._show is not None:
            self._show(line)


class SimPeer:
    """A simulated peer process with its disk and its network connection."""

    def __init__(
        self, id_: int, plan: PeerScenario, world: SimEnvironment, rng: Random, handlers: Mapping[type, ActionHandler]
    ) -> None:
        self.id, self.plan, self.world, self.rng, self._handlers = id_, plan, world, rng, handlers
        self.config = world.plan.config
        self.address = plan.address
        self.settings = replace(world.plan.settings, speculative=plan.speculative, merge=plan.merges)
        self.chain_latency = world.plan.distance * plan.distant
        """The one-way latency to the chain in seconds."""
        self.disk: set[ContentPieceId] = {whole_file_piece_id(world.plan.config.genesis)}
        self.fetched: Counter[Digest] = Counter()
        """The number of pieces of each merged model that have arrived over a slow link."""
        self.slice_rounds: dict[Digest, int] = {}
        """The round in which each merged slice was written to the disk."""
        self.journal = CrashRecoveryJournal(Path(":memory:"))
        self.pending: dict[Transaction, None] = {}
        """The journaled transactions that are not yet known to be mined."""
        self.mined: dict[Transaction, str] = {}
        """The result of each mined transaction: the name of the contract's error, or an empty string on success."""
        self.up = False
        self.online = True
        self.finished = False
        self.live_since = float("inf")
        """The time since which the peer has been running and online without interruption, or infinity if it is not."""
        self.is_dead = False
        """Whether the peer has crashed for good."""
        self.crashed_at = -math.inf
        self.last_uptime = math.inf
        """The seconds for which the peer was live before its latest crash."""
        self.trained = 0
        self.submissions = 0
        self.masking_partners: frozenset[Address] = frozenset()
        """The members with which the peer has masked before, if it keeps a record of them on its disk."""
        self.worked_at = float("-inf")
        """The time at which the latest of the peer's `OWN_WORK_ACTIONS` ended."""
        self.score_sent_at = float("inf")
        self._clock_ahead = 0.0
        self._outages = list(plan.outages)
        self._runs = count()
        self._reset()

    def _reset(self) -> None:
        terms = self.world.plan
        self.store = LocalState(
            self.address,
            weight=self.id + 1,
            started_at=self.monotonic_time(),
            unix_offset=self._clock_ahead,
            wait=WaitRecord(terms.wait_limit, interval=terms.interval),
            max_submission_delay=terms.wait_limit or terms.submission_delay,
            pace=terms.pace,
            may_train=not self.plan.is_observer,
        )
        self.last_status = MemberStatus(0, run=next(self._runs))
        self.last_status_at = 0.0
        self.view: View = self.world.chain.state()
        self._has_read_chain = False
        """Whether this run of the process has read the chain's state yet."""
        self.interval = TrainingIntervalPlanner(self, TRAINING_BATCHES_PER_ROUND, self.world.plan.interval)
        self.learner = SimLearner(
            self.world.loop, self.plan.train_time / TRAINING_BATCHES_PER_ROUND * self.rng.uniform(0.9, 1.1)
        )
        self.inbox = RoundMessageInbox(self, self.journal, self._has_leaf_list, self.poll, lambda *_: False)
        self.draft_weights: UnmaskedUpdate | None = None
        """The unmasked update behind the current draft."""
        self._outbox: list[Signed] = []
        self.tasks = SimActionTaskReconciler(self)
        self.crash_points_passed = 0
        self.decisions = 0
        self._decision_scheduled = self._polling = False
        self._wake_at = float("inf")
        self._next_request_at = self.world.loop.now + self.chain_latency
        """The time at which the peer's next state request reaches a distant chain."""
        self._last_reported_block = -1
        """The block number in the distant chain's last response."""

    @property
    def has_data(self) -> bool:
        return not self.world.start + self.plan.data_ends_at <= self.world.loop.now < self.data_returns_at

    @property
    def data_returns_at(self) -> float:
        return self.world.start + self.plan.data_returns_at

    @property
    def has_finished_training(self) -> bool:
        return self.world.chain.model.merged_rounds >= self.plan.finishes_after

    @property
    def is_able_to_train(self) -> bool:
        return self.has_data and not self.has_finished_training and not self.plan.is_observer

    def has_worked_within(self, seconds: float) -> bool:
        """Return whether the peer is running one of the `OWN_WORK_ACTIONS`, or did so in the last `seconds`."""
        is_working = any(isinstance(action, OWN_WORK_ACTIONS) for action in self.tasks.running)
        return is_working or self.world.loop.now - self.worked_at <= seconds

    @property
    def honest(self) -> bool:
        return not self.plan.misbehaviors

    @property
    def is_hung(self) -> bool:
        return sum(current_stage(self.view)) >= self.plan.hangs_in_round

    @property
    def live(self) -> bool:
        """Whether the peer is running and online."""
        return self.up and self.online

    def latency_to(self, other: "SimPeer") -> float:
        """Return the one-way latency to another peer in seconds."""
        return abs(self.chain_latency - other.chain_latency)

    # Process lifecycle

    def start(self) -> None:
        """Start the process from the state on its disk, for the first time or after a crash."""
        self._reset()
        self.up = True
        self.live_since = self.world.loop.now if self.online else float("inf")
        held = {piece[1] for piece in self.disk if piece[0] == "file"}
        record_restored_state(self.store, self.journal.update(), self.journal.report(), held)
        for outage in self._outages:
            if outage.at_time:
                self.world.loop.call_at(self.world.start + outage.at_time, self._begin_outage, outage)
        self.world.trace("start", self.id)
        self.world.on_switching(self)
        for transaction in tuple(self.pending):
            self.submit_transaction(transaction)
        self.poll()

    def crash(self, duration: float) -> None:
        """Lose all in-memory state, and restart after `duration` seconds unless that is infinite."""
        self.up = False
        self.crashed_at = self.world.loop.now
        self.last_uptime = self.world.loop.now - self.live_since
        self.live_since = float("inf")
        self.is_dead = duration == float("inf")
        self.tasks.close_all()
        self.world.trace("crash", self.id, duration)
        self.world.on_switching(self)
        self.world.faults["crash"] += 1
        if self.is_dead:
            self.world.faults["crash for ever"] += 1
        else:
            self.world.loop.call_later(duration, self.start)

    def change_key(self, key: Address) -> None:
        """Switch to a new key for signing messages and transactions (the node key), restarting the process if it is
        running.
        """
        self.address = key
        self.world.faults["node key changed"] += 1
        if self.up:
            self.crash(0.0)

    def disconnect(self, duration: float) -> None:
        """Take the peer offline for `duration` seconds while its process keeps running."""
        self.online = False
        self.live_since = float("inf")
        self.world.trace("disconnect", self.id, duration)
        self.world.on_switching(self)
        self.world.faults["partition"] += 1
        self.world.loop.call_later(duration, self._reconnect)

    def _reconnect(self) -> None:
        self.online = True
        if self.up:
            self.live_since = self.world.loop.now
            self.world.on_switching(self)
            self.poll()

    def _begin_outage(self, outage: Outage) -> None:
        if outage not in self._outages or not self.up:
            return
        self._outages.remove(outage)
        self.disconnect(outage.duration) if outage.network else self.crash(outage.duration)

    def record_accepted_submission(self) -> None:
        """Count a submission that the contract has accepted, and begin an outage that is planned for this moment."""
        self.submissions += 1
        for outage in self._outages:
            if outage.after_submission == self.submissions:
                self.world.faults["switched off after submitting"] += 1
                self.world.loop.call_later(self.rng.uniform(0.0, 0.5), self._begin_outage, outage)

    def set_clock_error(self, ahead: float) -> None:
        """Make the machine's wall clock run `ahead` seconds ahead from now on."""
        self.world.faults["clock set"] += 1
        self._clock_ahead = ahead
        self._record_conditions(self.store.last_served_at)
        self.notify_change()

    def _record_conditions(self, last_served_at: float) -> None:
        self.step(SiteConditions(self._clock_ahead, last_served_at, not self.plan.is_observer, paused_until=0.0))

    def maybe_crash(self) -> bool:
        """Pass a point at which the process may crash, and return whether it did."""
        self.crash_points_passed += 1
        for outage in self._outages:
            if outage.at_crash_point and self.crash_points_passed >= outage.at_crash_point:
                self._outages.remove(outage)
                self.crash(outage.duration)
                return True
        return False

    # Reading the chain and receiving messages

    def poll(self) -> None:
        """Schedule a read of the chain's state."""
        if self.live and not self._polling:
            self._polling = True
            # The store identifies a run of the process, so callbacks that an earlier run scheduled are ignored.
            request_at = max(self.world.loop.now, self._next_request_at)
            self.world.loop.call_at(request_at + self.rng.uniform(0.02, 0.2), self._read_chain, self.store)

    def _read_chain(self, run: LocalState) -> None:
        if run is not self.store:
            return
        self._polling = False
        if not self.live:
            return
        view = self.world.false_rosters.view_for(self.world.chain.state(), self.address)
        if not self.chain_latency:
            self._update_view(run, view)
        elif view.block_number != self._last_reported_block:
            # This is a long poll: the chain responds when it has news, and is asked again when the response arrives.
            self._last_reported_block, self._next_request_at = (
                view.block_number,
                self.world.loop.now + 2 * self.chain_latency,
            )
            self.world.loop.call_later(self.chain_latency, self._update_view, run, view)

    def _update_view(self, run: LocalState, view: View) -> None:
        if run is self.store:
            self.view, self._has_read_chain = view, True
            self.notify_change()

    def receive(self, messages: tuple[Signed, ...]) -> None:
        """Pass incoming messages to the inbox if the peer is running and online."""
        if self.live:
            for message in messages:
                self.inbox.receive(message)

    def step(self, fact: Fact) -> bool:
        """Take a fact into the local state, and return whether it calls for a new decision."""
        return step(self.view, self.store, self.config, fact, self.monotonic_time())

    def issue_status(self, status: MemberStatus) -> MemberStatus:
        """Number a status that this peer is about to send."""
        self.last_status = replace(status, run=self.last_status.run, serial=self.last_status.serial + 1)
        self.last_status_at = self.world.loop.now
        self.step(StatusFrom(self.address, self.last_status))
        return self.last_status

    def receive_status(self, author: Address, status: MemberStatus) -> None:
        if self.live:
            last_work = self.store.wait.notices.get(author)
            if self.step(StatusFrom(author, status)) or self.store.wait.notices.get(author) != last_work:
                self.notify_change()

    # Content

    def holds(self, piece: ContentPieceId) -> bool:
        """Return whether a piece of a model file, or the complete file that contains it, is on this peer's simulated
        disk.
        """
        return piece in self.disk or (piece[0] != "file" and whole_file_piece_id(piece[1]) in self.disk)

    def serves(self, requester: "SimPeer", piece: ContentPieceId) -> bool:
        """Return whether this peer answers a request for a piece of content. Honest peers always do."""
        return True

    def _request_succeeds(self, peer: "SimPeer", piece: ContentPieceId) -> bool:
        """Return whether one request to `peer` for a piece is answered, subject to random loss."""
        plan = self.world.plan
        if not peer.live or (self.id, peer.id) in plan.undialable or not peer.serves(self, piece):
            return False
        return self.world.rng.random() >= plan.fetch_loss

    async def fetch_distant_pieces(self, *pieces: ContentPieceId) -> None:
        """Fetch, in parallel, those pieces of model files that no nearby peer serves, waiting for the long-distance
        round trips.

        A piece is delivered only if a distant peer holds it when the request arrives.
        """
        world = self.world
        if not world.plan.distance:
            return
        wanted = [piece for piece in pieces if not self.holds(piece)]
        near = [peer for peer in world.peers if self.online and peer.live and not self.latency_to(peer)]
        far = [piece for piece in wanted if not any(p.holds(piece) and p.serves(self, piece) for p in near)]
        if far:
            await SimulatedSleep((2 * FETCH_ROUND_TRIPS - 1) * world.plan.distance)
            served = [piece for piece in far if self._find_source(piece, near=False)]
            await SimulatedSleep(world.plan.distance)
            if self.online:
                self.disk.update(served)

    def try_fetch(self, piece: ContentPieceId) -> bool:
        """Try once to fetch a piece of a model file from nearby peers, and return whether it is now on the disk."""
        if self.holds(piece):
            return True
        if not self._find_source(piece, near=True):
            return False
        self.disk.add(piece)
        return True

    def try_fetch_from(self, source: "SimPeer", piece: ContentPieceId) -> bool:
        """Ask only `source` for a piece of a model file, and return whether it is now on the disk."""
        if self.online and source.holds(piece) and self._request_succeeds(source, piece):
            self.disk.add(piece)
        return self.holds(piece)

    def _find_source(self, piece: ContentPieceId, *, near: bool) -> bool:
        """Return whether a nearby or a distant peer, as selected by `near`, serves a piece of a model file. The peer
        that created the piece is asked first.
        """
        peers, origin = self.world.peers, self.world.content_facts.origin.get(piece[1])
        candidates = chain(() if origin is None else [peers[origin]], (peer for peer in peers if peer.id != origin))
        return self.online and any(
            peer is not self
            and near != bool(self.latency_to(peer))
            and peer.holds(piece)
            and self._request_succeeds(peer, piece)
            for peer in candidates
        )

    def try_fetch_model(self, digest: Digest) -> bool:
        """Try once to fetch a merged model, as one file or in its separately merged parts (slices), and return whether
        it is now on the disk.
        """
        if self.try_fetch(whole_file_piece_id(digest)):
            return True
        slices = self.world.content_facts.slices.get(digest)
        if slices is None or not all(self.try_fetch(merged_slice_piece_id(slice_)) for slice_ in slices):
            return False
        self.disk.add(whole_file_piece_id(digest))
        return True

    def is_model_served(self, digest: Digest) -> bool:
        """Return whether any part of a merged model can be fetched. Another peer may hold only some of its parts."""
        slices = self.world.content_facts.slices.get(digest, ())
        return any(
            self._is_served(piece) for piece in (whole_file_piece_id(digest), *map(merged_slice_piece_id, slices))
        )

    def _is_served(self, piece: ContentPieceId) -> bool:
        for peer in self.world.peers:
            if peer is not self and self.online and peer.holds(piece) and self._request_succeeds(peer, piece):
                peer._record_conditions(last_served_at=peer.monotonic_time())
                return True
        return self.holds(piece)

    # Deciding

    def notify_change(self) -> None:
        """Schedule one run of `decide_peer_actions` for all state changes until then."""
        if self.up and not self._decision_scheduled:
            self._decision_scheduled = True
            self.world.loop.call_later(self.rng.uniform(0.01, 0.08), self._decide, self.store)

    @property
    def is_about_to_decide(self) -> bool:
        """Whether the local state has changed since the last decision, so that its derived facts may be outdated."""
        return self._decision_scheduled

    def _wake_later(self, at: float) -> None:
        if at < self._wake_at:
            self._wake_at = at
            self.world.loop.call_at(at - self.plan.skew + 1e-6, self._on_timer, self.store, at)

    def _on_timer(self, run: LocalState, at: float) -> None:
        if run is self.store and self._wake_at == at:
            self._wake_at = float("inf")
            self._decision_scheduled = True
            self._decide(run)

    def _decide(self, run: LocalState) -> None:
        if run is not self.store or not self.up:
            return
        self._decision_scheduled = False
        if not self._has_read_chain:
            return
        self.observe_presence()
        self.world.on_deciding(self)
        wanted = update_state_and_decide_actions(self, self.inbox, hash_with_sha256_instead_of_keccak)
        self.decisions += 1
        if (
            self.decisions % DECISIONS_PER_IDEMPOTENCE_CHECK == 0
            and update_state_and_decide_actions(self, self.inbox, hash_with_sha256_instead_of_keccak) != wanted
        ):
            self.world.record_violation(
                "Invariant 8: repeating the peer's decision step on the same state gave different actions", self.id
            )
        if not self.honest:  # A Byzantine member waits for nobody.
            wanted = tuple(action.action if isinstance(action, Hold) else action for action in wanted)
        self._wake_later(self.tasks.reconcile(wanted))
        self.misbehave()

    def observe_presence(self) -> bool:
        """Record which members are online or given up, and return whether that has changed."""
        world = self.world
        store = self.store
        changes = [
            self.step(Connections(self._reachable_members(), OFFLINE_AFTER, world.revoked)),
            self.step(WithdrawnPlaces(world.withdrawn_places if self is world.peers[0] else 0)),
        ]
        if store.missing_since.keys() - store.offline:
            world.schedule_observation()
        return any(changes)

    def _reachable_members(self) -> set[Address]:
        plan = self.world.plan
        if plan.hides_outages and not plan.wait_limit and self.view.phase is not Phase.STOPPED:
            return {member.address for member in self.view.members}
        return {peer.address for peer in self.world.peers if peer.live and self.online}

    def misbehave(self) -> None:
        """Perform the attacks that a Byzantine peer starts by itself. An honest peer does nothing."""

    def run_action(self, action: Action) -> Coroutine[SimulatedSleep, None, None]:
        """Return the coroutine that performs an action with its simulated pauses."""
        return self._handlers[type(action)](self, action)

    def finish(self) -> None:
        """End the simulated process normally, because the peer has completed its work."""
        self.finished, self.up = True, False
        self.tasks.close_all()
        self.world.trace("finish", self.id)
        self.world.on_switching(self)

    # Stand-ins for a real peer's context and journal

    def _has_leaf_list(self, digest: Digest) -> bool:
        return self.holds(chunk_hashes_piece_id(digest))

    def record_outcome[**ActionResultRecorderParams](
        self,
        outcome: Callable[ActionResultRecorderParams, None],
        *args: ActionResultRecorderParams.args,
        **kwargs: ActionResultRecorderParams.kwargs,
    ) -> None:
        """Call a function from `core.peer_action_outcomes` to record an action's result in the peer's local state, and
        schedule the choice of its next actions.
        """
        outcome(*args, **kwargs)
        self.notify_change()

    def monotonic_time(self) -> float:
        """Return the simulated time in seconds on this peer's clock, including its skew."""
        return self.world.loop.now + self.plan.skew

    async def wait_for_block(self, block: int) -> None:
        """Wait, with a timeout, until this peer's copy of the contract state includes the transactions of the given
        block.
        """
        until = self.monotonic_time() + scale_for_latency(TRANSACTION_VISIBILITY_TIMEOUT, 2 * self.chain_latency)
        while self.view.block_number < block and self.monotonic_time() < until:
            await SimulatedSleep(scale_for_latency(CHAIN_VIEW_POLL_INTERVAL, self.chain_latency))

    def submit_transaction(self, transaction: Transaction) -> None:
        """Send the chain a transaction that is already in the peer's crash recovery journal. It may be lost on the way."""
        if not self.online or self.rng.random() < self.world.plan.transaction_loss:
            self.world.faults["transaction lost"] += 1
            return
        self.world.loop.call_later(
            self.chain_latency + self.rng.uniform(0.005, 0.05), self.world.chain.submit, transaction
        )

    def gossip(self, message: Signed) -> None:
        """Queue a message for gossip. Messages that are queued at the same instant are sent together."""
        if not self._outbox:
            self.world.loop.call_later(0.0, self._flush_outbox, self.store)
        self._outbox.append(message)

    def _flush_outbox(self, run: LocalState) -> None:
        if run is self.store:
            messages, self._outbox = tuple(self._outbox), []
            self.world.broadcast(self, messages)
