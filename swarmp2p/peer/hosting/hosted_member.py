"""`start_member`, the one way to start a member. Its home decides what runs, whichever call or command starts it."""

import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import trio

from swarmp2p import timeouts
from swarmp2p.common.file_names import BUILTIN_BLOCKCHAIN_DIR, INITIAL_MODEL_FILE, MANIFEST_FILE, STUDIES_DIR
from swarmp2p.common.files import expand_user, write_file_readable_by_others
from swarmp2p.common.home import Home
from swarmp2p.common.liveness import running_since
from swarmp2p.common.member_names import names_file, read_names
from swarmp2p.common.urls import is_loopback_url
from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.chain.outages import retry_until_chain_reachable
from swarmp2p.control.devchain.embedded.integrity import require_chain_not_emptied
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.manifest_file import load_manifest, render
from swarmp2p.control.validator.departure import require_replaceable
from swarmp2p.control.validator.program import Genesis, require_program
from swarmp2p.core.config import PeerSettings
from swarmp2p.core.errors import ConfigError, InvitationRefused, SwarmError
from swarmp2p.core.tensor_schema import ModelFileSchema
from swarmp2p.core.types import Address, Phase
from swarmp2p.ml.merge.tensors import require_weights_match_schema
from swarmp2p.peer.chain.chain_watcher import ChainWatcher
from swarmp2p.peer.connections.reach import Reach
from swarmp2p.peer.context import Context
from swarmp2p.peer.files.roster_file import RosterFile
from swarmp2p.peer.hosting.approval import Approve, is_approved
from swarmp2p.peer.hosting.deletion import delete_home_files
from swarmp2p.peer.hosting.early_moves import follow_with_new_learner, leave_deleted_experiment
from swarmp2p.peer.hosting.ending import refuse_merges_in_left_contracts
from swarmp2p.peer.hosting.experiments import is_switch_unfinished, select_experiment
from swarmp2p.peer.hosting.following import Follower, StageMove
from swarmp2p.peer.hosting.founder_records import FounderRecords
from swarmp2p.peer.hosting.home_description import (
    HomeDescription,
    describe_home,
    is_usual_manifest,
    remember_manifest,
    remember_role,
)
from swarmp2p.peer.hosting.home_repair import other_key_error, repair_home
from swarmp2p.peer.hosting.invitees import read_invitees
from swarmp2p.peer.hosting.keywords import Terms
from swarmp2p.peer.hosting.local_chain import supervise_embedded_chain
from swarmp2p.peer.hosting.membership import Membership, fetch_renewal, watch_slow_start
from swarmp2p.peer.hosting.migration import migrate_home
from swarmp2p.peer.hosting.own_history import is_on_embedded_chain
from swarmp2p.peer.hosting.relay_changes import store_listed_relays
from swarmp2p.peer.hosting.roster_exchange import RosterExchange
from swarmp2p.peer.hosting.seats import Seats
from swarmp2p.peer.hosting.stored_role import Role, require_no_lost_file
from swarmp2p.peer.hosting.ticket_store import unused_ticket_names
from swarmp2p.peer.learner import Learner, LearnerThread
from swarmp2p.peer.method_choice import take_swarm_method
from swarmp2p.peer.options import DEFAULT_LISTEN_ADDRESSES, ExcessiveWeight, PeerOptions
from swarmp2p.peer.startup import (
    OpenedPeerResources,
    PeerNetwork,
    enroll,
    open_context_from_resources,
    open_network,
    open_resources,
)
from swarmp2p.peer.state.hooks import PeerHooks
from swarmp2p.peer.status.status_file import read_last_phase
from swarmp2p.peer.status.status_text import list_first_names

if TYPE_CHECKING:
    from swarmp2p.peer.hosting.admission import MemberTicketServer
    from swarmp2p.peer.hosting.member_validator import MemberValidator
from swarmp2p.peer.training.learner_capabilities import LearnerCapabilities

_log = logging.getLogger(__name__)

