"""The tunnels between the sites' validators, over any authenticated transport, and the sites on which they depend."""

import re
from abc import abstractmethod
from collections.abc import Collection, Mapping
from functools import partial
from itertools import combinations
from typing import Any

import trio
from pydantic import TypeAdapter

from swarmp2p.control.validator.messages import Account
from swarmp2p.control.validator.node import Network, ValidatorNode
from swarmp2p.core.errors import MessageRefused, SwarmError
from swarmp2p.dataplane.relay.loopback import serve_on_loopback

PROBE_INTERVAL = 60.0
_DIALS: TypeAdapter[dict[Account, bool]] = TypeAdapter(dict[Account, bool])


class TunnelRoutes(Network):
    """The network of the validator at the site `me`, with a loopback port for each other site.

    Attributes:
        dials: For each site, whether it could connect to each other site's own port when it last tried.
    """

    def __init__(self, me: Account, nursery: trio.Nursery) -> None:
        self._me = me
        self._nursery = nursery
        self._ports: dict[Account, int] = {}
        self.dials: dict[Account, dict[Account, bool]] = {me: {}}

    @abstractmethod
    async def serve(self, node: ValidatorNode) -> None:
        """Let the other sites reach this site's node. This may run until it is cancelled."""

    @abstractmethod
    async def _request_greeting(self, site: Account, key: str) -> dict[str, Any]:
        """Return the result of `_answer_greeting` at another site."""

    @abstractmethod
    async def _connect(self, site: Account, local: trio.SocketStream) -> None:
        """Join a local connection to another site's validator, until either side closes."""

    @abstractmethod
    async def _can_dial(self, site: Account) -> bool:
        """Wait until a site is online, and return whether its own port accepts a connection from here."""

    async def greet(self, site: Account, key: str) -> dict[str, Any]:
        greeting = await self._request_greeting(site, key)
        self.dials[site] = _DIALS.validate_python(greeting.get("dials", {}))
        return greeting

    async def port_of(self, site: Account) -> int:
        if site not in self._ports:
            self._ports[site] = await self._nursery.start(self._keep_route, site)
        return self._ports[site]

    async def _keep_route(self, site: Account, *, task_status: trio.TaskStatus[int]) -> None:
        async with serve_on_loopback(partial(self._connect, site)) as port:
            task_status.started(port)
            while True:
                self.dials[self._me][site] = await self._can_dial(site)
                await trio.sleep(PROBE_INTERVAL)

    async def _answer_greeting(self, node: ValidatorNode, key: str) -> dict[str, Any]:
        if not re.fullmatch("0x[0-9a-f]{64}", key):
            raise MessageRefused("The greeting has no valid key.")
        try:
            return await node.greeting(key) | {"dials": self.dials[self._me]}
        except SwarmError:
            raise MessageRefused("This site's validator is not running.") from None


def find_indispensable_site(
    sites: Collection[Account], dials: Mapping[Account, Mapping[Account, bool]]
) -> tuple[Account, Account, Account] | None:
    """Return a site and two others that reach each other only through it, or None if no such sites are known."""
    reached = {site: {other for other in sites if dials.get(site, {}).get(other, True)} for site in sites}
    for first, second in combinations(sorted(sites), 2):
        if len(ports := reached[first] & reached[second]) == 1 and not ports & {first, second}:
            return ports.pop(), first, second
    return None
