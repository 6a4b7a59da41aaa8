"""The I/O layer of the content exchange: one interface for trio streams and for blocking sockets in threads.

The client and the server are coroutines, called conversations, that await nothing but a `HttpByteStream`. The methods of a
`BlockingTlsByteStream` never suspend, so a whole conversation over it runs as one synchronous call.
"""

import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Protocol

import trio

from swarmp2p.core.types import Address
from swarmp2p.dataplane.content.exchange.tls import SecureSocket
from swarmp2p.dataplane.content.interface import Stream

CONNECTION_ERRORS = (OSError, trio.BrokenResourceError, trio.ClosedResourceError)
"""The exceptions that a stream or carrier raises when the remote side is gone."""


class BlockingCallRunner(Protocol):
    """An async callable that runs a blocking function without blocking the event loop."""

    async def __call__[*ArgsT, ResultT](self, function: Callable[[*ArgsT], ResultT], *args: *ArgsT) -> ResultT: ...


def make_worker_thread_runner(limit: int) -> BlockingCallRunner:
    """Return an `BlockingCallRunner` that runs functions in trio's worker threads, at most `limit` at a time."""
    limiter = trio.CapacityLimiter(limit)

    async def run[*ArgsT, ResultT](function: Callable[[*ArgsT], ResultT], *args: *ArgsT) -> ResultT:
        return await trio.to_thread.run_sync(function, *args, limiter=limiter)

    return run


async def run_in_trio_thread[*ArgsT, ResultT](function: Callable[[*ArgsT], ResultT], *args: *ArgsT) -> ResultT:
    """Run a blocking function in the trio thread. Tests with a fake clock need this, since it does not wait for threads."""
    await trio.lowlevel.checkpoint()
    return function(*args)


async def close_stream(stream: Stream) -> None:
    """Close a stream, even during cancellation. Give up after a second if the remote side does not cooperate."""
    with trio.move_on_after(1) as scope:
        scope.shield = True
        try:
            await stream.aclose()
        except CONNECTION_ERRORS:
            return


def format_member_address(peer: Address) -> str:
    """Format a member's address as `0x`-prefixed hex, for messages and logs."""
    return "0x" + peer.hex()


HTTP_HEAD_TERMINATOR = b"\r\n\r\n"
_STREAM_READ_BYTES = 65_536


class BadMessage(Exception):
    """The remote peer sent data that violates the content exchange protocol."""


class ThreadSafeNotifier:
    """A thread-safe, reusable notification that both threads and trio tasks can wait for."""

    def __init__(self) -> None:
        self._condition = threading.Condition()
        self._count = 0
        self._callbacks: set[Callable[[], None]] = set()

    def send(self) -> None:
        """Wake all current waiters."""
        with self._condition:
            self._count += 1
            self._condition.notify_all()
            callbacks = list(self._callbacks)
        for call in callbacks:
            call()

    def wait(self, timeout: float) -> None:
        """Block this thread until the next `send`, for at most `timeout` seconds."""
        self._wait_for_change(self._count, timeout)

    def wait_for[ResultT](self, find: Callable[[], ResultT | None], timeout: float) -> ResultT | None:
        """Call `find` now and after each `send`, and return its first non-None result, or None after `timeout` seconds."""
        deadline = time.monotonic() + timeout
        while True:
            seen = self._count
            result = find()
            remaining = deadline - time.monotonic()
            if result is not None or remaining <= 0:
                return result
            self._wait_for_change(seen, remaining)

    def _wait_for_change(self, seen: int, timeout: float) -> None:
        with self._condition:
            self._condition.wait_for(lambda: self._count != seen, timeout)

    async def wait_async(self, timeout: float) -> None:
        """Wait in a trio task until the next `send`, for at most `timeout` seconds."""
        token, event = trio.lowlevel.current_trio_token(), trio.Event()

        def wake() -> None:
            try:
                trio.lowlevel.current_trio_token()
            except RuntimeError:
                token.run_sync_soon(event.set, idempotent=True)
            else:
                event.set()

        with self._condition:
            self._callbacks.add(wake)
        try:
            with trio.move_on_after(timeout):
                await event.wait()
        finally:
            with self._condition:
                self._callbacks.discard(wake)