CHAIN_LINGER_SECONDS = 5.0
"""The longest time for which the host of a stopped swarm's chain waits for the other members to read the last block."""
_DISCONNECT_POLL_INTERVAL = 0.1


@dataclass(frozen=True, slots=True)
class MemberSetup:
    """The caller's part in starting a member.

    Attributes:
        options: The peer's options. Its addresses and invitation default to those in the home.
        manifest: The path of this member's `swarm.toml`, which may not exist yet.
        report: Receives progress messages.
        is_errand: Whether a command starts the member only to pass on a document, without taking part in rounds.
        approve: The site's function that judges the swarm's terms, if it has one.
        rounds: The number of merged rounds that a founder's program asks for, if it states one.
        recovers: Whether a founder recovers as soon as its members prove it out of date.
        ends_training: Whether a founder's embedded chain refuses further merges, while the members can still read it.
        stage_move: Prepares a ticket's holder for the founder's next swarm. It is set by a caller that handles `Restart`.
        hooks: The peer's calls to the layers above it. Starting the member adds those that its home needs.
    """

    options: PeerOptions
    manifest: Path
    report: Callable[[str], object] = _log.info
    is_errand: bool = False
    approve: Approve | None = None
    rounds: int | None = None
    recovers: bool = False
    ends_training: bool = False
    stage_move: StageMove | None = None
    hooks: PeerHooks = field(default_factory=PeerHooks)
    _answers: dict[object, bool] = field(default_factory=dict)

    @classmethod
    def of(
        cls, options: PeerOptions, manifest: str | Path | None, report: Callable[[str], object] | None = None
    ) -> "MemberSetup":
        """Apply the defaults, which include a manifest inside the home."""
        path = expand_user(manifest or expand_user(options.home) / MANIFEST_FILE)
        return cls(options, path.absolute(), report or _log.info)

    async def approves(self, terms: Terms) -> bool:
        """Return the site's answer. A co-founder meets the same terms several times, but is asked once."""
        if self.approve is None:
            return True
        manifest = terms.manifest
        urls = tuple(node for node in manifest.rpc if "://" in node)
        question = manifest.digest, urls, terms.name, terms.days, terms.max_weight, terms.seat, terms.validators
        if len(manifest.founders) == 1 or question not in self._answers:
            self._answers[question] = await is_approved(self.approve, terms)
        return self._answers[question]


@dataclass(slots=True)
class HostedMember:
    """The context of a started member, and the services that run alongside its peer."""

    context: Context
    description: HomeDescription
    validator: "MemberValidator | None" = None
    tickets: "MemberTicketServer | None" = None
    membership: Membership | None = None

    async def follow_chain(self) -> None:
        """Keep the view and the connections current until cancelled, for an errand that runs no rounds."""
        await ChainWatcher(self.context).run()

    async def require_chain_survives_leaving(self) -> None:
        """Raise `ConfigError` if the other members would lose their chain with this one."""
        if self.description.settings.validator_port:
            await require_replaceable(self.context.site.home.path)
        if self.description.hosts_chain:
            raise ConfigError(
                "This member cannot leave, because the swarm's blockchain would stop without it.",
                "Keep it running with learner=None, or let the members vote to stop the swarm.",
            )

    async def linger(self) -> None:
        """Hand over a former member's seat, and keep a stopped swarm's chain available until the others have closed."""
        ctx = self.context
        if self.validator is not None:  # Outside trio, a cancellation closes the peer, which leaves no time for this.
            await self.validator.retire_if_removed(ctx.manifest.contract)
        if ctx.view.phase is Phase.STOPPED and (self.description.hosts_chain or self.validator):
            with trio.move_on_after(timeouts.adapt(CHAIN_LINGER_SECONDS)):
                while ctx.host.connected():
                    await trio.sleep(_DISCONNECT_POLL_INTERVAL)


async def require_learner_fits(learner: Learner | LearnerThread | None, schema: ModelFileSchema) -> None:
    """Raise `SchemaMismatch` if a learner cannot train the model that `schema` describes."""
    if learner is not None:
        thread = learner if isinstance(learner, LearnerThread) else LearnerThread(learner)
        await take_swarm_method(thread, schema)
        await thread.call(lambda _: thread.capabilities.read_weights(partial(require_weights_match_schema, schema)))


