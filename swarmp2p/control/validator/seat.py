"""The life cycle of a site's validator, which does not depend on who grants the seats or on how they connect."""

from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import trio

from swarmp2p.common.identity import Key
from swarmp2p.control.validator.health import ChainHealth
from swarmp2p.control.validator.messages import Account
from swarmp2p.control.validator.monitor import monitor_node
from swarmp2p.control.validator.node import ValidatorNode
from swarmp2p.control.validator.program import Genesis
from swarmp2p.control.validator.routes import TunnelRoutes


@dataclass(frozen=True, slots=True)
class SeatConnection:
    """A validator's routes to the other sites, and the callbacks of `monitor_node` that report on them."""

    routes: TunnelRoutes
    read_names: Callable[[], Mapping[Account, str]]
    report: Callable[[str], object]
    on_update: Callable[[ChainHealth, dict[str, str]], object]


@asynccontextmanager
async def hold_seat(
    home: Path, key: Key, genesis: Genesis, rpc_port: int, connection: SeatConnection | None
) -> AsyncIterator[ValidatorNode]:
    """Run, restart, connect and monitor a site's validator during the block, which begins before the node is ready.

    Args:
        home: The site's home directory.
        key: The key of the site's account.
        genesis: The chain.
        rpc_port: The loopback port for JSON-RPC, or 0 for a free one.
        connection: The link to the other sites, or None while the founder is the only one.

    Raises:
        ChainUnreachable: If the program fails repeatedly.
    """
    node = ValidatorNode(home, key, genesis, connection.routes if connection else None, rpc_port)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(node.run)
        if connection is not None:
            routes = connection.routes
            nursery.start_soon(routes.serve, node)
            nursery.start_soon(
                monitor_node, node, routes, connection.read_names, connection.report, connection.on_update
            )
        yield node
        nursery.cancel_scope.cancel()
