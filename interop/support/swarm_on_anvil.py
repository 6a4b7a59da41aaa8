"""A swarm of real peers on a dedicated anvil node."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio

from swarmp2p.control.devchain.anvil import DEFAULT_BLOCK_TIME, run_anvil
from tests.peer.on_chain import Peers, peers_on

needs_anvil = pytest.mark.needs("anvil")


@asynccontextmanager
async def open_anvil_swarm(
    folder: Path, *, block_time: float | None = DEFAULT_BLOCK_TIME, free_gas: bool = False, **settings: Any
) -> AsyncIterator[Peers]:
    """A founded swarm; see `run_anvil` and `peers_on` for the arguments."""
    async with trio.open_nursery() as nursery:
        endpoint = await nursery.start(partial(run_anvil, block_time=block_time, free_gas=free_gas))
        async with peers_on(endpoint.url, folder, **settings) as swarm:
            yield swarm
        nursery.cancel_scope.cancel()
