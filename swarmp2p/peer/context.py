"""The state that all components of a peer share: its layers, clock, chain view and change notifications."""

import logging
import math
import threading
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, ParamSpec, Protocol, TypeVar

import trio

from swarmp2p import timeouts
from swarmp2p.common.durations import format_duration
from swarmp2p.common.home import Home
from swarmp2p.common.identity import Key, keccak256
from swarmp2p.control.chain.interface import Control
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.roster_facts import Origin
from swarmp2p.core.actions import Action
from swarmp2p.core.chain_view import Member, View
from swarmp2p.core.config import (
    MAX_FULLY_CONNECTED_MEMBERS,
    MAX_PEERS_FOR_FULL_MESH,
    UNLIMITED_ROUNDS,
    Config,
    PeerSettings,
)
from swarmp2p.core.local_state import LocalState
from swarmp2p.core.merge_plan import MergePlan, merge_backoff, plan_round, seconds_left_for_hub
from swarmp2p.core.messages import Hint
from swarmp2p.core.model_slices import chunk_range_of_slice, first_aggregator_of_each_slice, shuffle_members
from swarmp2p.core.types import CHUNK_SIZE, Address, Bitmap, Digest, Phase, iter_bits
from swarmp2p.dataplane.content.exchange import Fetcher
from swarmp2p.dataplane.content.exchange.delta import DeltaBaseRef, DeltaEncodingBaseFile
from swarmp2p.dataplane.content.exchange.server import LiveRegistry
from swarmp2p.dataplane.content.interface import StoreWithOptionalMethods
from swarmp2p.dataplane.content.unixfs import cid_text
from swarmp2p.dataplane.network.activity import Activity
from swarmp2p.dataplane.network.interface import Host
from swarmp2p.ml.auto_method.momentum import effective_apply_rule
from swarmp2p.ml.merge.apply_rules import MergedModelAdoptionRule, parse_model_adoption_rule
from swarmp2p.ml.merge.rule import Rule
from swarmp2p.ml.oversized_updates import OversizedUpdateLog
from swarmp2p.ml.unchanged_training import UnchangedTrainingDetector
from swarmp2p.peer.events import ROUND_STEP_DESCRIPTIONS, Event, EventBroadcaster, StepHook
from swarmp2p.peer.files.roster_file import RosterFile
from swarmp2p.peer.learner import LearnerThread
from swarmp2p.peer.options import AggregationWeightProvider, BatchesPerRoundProvider, EvaluationDisclosureSettings
from swarmp2p.peer.state.model_files import ModelCatalog
from swarmp2p.peer.state.record_progress import RecordProgress
from swarmp2p.peer.state.transfer_scheduling import TransferScheduler, ring_distance, select_chunks_to_fetch_from_author

if TYPE_CHECKING:  # These modules import libp2p, which simulations do not need.
    from swarmp2p.peer.connections.ipfs import FetchFromIpfs
    from swarmp2p.peer.connections.transfers import TlsConnectionManager

_log = logging.getLogger(__name__)

CLOCK_JUMP_THRESHOLD_SECONDS = 1.0
"""The smallest difference, in seconds, that counts as a clock jump.

Smaller differences result from reading two clocks one after the other.
"""
MAX_CLOCK_SKEW = 60.0
"""The difference from chain time, in seconds, beyond which the system clock counts as wrong.

Some tolerance is needed because blocks are seen several seconds after their timestamp.
"""


