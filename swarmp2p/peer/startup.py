"""Peer startup, which opens the layers in order and connects them. If one fails, the earlier ones are closed."""

import logging
import math
import os
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, TypeAlias

import trio

from swarmp2p import timeouts
from swarmp2p.common.files import expand_user
from swarmp2p.common.home import (
    CONTENT_STORE_FOLDER,
    MODEL_TO_CROSS_EVALUATE_DIGEST_FILE,
    SCAN_CHECKPOINTS_FOLDER,
    Home,
    shared_evaluations_folder,
)
from swarmp2p.common.identity import address_from_public_key, public_key_from_multiaddr
from swarmp2p.common.tracebacks import unwrapped
from swarmp2p.control.chain.accounts import build_not_a_member_error
from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.chain.enrollment import (
    enroll_as_swarm_member,
    require_multiaddrs_fit_contract,
    top_up_stake,
    trim_multiaddrs_to_contract_limit,
    verify_deployed_swarm_contracts,
)
from swarmp2p.control.chain.faucet import fund
from swarmp2p.control.chain.fees import gwei_to_wei, retry_until_gas_affordable
from swarmp2p.control.chain.interface import Control
from swarmp2p.control.chain.outages import retry_until_chain_reachable
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.terms.invitation import Invitation
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.program_bundle import require_table_read_with_agreed_schema
from swarmp2p.control.terms.summary import describe_timeouts_too_short_for_rtt
from swarmp2p.core.chain_view import View, place_among_trainers
from swarmp2p.core.config import Config, PeerSettings
from swarmp2p.core.errors import (
    ChainUnreachable,
    HomeLocked,
    NotAMember,
    WrongChain,
)
from swarmp2p.core.local_state import LocalState
from swarmp2p.core.peer_action_outcomes import record_restored_state
from swarmp2p.core.progress import VOTE_TO_STOP_TRAINING_TIMEOUT, WaitRecord
from swarmp2p.core.types import Address, Phase
from swarmp2p.dataplane.content.embedded_store import EmbeddedStore
from swarmp2p.dataplane.content.exchange import CONTENT_PROTOCOL, ContentServer, Fetcher, LiveRegistry
from swarmp2p.dataplane.content.interface import (
    ContentStore,
    OpenStore,
    Publishes,
    PublishesPerSwarm,
    remove_file_from_store,
    store_with_fallback_methods,
)
from swarmp2p.dataplane.network.activity import Activity
from swarmp2p.dataplane.network.addresses import choose_stable_listen_port
from swarmp2p.dataplane.network.host import Libp2pHost, find_host_using_same_key, open_host
from swarmp2p.dataplane.network.interface import Host, Stream
from swarmp2p.ml.merge.apply_rules import check_training_during_merge_allowed, parse_model_adoption_rule
from swarmp2p.ml.merge.registry import rule_from_id
from swarmp2p.ml.merge.self_test import verify_merge_kernels
from swarmp2p.peer.chain.chain_watcher import dial_registered_multiaddrs, read_multiaddrs, update_network_allowlist
from swarmp2p.peer.connections.ipfs import (
    are_models_public,
    keep_publishing_files_to_ipfs,
    kubo_store_factory,
    run_bitswap_service,
)
from swarmp2p.peer.connections.reach import Reach
from swarmp2p.peer.connections.relay_access import compute_relay_limits_for_bandwidth, enable_rpc_proxy
from swarmp2p.peer.connections.transfers import (
    FileTransferHostAdapter,
    TlsConnectionManager,
    open_tls_connection_manager,
)
from swarmp2p.peer.context import Context
from swarmp2p.peer.devices.desk import DeviceDesk
from swarmp2p.peer.extension import Swarm
from swarmp2p.peer.files.roster_file import RosterFile
from swarmp2p.peer.learner import LearnerThread, is_subprocess_learner
from swarmp2p.peer.options import (
    AggregationWeightProvider,
    BatchesPerRoundProvider,
    ExcessiveWeight,
    PeerOptions,
    describe_excessive_weight,
)
from swarmp2p.peer.round.ended_loops import count_sites_that_end_training
from swarmp2p.peer.round.line import LinePosition
from swarmp2p.peer.round.residual import CompressionResidualStore
from swarmp2p.peer.state.clock import ChainCorrectedClock
from swarmp2p.peer.state.experiment import Experiment
from swarmp2p.peer.state.hooks import PeerHooks
from swarmp2p.peer.state.kept_files import KeptFiles
from swarmp2p.peer.state.site import Site
from swarmp2p.peer.status.round_log import describe_membership_expiry
from swarmp2p.peer.training.agreed_epsilon import require_private_learner, warn_of_unnamed_budget
from swarmp2p.peer.training.earlier_spending import find_recorded_budget, require_earlier_spending_recorded
from swarmp2p.peer.training.learner_capabilities import LearnerCapabilities, TrainingPlan
from swarmp2p.peer.training.model_ownership import claim_model
from swarmp2p.peer.training.update_exposure import find_exposure