def _require_own_key(home: Home, description: HomeDescription) -> None:
    """Raise `DamagedFile` if a ticket's holder has another key than the one that the founder has admitted."""
    invitation = description.invitation
    if description.role is Role.TICKET_HOLDER and invitation is not None:
        admitted = _open_roster(home, description).current.admissions
        if invitation.invite.invitee in admitted and home.key.address not in (*admitted, invitation.invite.invitee):
            raise other_key_error(home.path, home.key.address, invitation.invite.invitee)


def _require_seat_is_served(description: HomeDescription) -> None:
    """Raise `ConfigError` if a partner's peer would run without the validator on which the other sites count."""
    if description.holds_consortium_seat and running_since(description.path / STUDIES_DIR) is None:
        raise ConfigError(
            f"The site in {description.manifest.parent} runs one of the swarm's validators, which only the command line "
            "starts.",
            "Use `swarmp2p run` or `swarmp2p observe`, or keep `swarmp2p serve` running with `first_swarm = false` in "
            "site.toml.",
        )


@asynccontextmanager
async def open_member(setup: MemberSetup) -> AsyncIterator[HostedMember]:
    """Lock the home of a founded swarm's member, and start that member. A missing key is created."""
    repair_home(expand_user(setup.options.home), setup.manifest)
    if is_switch_unfinished(expand_user(setup.options.home), setup.manifest) and is_usual_manifest(
        expand_user(setup.options.home), setup.manifest
    ):
        with Home.open(setup.options.home, create=False) as home:
            select_experiment(home.path, setup.manifest, None)
    load_manifest(setup.manifest)  # A mistake in the manifest must not leave a new home behind.
    require_no_lost_file(expand_user(setup.options.home))
    invitation = await trio.to_thread.run_sync(setup.options.read_invitation)
    setup = replace(setup, options=replace(setup.options, invitation=invitation))
    with Home.open(setup.options.home, create=invitation is None) as home:  # A new key cannot have been invited.
        async with start_member(home, setup) as member:
            yield member


