"""The state that the components of a peer share: its layers, its view of the chain, and the notification of changes."""

import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import TYPE_CHECKING, Any

import trio

from swarmp2p import timeouts
from swarmp2p.control.chain.interface import Control
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.core.chain_view import View
from swarmp2p.core.config import Config, PeerSettings
from swarmp2p.core.handover import with_earlier_best
from swarmp2p.core.local_state import LocalState
from swarmp2p.core.round_rules import best_model
from swarmp2p.core.swarm_size import is_large, is_sparse
from swarmp2p.core.training_summary import TrainingSummary
from swarmp2p.core.types import Address, Digest
from swarmp2p.dataplane.content.exchange import Fetcher
from swarmp2p.dataplane.content.exchange.delta import DeltaBaseRef, DeltaEncodingBaseFile
from swarmp2p.dataplane.content.exchange.server import LiveRegistry
from swarmp2p.dataplane.content.interface import StoreWithOptionalMethods
from swarmp2p.dataplane.content.unixfs import cid_text
from swarmp2p.dataplane.network.activity import Activity
from swarmp2p.dataplane.network.interface import Host, Release
from swarmp2p.ml.auto_method.momentum import effective_apply_rule
from swarmp2p.ml.merge.apply_rules import MergedModelAdoptionRule, parse_model_adoption_rule
from swarmp2p.ml.merge.rule import Rule
from swarmp2p.ml.oversized_updates import OversizedUpdateLog
from swarmp2p.ml.unchanged_training import UnchangedTrainingDetector
from swarmp2p.peer.documents import DocumentStore
from swarmp2p.peer.events import ROUND_STEP_DESCRIPTIONS, Event, StepHook
from swarmp2p.peer.files.personal_weights import ScoredPersonalWeights
from swarmp2p.peer.state.chain_facts import ChainFacts
from swarmp2p.peer.state.clock import ChainCorrectedClock
from swarmp2p.peer.state.downloads import Downloads
from swarmp2p.peer.state.experiment import Experiment, number_recent_round
from swarmp2p.peer.state.hooks import ExtensionHooks, PeerHooks
from swarmp2p.peer.state.jobs import Jobs
from swarmp2p.peer.state.kept_files import KeptFiles
from swarmp2p.peer.state.model_files import ModelCatalog
from swarmp2p.peer.state.record_progress import RecordProgress
from swarmp2p.peer.state.round_plan import RoundPlan
from swarmp2p.peer.state.site import Site
from swarmp2p.peer.state.stored_models import StoredModels

if TYPE_CHECKING:  # These modules import libp2p, which simulations do not need.
    from swarmp2p.peer.connections.ipfs import FetchFromIpfs
    from swarmp2p.peer.connections.transfers import TlsConnectionManager

_log = logging.getLogger(__name__)


CHAIN_STATE_SYNC_TIMEOUT = 5.0
"""Seconds to wait for the chain view to reflect a transaction that already has a receipt."""


