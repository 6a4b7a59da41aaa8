"""The routes between the sites' validators, which pass through the services, and the sites on which they depend."""

import re
from collections.abc import Collection, Mapping
from functools import partial
from itertools import combinations
from typing import Any

import trio
from pydantic import TypeAdapter

from swarmp2p.control.validator.node import ValidatorNode
from swarmp2p.control.validator.program import Genesis
from swarmp2p.core.errors import MessageRefused, PeerUnreachable, SwarmError
from swarmp2p.studies.chain_choice import chain_of
from swarmp2p.studies.channel import Channel
from swarmp2p.studies.context import ServiceContext
from swarmp2p.studies.documents import SiteId
from swarmp2p.studies.tunnels import serve_on_loopback

GREETING_REQUEST = "validator"
PROBE_INTERVAL = 60.0
_DIALS: TypeAdapter[dict[SiteId, bool]] = TypeAdapter(dict[SiteId, bool])


class ChainRoutes:
    """The `Network` of a site's validator node.

    Attributes:
        dials: For each site, whether it could connect to each other site's own port when it last tried.
    """

    def __init__(self, ctx: ServiceContext, genesis: Genesis, nursery: trio.Nursery) -> None:
        self._ctx, self._name, self._nursery = ctx, f"validator/{genesis.id}", nursery
        self._ports: dict[SiteId, int] = {}
        self.dials: dict[SiteId, dict[SiteId, bool]] = {ctx.me: {}}

    def sites(self) -> Collection[SiteId]:
        return self._ctx.store.roster.sites

    def abstains(self, site: SiteId) -> bool:
        chain = chain_of(self._ctx.store, site)  # A restored site knows this only once their documents are in sync.
        return site in self._ctx.links.present() and (chain is None or chain.needs_review)

    async def greet(self, site: SiteId, key: str) -> dict[str, Any]:
        self._require_link(site)
        channel, greeting = await self._ctx.network.request(site, type=GREETING_REQUEST, name=self._name, key=key)
        async with channel:
            self.dials[site] = _DIALS.validate_python(greeting.get("dials", {}))
        return greeting

    async def port_of(self, site: SiteId) -> int:
        if site not in self._ports:
            self._ports[site] = await self._nursery.start(self._keep_route, site)
        return self._ports[site]

    def _require_link(self, site: SiteId) -> None:
        if site not in self._ctx.links.present():
            raise PeerUnreachable("its service is not connected")

    async def _keep_route(self, site: SiteId, *, task_status: trio.TaskStatus[int]) -> None:
        async def connect(local: trio.SocketStream) -> None:
            self._require_link(site)
            await self._ctx.tunnels.connect(site, self._name, local)

        async with serve_on_loopback(connect) as port:
            task_status.started(port)
            while True:
                await self._ctx.wait_for(lambda: site in self._ctx.links.present())
                self.dials[self._ctx.me][site] = await self._ctx.network.can_dial(site)
                await trio.sleep(PROBE_INTERVAL)

    async def serve(self, node: ValidatorNode) -> None:
        """Let the sites in the roster reach this site's node, until cancelled."""
        self._ctx.network.handlers[GREETING_REQUEST] = partial(self._answer, node)
        async with self._ctx.tunnels.expose_port(self._name, None, node.p2p_port):
            await trio.sleep_forever()

    async def _answer(self, node: ValidatorNode, channel: Channel, request: dict[str, Any]) -> None:
        if request.get("name") != self._name or not re.fullmatch("0x[0-9a-f]{64}", key := str(request.get("key"))):
            raise MessageRefused("This site does not run that blockchain.")
        try:
            greeting = await node.greeting(key)
        except SwarmError:
            raise MessageRefused("This site's validator is not running.") from None
        await channel.send(**greeting, dials=self.dials[self._ctx.me])


def find_indispensable_site(
    sites: Collection[SiteId], dials: Mapping[SiteId, Mapping[SiteId, bool]]
) -> tuple[SiteId, SiteId, SiteId] | None:
    """Return a site and two others that reach each other only through it, or None if no such sites are known."""
    reached = {site: {other for other in sites if dials.get(site, {}).get(other, True)} for site in sites}
    for first, second in combinations(sorted(sites), 2):
        if len(ports := reached[first] & reached[second]) == 1 and not ports & {first, second}:
            return ports.pop(), first, second
    return None