@asynccontextmanager
async def start_member(
    home: Home,
    setup: MemberSetup,
    on_chain_ready: Callable[[Reach, PeerNetwork | None], Awaitable[None]] | None = None,
) -> AsyncIterator[HostedMember]:
    """Start the chain, the validator, the network, the tickets and the orders that a home calls for.

    Args:
        home: The locked home.
        setup: The caller's choices.
        on_chain_ready: Founds the swarm, given the validator's network if there is one. It must leave a manifest.
    """
    description = describe_home(home.path, setup.manifest)
    if not setup.is_errand:
        _require_seat_is_served(description)
    _require_own_key(home, description)
    if description.hosts_chain and setup.manifest.exists():
        require_chain_not_emptied(home.path / BUILTIN_BLOCKCHAIN_DIR)
    settings = description.settings
    options = _with_stored_options(setup.options, description, home)
    roster = _open_roster(home, description)
    seats = None
    if description.has_listed_seats:
        seats = Seats(home.path, Genesis.parse(settings.genesis), roster)
    is_host = description.is_host and roster.founder == home.key.address
    if description.follows_orders:
        await trio.to_thread.run_sync(store_listed_relays, home.path, roster.current)
    elif setup.approve is None:  # A site that reviews what it runs stays in its contract.
        setup = replace(setup, stage_move=None)
    reach = _open_reach(home, description, options)
    network = validator = follower = None
    has_started = trio.Event()
    async with AsyncExitStack() as stack:
        await stack.enter_async_context(supervise_embedded_chain(description.path, settings.chain_port))
        uses_mdns = (options.mdns or reach.settings.mdns) and options.network is None
        is_founded = setup.manifest.exists()
        discover = partial(reach.discover_locally, setup.manifest, seats.occupied if seats else ())
        if uses_mdns and is_founded:  # Those who serve the chain may have moved.
            await stack.enter_async_context(discover())
        if description.has_roster and not is_host:
            follower = Follower(home, load_manifest(setup.manifest), description, roster, setup.stage_move)
            has_seat = description.holds_listed_seat
            await stack.enter_async_context(
                watch_slow_start(
                    follower.ask,
                    options.read_invitation(),
                    has_started,
                    has_seat=has_seat,
                    on_silence=partial(_warn_if_swarm_had_stopped, description),
                )
            )
        if seats is not None and description.holds_listed_seat:
            seat = _take_seat(home, replace(setup, options=options), reach, seats, roster, settings.validator_port)
            network, validator = await stack.enter_async_context(seat)
        if follower is not None and description.follows_orders and not setup.is_errand:
            stored = load_manifest(setup.manifest)
            if stored.contract in roster.current.deleted:
                await leave_deleted_experiment(home, stored, roster.current, options, follower)
            await follow_with_new_learner(home, stored, options, follower)
        if on_chain_ready is not None:
            await on_chain_ready(reach, network)
            description = describe_home(home.path, setup.manifest)
            options = replace(options, invitation=description.invitation)
        if uses_mdns and not is_founded:
            await stack.enter_async_context(discover())
        terms = load_manifest(setup.manifest)
        if description.has_roster:
            await trio.to_thread.run_sync(roster.adopt_rule, terms)
        if validator is not None:
            stack.push_async_callback(validator.retire_if_removed, terms.contract)
            terms = _point_manifest_at(validator.node.url, terms, setup.manifest)

        def fallbacks() -> list[str]:
            return seats.routes(terms.bootstrap) if seats is not None and validator is None else []

        if description.role is Role.FOUNDER:
            records = FounderRecords(home.path, home.key, roster)
            await trio.to_thread.run_sync(migrate_home, home.path, records, terms.contract)
        if description.follows_orders and roster.current.deleted:
            await trio.to_thread.run_sync(delete_home_files, home, roster.current, terms.contract)
        opening = open_resources(home, terms, options, reach, network, fallbacks(), roster)
        async with nullcontext() if follower is None else follower.explaining_wrong_chain():
            resources = await stack.enter_async_context(opening)
        if is_host and description.hosts_chain:
            refuse_merges_in_left_contracts(resources.tls, roster.current, terms.contract, leaves=setup.ends_training)
        if follower is not None:
            await follower.wait_for_own_history(resources.contract)
        hooks = _add_hooks(setup.hooks, resources, description, follower, validator)
        context = await _with_renewal(
            lambda renewed: stack.enter_async_context(open_context_from_resources(resources, renewed, hooks)),
            resources,
            description,
            options,
        )
        has_started.set()
        await trio.to_thread.run_sync(remember_manifest, description.path, setup.manifest)
        await trio.to_thread.run_sync(remember_role, description.path, terms, description.role)
        member = HostedMember(context, description, validator)
        async with trio.open_nursery() as nursery:
            if seats is not None and isinstance(contract := context.contract, SwarmContract):
                nursery.start_soon(seats.keep_current, context, lambda: contract.rpc.fall_back_to(fallbacks()))
            if validator is not None:
                nursery.start_soon(validator.follow_departures, context)
            if description.role is Role.PARTNER and not setup.is_errand:
                _warn_of_unanswered_tickets(context)
            if is_host:
                await _start_founder(member, nursery, setup, seats)
            elif follower is not None:
                member.membership = Membership(context, follows_orders=description.follows_orders)
                ask_founder = follower.ask if validator is None else partial(validator.watch_inquiry, follower.ask)
                await member.membership.start_as_member(nursery, follower, ask_founder, setup.approve)
            yield member
            nursery.cancel_scope.cancel()


