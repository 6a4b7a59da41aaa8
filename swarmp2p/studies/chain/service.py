"""The service's part in the chain that the sites run together: running this site's node and reporting its state."""

from collections.abc import AsyncIterator, Collection
from contextlib import asynccontextmanager, suppress

import trio

from swarmp2p.common.tracebacks import unwrapped
from swarmp2p.control.chain.json_rpc import JsonRpcResponseError
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.summary import join_with_and
from swarmp2p.control.validator.departure import wait_for_commands
from swarmp2p.control.validator.diagnosis import NOTICE_DELAY
from swarmp2p.control.validator.health import ChainHealth
from swarmp2p.control.validator.node import POLL_INTERVAL, ValidatorNode
from swarmp2p.control.validator.program import MIN_VALIDATORS, Genesis
from swarmp2p.control.validator.seat import SeatConnection, hold_seat
from swarmp2p.core.errors import ChainUnreachable, SwarmError
from swarmp2p.peer.hosting.node_settings import NodeSettings
from swarmp2p.project.reviews.validators import offer_validators
from swarmp2p.studies.chain.choice import chain_of, departed_chain, offered_chain
from swarmp2p.studies.chain.departure import chain_to_run, follow_first_swarms_members, retire_node
from swarmp2p.studies.chain.routes import ChainRoutes
from swarmp2p.studies.context import ServiceContext
from swarmp2p.studies.documents import ChainChoice, SiteId, site_id
from swarmp2p.studies.state import Attempt
from swarmp2p.studies.status import ValidatorStatus

DEPLOYMENT_TIMEOUT = 30.0
DEPLOYMENT_POLL_INTERVAL = 0.25


async def run_chosen_chain(ctx: ServiceContext) -> None:
    """Run this site's node of whichever chain the operator has approved, until cancelled."""

    def chosen() -> Genesis | None:
        offered = offered_chain(ctx.store)
        review = "Review it with `swarmp2p study validators approve`."
        notice = None
        if offered and not offered.was_left:
            notice = f"{offered.founder} has begun a blockchain for the consortium. {review}"
        ctx.set_notice("chain offer", notice)
        return chain_to_run(ctx.store)

    settings = NodeSettings.load(ctx.site.home)
    offer = offer_validators(len(ctx.store.roster.sites), 'put `chain = "validators"` into a study\'s study.toml')
    if offer and ctx.me in ctx.store.roster.sites and not (settings.genesis or ctx.store.find(ChainChoice)):
        ctx.report(offer)
    await ctx.wait_for(lambda: ctx.me in ctx.store.roster.sites)
    if settings.genesis and ctx.me not in ctx.store.by_author(ChainChoice):  # The first swarm's review has covered it.
        ctx.store.add(ctx.store.sign(ChainChoice(number=1, genesis=settings.genesis), 0))  # Any other choice is later.
        ctx.notify_change()
    while True:
        genesis = await ctx.wait_for(chosen)
        try:
            with unwrapped():
                async with _hold_sites_seat(ctx, genesis, settings):
                    while chosen() == genesis:
                        await ctx.changed.wait()
        except SwarmError as error:
            if str(genesis) == settings.genesis:
                ctx.first_chain_error = error
                ctx.notify_change()
            raise


@asynccontextmanager
async def _hold_sites_seat(ctx: ServiceContext, genesis: Genesis, settings: NodeSettings) -> AsyncIterator[None]:
    is_first_chain = str(genesis) == settings.genesis
    port = settings.validator_port if is_first_chain else 0
    shown: set[str] = set()

    def show(health: ChainHealth, problems: dict[str, str]) -> None:
        shown.update(problems)
        for subject in shown:
            ctx.set_notice(f"validator {subject}", problems.get(subject))
        ctx.validator_status = ValidatorStatus(url=health.url, summary=health.summary, problems=[*problems.values()])

    try:
        async with trio.open_nursery() as nursery:
            routes = ChainRoutes(ctx, genesis, nursery)
            connection = SeatConnection(routes, ctx.store.names, ctx.report, show)
            async with hold_seat(ctx.site.home, ctx.site.key, genesis, port, connection) as node:
                ctx.validator = node
                nursery.start_soon(_retire_after_departure, ctx, node)
                if is_first_chain:
                    nursery.start_soon(follow_first_swarms_members, ctx, node, routes)
                yield
                nursery.cancel_scope.cancel()
    finally:
        ctx.validator = ctx.validator_status = None
        for subject in shown:
            ctx.set_notice(f"validator {subject}", None)


