"""A local geth network with four validators and two RPC nodes."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import trio

from swarmp2p.control.devchain.legacy.geth import GethNetwork, run_geth


@asynccontextmanager
async def network(folder: Path) -> AsyncIterator[GethNetwork]:
    async with trio.open_nursery() as nursery:
        yield await nursery.start(partial(run_geth, folder, validators=4, rpc_nodes=2))
        nursery.cancel_scope.cancel()
