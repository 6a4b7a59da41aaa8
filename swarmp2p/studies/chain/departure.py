"""How a site of a consortium loses its validator's seat: by its own decision, or with its place in the first swarm."""

import time
from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING

import trio

from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.validator.departure import keep_node_running, wait_for_handover
from swarmp2p.control.validator.health import read_chain_health
from swarmp2p.control.validator.node import ValidatorNode
from swarmp2p.control.validator.program import Genesis
from swarmp2p.core.chain_view import Member
from swarmp2p.core.errors import ChainUnreachable, ConfigError, SwarmError
from swarmp2p.core.types import Phase, Status
from swarmp2p.peer.hosting.node_settings import NodeSettings
from swarmp2p.studies.chain.choice import RETIRED_FILE, chain_of, departed_chain, require_unused_chain
from swarmp2p.studies.documents import ChainDeparture, SiteId, address_of
from swarmp2p.studies.store import DocumentStore

if TYPE_CHECKING:
    from swarmp2p.studies.chain.routes import ChainRoutes
    from swarmp2p.studies.context import ServiceContext

MEMBERSHIP_POLL_INTERVAL = 5.0
MAX_ABSENCE_OF_FORMER_MEMBER = 30.0
"""Seconds for which a site keeps its seat while it is off, once its membership has ended or expired."""


def chain_to_run(store: DocumentStore) -> Genesis | None:
    """Return the chain that this site has chosen, or the one that it has left while that still counts on its node."""
    if chain := chain_of(store, store.site.id):
        return chain.genesis
    if left := departed_chain(store, store.site.id):
        directory = left.directory(store.site.home)
        return left if directory.exists() and not (directory / RETIRED_FILE).exists() else None
    return None


def announce_departure(store: DocumentStore) -> None:
    """Ask the validators to vote this site out, unless it runs no chain."""
    if chain := chain_of(store, store.site.id):
        store.publish(ChainDeparture(genesis=chain.choice.genesis))


def retire_node(store: DocumentStore, genesis: Genesis) -> None:
    """Let the service stop the node of a chain that this site has left."""
    with suppress(FileNotFoundError):
        (genesis.directory(store.site.home) / RETIRED_FILE).touch()


async def give_up_seat(store: DocumentStore) -> None:
    """Leave the chain, and wait until it no longer counts on this site. Raise `SwarmError` if it still does."""
    with keep_node_running(store.site.home) as is_running:
        if not is_running:
            raise ConfigError("This site's validator must run to give up its seat.", "Start `swarmp2p serve` first.")
        announce_departure(store)
        if not await wait_for_handover(store.site.home):
            raise ChainUnreachable(
                "This site has asked to give up its validator's seat, but the others have not voted for that yet.",
                "Keep its node running until they have. `swarmp2p check` names missing validators.",
            )


async def leave_chain(store: DocumentStore, *, force: bool) -> None:
    """Implement `swarmp2p study validators leave`. With `force`, the node stops without a handover."""
    site = store.site
    if (genesis := chain_to_run(store)) is None:
        raise ConfigError("This site runs no validator.", "`swarmp2p study` lists the consortium's blockchain.")
    require_unused_chain(store)
    if force:
        announce_departure(store)
        retire_node(store, genesis)
        return
    if NodeSettings.load(site.home).genesis == str(genesis) and (health := read_chain_health(site.home)):
        async with RpcClient([health.url]) as rpc:
            view = await SwarmContract(rpc, site.first_swarm.contract, site.key).state()
        if view.phase is not Phase.STOPPED and (me := view.member(site.key.address)) and me.is_authorized(time.time()):
            raise ConfigError(
                f"This site needs its validator to train in the swarm {site.first_swarm.name}.",
                "To leave both, run `swarmp2p leave swarm.toml`.",
            )
    await give_up_seat(store)


def find_lapsed_seats(
    members: Mapping[SiteId, Member], validators: Collection[SiteId], absent: Collection[SiteId], now: float
) -> set[SiteId]:
    """Return the sites that lose their seat with their membership of a first swarm that is still training.

    An expired member needs its node to renew, and one that has left may need it for studies. They therefore keep a seat
    for as long as they use it, but not the role of the only validator.
    """
    expelled = {site for site, member in members.items() if member.status is Status.BARRED}
    current = {site for site, member in members.items() if member.is_authorized(now)}
    former = {site for site, member in members.items() if member.term} - current
    if current.issubset(absent):  # The founders' memberships expire together, and the chain must outlast that.
        return expelled
    return expelled | (former if former.issuperset(validators) else former.intersection(absent))


async def follow_first_swarms_members(ctx: "ServiceContext", node: ValidatorNode, routes: "ChainRoutes") -> None:
    """Keep `routes.lapsed` current, until cancelled."""
    async with RpcClient([node.url]) as rpc:
        contract = SwarmContract(rpc, ctx.site.first_swarm.contract, ctx.site.key)
        read_at = None
        members: dict[SiteId, Member] = {}
        while True:
            if (status := node.status) and node.can_read:
                with suppress(SwarmError):
                    if read_at != (status.height, sites := node.sites):
                        view = await contract.state()
                        members = {
                            site: view.member(address_of(site)) or await contract.member(address_of(site))
                            for site in sites
                        }
                        if view.phase is Phase.STOPPED:
                            members = {site: item for site, item in members.items() if item.status is Status.BARRED}
                        read_at = (status.height, sites)
                absent = [site for site in members if (ctx.links.absent_for(site) or 0) > MAX_ABSENCE_OF_FORMER_MEMBER]
                routes.lapsed = find_lapsed_seats(members, status.validators, absent, time.time())
            await trio.sleep(MEMBERSHIP_POLL_INTERVAL)