class ChainCorrectedClock:
    """A callable that returns Unix time from the system clock, or from the chain if the two disagree.

    Both this time and `monotonic` advance with trio's clock, so that tests can control them.

    Args:
        wall: A function that returns Unix time, which jumps when the system clock is set.
        steady: A function that returns monotonic seconds, which do not advance while the machine sleeps.
    """

    def __init__(self, wall: Callable[[], float] = time.time, steady: Callable[[], float] = time.monotonic) -> None:
        self._wall, self._steady = wall, steady
        self._start = wall() - trio.current_time()
        self._wall_offset = wall() - steady()
        self._total_jump = 0.0
        """The total seconds since the start that the machine slept or by which its clock was adjusted."""
        self._skew = 0.0
        """Seconds by which the system clock is ahead of the chain, or 0 if the difference is small."""
        self._block, self._seen_at = -1, (-math.inf, -math.inf)
        """The system time and the monotonic time at which the latest block, `_block`, was seen."""

    def monotonic(self) -> float:
        """Return monotonic seconds for timing delays. The value starts at the Unix time of the clock's creation."""
        return self._start + trio.current_time()

    def __call__(self) -> float:
        return self._system_time() - self._skew

    def read_in_any_thread(self) -> float:
        """Return the same time as a call of the clock, which works only in trio's thread."""
        return self._wall() - self._skew

    def _system_time(self) -> float:
        jumped = self._wall() - self._steady() - self._wall_offset
        if abs(jumped - self._total_jump) >= CLOCK_JUMP_THRESHOLD_SECONDS:
            self._total_jump, self._skew = jumped, 0.0
        return self.monotonic() + self._total_jump

    @property
    def unix_offset(self) -> float:
        """The seconds to add to `monotonic` time to get Unix time."""
        return self() - self.monotonic()

    def sync_with_chain(self, view: View) -> None:
        """Estimate the chain's time from `view`. If the system clock is wrong, correct for it and log a warning.

        A new block was created after the previous one was seen. Its age is therefore at most the time since then plus
        its transmission time.
        """
        if view.block_number <= self._block:
            return
        system_time, monotonic_time = self._system_time(), self.monotonic()
        age = max(system_time - self._seen_at[0], monotonic_time - self._seen_at[1])
        self._block, self._seen_at = view.block_number, (system_time, monotonic_time)
        max_skew = system_time - view.block_timestamp
        min_skew = max_skew - age - timeouts.longest_round_trip_time()
        if min_skew - MAX_CLOCK_SKEW <= self._skew <= max_skew + MAX_CLOCK_SKEW:
            return
        self._skew = min_skew if self._skew < min_skew else max_skew
        direction = "ahead of" if self._skew > 0 else "behind"
        _log.warning(
            "The system clock is %s %s the blockchain's time. Correct the clock, or check that the blockchain "
            "node is in sync. Until then, this peer uses the blockchain's time",
            format_duration(abs(self._skew)),
            direction,
        )


ResultT = TypeVar("ResultT")
CallParams = ParamSpec("CallParams")

FAST_LINK_STALL_TIMEOUT, SLOW_LINK_STALL_TIMEOUT = 0.5, 5.0
"""Seconds without a new chunk after which the next transfer starts, on fast links and on slow links.

On slow links, a single chunk can take several seconds.
"""
SMALL_TRANSFER_MAX_CHUNKS, MAX_CONCURRENT_SMALL_TRANSFERS = 2, 8
"""The size in chunks up to which latency dominates a transfer, and how many of these a large swarm runs at once."""
CHAIN_STATE_SYNC_TIMEOUT = 5.0
"""Seconds to wait for the chain view to reflect a transaction that already has a receipt."""


class PeerState(Protocol):
    """The state of a real or simulated peer: its latest snapshot of the swarm contract, its settings and its local
    state.
    """

    config: Config
    settings: PeerSettings
    store: LocalState
    view: View

    def monotonic_time(self) -> float:
        """Return the seconds on the peer's monotonic clock, by which `decide_peer_actions` measures time."""

    def notify_change(self) -> None:
        """Signal that the peer's state has changed, so that `decide_peer_actions` must run again."""


