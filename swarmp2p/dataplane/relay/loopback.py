"""Loopback ports that tunnel a local program's connections to other members."""

import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial

import h11
import trio

from swarmp2p.common.terminal import format_escaped_traceback
from swarmp2p.common.tracebacks import unwrapped
from swarmp2p.core.errors import MessageRefused, PeerUnreachable
from swarmp2p.dataplane.network.interface import Stream

_log = logging.getLogger(__name__)

LOOPBACK = "127.0.0.1"
CONNECTION_ERRORS = (OSError, trio.BrokenResourceError, trio.ClosedResourceError, trio.TooSlowError)
"""The exceptions with which a connection can fail."""


@asynccontextmanager
async def serve_on_loopback(
    handler: Callable[[trio.SocketStream], Awaitable[None]], port: int = 0
) -> AsyncIterator[int]:
    """Serve a loopback port for the duration of the block, and yield its number."""

    async def handle(stream: trio.SocketStream) -> None:
        try:
            await handler(stream)
        except (*CONNECTION_ERRORS, PeerUnreachable, MessageRefused, h11.ProtocolError) as error:
            _log.debug("A tunnel to another site failed: %s", error)
        except Exception:
            _log.error("Unexpected error in a tunnel to another site\n%s", format_escaped_traceback())

    with unwrapped():
        async with trio.open_nursery() as nursery:
            (listener,) = await nursery.start(partial(trio.serve_tcp, handle, port, host=LOOPBACK))
            yield listener.socket.getsockname()[1]
            nursery.cancel_scope.cancel()


async def copy_both_ways(
    first: trio.abc.Stream | Stream, second: trio.abc.Stream | Stream, is_allowed: Callable[[], bool] = lambda: True
) -> None:
    """Forward bytes between two streams until either of them ends, or a block of bytes is no longer allowed."""

    async def copy(source: trio.abc.Stream | Stream, sink: trio.abc.Stream | Stream) -> None:
        with suppress(*CONNECTION_ERRORS):
            while (data := await source.receive_some()) and is_allowed():
                await sink.send_all(data)
        nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(copy, first, second)
        nursery.start_soon(copy, second, first)