@dataclass
class Context:
    """The state of one peer in one contract. It belongs to the trio thread, and worker threads use only thread-safe parts.

    State with another lifetime is kept apart. `site` belongs to the member, and `experiment` to the training across its
    contracts. What derives from the current line of models is in `peer.round.line`.
    """

    site: Site
    experiment: Experiment
    hooks: PeerHooks
    on_step: StepHook | None

    # The terms
    manifest: Manifest
    config: Config
    settings: PeerSettings
    """The peer's local settings."""
    rule: Rule
    domain: bytes
    """EIP-712 domain separator."""

    # The layers
    contract: Control
    host: Host
    tls: "TlsConnectionManager | None"
    content: StoreWithOptionalMethods
    fetcher: Fetcher
    live: LiveRegistry
    """The slices that other members can stream while they are still being merged."""
    activity: Activity
    clock: ChainCorrectedClock

    # The progress of the rounds
    view: View
    """The contract's state, with the best model of the whole training. `contract_view` has the contract's own."""
    store: LocalState
    """The peer's local protocol state. Files are kept in `content`."""
    files: KeptFiles
    interval: int
    """The number of batches in the current or most recent training interval."""
    has_served_final_model: bool = False
    jobs: Jobs = field(default_factory=Jobs)
    """The starter of short tasks, which run while the main loop does."""
    extensions: ExtensionHooks = field(default_factory=ExtensionHooks)
    chain: ChainFacts = field(default_factory=ChainFacts)
    record: RecordProgress = field(default_factory=RecordProgress)
    oversized_updates: OversizedUpdateLog = field(default_factory=OversizedUpdateLog)
    unchanged_training: UnchangedTrainingDetector = field(default_factory=UnchangedTrainingDetector)
    fetch_from_ipfs: "FetchFromIpfs | None" = None
    """A function that fetches a file over Bitswap, or None if the network connects to members only."""

    def __post_init__(self) -> None:
        self._thread_limiter = trio.CapacityLimiter(4)
        self._changed = trio.Event()
        self._view_changed = trio.Event()
        self.contract_view = self.view
        self.view = with_earlier_best(self.view, self.experiment.earlier)
        self.clock.sync_with_chain(self.view)
        self.models = ModelCatalog(
            self.config, self.rule, self.contract, self.content, lambda: self.view, lambda: self.store.round
        )
        self.stored_models = StoredModels(self, self.rule, self.content, self.fetcher)
        self.live.codec = lambda: self.models.delta_codec
        self.documents = DocumentStore(self.host, self.request_session)
        self.plan = RoundPlan(self)
        self.downloads = Downloads(self, self.plan, self.fetcher, self.models, self.rule, self.tls)
        self.fetcher.name_of = self.name_of
        self.unchanged_training.number_round = self.training_round

    def name_of(self, key: Address, names: Mapping[Address, str] | None = None) -> str:
        """Return the display name of the member with a node key, or else that key's address.

        `hooks.member_names` reads a file, so pass its result as `names` when naming many members.
        """
        if names is None:
            names = self.hooks.member_names()
        member = self.view.member(key)
        return names.get(member.owner if member else key, f"0x{key.hex()}")

    def releases(self) -> dict[Address, Release]:
        """Return the release of each connected node that runs swarmp2p. A custom network tells none."""
        return {} if self.tls is None else self.tls.host.releases()

    def summarize(self) -> TrainingSummary:
        """Return the account of the whole training. Any thread may call this."""
        return self.experiment.summarize(self.contract_view)

    def training_round(self, contract_round: int) -> int:
        """Return the number that people read for one of the contract's rounds. Any thread may call this."""
        return number_recent_round(self.summarize(), contract_round)

    @property
    def was_founded_strict(self) -> bool:
        """Whether the experiment has the strict rule for the best model, whatever its merge rule.

        Terms without the key `best_model` leave that to the contract's salt, of which a custom control layer need not know.
        """
        if self.experiment.earlier.has_strict_votes:
            return True
        if self.manifest.best_model_rule is not None:
            return self.manifest.best_model_rule == "strict"
        return getattr(self.contract, "has_strict_votes", False)

    @property
    def may_train(self) -> bool:
        return self.site.trains and self.experiment.approves_rounds(self.view.merged_rounds + 1)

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

    async def apply_rule(self) -> MergedModelAdoptionRule:
        """Return the apply rule that this peer follows. It depends on the model, so the latest one must have arrived."""
        agreed = parse_model_adoption_rule(self.manifest.apply)
        schema = await self.models.schema()
        return effective_apply_rule(
            agreed,
            self.rule,
            schema,
            interval=self.manifest.sync_interval,
            allows_momentum=not self.extensions.owns_weights,
        )

    def reachable_members(self) -> frozenset[Address]:
        """Return the other members to which a message could be sent now. In a sparse swarm, most have no session yet.

        Rules about waiting ask `core.presence` instead, which tolerates a dropped connection for a moment.
        """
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
        return is_sparse(self.view, self.config)

    @property
    def is_large_swarm(self) -> bool:
        """Return whether members send only the notices that a round needs, as they do above 17."""
        return is_large(self.view)

    @cached_property
    def scored_personal_weights(self) -> ScoredPersonalWeights:
        """The personal layers with which this member has scored the best and the latest model."""
        return ScoredPersonalWeights(
            self.site.home.path,
            self.manifest.contract,
            self.site.roster.current,
            lambda: best_model(self.view, self.config.contracts),
            lambda: None if (best := self.experiment.earlier.best) is None else best.digest,
        )

    def public_digests(self) -> set[Digest]:
        """Return the hashes of the models that IPFS nodes outside the swarm may fetch: the latest merged model, the
        best model, the initial model and the releases, but never a member's update or a private experiment's release.
        """
        roster = self.site.roster.current
        releases = (
            bytes.fromhex(release.digest)
            for release in roster.releases.values()
            if release.is_public or roster.first_part(release.contract) == roster.first_part(self.manifest.contract)
        )
        return {self.view.head, self.view.best, self.config.genesis, *releases}

    def monotonic_time(self) -> float:
        """Return the seconds on the peer's monotonic clock, by which `decide_peer_actions` measures time."""
        return self.clock.monotonic()

    async def run_in_thread[ResultT](self, work: Callable[[], ResultT]) -> ResultT:
        """Run a short blocking operation on stored model files in a worker thread, with only a few such threads at a
        time.
        """
        return await trio.to_thread.run_sync(work, limiter=self._thread_limiter)

    def set_view(self, view: View) -> None:
        """Store a new snapshot (view) of the swarm contract's state, and wake the tasks that are waiting for a change."""
        self.contract_view = view
        self.view = with_earlier_best(view, self.experiment.earlier)
        self.clock.sync_with_chain(view)
        self._view_changed.set()
        self._view_changed = trio.Event()
        self.documents.wake()  # The view decides which documents are valid.
        self.notify_change()

    async def wait_for_new_view(self) -> None:
        """Wait for the next snapshot (view) of the swarm contract's state.

        The view changes only a few times per round, whereas `notify_change` is called dozens of times.
        """
        await self._view_changed.wait()

    def record_outcome[**CallParams](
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

    def report_step(self, name: str, round_: int) -> None:
        """Report a named step of the training round just before it takes effect: log it, call the extensions'
        checks and the user's `on_step`, and then emit it as an event.
        """
        _log.info("Round %d: %s", self.training_round(round_), ROUND_STEP_DESCRIPTIONS[name])
        for check in self.extensions.checks:
            check(name)
        if self.on_step is not None:
            self.on_step(name, round_, self.plan.rank())
        self.emit(name, round_)

    def emit(self, kind: str, round_: int, **data: Any) -> None:
        """Send an event to all subscribers."""
        self.hooks.events.send(Event(kind, self.experiment.origin.earlier_rounds + round_, self.clock(), data))