_log = logging.getLogger(__name__)

_LATE_ADDRESS_TIMEOUT = 10.0

PeerNetwork: TypeAlias = tuple[Host, TlsConnectionManager | None]


@asynccontextmanager
async def open_resources(
    home: Home,
    manifest: Manifest,
    options: PeerOptions,
    reach: Reach,
    network: PeerNetwork | None = None,
    fallbacks: Sequence[str] = (),
    roster: RosterFile | None = None,
) -> AsyncIterator["OpenedPeerResources"]:
    """Connect to a swarm's chain and verify its contracts, and open the network unless `network` is given.

    `fallbacks` are the multiaddrs of members through which the chain is reached if the manifest's nodes fail.
    """
    await trio.to_thread.run_sync(verify_merge_kernels, manifest.rule)
    invitation = options.read_invitation()
    roster = roster or RosterFile()
    key, settings = home.key, options.local_settings(manifest.settings)
    rpc = RpcClient.of(manifest, key=key, invitation=invitation, round_trip=settings.round_trip, dialer=reach.dialer)
    rpc.max_gas_price = gwei_to_wei(settings.max_gas_price)
    rpc.fall_back_to(fallbacks)

    async def prepare_to_enroll() -> None:
        if invitation is not None:
            await fund(rpc, key.address)
            await top_up_stake(rpc, manifest, key, invitation.invite.stake, home.journal)

    async with rpc, AsyncExitStack() as stack:
        contract = SwarmContract(rpc, manifest.contract, key.secret, home.journal)
        contract.scanner.folder = home.path / SCAN_CHECKPOINTS_FOLDER

        async def verify() -> Config:
            return await verify_deployed_swarm_contracts(rpc, manifest, contract)

        verified = None
        if network is None and not rpc.own_nodes and (last_addresses := reach.last_addresses()):
            try:
                verified = await verify()
            except ChainUnreachable:  # A member that serves the chain may have moved, and then connects to this one.
                network = await stack.enter_async_context(open_network(home, manifest, options, reach, last_addresses))
                keys = filter(None, map(public_key_from_multiaddr, [*manifest.rpc, *fallbacks]))
                network[0].set_members(frozenset(map(address_from_public_key, keys)))
        config: Config = await retry_until_chain_reachable(verify) if verified is None else verified
        if network is None:
            recorded = await retry_until_chain_reachable(lambda: contract.addresses_of([key.address]))
            network = await stack.enter_async_context(
                open_network(home, manifest, options, reach, recorded[key.address])
            )
        host, tls = network
        if tls is not None:
            enable_rpc_proxy(tls.relay, rpc, contract, manifest, config, roster)
        yield OpenedPeerResources(manifest, config, home, contract, host, tls, rpc.now, prepare_to_enroll, roster)


async def _check_key_not_in_use(home: Home, recorded_addresses: Sequence[str]) -> None:
    """Raise `HomeLocked` if another process with this key answers at the member's addresses in the contract.

    Two processes with the same key would sign contradictory messages.
    """
    address = await find_host_using_same_key(home.key.public, recorded_addresses)
    if address is not None:
        raise HomeLocked(
            f"Another peer is already running at {address} with the key from {home.path}.",
            "Each peer needs its own key. Stop the other process, or use a separate home directory with a new key.",
        )


