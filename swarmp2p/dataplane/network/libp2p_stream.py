"""The network's `Stream` interface on top of py-libp2p."""

import contextlib
from collections.abc import Iterator
from typing import Any

import swarmp2p.common.name_servers  # noqa: F401

import trio
from libp2p.exceptions import BaseLibp2pError
from libp2p.network.stream.exceptions import StreamClosed, StreamEOF
from libp2p.network.stream.net_stream import NetStream

MAX_ATOMIC_WRITE_BYTES = 64 * 1024
"""The largest write that py-libp2p 0.8.1 sends atomically. Larger ones can interleave with another task's."""


SEND_WINDOW_POLL_INTERVAL = 0.005
"""Seconds between checks of an exhausted send window. py-libp2p does not signal window updates."""


class Libp2pStream:
    """An adapter that implements the network's `Stream` interface on a py-libp2p stream."""

    def __init__(self, stream: NetStream) -> None:
        self._stream = stream
        self._write_lock = trio.Lock()
        self.is_closed = False

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        async with self._write_lock:
            rest = memoryview(data).cast("B")
            while rest:
                with self._translate_errors():
                    size = min(MAX_ATOMIC_WRITE_BYTES, await self._wait_for_window())
                    await self._stream.write(bytes(rest[:size]))
                rest = rest[size:]

    async def _wait_for_window(self) -> int:
        """Wait without a timeout until the send window is open, and return its size in bytes.

        py-libp2p itself resets a stream whose reader pauses for 5 seconds, which an honest reader may do because of a
        full disk or a long computation. Remove this workaround when that timeout can be disabled.
        """
        muxed: Any = self._stream.muxed_stream
        while muxed.send_window <= 0 and not muxed.send_closed and not muxed.closed and not self.is_closed:
            await trio.sleep(SEND_WINDOW_POLL_INTERVAL)
        return max(1, int(muxed.send_window))

    async def send_eof(self) -> None:
        async with self._write_lock:
            with self._translate_errors():
                await self._stream.close_write()

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        with self._translate_errors():
            try:
                return bytes(await self._stream.read(max_bytes or MAX_ATOMIC_WRITE_BYTES))
            except StreamEOF:
                return b""

    async def aclose(self) -> None:
        """Close both directions. If a graceful close takes too long, reset the stream."""
        if self.is_closed:
            return
        self.is_closed = True
        ignore_errors = contextlib.suppress(
            BaseLibp2pError, OSError, trio.BrokenResourceError, trio.ClosedResourceError
        )
        with trio.CancelScope(shield=True), trio.move_on_after(1.0) as close_scope, ignore_errors:
            await self._stream.close()
        if close_scope.cancelled_caught:
            with trio.CancelScope(shield=True), trio.move_on_after(1.0), ignore_errors:
                await self._stream.reset()

    @contextlib.contextmanager
    def _translate_errors(self) -> Iterator[None]:
        if self.is_closed:
            raise trio.ClosedResourceError("the stream is closed")
        try:
            yield
        except StreamClosed as error:
            raise trio.BrokenResourceError(f"the stream is closed: {error}") from error
        except (BaseLibp2pError, OSError, EOFError) as error:
            raise trio.BrokenResourceError(f"{type(error).__name__}: {error}") from error