async def _retire_after_departure(ctx: ServiceContext, node: ValidatorNode) -> None:
    while chain_to_run(ctx.store):
        await ctx.wait_for(lambda: departed_chain(ctx.store, ctx.me))
        if not node.is_seated:
            await wait_for_commands(node.directory)
            retire_node(ctx.store, node.genesis)
            ctx.report("This site has given up its seat, so its validator stops.")
        await trio.sleep(POLL_INTERVAL)
    ctx.notify_change()


async def wait_for_nodes(ctx: ServiceContext, subject: str, sites: Collection[SiteId]) -> str:
    """Wait until this site's node is ready, and all of `sites` or enough validators run theirs. Return the node's URL.

    The chain's founder validates alone at first. Only from here on does the chain offer what the review has described.
    """
    notice_at = trio.current_time() + NOTICE_DELAY
    while True:
        node, missing, names = ctx.validator, {ctx.me}, ctx.store.names()
        if node and node.status and node.can_read and node.status.is_sound(node.sites):
            missing = node.wanted.intersection(sites) - node.status.keys.keys()
            if not missing or len(node.status.validators) >= MIN_VALIDATORS:
                ctx.set_notice(subject, None)
                return node.url
        if trio.current_time() >= notice_at:
            who = join_with_and(sorted("this site" if site == ctx.me else names[site] for site in missing))
            ctx.set_notice(subject, f"Waiting for {who} to join the blockchain. Training begins after that.")
        await trio.sleep(POLL_INTERVAL / 2)


async def wait_for_first_swarms_chain(ctx: ServiceContext) -> None:
    """Wait until the first swarm's node can start, if that swarm is on a chain that the sites run together."""
    if genesis := NodeSettings.load(ctx.site.home).genesis:
        founders = ctx.site.first_roster.sites
        # Partners that are still joining need the node of the chain's founder.
        must_wait = len(founders) >= MIN_VALIDATORS and site_id(Genesis.parse(genesis).founder) != ctx.me
        await wait_for_nodes(ctx, "first swarm", founders if must_wait else ())


async def wait_for_validator(ctx: ServiceContext, attempt: Attempt) -> str:
    """Return the JSON-RPC address of this site's validator, as soon as it has caught up."""
    if not chain_of(ctx.store, ctx.me):  # A stored study may have been approved for a chain of evmd nodes.
        ctx.set_notice(
            attempt.id,
            f"{attempt.run.title}: This site does not run the study's blockchain. End the study with `swarmp2p study "
            f"decline {attempt.run.study.name}`, and propose it again.",
        )
        await trio.sleep_forever()
    return await wait_for_nodes(ctx, attempt.id, attempt.start.sites)


async def wait_for_deployment(url: str, manifest: Manifest) -> None:
    """Wait until this site's validator has a swarm's contract, because it may lag behind the one that deployed it."""
    async with RpcClient([url]) as rpc:
        with trio.move_on_after(DEPLOYMENT_TIMEOUT):
            while True:
                with suppress(JsonRpcResponseError):
                    receipt = await rpc.call("eth_getTransactionReceipt", f"0x{manifest.transaction.hex()}")
                    if receipt and await rpc.block_number() >= int(receipt["blockNumber"], 16):
                        return
                await trio.sleep(DEPLOYMENT_POLL_INTERVAL)
    raise ChainUnreachable("This site's validator has not received the run's contract yet.")