@asynccontextmanager
async def open_network(
    home: Home, manifest: Manifest | None, options: PeerOptions, reach: Reach, recorded_addresses: Sequence[str]
) -> AsyncIterator[PeerNetwork]:
    """Open the peer's network host, and a TLS server that shares its port. A custom network gets no TLS, because it may
    not be based on IP.

    The port recorded in the contract is preferred, so that the record stays valid without a transaction.
    """
    key = home.key
    if options.network is not None:
        async with options.network(key.secret) as host:
            yield host, None
        return
    await _check_key_not_in_use(home, recorded_addresses)
    settings = options.local_settings(manifest.settings if manifest else PeerSettings())
    port = choose_stable_listen_port(recorded_addresses)
    limits = compute_relay_limits_for_bandwidth(settings.relay_rate)
    async with (
        open_host(key.secret, options.listen, options.announce, port=port) as libp2p,
        open_tls_connection_manager(libp2p, key.secret, limits, reach.dialer) as tls,
    ):
        if options.announce:
            require_multiaddrs_fit_contract(libp2p.multiaddrs())
        async with reach.be_reachable(tls):
            yield libp2p, tls


@dataclass(frozen=True, slots=True)
class OpenedPeerResources:
    """The settings and opened resources on which a peer runs: its data directory, contract client and network
    connections.
    """

    manifest: Manifest
    config: Config
    home: Home
    contract: Control
    host: Host
    tls: TlsConnectionManager | None = None
    """The preferred transport for content, or None to use only the network's streams."""
    now: Callable[[], float] = time.time
    """A function that returns the chain's Unix time."""
    before_enrolling: Callable[[], Awaitable[None]] | None = None
    """A callback that runs after an invitation has been verified and before enrollment."""
    roster: RosterFile = field(default_factory=RosterFile)
    steady: Callable[[], float] = time.monotonic
    """A function that returns monotonic seconds, by which the peer times its work and detects jumps of `now`."""


@asynccontextmanager
async def open_on(
    manifest: Manifest,
    config: Config,
    home: Home,
    contract: Control,
    host: Host,
    *,
    tls: TlsConnectionManager | None = None,
    virtual_now: Callable[[], float] | None = None,
    **options: Any,
) -> AsyncIterator[Context]:
    """Create a peer's shared state on an already opened chain and network of any implementation.

    Args:
        manifest: The configuration on which the swarm's members agreed.
        config: The swarm's configuration, as the contract has it.
        home: The peer's opened data directory.
        contract: The client of the swarm's contract.
        host: The network host.
        tls: The preferred transport for content, or None to use only the host's streams.
        virtual_now: A function that returns a test's virtual Unix time, or None to use the system's clocks.
        **options: Fields of `PeerOptions`. Those for the network and the home are ignored.

    Yields:
        The peer's context.

    Raises:
        ConfigError: If an option is invalid or conflicts with the swarm's agreed settings.
        NotAMember: If the key is not a member and there is no invitation.
        InvitationRefused: If the invitation is not valid.
    """
    layers = OpenedPeerResources(manifest, config, home, contract, host, tls)
    async with open_on_layers(layers, PeerOptions(**options), virtual_now) as context:
        yield context


@asynccontextmanager
async def open_on_layers(
    layers: OpenedPeerResources,
    options: PeerOptions,
    virtual_now: Callable[[], float] | None,
    hooks: PeerHooks | None = None,
) -> AsyncIterator[Context]:
    """Do the work of `open_on`, for callers that also have hooks."""
    if virtual_now is not None:
        layers = replace(layers, now=virtual_now, steady=virtual_now)
    with timeouts.assume_round_trip_time(options.local_settings(layers.manifest.settings).round_trip):
        async with open_context_from_resources(layers, options, hooks) as context:
            yield context


