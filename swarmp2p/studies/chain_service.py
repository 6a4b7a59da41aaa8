"""The service's part in the chain that the sites run together: running this site's node and reporting its state."""

from collections.abc import Collection

import trio

from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.terms.summary import join_with_and
from swarmp2p.control.validator.diagnosis import NOTICE_DELAY, ProblemMonitor, describe_chain
from swarmp2p.control.validator.membership import update_membership
from swarmp2p.control.validator.messages import NodeStatus
from swarmp2p.control.validator.node import POLL_INTERVAL, ValidatorNode
from swarmp2p.control.validator.program import MIN_VALIDATORS, Genesis
from swarmp2p.core.errors import ChainUnreachable, ConfigError
from swarmp2p.peer.hosting.node_settings import NodeSettings
from swarmp2p.project.security_review_validators import offer_validators
from swarmp2p.studies.chain_choice import chain_of, offered_chain
from swarmp2p.studies.chain_routes import ChainRoutes
from swarmp2p.studies.context import ServiceContext
from swarmp2p.studies.documents import ChainChoice, SiteId, site_id
from swarmp2p.studies.status import ValidatorStatus, read_service_status
from swarmp2p.studies.store import DocumentStore

HANDOVER_TIMEOUT = 60.0


async def run_chosen_chain(ctx: ServiceContext) -> None:
    """Run this site's node of whichever chain the operator has approved, until cancelled."""

    def chosen() -> Genesis | None:
        offered = offered_chain(ctx.store)
        review = "Review it with `swarmp2p study validators approve`."
        ctx.set_notice(
            "chain offer", f"{offered.founder} has begun a blockchain for the consortium. {review}" if offered else None
        )
        return chain.genesis if (chain := chain_of(ctx.store, ctx.me)) else None

    settings = NodeSettings.load(ctx.site.home)
    offer = offer_validators(len(ctx.store.roster.sites), 'put `chain = "validators"` into a study\'s study.toml')
    if offer and ctx.me in ctx.store.roster.sites and not (settings.genesis or ctx.store.find(ChainChoice)):
        ctx.report(offer)
    await ctx.wait_for(lambda: ctx.me in ctx.store.roster.sites)
    if settings.genesis and not chain_of(ctx.store, ctx.me):  # The first swarm's review has covered it.
        ctx.store.add(ctx.store.sign(ChainChoice(number=1, genesis=settings.genesis), 0))  # Any other choice is later.
        ctx.notify_change()
    while True:
        genesis = await ctx.wait_for(chosen)
        async with trio.open_nursery() as nursery:
            routes, port = (
                ChainRoutes(ctx, genesis, nursery),
                settings.validator_port * (str(genesis) == settings.genesis),
            )
            ctx.validator = ValidatorNode(ctx.site.home, ctx.site.key, genesis, routes, port)
            nursery.start_soon(ctx.validator.run)
            nursery.start_soon(routes.serve, ctx.validator)
            nursery.start_soon(_report_state, ctx, ctx.validator, routes)
            while chosen() == genesis:
                await ctx.changed.wait()
            nursery.cancel_scope.cancel()


async def _report_state(ctx: ServiceContext, node: ValidatorNode, routes: ChainRoutes) -> None:
    monitor = ProblemMonitor(node, routes)
    summary, shown = "", dict[str, str]()
    try:
        while True:
            names = ctx.store.names()
            problems = monitor.find_lasting_problems(names)
            for subject in shown.keys() | problems.keys():
                ctx.set_notice(f"validator {subject}", problems.get(subject))
            if node.status and node.is_ready and summary != (summary := describe_chain(node.status, names)):
                ctx.report(summary)
            shown = problems
            ctx.validator_status = ValidatorStatus(url=node.url, summary=summary, problems=[*problems.values()])
            await trio.sleep(POLL_INTERVAL)
    finally:
        ctx.validator = ctx.validator_status = None
        for subject in shown:
            ctx.set_notice(f"validator {subject}", None)


async def wait_for_nodes(ctx: ServiceContext, subject: str, sites: Collection[SiteId]) -> str:
    """Wait until this site's node is ready, and all of `sites` or enough validators run theirs. Return the node's URL.

    The chain's founder validates alone at first. Only from here on does the chain offer what the review has described.
    """
    notice_at = trio.current_time() + NOTICE_DELAY
    while True:
        node, missing, names = ctx.validator, {ctx.me}, ctx.store.names()
        if node and node.status and node.is_ready and node.status.is_sound(node.sites):
            missing = node.sites.intersection(sites) - node.status.keys.keys()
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


async def hand_over_chain(store: DocumentStore, remaining: Collection[SiteId]) -> None:
    """Pass on the role of the only validator, if this site has it. Once it is removed, no other site listens to it.

    Raises:
        SwarmError: If this site's node is not running, or the role could not be passed on.
    """
    if chain_of(store, store.site.id) is None:
        return
    if (service := read_service_status(store.site)) is None or service.validator is None:
        raise ConfigError("This site must hand over the blockchain before it leaves.", "Start `swarmp2p serve` first.")
    async with RpcClient([service.validator.url]) as rpc:
        with trio.move_on_after(HANDOVER_TIMEOUT):
            first = status = NodeStatus.model_validate(await rpc.call("swarm_status"))
            if first.validators != [store.site.id] or not first.keys.keys() & remaining:
                return
            # The successor adds this site again as a follower, which proves that it has all blocks and has taken over.
            while status.validators == first.validators or store.site.id not in (site.account for site in status.sites):
                await update_membership(rpc, store.site.key, status, remaining)
                await trio.sleep(POLL_INTERVAL)
                status = NodeStatus.model_validate(await rpc.call("swarm_status"))
            return
    raise ChainUnreachable(
        "No other site has taken over the blockchain yet.", "Try again when all services are running."
    )
