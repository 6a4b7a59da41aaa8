"""A member's peer together with what it hosts for the swarm: a ticket server, a chain or a validator."""

import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

import trio

from swarmp2p import timeouts
from swarmp2p.common.files import expand_user
from swarmp2p.common.home import Home
from swarmp2p.common.project_dir import MANIFEST_FILE, write_file_readable_by_others
from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.terms.invitation import Invitation
from swarmp2p.control.terms.manifest_file import load_manifest, render
from swarmp2p.control.validator.departure import require_replaceable
from swarmp2p.control.validator.program import Genesis, require_program
from swarmp2p.core.errors import ConfigError
from swarmp2p.core.tensor_schema import ModelFileSchema
from swarmp2p.core.types import Phase
from swarmp2p.ml.merge.tensors import require_weights_match_schema
from swarmp2p.peer.chain_watcher import retry_until_chain_reachable
from swarmp2p.peer.context import Context
from swarmp2p.peer.hosting.keywords import CreateKeywords, JoinKeywords
from swarmp2p.peer.hosting.node_settings import INVITATION_FILE, NodeSettings
from swarmp2p.peer.hosting.seats import Seats
from swarmp2p.peer.learner import Learner, LearnerThread
from swarmp2p.peer.options import PeerOptions
from swarmp2p.peer.startup import PeerNetwork, enroll, open_context_from_resources, open_network, open_resources

if TYPE_CHECKING:
    from swarmp2p.peer.hosting.admission import MemberTicketServer
    from swarmp2p.peer.hosting.member_validator import MemberValidator

_log = logging.getLogger(__name__)

CHAIN_LINGER_SECONDS = 5.0
"""The longest time for which the host of a stopped swarm's chain waits for the other members to read the last block."""
_DISCONNECT_POLL_INTERVAL = 0.1


@dataclass(frozen=True, slots=True)
class MemberSetup:
    """The arguments that creating and joining have in common.

    Attributes:
        manifest: The path of this member's `swarm.toml`, which may not exist yet.
        report: Receives progress messages.
    """

    options: PeerOptions
    manifest: Path
    report: Callable[[str], object]

    @classmethod
    def of(cls, options: PeerOptions, arguments: CreateKeywords | JoinKeywords) -> "MemberSetup":
        manifest = expand_user(arguments.get("manifest") or expand_user(options.home) / MANIFEST_FILE)
        return cls(options, manifest, arguments.get("on_message") or _log.info)


@dataclass(slots=True)
class HostedMember:
    """The context of a peer that `create` or `join` has opened, and the services that run alongside it."""

    context: Context
    hosts_embedded_chain: bool
    seats: Seats | None
    validator: "MemberValidator | None"
    tickets: "MemberTicketServer | None" = None

    async def require_chain_survives_leaving(self) -> None:
        """Raise `ConfigError` if the other members would lose their chain with this one."""
        await require_replaceable(self.context.home.path)
        if self.hosts_embedded_chain:
            raise ConfigError(
                "This member cannot leave, because the swarm's blockchain would stop without it.",
                "Keep it running with learner=None, or let the members vote to stop the swarm.",
            )

    async def linger(self) -> None:
        """Hand over a former member's seat, and keep a stopped swarm's chain available until the others have closed."""
        ctx = self.context
        if self.validator is not None:  # Outside trio, a cancellation closes the peer, which leaves no time for this.
            await self.validator.retire_if_removed(ctx.manifest.contract)
        if ctx.view.phase is Phase.STOPPED and (self.hosts_embedded_chain or self.validator):
            with trio.move_on_after(timeouts.adapt(CHAIN_LINGER_SECONDS)):
                while ctx.host.connected():
                    await trio.sleep(_DISCONNECT_POLL_INTERVAL)


async def require_learner_fits(learner: Learner | None, schema: ModelFileSchema) -> None:
    """Raise `SchemaMismatch` if a learner cannot train the model that `schema` describes."""
    if learner is not None:
        await LearnerThread(learner).call(lambda own: require_weights_match_schema(schema, own.get_weights()))


@asynccontextmanager
async def open_hosted_member(
    home: Home, setup: MemberSetup, on_chain_ready: Callable[[], Awaitable[None]] | None = None
) -> AsyncIterator[HostedMember]:
    """Start the validator that a home's settings call for, if any, and then open the member's peer.

    The manifest and the invitation must exist once `on_chain_ready` has returned.
    """
    settings = NodeSettings.load(home.path)
    seats = Seats(home.path, Genesis.parse(settings.genesis)) if settings.genesis else None
    network = validator = None
    async with AsyncExitStack() as stack:
        if seats is not None and settings.validator_port:  # A list of seats alone never starts a validator.
            network, validator = await stack.enter_async_context(_take_seat(home, setup, seats, settings))
        if on_chain_ready is not None:
            await on_chain_ready()
        terms = load_manifest(setup.manifest)
        if validator is not None:
            stack.push_async_callback(validator.retire_if_removed, terms.contract)
        if validator is not None and terms.rpc != (validator.node.url,):
            terms = replace(terms, rpc=(validator.node.url,))
            write_file_readable_by_others(setup.manifest, render(terms))  # Commands must outlast the founder too.
        options = replace(setup.options, invitation=Invitation.load(home.path / INVITATION_FILE))

        def fallbacks() -> list[str]:
            return seats.routes(terms.bootstrap) if seats is not None and validator is None else []

        resources = await stack.enter_async_context(open_resources(home, terms, options, network, fallbacks()))
        context = await stack.enter_async_context(open_context_from_resources(resources, options))
        async with trio.open_nursery() as nursery:
            if seats is not None and isinstance(contract := context.contract, SwarmContract):
                nursery.start_soon(seats.keep_current, context, lambda: contract.rpc.fall_back_to(fallbacks()))
            if validator is not None:
                nursery.start_soon(validator.follow_departures, context)
            yield HostedMember(context, bool(settings.chain_port), seats, validator)
            nursery.cancel_scope.cancel()


@asynccontextmanager
async def _take_seat(
    home: Home, setup: MemberSetup, seats: Seats, settings: NodeSettings
) -> AsyncIterator[tuple[PeerNetwork, "MemberValidator"]]:
    """Open the network before the chain, which the validator gets from the other seats."""
    from swarmp2p.peer.hosting.member_validator import run_member_validator  # Small devices do without pydantic.

    await trio.to_thread.run_sync(require_program)
    terms = load_manifest(setup.manifest) if setup.manifest.exists() else None
    async with open_network(home, terms, setup.options, seats.occupied.get(home.key.address, ())) as network:
        if terms is not None and home.key.address not in seats.occupied:  # The others connect only to members.
            options = replace(setup.options, invitation=Invitation.load(home.path / INVITATION_FILE))
            async with open_resources(home, terms, options, network) as resources:
                view = await enroll(resources, options)
                await retry_until_chain_reachable(lambda: seats.refresh(resources.contract, view))
        _, tls = network
        assert tls is not None
        port = settings.validator_port
        async with run_member_validator(home, tls.host, seats, port, setup.manifest, setup.report) as validator:
            yield network, validator