@asynccontextmanager
async def open_context_from_resources(
    layers: OpenedPeerResources, options: PeerOptions, hooks: PeerHooks | None = None
) -> AsyncIterator[Context]:
    """Enroll if necessary, open the content store, start the extensions, and yield the peer's shared state."""
    with claim_model(options.learner, layers.home.key.address) as claim:
        async with _open_context(layers, options, hooks) as context:
            claim.has_ended = lambda: context.view.phase is Phase.STOPPED
            context.site.learner.watch = claim.watch
            context.site.learner.observe_training = claim.observe_training
            with unwrapped():
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(context.documents.run, nursery)
                    for extension in options.extensions:
                        extension.start(Swarm(context, nursery))
                    if extend_peer := context.site.learner.capabilities.extend_peer:
                        extend_peer(Swarm(context, nursery))
                    if context.tls is not None:
                        context.tls.relay.device_desk = DeviceDesk(context).answer
                    yield context
                    nursery.cancel_scope.cancel()


@asynccontextmanager
async def _open_context(
    layers: OpenedPeerResources, options: PeerOptions, hooks: PeerHooks | None
) -> AsyncIterator[Context]:
    manifest = layers.manifest
    await _check_before_enrolling(layers, options)
    is_public = are_models_public(manifest, options.max_ipfs_peers)
    content = options.content if options.ipfs is None else kubo_store_factory(options.ipfs)
    # Open the store first, so that a failure here does not waste a transaction.
    async with open_content_store(content, layers.home) as store:
        context = await _enroll_and_create_context(layers, options, hooks or PeerHooks(), store, is_public=is_public)
        if isinstance(store, PublishesPerSwarm):
            salt = context.view.salt
            is_successor = await trio.to_thread.run_sync(layers.home.journal.has_only_other_swarms, salt)
            await trio.to_thread.run_sync(store.publish_for, salt.hex(), is_successor)
        await restore_local_state(context)
        await sync_learner_privacy_ledger(context)
        update_network_allowlist(context)
        layers.host.handle(CONTENT_PROTOCOL, partial(_serve_content, context, ContentServer(store, live=context.live)))
        if layers.tls is not None:
            layers.tls.serve(store, context.live)
            context.downloads.scheduler.on_speed_change = layers.tls.server.set_link_speed
        await _dial_bootstrap_addresses(context)
        async with run_bitswap_service(
            layers.host,
            store,
            max_ipfs_peers=options.max_ipfs_peers,
            public=context.public_digests,
            unserved=lambda: context.chain.unserved,
        ) as context.fetch_from_ipfs:
            files = (lambda: {*context.public_digests(), layers.config.purpose}) if is_public else None
            async with keep_publishing_files_to_ipfs(
                store, files, context.next_change_event, lambda: context.view.phase is Phase.STOPPED
            ):
                yield context


async def _check_before_enrolling(layers: OpenedPeerResources, options: PeerOptions) -> None:
    """Raise an error if this member cannot train as the swarm has agreed."""
    manifest = layers.manifest
    require_options_fit_terms(options, manifest)
    round_trip = options.local_settings(manifest.settings).round_trip
    if timeout_warning := describe_timeouts_too_short_for_rtt(manifest, round_trip):
        _log.warning(
            "Members with high network latency may miss rounds because this swarm's timeouts are too short: %s",
            timeout_warning,
        )
    warn_of_unnamed_budget(options.learner)
    await _check_earlier_spending(layers, LearnerCapabilities(options.learner))
    if options.learner is not None and not is_subprocess_learner(options.learner):
        await trio.to_thread.run_sync(require_table_read_with_agreed_schema, manifest)