class HttpByteStream(ABC):
    """One end of a network connection, used by one HTTP request-response routine at a time. Timeouts are in seconds.

    Methods raise `OSError` or trio's stream errors if the connection breaks, and `TimeoutError` or `trio.TooSlowError`
    on a timeout.
    """

    def __init__(self) -> None:
        self._buffered = b""
        """Bytes that were read together with an HTTP head but belong to the data after it."""

    @abstractmethod
    async def send(self, data: bytes | memoryview, timeout: float, *, more: bool = False) -> None:
        """Send all of `data`. `more` indicates that another send follows immediately, so the two may be coalesced."""

    @abstractmethod
    async def fill(self, view: memoryview, timeout: float, min_bytes: int | None = None) -> int:
        """Read into `view` until it is full, and return the number of bytes read.

        With `min_bytes`, wait only for that many bytes, and possibly include more that have already arrived.
        """

    @abstractmethod
    async def read_head(self, limit: int, timeout: float) -> bytes:
        """Read an HTTP head including its final empty line, or return b"" if the connection ends before it starts.

        Raises:
            BadMessage: The head is longer than `limit` bytes.
        """

    @abstractmethod
    async def run_blocking[*ArgsT, ResultT](self, function: Callable[[*ArgsT], ResultT], *args: *ArgsT) -> ResultT:
        """Call a blocking function without blocking the event loop, and return its result."""

    @abstractmethod
    async def wait_for_signal(self, signal: ThreadSafeNotifier, timeout: float) -> None:
        """Wait until another thread or task triggers the notifier `signal`, for at most `timeout` seconds."""

    async def _receive_head(self, limit: int, receive: Callable[[], Awaitable[bytes]]) -> bytes:
        while (position := self._buffered.find(HTTP_HEAD_TERMINATOR)) < 0 or position + len(
            HTTP_HEAD_TERMINATOR
        ) > limit:
            if len(self._buffered) >= limit:
                raise BadMessage(f"the HTTP headers exceed the limit of {limit} bytes")
            data = await receive()
            if not data:
                if self._buffered:
                    raise ConnectionError("the connection ended in the middle of the HTTP headers")
                return b""
            self._buffered += data
        end = position + len(HTTP_HEAD_TERMINATOR)
        head, self._buffered = self._buffered[:end], self._buffered[end:]
        return head

    def _drain_buffer(self, view: memoryview) -> int:
        """Move buffered bytes to the start of `view` and return their count."""
        count = min(len(view), len(self._buffered))
        if count:
            view[:count] = self._buffered[:count]
            self._buffered = self._buffered[count:]
        return count


type RequestResponseRoutine[ResultT] = Callable[[HttpByteStream], Coroutine[Any, Any, ResultT]]
"""An async function that exchanges requests and responses over a `HttpByteStream`, and awaits nothing else."""


class TrioHttpByteStream(HttpByteStream):
    """A connection for HTTP messages (`HttpByteStream`) over a trio stream that has no other user."""

    def __init__(self, stream: Stream, offload: BlockingCallRunner) -> None:
        super().__init__()
        self._stream = stream
        self._offload = offload

    async def send(self, data: bytes | memoryview, timeout: float, *, more: bool = False) -> None:
        with trio.fail_after(timeout):
            await self._stream.send_all(bytes(data))

    async def fill(self, view: memoryview, timeout: float, min_bytes: int | None = None) -> int:
        view = view[:min_bytes]
        offset = self._drain_buffer(view)
        with trio.fail_after(timeout):
            while offset < len(view):
                data = await self._stream.receive_some(min(_STREAM_READ_BYTES, len(view) - offset))
                if not data:
                    raise ConnectionError("the connection ended in the middle of the HTTP body")
                view[offset : offset + len(data)] = data
                offset += len(data)
        return offset

    async def read_head(self, limit: int, timeout: float) -> bytes:
        with trio.fail_after(timeout):
            return await self._receive_head(limit, lambda: self._stream.receive_some(_STREAM_READ_BYTES))

    async def run_blocking[*ArgsT, ResultT](self, function: Callable[[*ArgsT], ResultT], *args: *ArgsT) -> ResultT:
        return await self._offload(function, *args)

    async def wait_for_signal(self, signal: ThreadSafeNotifier, timeout: float) -> None:
        await signal.wait_async(timeout)


class BlockingTlsByteStream(HttpByteStream):
    """A connection for HTTP messages (`HttpByteStream`) over a blocking TLS socket that has no other user.

    All I/O runs in the calling thread.
    """

    def __init__(self, socket: SecureSocket) -> None:
        super().__init__()
        self._socket = socket

    def run[ResultT](self, conversation: RequestResponseRoutine[ResultT]) -> ResultT:
        """Run `conversation`, an async function that exchanges HTTP messages on this socket, in the calling thread.

        Return its result or raise its exception.
        """
        coroutine = conversation(self)
        try:
            coroutine.send(None)
        except StopIteration as stop:
            return stop.value  # type: ignore[no-any-return]
        finally:
            coroutine.close()
        raise AssertionError("An HTTP coroutine that uses a blocking socket was suspended unexpectedly")

    async def send(self, data: bytes | memoryview, timeout: float, *, more: bool = False) -> None:
        self._socket.send_all(data, timeout, more=more)

    async def fill(self, view: memoryview, timeout: float, min_bytes: int | None = None) -> int:
        min_bytes = len(view) if min_bytes is None else min_bytes
        offset = self._drain_buffer(view)
        if offset < min_bytes:
            offset += self._socket.fill(view[offset:] if offset else view, timeout, min_bytes - offset)
            if offset < min_bytes:
                raise ConnectionError("the connection ended in the middle of the HTTP body")
        return offset

    async def read_head(self, limit: int, timeout: float) -> bytes:
        deadline = time.monotonic() + timeout

        async def receive() -> bytes:
            return self._socket.receive(deadline - time.monotonic())

        return await self._receive_head(limit, receive)

    async def run_blocking[*ArgsT, ResultT](self, function: Callable[[*ArgsT], ResultT], *args: *ArgsT) -> ResultT:
        return function(*args)

    async def wait_for_signal(self, signal: ThreadSafeNotifier, timeout: float) -> None:
        signal.wait(timeout)
