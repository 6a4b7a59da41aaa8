"""Runs the embedded chain's server on a free local port."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import trio
import trio.testing

from swarmp2p.control.devchain.embedded.endpoint import ChainEndpoint
from swarmp2p.control.devchain.embedded.server import serve_chain


@asynccontextmanager
async def chain(folder: Path, **options: Any) -> AsyncIterator[ChainEndpoint]:
    async with trio.open_nursery() as nursery:

        async def serve(task_status: Any = trio.TASK_STATUS_IGNORED) -> None:
            await serve_chain("127.0.0.1", 0, folder, task_status=task_status, **options)

        yield await nursery.start(serve)
        nursery.cancel_scope.cancel()