async def _enroll_and_create_context(
    layers: OpenedPeerResources, options: PeerOptions, hooks: PeerHooks, store: ContentStore, *, is_public: bool
) -> Context:
    manifest = layers.manifest
    clock = ChainCorrectedClock(layers.now, layers.steady)
    rule = rule_from_id(manifest.rule)
    view = await enroll(layers, options)
    site = Site(
        home=layers.home,
        roster=layers.roster,
        learner=LearnerThread(options.learner, layers.steady),
        trains=options.learner is not None,
        weight=AggregationWeightProvider(options.weight or 1, is_paced=manifest.every is not None),
        local_interval=BatchesPerRoundProvider(options.sync_interval, manifest.sync_interval),
        disclosure=options.disclosure(manifest),
        max_storage_mb=options.max_storage_mb,
    )
    experiment = Experiment(layers.roster, manifest.contract, layers.config)
    context = Context(
        site=site,
        experiment=experiment,
        hooks=hooks,
        on_step=options.on_step,
        manifest=manifest,
        config=layers.config,
        settings=options.local_settings(manifest.settings).in_force(),
        rule=rule,
        domain=await retry_until_chain_reachable(layers.contract.domain),
        contract=layers.contract,
        host=layers.host,
        tls=layers.tls,
        content=store_with_fallback_methods(store),
        fetcher=Fetcher(
            store, FileTransferHostAdapter(layers.host), direct=None if layers.tls is None else layers.tls.links
        ),
        live=LiveRegistry(layers.steady),
        activity=layers.host.activity if isinstance(layers.host, Libp2pHost) else Activity(),
        clock=clock,
        view=view,
        store=LocalState(
            me=layers.contract.account,
            weight=_declared_weight(options) or _find_last_weight(view, experiment, layers.contract.account),
            started_at=clock(),
            pace=manifest.every or 0,
            is_new_to_vote=view.merged_rounds > 0 or experiment.earlier.initial is not None,
            votes_on_initial_model=experiment.earlier.needs_vote,
            end_requests_needed=count_sites_that_end_training(manifest),
            max_submission_delay=manifest.wait_limit or manifest.grace - manifest.contract_grace,
            wait=WaitRecord(
                manifest.wait_limit,
                interval=manifest.interval_seconds,
                stop_vote_timeout=timeouts.scale_for_latency(VOTE_TO_STOP_TRAINING_TIMEOUT),
            ),
        ),
        files=KeptFiles(publishes_models=is_public and isinstance(store, Publishes)),
        interval=manifest.sync_interval,
    )
    site.learner.plan_training = partial(_plan_training, context)
    return context


async def _serve_content(context: Context, server: ContentServer, stream: Stream, peer: Address) -> None:
    """Answer requests on a stream. It ends once its member stays connected only as a validator."""
    async with trio.open_nursery() as nursery:

        async def end_when_unserved() -> None:
            while peer not in context.chain.unserved:
                await context.wait_for_change()
            nursery.cancel_scope.cancel()

        if context.hooks.departing_validators is not None:
            nursery.start_soon(end_when_unserved)
        if peer not in context.chain.unserved:
            await server.serve(stream, peer)
        nursery.cancel_scope.cancel()


def require_options_fit_terms(options: PeerOptions, manifest: Manifest) -> None:
    """Raise `ConfigError` if a member with these options could not take part in a swarm. This needs no chain."""
    settings = options.local_settings(manifest.settings).in_force()
    check_training_during_merge_allowed(
        parse_model_adoption_rule(manifest.apply), speculative=settings.speculative, overlap=bool(settings.overlap)
    )
    options.disclosure(manifest)
    # A member that resumes is only warned that nothing is published, and can still take its files back from the node.
    has_run = os.path.exists(expand_user(options.home) / CONTENT_STORE_FOLDER)
    are_models_public(manifest, options.max_ipfs_peers, None if has_run else options.ipfs)
    require_private_learner(options.learner, manifest.epsilon)


def _declared_weight(options: PeerOptions) -> int | None:
    return getattr(options.weight, "declared", None) if callable(options.weight) else options.weight


def _find_last_weight(view: View, experiment: Experiment, account: Address) -> int:
    """Return the weight of a member's last update, or 1. Its first vote after a start precedes its next update."""
    me = view.member(account)
    if me is not None and me.weight:
        return me.weight
    initial = experiment.earlier.initial
    earlier = None if initial is None or me is None else initial.tally.members.get(me.owner.hex())
    return 1 if earlier is None else max(1, earlier.weight)


async def enroll(layers: OpenedPeerResources, options: PeerOptions) -> View:
    """Finish any interrupted transaction, become a member if necessary, and return the contract's state."""
    await retry_until_chain_reachable(layers.contract.resend_pending)
    invitation = options.read_invitation()
    return await retry_until_chain_reachable(
        lambda: retry_until_gas_affordable(
            lambda: _ensure_enrolled(layers, invitation, _declared_weight(options), layers.now())
        )
    )