def _add_hooks(
    hooks: PeerHooks,
    resources: OpenedPeerResources,
    description: HomeDescription,
    follower: Follower | None,
    validator: "MemberValidator | None",
) -> PeerHooks:
    """Return `hooks` with the members' names, the invited sites, and the calls to the services that this home runs."""
    hooks = replace(hooks, member_names=partial(_read_member_names, resources.roster, description.manifest))
    hooks = replace(hooks, invitees=partial(read_invitees, description.path, resources.manifest))
    if follower is not None and is_on_embedded_chain(resources.manifest):
        hooks = replace(hooks, require_own_history=partial(follower.wait_for_own_history, resources.contract))
    if validator is not None:
        hooks = replace(hooks, departing_validators=partial(validator.find_departing, resources.roster))
    return hooks


def _read_member_names(roster: RosterFile, manifest: Path) -> dict[Address, str]:
    """Return the known names by owner. They are only for display, so a damaged file has none."""
    names = roster.current.names
    with suppress(ConfigError, OSError):
        return names | read_names(names_file(manifest))
    return names


async def _start_founder(member: HostedMember, nursery: trio.Nursery, setup: MemberSetup, seats: Seats | None) -> None:
    from swarmp2p.peer.hosting.recovery import Recovery  # Small devices do without it.

    ctx = member.context
    ctx.stored_models.first_model_file = member.description.path / INITIAL_MODEL_FILE
    follows_orders = member.description.follows_orders
    member.membership = Membership(ctx, follows_orders=follows_orders)
    can_restart = setup.stage_move is not None
    records = await member.membership.start_as_founder(nursery, setup.report, setup.rounds, can_restart=can_restart)
    if not setup.is_errand and ctx.clock() < ctx.experiment.paused_until:  # The founder has come back to this swarm.
        await trio.to_thread.run_sync(records.pause, ctx.manifest.contract, 0)
    if (server := _answer_tickets(ctx, setup, records, member.membership.exchange, seats)) is None:
        return
    server.answers_tickets = follows_orders
    member.tickets = server if follows_orders else None
    if can_restart:
        recovery = Recovery(ctx, records, server.histories, setup.report, rounds=setup.rounds)
        nursery.start_soon(recovery.run)


@asynccontextmanager
async def keep_validating(home: Home, setup: MemberSetup) -> AsyncIterator[None]:
    """Run only the validator of a ticket's holder, if it has a seat. The founder needs it to start the next experiment."""
    description = describe_home(home.path, setup.manifest)
    async with AsyncExitStack() as stack:
        if description.holds_listed_seat:
            settings = description.settings
            roster = _open_roster(home, description)
            seats = Seats(home.path, Genesis.parse(settings.genesis), roster)
            setup = replace(setup, options=_with_stored_options(setup.options, description, home))
            reach = _open_reach(home, description, setup.options)
            if home.key.address in seats.occupied:
                await stack.enter_async_context(_take_seat(home, setup, reach, seats, roster, settings.validator_port))
        yield


def _open_roster(home: Home, description: HomeDescription) -> RosterFile:
    if description.role is Role.FOUNDER or (description.is_host and not description.manifest.exists()):
        return RosterFile(home.path, home.key.address)
    if description.has_roster:
        return RosterFile(home.path, load_manifest(description.manifest).founders[0])
    return RosterFile()


async def _with_renewal[ResultT](
    start: Callable[[PeerOptions], Awaitable[ResultT]],
    resources: OpenedPeerResources,
    description: HomeDescription,
    options: PeerOptions,
) -> ResultT:
    """Call `start`, which enrolls. If the stored invitation no longer suffices, try again with one from the founder."""
    try:
        return await start(options)
    except (InvitationRefused, ExcessiveWeight):
        if description.role is not Role.TICKET_HOLDER or options.read_invitation() != description.invitation:
            raise
        ask = Follower(resources.home, resources.manifest, description, resources.roster, None).ask
        if (invitation := await fetch_renewal(ask)) is None:
            raise
    return await start(replace(options, invitation=invitation))


def _with_stored_options(options: PeerOptions, description: HomeDescription, home: Home) -> PeerOptions:
    """Fill in the addresses and the invitation that the caller has left to the home."""
    listen = () if options.listen is DEFAULT_LISTEN_ADDRESSES else options.listen
    settings = description.settings.with_addresses(listen, options.announce)
    if settings.default_port:  # Tickets and reviews name this port.
        listen = tuple(settings.listen_addresses(str(home.key.peer_id)))
    return replace(
        options,
        listen=listen or settings.listen or options.listen,
        announce=settings.announce,
        invitation=options.invitation or description.invitation,
    )


