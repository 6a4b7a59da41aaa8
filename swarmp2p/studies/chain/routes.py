"""The routes between the sites' validators, which pass through the services."""

from collections.abc import Collection
from functools import partial
from typing import Any

import trio

from swarmp2p.control.validator.node import ValidatorNode
from swarmp2p.control.validator.program import Genesis
from swarmp2p.control.validator.routes import TunnelRoutes
from swarmp2p.core.errors import MessageRefused, PeerUnreachable
from swarmp2p.studies.chain.choice import chain_of, departed_chain
from swarmp2p.studies.context import ServiceContext
from swarmp2p.studies.documents import SiteId
from swarmp2p.studies.transport.channel import Channel

GREETING_REQUEST = "validator"


class ChainRoutes(TunnelRoutes):
    """The routes of a validator whose sites are a consortium's roster."""

    def __init__(self, ctx: ServiceContext, genesis: Genesis, nursery: trio.Nursery) -> None:
        super().__init__(ctx.me, nursery)
        self._ctx = ctx
        self._name = f"validator/{genesis.id}"
        self._genesis = genesis
        self.lapsed: set[SiteId] = set()
        """The sites that have lost their seat with their membership of the first swarm."""

    def sites(self) -> Collection[SiteId]:
        return self._ctx.store.roster.sites

    def leavers(self) -> Collection[SiteId]:
        return self.lapsed.union(filter(self._has_left, self.sites()))

    def _has_left(self, site: SiteId) -> bool:
        return departed_chain(self._ctx.store, site) == self._genesis

    def abstains(self, site: SiteId) -> bool:
        chain = chain_of(self._ctx.store, site)  # A restored site knows this only once their documents are in sync.
        runs_another = chain is None or chain.genesis != self._genesis
        return self._has_left(site) or (site in self._ctx.links.present() and runs_another)

    async def _request_greeting(self, site: SiteId, key: str) -> dict[str, Any]:
        self._require_link(site)
        channel, greeting = await self._ctx.network.request(site, type=GREETING_REQUEST, name=self._name, key=key)
        async with channel:
            return greeting

    def _require_link(self, site: SiteId) -> None:
        if site not in self._ctx.links.present():
            raise PeerUnreachable("its service is not connected")

    async def _connect(self, site: SiteId, local: trio.SocketStream) -> None:
        self._require_link(site)
        await self._ctx.tunnels.connect(site, self._name, local)

    async def _can_dial(self, site: SiteId) -> bool:
        await self._ctx.wait_for(lambda: site in self._ctx.links.present())
        return await self._ctx.network.can_dial(site)

    async def serve(self, node: ValidatorNode) -> None:
        self._ctx.network.handlers[GREETING_REQUEST] = partial(self._answer, node)
        async with self._ctx.tunnels.expose_port(self._name, None, node.p2p_port):
            await trio.sleep_forever()

    async def _answer(self, node: ValidatorNode, channel: Channel, request: dict[str, Any]) -> None:
        if request.get("name") != self._name:
            raise MessageRefused("This site does not run that blockchain.")
        await channel.send(**await self._answer_greeting(node, str(request.get("key"))))