async def _dial_bootstrap_addresses(context: Context) -> None:
    """Dial the bootstrap addresses. A key that has never been a member is treated as a relay."""
    for multiaddr in context.manifest.bootstrap:
        key = public_key_from_multiaddr(multiaddr)
        member = (
            None
            if key is None
            else await retry_until_chain_reachable(partial(context.contract.member, address_from_public_key(key)))
        )
        if context.tls is not None and member is not None and member.term == 0 and not member.status.enrolled:
            context.tls.host.add_relays([multiaddr])
        else:
            if context.tls is not None and key is not None:
                context.tls.host.neighborhood.bootstrap_members.add(address_from_public_key(key))
            dial_registered_multiaddrs(context, [multiaddr])


@asynccontextmanager
async def open_content_store(content: ContentStore | OpenStore | None, home: Home) -> AsyncIterator[ContentStore]:
    """Yield the content store for a peer.

    A store instance is yielded as it is and left open. A store factory, or the embedded store if `content` is None, is
    opened in the peer's data directory (`home`) and closed on exit.
    """
    if content is not None and not callable(content):
        yield content
        return
    store = await trio.to_thread.run_sync(content or EmbeddedStore, home.content)
    try:
        yield store
    finally:
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(store.close)


async def _ensure_enrolled(
    layers: OpenedPeerResources, invitation: Invitation | None, declared_weight: int | None, now: float
) -> View:
    """Ensure that this account is a member with up-to-date network addresses in the contract, and return the contract's
    resulting state.

    The account enrolls with the invitation if necessary, or renews its membership with an invitation that allows a
    larger aggregation weight. A `declared_weight` of None means that the weight varies and may reach the allowed
    maximum.

    Raises:
        NotAMember: If the account is not a member and cannot enroll.
        InvitationRefused: If the invitation is not valid.
        ConfigError: If the weight exceeds the one with which the member was invited.
    """
    contract, addresses = layers.contract, trim_multiaddrs_to_contract_limit(layers.host.multiaddrs())
    view = await contract.state()
    me = view.member(contract.account)
    is_member = me is not None and me.is_authorized(now)
    max_weight = me.max_weight if me is not None and is_member else 0
    if invitation is not None and (me is None or invitation.invite.term == me.term):
        max_weight = max(max_weight, invitation.invite.max_weight)
    # An observer has no weight, regardless of what its script declares.
    weight = max_weight if declared_weight is None or not max_weight else declared_weight
    if weight > max_weight:
        if contract.account not in layers.roster.current.weight_limits:
            raise ExcessiveWeight(*describe_excessive_weight(weight, max_weight))
        weight = max_weight  # The founder has chosen this limit for the member, knowing its weight.
    if me is not None and is_member and weight <= me.max_weight:
        if (await read_multiaddrs(contract, [contract.account])).get(contract.account) == tuple(addresses):
            return view
        # The validators of a stopped swarm may be off, and fetching its model needs no transaction.
        with trio.move_on_after(timeouts.adapt(_LATE_ADDRESS_TIMEOUT) if view.phase is Phase.STOPPED else math.inf):
            await contract.set_addresses(addresses)
        return await contract.state()
    if me is None or not me.status.enrolled:
        membership = await contract.member(contract.account)
        if (membership.address, membership.owner) != (contract.account, contract.account):
            raise await build_not_a_member_error(contract, contract.account)
    if invitation is not None:
        manifest, prepare = layers.manifest, layers.before_enrolling
        return await enroll_as_swarm_member(contract, manifest, layers.config, invitation, addresses, now, prepare)
    account = f"0x{contract.account.hex()}"
    if me is not None and me.status.enrolled:
        raise NotAMember(
            f"{describe_membership_expiry(me)}.",
            "Ask for a new invitation, and pass its file as `invitation` (--invitation).",
        )
    raise NotAMember(
        f"{account} is not a member of this swarm.",
        f"Ask a founder for an invitation (`swarmp2p invite swarm.toml {account} --max-weight SAMPLES`), and "
        f"pass its file as `invitation` (--invitation).",
    )