def _open_reach(home: Home, description: HomeDescription, options: PeerOptions) -> Reach:
    stored = load_manifest(description.manifest).settings if description.manifest.exists() else PeerSettings()
    is_gateway = LearnerCapabilities(options.learner).combines_updates
    return Reach(
        home,
        options.local_settings(stored),
        takes_guests=description.role in (Role.FOUNDER, Role.PARTNER) or is_gateway,
        uses_relays=description.role is not Role.MANUAL or description.invitation is not None,
    )


def _warn_if_swarm_had_stopped(description: HomeDescription) -> None:
    if description.follows_orders and read_last_phase(description.path) == "stopped":
        _log.warning(
            "This swarm has already finished, and load_weights(%r) reads its model. The peer waits for the "
            "blockchain, usually at the founder, in case the members have reopened the swarm. Start the founder, or "
            "stop this program",
            str(description.path),
        )


def _point_manifest_at(url: str, terms: Manifest, manifest: Path) -> Manifest:
    """Make a member's own validator its node, also for commands, which must outlast the founder too.

    A file that already names a node on this machine may be another member's, and stays as it is.
    """
    own = replace(terms, rpc=(url,))
    if not any(node.startswith("http") and is_loopback_url(node) for node in terms.rpc):
        with suppress(OSError):
            write_file_readable_by_others(manifest, render(own))
    return own


def _answer_tickets(
    context: Context, setup: MemberSetup, records: FounderRecords, exchange: RosterExchange, seats: Seats | None
) -> "MemberTicketServer | None":
    from swarmp2p.peer.hosting.admission import MemberTicketServer  # Small devices do without it.

    if context.tls is None:
        _log.warning("This founder cannot answer tickets, because they need the default network")
        return None
    server = MemberTicketServer(
        context, setup.manifest, records, exchange, seats, setup.report, recovers=setup.recovers
    )
    server.attach(context.tls.relay)
    return server


def _warn_of_unanswered_tickets(context: Context) -> None:
    """Warn unless an extension has attached the project's ticket server, which also offers the script."""
    if context.tls is None or context.tls.relay.desk is None:
        with suppress(SwarmError, OSError):
            if names := unused_ticket_names(context.site.home.path, context.view):
                _log.warning(
                    "The tickets of %s are answered only while `swarmp2p run` or `swarmp2p observe` runs this peer",
                    list_first_names(names),
                )


@asynccontextmanager
async def _take_seat(
    home: Home, setup: MemberSetup, reach: Reach, seats: Seats, roster: RosterFile, port: int
) -> AsyncIterator[tuple[PeerNetwork, "MemberValidator"]]:
    """Open the network before the chain, which the validator gets from the other seats."""
    from swarmp2p.peer.hosting.member_validator import run_member_validator  # Small devices do without pydantic.

    options = setup.options
    if options.network is not None:
        raise ConfigError(f"The member in {home.path} runs a validator, which needs libp2p.", "Omit `network`.")
    await trio.to_thread.run_sync(require_program)
    terms = load_manifest(setup.manifest) if setup.manifest.exists() else None
    async with open_network(home, terms, options, reach, seats.occupied.get(home.key.address, ())) as network:
        if terms is not None and home.key.address not in seats.occupied:  # The others connect only to members.
            async with open_resources(home, terms, options, reach, network, roster=roster) as resources:
                description = describe_home(home.path, setup.manifest)
                view = await _with_renewal(partial(enroll, resources), resources, description, options)
                await retry_until_chain_reachable(lambda: seats.refresh(resources.contract, view))
        _, tls = network
        assert tls is not None
        names = partial(_read_member_names, roster, setup.manifest)
        async with run_member_validator(home, tls, seats, port, setup.manifest, names, setup.report) as validator:
            yield network, validator