@dataclass
class Context:
    """The shared state of one peer. It belongs to the trio thread, and worker threads use only its thread-safe parts."""

    home: Home
    manifest: Manifest
    config: Config
    settings: PeerSettings
    """The peer's local settings."""
    rule: Rule
    domain: bytes
    """EIP-712 domain separator."""
    contract: Control
    host: Host
    content: StoreWithOptionalMethods
    fetcher: Fetcher
    learner: LearnerThread
    store: LocalState
    """The peer's local protocol state. Files are kept in `content`."""
    view: View
    weight: AggregationWeightProvider
    trains: bool
    """Whether the peer trains. A peer without a learner only follows the swarm."""
    local_interval: BatchesPerRoundProvider
    interval: int
    """The number of batches in the current or most recent training interval."""
    clock: ChainCorrectedClock
    on_step: StepHook | None = None
    tls: "TlsConnectionManager | None" = None
    live: LiveRegistry = field(default_factory=LiveRegistry)
    """The slices that other members can stream while they are still being merged."""
    fetch_from_ipfs: "FetchFromIpfs | None" = None
    """A function that fetches a file over Bitswap, or None if the network connects to members only."""
    leaders_by_round: dict[int, tuple[Address, ...]] = field(default_factory=dict)
    """The leaders of the last two sealed rounds, by round number."""
    transfers: TransferScheduler = field(default_factory=TransferScheduler)
    announcements: dict[Address, Hint] = field(default_factory=dict)
    """Each member's latest announcement of an update that it is about to submit."""
    broadcast: EventBroadcaster = field(default_factory=EventBroadcaster)
    own_update_lock: trio.Lock = field(default_factory=trio.Lock)
    """A lock that blocks garbage collection from when this peer's update is stored until `store.update` names it."""
    slice_write_locks: defaultdict[int, threading.Lock] = field(default_factory=lambda: defaultdict(threading.Lock))
    """For each slice, the lock that keeps a leader's unverified chunks from replacing those that this peer merges."""
    invited: Mapping[Address, Address] = field(default_factory=dict)
    """The owners of the accounts whose invitation signatures have been verified so far, by account."""
    roster: RosterFile = field(default_factory=RosterFile)
    """The founder's roster. It is empty in a swarm that was not joined with a sole founder's tickets."""
    pending_orders: Callable[[], list[str]] = list
    """Returns a sentence for each of the founder's orders that has not taken effect."""
    expects_reopening: Callable[[], bool] = bool
    """Returns whether the swarm has stopped, but the founder has ordered it to continue."""
    has_served_final_model: Callable[[], bool] = bool
    prepare_to_restart: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint
    """Saves the models and the record, before the peer goes on to its founder's next swarm."""
    close_record: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint
    require_own_history: Callable[[], Awaitable[None]] | None = None
    """Ends the peer if the chain has lost a merge. It is None on chains where that may be a normal reorganization."""
    chain_error: str = ""
    """The reason why the contract cannot be read at the moment."""
    approved_rounds: int | None = None
    """The number of merged rounds that this site has approved, or None if it leaves that to the others."""
    refused_rounds: int | None = None
    """The latest higher limit that it has not approved."""
    unused_tickets: Callable[[], list[str]] = list
    """Returns the names on this member's unused tickets, while the first round waits for members to join."""
    member_names: Callable[[], Mapping[Address, str]] = dict
    """Returns the members' display names by owner, as far as this site knows them."""
    departing_validators: Callable[[frozenset[Address]], frozenset[Address]] | None = None
    """Takes the members, and returns the validators that stay connected although they are no longer or not yet members."""
    unserved: frozenset[Address] = frozenset()
    """Those validators. They get no model and no update."""
    activity: Activity = field(default_factory=Activity)
    last_gc_head: Digest | None = None
    """The latest head that was stored locally during a garbage collection. Its merge inputs have been deleted."""
    action_wrapper: Callable[[Action, Callable[[], Awaitable[None]]], Awaitable[None]] | None = None
    """A hook for nested swarms that receives each action and its handler, and decides when to call the handler."""
    end_line: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint
    """Discards the state that was derived from the models so far (see `peer.round.line`)."""
    publishes_models: bool = False
    """Whether the store publishes `public_digests` to an IPFS node, so that it has to keep all of them."""
    pinned_digests: frozenset[Digest] = frozenset()
    """Files that stay in the store although no round needs them."""
    record: RecordProgress = field(default_factory=RecordProgress)
    max_storage_mb: int | None = None
    disclosure: EvaluationDisclosureSettings = field(default_factory=EvaluationDisclosureSettings)
    """The evaluation results that this member discloses to the others."""
    oversized_updates: OversizedUpdateLog = field(default_factory=OversizedUpdateLog)
    unchanged_training: UnchangedTrainingDetector = field(default_factory=UnchangedTrainingDetector)
    models: ModelCatalog = field(init=False)
    _thread_limiter: trio.CapacityLimiter = field(default_factory=lambda: trio.CapacityLimiter(4))
    _small_transfer_limiter: trio.CapacityLimiter = field(
        default_factory=lambda: trio.CapacityLimiter(MAX_CONCURRENT_SMALL_TRANSFERS)
    )
    _changed: trio.Event = field(default_factory=trio.Event)
    _view_changed: trio.Event = field(default_factory=trio.Event)

    def __post_init__(self) -> None:
        self.clock.sync_with_chain(self.view)
        self.models = ModelCatalog(
            self.config, self.rule, self.contract, self.content, lambda: self.view, lambda: self.store.round
        )
        self.live.codec = lambda: self.models.delta_codec
        # A hub with many receivers lacks processor time sooner than bandwidth.
        self.fetcher.should_compress = lambda: self.slow_links and not (self.is_sparse_swarm and self.other_hub())
        self.fetcher.find_hub = self.other_hub
        self.fetcher.seconds_left_for_hub = self._seconds_left_for_hub
        self.fetcher.avoids_probing = self.avoids_probing

    @property
    def revoked(self) -> frozenset[Address]:
        return self.roster.current.revoked

    @property
    def origin(self) -> Origin:
        return self.roster.current.origin_of(self.manifest.contract)

    @property
    def models_before_genesis(self) -> list[Digest]:
        """The last models of the experiment's previous part, newest first. No merge may depend on them."""
        return [*map(bytes.fromhex, self.origin.ancestors.split())]

    def total_merges(self, merges: int) -> int:
        """Convert a count or a limit of this contract's merges to one of the whole experiment."""
        return min(self.origin.earlier_merges + merges, UNLIMITED_ROUNDS)

    def name_of(self, key: Address, names: Mapping[Address, str] | None = None) -> str:
        """Return the display name of the member with a node key, or else that key's address.

        `member_names` reads a file, so pass its result as `names` when naming many members.
        """
        if names is None:
            names = self.member_names()
        member = self.view.member(key)
        return names.get(member.owner if member else key, f"0x{key.hex()}")

    def approves_rounds(self, rounds: int) -> bool:
        return self.approved_rounds is None or rounds <= self.approved_rounds

    @property
    def may_train(self) -> bool:
        return self.trains and self.approves_rounds(self.view.merged_rounds + 1)

    def describe_approval_limit(self) -> str | None:
        """Say why this site takes no part in further rounds, or return None if it does."""
        if self.refused_rounds is None or self.approves_rounds(self.refused_rounds):
            return None
        return (
            f"This site has approved {self.total_merges(self.approved_rounds or 0)} rounds, so it does not train for the "
            f"{self.total_merges(self.refused_rounds)} that are now asked for. "
            "To take part, pass join() an `approve` function that accepts the new terms."
        )

    @property
    def is_mask_setup_round(self) -> bool:
        """Whether the current training round serves only for the members to register with each other for secure
        aggregation.
        """
        return self.config.mask_group != 0 and not self.view.closed

    @property
    def is_waiting_for_record(self) -> bool:
        """Whether the head has to be added to the local record before this peer uses it."""
        return self.record.holds_back(self.view)

    @property
    def is_nested(self) -> bool:
        """Whether this peer belongs to a nested swarm, as an inner member or as its representative."""
        return self.action_wrapper is not None

    async def apply_rule(self) -> MergedModelAdoptionRule:
        """Return the apply rule that this peer follows. It depends on the model, so the latest one must have arrived."""
        agreed = parse_model_adoption_rule(self.manifest.apply)
        schema = await self.models.schema()
        return effective_apply_rule(
            agreed, self.rule, schema, interval=self.manifest.sync_interval, is_nested=self.is_nested
        )

    def online_members(self) -> frozenset[Address]:
        """Return the other members that are running. In a sparse swarm, this peer has no session with most of them."""
        connected = self.host.connected()
        return connected if self.tls is None else connected | self.tls.host.neighborhood.listed

    async def request_session(self, member: Address) -> None:
        """Connect to a member that is not a neighbor, so that streams to it can be opened. Return when that takes long."""
        if self.tls is not None and self.is_sparse_swarm and member not in self.host.connected():
            self.tls.host.request_session(member)
            with trio.move_on_after(timeouts.adapt(3 * timeouts.DIAL)):
                await self.host.wait_connected([member])

    @property
    def is_sparse_swarm(self) -> bool:
        """Return whether a member keeps only a few connections, and opens others only for work."""
        return max(len(self.view.members), self.manifest.initial_members) > MAX_FULLY_CONNECTED_MEMBERS

    @property
    def is_large_swarm(self) -> bool:
        """Return whether members send only the notices that a round needs, as they do above 17."""
        return len(self.view.members) > MAX_PEERS_FOR_FULL_MESH + 1

    @property
    def slow_links(self) -> bool:
        """Whether the network limits downloads. When all members share one machine, the CPU limits them instead."""
        return self.transfers.links_very_slow and self.tls is not None and self.tls.server.has_remote_client

    @property
    def key(self) -> Key:
        """The private key with which this peer signs its messages and transactions (the member's node key)."""
        return self.home.key

    def public_digests(self) -> set[Digest]:
        """Return the hashes of the models that IPFS nodes outside the swarm may fetch: the latest merged model, the
        best model and the initial model, but never a member's update.
        """
        return {self.view.head, self.view.best, self.config.genesis}

    def monotonic_time(self) -> float:
        """Return the seconds on the peer's monotonic clock, by which `decide_peer_actions` measures time."""
        return self.clock.monotonic()

    async def run_in_thread(self, work: Callable[[], ResultT]) -> ResultT:
        """Run a short blocking operation on stored model files in a worker thread, with only a few such threads at a
        time.
        """
        return await trio.to_thread.run_sync(work, limiter=self._thread_limiter)

    def set_view(self, view: View) -> None:
        """Store a new snapshot (view) of the swarm contract's state, and wake the tasks that are waiting for a change."""
        self.view = view
        self.clock.sync_with_chain(view)
        self._view_changed.set()
        self._view_changed = trio.Event()
        self.notify_change()

    async def wait_for_new_view(self) -> None:
        """Wait for the next snapshot (view) of the swarm contract's state.

        The view changes only a few times per round, whereas `notify_change` is called dozens of times.
        """
        await self._view_changed.wait()

    def record_outcome(
        self, outcome: Callable[CallParams, None], *args: CallParams.args, **kwargs: CallParams.kwargs
    ) -> None:
        """Record the result of a finished action in the peer's local state by calling `outcome`, a function of
        `core.peer_action_outcomes`, and make the peer choose its next actions.
        """
        outcome(*args, **kwargs)
        self.notify_change()

    def notify_change(self) -> None:
        """Signal that the peer's state has changed, so that it must choose its next actions again, and wake the tasks
        that are waiting for a change.
        """
        self._changed.set()
        self._changed = trio.Event()

    def next_change_event(self) -> trio.Event:
        """Return the event that the next call of `notify_change` will set."""
        return self._changed

    async def wait_for_change(self) -> None:
        """Wait until the peer's state next changes, as signaled by `notify_change`."""
        await self._changed.wait()

    async def wait_for_view(self, condition: Callable[[], bool], timeout: float) -> bool:
        """Wait up to `timeout` seconds for a snapshot (view) of the swarm contract's state that satisfies `condition`,
        and return whether one did.
        """
        with trio.move_on_after(timeout):
            while not condition():
                await self.wait_for_new_view()
        return condition()

    async def wait_for_block(self, block: int) -> None:
        """Wait until this peer's snapshot of the contract state includes `block`, so that it reflects the block's
        transactions.

        The wait has a timeout, because a reorg can remove the block, and a chain that produces no empty blocks may
        never reach that height again.
        """
        await self.wait_for_view(lambda: self.view.block_number >= block, timeouts.adapt(CHAIN_STATE_SYNC_TIMEOUT))

    def delta_base(self, head: Digest, first_chunk: int) -> DeltaEncodingBaseFile | None:
        """Return the reference data with which the chunks of a new merged model, from `first_chunk` on, can be received
        as quantized differences from the previous model.

        `head` is that previous model, from which the round was trained. The result is None if the swarm does not
        quantize or if that model is not stored locally.
        """
        codec = self.models.delta_codec
        if codec is None or not self.content.has(head):
            return None
        return DeltaEncodingBaseFile(DeltaBaseRef(head, first_chunk), codec, self.content.serve_chunk, codec.padded)

    def cid(self, digest: Digest) -> str:
        """Return the CID string of the model with the given digest."""
        return cid_text(digest, self.config.size)

    def worker_order(self) -> list[int]:
        """Return the indices of the members whose updates the current round merges, in the shuffled order that assigns
        them slices of the model to merge (the worker order).
        """
        return list(shuffle_members(self.view.roster, self.view.seed, keccak256))

    def leaders(self) -> tuple[Address, ...]:
        """Return the leader that the contract has elected for each slice of the model in the current round."""
        return self.addresses(first_aggregator_of_each_slice(self.worker_order(), self.view.k))

    def merge_plan(self, roster: Bitmap | None = None) -> MergePlan:
        """Return the duties in the sealed round, or in an open one if it is sealed with the updates of `roster`."""
        return plan_round(self.view, self.store, self.config, keccak256, roster)

    def expected_roster(self) -> Bitmap:
        """Return the members whose updates the round merges, or will merge if every awaited member submits one."""
        view = self.view
        return view.roster if view.phase is Phase.MERGING else view.wait_for | view.submitted

    def known_updates(self) -> list[tuple[Member, Digest]]:
        """Return the author and digest of the round's updates: submitted ones first, then those only announced."""
        view = self.view
        submitted = filter(None, map(view.member_at, iter_bits(view.submitted)))
        awaited = filter(None, map(view.member_at, iter_bits(view.wait_for & ~view.submitted)))
        hints = [(member, self.announcements.get(member.address)) for member in awaited]
        announced = [(member, hint.digest) for member, hint in hints if hint is not None and hint.round == view.round]
        return [*((member, member.digest) for member in submitted), *announced]

    def expected_plan(self) -> MergePlan:
        return self.merge_plan(self.expected_roster())

    def forwarded_members(self) -> Bitmap:
        """Return the members whose updates the round's leaders forward. Without announced capacities, there are none."""
        return self.expected_plan().forwarded if self.store.capacities or self.store.advice else 0

    def hub(self) -> Address | None:
        """Return the member through which all of the round's content passes, if there is one."""
        index = self.expected_plan().hub if self.store.capacities or self.store.advice else None
        return None if index is None else next(iter(self.addresses([index])), None)

    def avoids_probing(self) -> bool:
        """Return whether content comes only from the members that should have it, as long as they deliver."""
        is_new_fleet = not self.view.sealed_rounds and any(
            member.is_observer and member.owner in self.config.founders for member in self.view.members
        )
        return self.is_sparse_swarm or is_new_fleet or self.hub() is not None

    def other_hub(self) -> Address | None:
        hub = self.hub()
        return None if hub == self.store.me else hub

    def _seconds_left_for_hub(self, name: Digest) -> float:
        if not self.is_sparse_swarm or self.is_mask_setup_round:
            return 0.0
        view = self.view
        current = self.store.round
        author = None
        if current is None or not (
            name in current.slice_lists or (name, current.round) == (view.head, view.head_round)
        ):
            author = next((member for member, digest in self.known_updates() if digest == name), None)
            if author is None or name in self.public_digests():  # An untrained update equals an earlier model.
                return 0.0
        return seconds_left_for_hub(view, self.store, self.config, author, self.monotonic_time())

    def most_members_merge(self) -> bool:
        return 2 * len(self.expected_plan().all_mergers()) > len(self.view.members)

    def workers(self, roster: Bitmap) -> tuple[Address, ...]:
        """Return the members that merge from the outset if the round merges the updates of the members in `roster`."""
        return self.addresses(self.merge_plan(roster).all_mergers())

    def forwarder(self, plan: MergePlan, author: int, slice_: int) -> Address | None:
        """Return the member from which this one gets a slice of an update, or None if it asks the update's author."""
        me = self.view.member(self.store.me)
        index = None if me is None else plan.forwarder(author, slice_, me.index)
        return None if index is None else next(iter(self.addresses([index])), None)

    def addresses(self, indexes: Iterable[int]) -> tuple[Address, ...]:
        """Return the addresses of the members at `indexes`, skipping members that have left."""
        members = [self.view.member_at(index) for index in indexes]
        return tuple(member.address for member in members if member is not None)

    @property
    def stall_timeout(self) -> float:
        """Seconds without a new chunk after which a transfer counts as stalled."""
        return timeouts.scale_for_load(
            FAST_LINK_STALL_TIMEOUT if self.transfers.links_fast and self.hub() is None else SLOW_LINK_STALL_TIMEOUT
        )

    def transfer_turn(
        self,
        index: int | None,
        chunks: int,
        roster: Bitmap | None = None,
        *,
        low_priority: bool = False,
        first_chunk: int = 0,
    ) -> AbstractAsyncContextManager[None]:
        """Return a context manager that waits for and holds a download slot for fetching file chunks from a member. See
        `peer.connections.transfers`.

        Args:
            index: The index of the sending member, or None if it is unknown.
            chunks: The number of chunks to download.
            roster: The members whose updates the round merges. Defaults to those that the contract has fixed for the
                current round.
            low_priority: Whether transfers that other members are waiting for go first.
            first_chunk: Where the download starts. Among those from one member, the earliest goes first.
        """
        is_hub = self.hub() == self.store.me
        if self.is_large_swarm and not is_hub and chunks <= SMALL_TRANSFER_MAX_CHUNKS and not low_priority:
            return self._small_transfer_limiter
        view, me = self.view, self.view.member(self.store.me)
        order = shuffle_members(view.roster if roster is None else roster, view.seed, keccak256)
        own, other = (order.index(i) if i in order else None for i in (None if me is None else me.index, index))
        position = ring_distance(0 if is_hub else own, other, len(order))
        # Quantized deltas arrive no faster than they are computed, so they do not indicate the speed of the link.
        measures_speed, progress = (
            not low_priority or self.models.delta_codec is None,
            lambda: self.fetcher.arrivals.bytes_transferred / CHUNK_SIZE,
        )
        return self.transfers.turn(
            position,
            progress,
            self.stall_timeout,
            low_priority=low_priority,
            measures_speed=measures_speed,
            first_chunk=first_chunk,
            # A leader's link has room for all that it forwards, and a few mergers cannot overload their sources.
            limits_slow_links=not (self.forwarded_members() or (self.is_large_swarm and not self.most_members_merge())),
            is_hub=is_hub,
        )

    def assigned_slices(self, round_: int, plan: MergePlan) -> list[int]:
        """Return the slices of the model that this member merges from the start of a round."""
        me = self.view.member(self.store.me)
        if me is None or not self.settings.merge or merge_backoff(self.store, round_, plan):
            return []
        return plan.slices_of(me.index)

    async def direct_fetch_chunks(self, index: int, roster: Bitmap | None = None) -> set[int]:
        """Return the chunks of member `index`'s model update that this member downloads from that member itself, rather
        than from others, if that member's network link is slow.
        """
        model = await self.models.schema()
        me, plan = (
            self.view.member(self.store.me),
            self.merge_plan(self.expected_roster() if roster is None else roster),
        )
        if me is None:
            return set()

        def needed(slice_: int) -> set[int]:
            return self.rule.update_chunks(model, chunk_range_of_slice(slice_, len(plan.lines), self.config.chunks))

        return await self.run_in_thread(partial(select_chunks_to_fetch_from_author, plan, me.index, index, needed))

    def rank(self) -> int | None:
        """Return this member's position in the line of members that may merge the model's first slice, where 0 is
        first. It is None unless a round that includes this member's update is being merged.
        """
        me = self.view.member(self.store.me)
        if self.view.phase is not Phase.MERGING or me is None or not self.view.roster >> me.index & 1:
            return None
        return self.worker_order().index(me.index)  # For slice 0, the aggregator at rank r is `order[r]`.

    def report_step(self, name: str, round_: int) -> None:
        """Report a named step of the training round just before it takes effect: log it, call the user's `on_step`
        callback, and then emit it as an event.
        """
        _log.info("Round %d: %s", round_, ROUND_STEP_DESCRIPTIONS[name])
        if self.on_step is not None:
            self.on_step(name, round_, self.rank())
        self.emit(name, round_)

    def emit(self, kind: str, round_: int, **data: Any) -> None:
        """Send an event to all subscribers."""
        self.broadcast.send(Event(kind, round_, self.clock(), data))