async def restore_local_state(context: Context) -> None:
    """Restore this member's model update, latest validation report and stored files from an earlier run with the same
    data directory.
    """
    store, content, journal = context.store, context.content, context.site.home.journal

    def read() -> None:
        journal.open_swarm(context.view.salt)
        journal.record_contract(context.view.salt, context.manifest.contract)
        context.files.leftovers = frozenset(content.digests())
        journal.sit_out_if_lost(context.view.round - int(context.view.phase is not Phase.MERGING))
        CompressionResidualStore(context.site.home.path).set_aside_if_damaged()
        update = journal.update()
        position = LinePosition.load(context.site.home.path)
        if position is not None and position.has_moved_back(context.view):
            update = None
        elif position is None and update is None:  # Any stored residual belongs to another swarm.
            CompressionResidualStore(context.site.home.path).discard()
        if update is not None and not content.verify(update.digest):
            update = None
        held = [*filter(content.verify, (context.view.head, context.view.best, context.config.genesis))]
        record_restored_state(store, update, journal.report(), held if update is None else [update.digest, *held])
        journal.set_retained_files(store.held)
        journal.set_retained_files((), context.manifest.digest)
        shared_model_marker = (
            shared_evaluations_folder(context.site.home.path, context.manifest.contract)
            / MODEL_TO_CROSS_EVALUATE_DIGEST_FILE
        )
        if shared_model_marker.exists():  # A model is shared for evaluation only during the run that shared it.
            if (shared_digest := shared_model_marker.read_bytes()) not in store.held:
                remove_file_from_store(content, shared_digest)
            shared_model_marker.unlink()

    await trio.to_thread.run_sync(read)


def _plan_training(context: Context) -> TrainingPlan:
    view = context.view
    me = view.member(context.store.me)
    place = 0 if me is None else place_among_trainers(view.members, me.index)
    exposure = find_exposure(context.rule.id, context.config.f, context.site.key.secret)
    # The loaded model may be one merge ahead of the contract.
    _, merges = context.site.learner.state.loaded_model or (b"", view.merged_rounds)
    return TrainingPlan(
        place,
        batches=max(1, view.max_rounds - view.merged_rounds) * context.interval,
        exposure=exposure,
        earlier_batches=(context.experiment.earlier.merges + merges) * context.interval,
    )


async def _check_earlier_spending(layers: OpenedPeerResources, learner: LearnerCapabilities) -> None:
    manifest = layers.manifest
    roster = layers.roster.current
    me = layers.contract.account
    if find_recorded_budget(learner, manifest) is None:
        return
    on_chain = {}
    if isinstance(contract := layers.contract, SwarmContract):
        for key in roster.namesakes(me):
            count = partial(contract.count_updates, key, manifest.transaction, masked=layers.config.mask_group != 0)
            on_chain[key] = await retry_until_chain_reachable(count)
    await trio.to_thread.run_sync(require_earlier_spending_recorded, learner, manifest, roster, me, on_chain)


async def sync_learner_privacy_ledger(context: Context) -> None:
    """Tell the learner's differential privacy accounting how many updates this member has submitted on the chain,
    through the learner's `belongs_to` method if it has one.

    Raises:
        ConfigError: If the learner's privacy ledger (its record of the budget spent) lacks updates that this member has
            submitted.
    """
    belongs_to, count_updates = (
        context.site.learner.capabilities.belongs_to,
        getattr(context.contract, "count_updates", None),
    )
    if belongs_to is None:
        return
    manifest, me, submitted_updates = context.manifest, context.store.me, 0
    try:
        if count_updates is not None:  # A custom control layer does not have to provide history.
            submitted_updates = await count_updates(me, manifest.transaction, masked=context.config.mask_group != 0)
    except (ChainUnreachable, WrongChain) as error:
        _log.warning(
            "Could not check that the differential privacy accounting includes all updates that this member has "
            "submitted: %s",
            error,
        )
    await trio.to_thread.run_sync(belongs_to, f"0x{manifest.contract.hex()}", f"0x{me.hex()}", submitted_updates)
