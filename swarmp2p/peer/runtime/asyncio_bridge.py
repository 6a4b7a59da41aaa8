"""The link between an asyncio program and a peer, whose trio event loop runs in its own thread.

The asyncio event loop never waits for that thread. Coroutines and iterators run there and are awaited. Synchronous
queries are answered from a snapshot, and events and step callbacks are handed to the asyncio event loop.
"""

import asyncio
import contextlib
import contextvars
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from concurrent.futures import Future, wait
from dataclasses import dataclass
from functools import partial, wraps
from typing import Any, Concatenate, Protocol

import trio

from swarmp2p.common.closing import ClosingDeadline
from swarmp2p.common.forks import exit_forks_at_end_of_block, refuse_use_in_forks
from swarmp2p.control.terms.document_store import BallotOrInvitation
from swarmp2p.control.terms.pending_decisions import Decision
from swarmp2p.core.errors import ConfigError
from swarmp2p.peer.events import Event, Status, StepHook
from swarmp2p.peer.runtime.asyncio_events import AsyncioEventBroadcaster
from swarmp2p.peer.runtime.peer_thread import CallAbandonedError, PeerThread, future_result

SNAPSHOT_REFRESH_INTERVAL = 0.25
"""The longest time in seconds between two snapshots. One is also taken for each call, event and step callback."""
CLOSED_LOOP_POLL_INTERVAL = 0.2
"""Seconds between checks that the asyncio event loop still exists, while the peer waits for a step callback."""


class BridgedPeer(Protocol):
    """The part of `SwarmPeer` that the bridge uses."""

    _bridge: "AsyncioBridge | None"

    @property
    def multiaddrs(self) -> tuple[str, ...]: ...
    def status(self) -> Status: ...
    def proposals(self) -> dict[str, BallotOrInvitation | Decision]: ...
    def events(self) -> trio.MemoryReceiveChannel[Event]: ...
    async def _prepare_to_close(self) -> None: ...


@dataclass(frozen=True, slots=True)
class PeerSnapshot:
    """The answers to the queries that read state which only the peer's own thread may touch."""

    status: Status
    proposals: dict[str, BallotOrInvitation | Decision]
    multiaddrs: tuple[str, ...]


def bridge_for_running_loop(name: str) -> "AsyncioBridge | TrioBridge":
    """Return a new bridge to the calling task's event loop. `name` is the class that is being opened.

    Raises:
        ConfigError: If neither event loop is running.
    """
    if trio.lowlevel.in_trio_task():
        return TrioBridge()
    try:
        return AsyncioBridge(asyncio.get_running_loop())
    except RuntimeError:
        raise ConfigError(
            f"{name} requires a running asyncio or trio event loop.",
            f"Use Blocking{name} in synchronous code, or start an event loop with asyncio.run() or trio.run().",
        ) from None


def bridge_for_caller(peer: BridgedPeer) -> "AsyncioBridge | None":
    """Return the bridge through which the calling thread must reach `peer`, or None if it can use `peer` directly."""
    return None if peer._bridge is None or peer._bridge.is_peer_thread else peer._bridge


def runs_in_peer_thread[PeerT: BridgedPeer, **Parameters, ResultT](
    method: Callable[Concatenate[PeerT, Parameters], Coroutine[Any, Any, ResultT]],
) -> Callable[Concatenate[PeerT, Parameters], Coroutine[Any, Any, ResultT]]:
    """Decorate an async method of a peer, so that an asyncio task can await it as well as a trio task."""

    @wraps(method)
    async def dispatch(peer: PeerT, /, *args: Parameters.args, **kwargs: Parameters.kwargs) -> ResultT:
        call, bridge = partial(method, peer, *args, **kwargs), bridge_for_caller(peer)
        return await (call() if bridge is None else bridge.call(call))

    return dispatch


class TrioBridge:
    """The counterpart of `AsyncioBridge` for a peer that runs in the caller's own trio event loop."""

    @contextlib.asynccontextmanager
    async def run[PeerT: BridgedPeer](
        self, opening: contextlib.AbstractAsyncContextManager[PeerT]
    ) -> AsyncIterator[PeerT]:
        """Enter `opening`, and yield its peer. Forked processes cannot use or close it, and it closes within seconds."""
        deadline = ClosingDeadline()
        with deadline.activate():
            async with opening as peer:
                try:
                    with refuse_use_in_forks(peer), exit_forks_at_end_of_block():
                        yield peer
                finally:
                    deadline.start()

    def wrap_step_hook(self, hook: StepHook | None) -> StepHook | None:
        """Return `hook`, which already runs in the caller's event loop."""
        return hook


class AsyncioBridge:
    """The owner of one peer's thread, which makes the peer usable from the asyncio event loop `loop`.

    Attributes:
        snapshot: The latest answers to the peer's synchronous queries. It exists once the peer is open.
        events: The source of event channels for asyncio tasks.
    """

    snapshot: PeerSnapshot
    _thread: PeerThread[Any]

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.events = AsyncioEventBroadcaster()
        self._loop = loop
        self._peer: BridgedPeer | None = None

    @property
    def is_peer_thread(self) -> bool:
        """Whether the caller runs in the peer's thread."""
        return self._thread.is_current

    @property
    def is_closed(self) -> bool:
        """Whether the peer has been closed, or has failed."""
        return self._thread.ended.done()

    # In the asyncio event loop

    @contextlib.asynccontextmanager
    async def run[PeerT: BridgedPeer](
        self, opening: contextlib.AbstractAsyncContextManager[PeerT]
    ) -> AsyncIterator[PeerT]:
        """Enter the trio context manager `opening` in a new thread, and yield its peer.

        As in trio, an error of the peer cancels the `async with` block and is then raised from it. The peer is closed
        when this returns, however often the task is cancelled.
        """
        thread = self._thread = PeerThread(partial(self._serve, opening), contextvars.copy_context())
        thread.start()
        try:
            try:
                await _wait_for(thread.opened)
                peer = future_result(thread.opened)
                with self._cancel_task_if_peer_ends(), exit_forks_at_end_of_block():
                    yield peer
                with contextlib.suppress(Exception):  # An error that ended the peer is raised below.
                    await self.call(peer._prepare_to_close)
            finally:
                thread.request_close()
                try:
                    await _wait_despite_cancellation(thread.ended)
                finally:
                    self.events.close()
                    if thread.ended.done():
                        thread.join()  # The thread has only a few statements left.
        except asyncio.CancelledError:
            if thread.ended.exception() is None:
                raise
        future_result(thread.ended)

    @contextlib.contextmanager
    def _cancel_task_if_peer_ends(self) -> Iterator[None]:
        """Cancel the current task if the peer ends during a `with` block, as `asyncio.TaskGroup` does after an error."""
        task, is_in_block, has_cancelled = asyncio.current_task(), True, False
        assert task is not None

        def cancel() -> None:
            nonlocal has_cancelled
            has_cancelled = is_in_block and task.cancel()

        self._thread.ended.add_done_callback(lambda _: _call_soon(self._loop, cancel))
        try:
            yield
        finally:
            is_in_block = False
            if has_cancelled:
                task.uncancel()

    async def call[ResultT](self, function: Callable[[], Awaitable[ResultT]]) -> ResultT:
        """Run an async function in the peer's thread, and return its result.

        If the calling task is cancelled, so is the function, and this method waits until it has ended.

        Raises:
            SwarmError: If the peer is closed. If an error ended the peer, that error is raised.
        """

        async def call_and_refresh() -> ResultT:
            try:
                return await function()
            finally:
                self._refresh_snapshot()

        future, cancel = self._thread.submit(call_and_refresh)
        try:
            await _wait_for(future)
        except asyncio.CancelledError:
            cancel()
            await _wait_despite_cancellation(future)
            raise
        if isinstance(future.exception(), CallAbandonedError):
            await _wait_for(self._thread.ended)
            raise self._thread.closed_error()
        return future_result(future)

    # In the peer's thread

    def wrap_step_hook(self, hook: StepHook | None) -> StepHook | None:
        """Return a step callback that runs `hook` in the asyncio event loop, and delays the step until it has returned."""
        if hook is None:
            return None

        def call_in_loop(step: str, round_: int, rank: int | None) -> None:
            outcome: Future[None] = Future()

            def run() -> None:
                try:
                    outcome.set_result(hook(step, round_, rank))
                except BaseException as error:
                    outcome.set_exception(error)

            self._refresh_snapshot()
            _call_soon(self._loop, run)
            while not wait([outcome], CLOSED_LOOP_POLL_INTERVAL).done:
                if self._loop.is_closed():
                    raise RuntimeError("The asyncio event loop was closed while the peer was open.")
            outcome.result()

        return call_in_loop

    @contextlib.asynccontextmanager
    async def _serve[PeerT: BridgedPeer](
        self, opening: contextlib.AbstractAsyncContextManager[PeerT]
    ) -> AsyncIterator[PeerT]:
        async with TrioBridge().run(opening) as peer, trio.open_nursery() as nursery:
            peer._bridge, self._peer = self, peer
            self._refresh_snapshot()
            nursery.start_soon(self._forward_events, peer.events())
            yield peer  # Only a cancellation ends the block, and it also ends the task above.

    async def _forward_events(self, events: trio.MemoryReceiveChannel[Event]) -> None:
        while True:
            batch = []
            try:
                with trio.move_on_after(SNAPSHOT_REFRESH_INTERVAL):
                    batch.append(await events.receive())
            finally:  # The last events are also delivered when the peer closes.
                batch += [events.receive_nowait() for _ in range(events.statistics().current_buffer_used)]
                self._refresh_snapshot()
                if batch:  # The second `call_soon` lets a task that has just opened the peer subscribe first.
                    _call_soon(self._loop, partial(self._loop.call_soon, self.events.send, batch))

    def _refresh_snapshot(self) -> None:
        if (peer := self._peer) is not None:
            self.snapshot = PeerSnapshot(peer.status(), peer.proposals(), peer.multiaddrs)


class BridgedIterator[ResultT](AsyncIterator[ResultT]):
    """An async iterator for asyncio tasks that advances `iterator` in the peer's thread.

    An item that arrives while the waiting task is being cancelled is kept for the next call.
    """

    def __init__(self, bridge: AsyncioBridge, iterator: AsyncIterator[ResultT]) -> None:
        self._bridge, self._iterator = bridge, iterator
        self._undelivered: list[ResultT] = []

    async def __anext__(self) -> ResultT:
        async def advance() -> None:
            self._undelivered.append(await anext(self._iterator))

        while not self._undelivered:
            await self._bridge.call(advance)
        return self._undelivered.pop(0)

    async def aclose(self) -> None:
        """Do nothing. This exists for callers that close their iterators."""


def _call_soon(loop: asyncio.AbstractEventLoop, function: Callable[[], object]) -> None:
    """Schedule a function in an asyncio event loop from any thread, unless that loop is closed."""
    with contextlib.suppress(RuntimeError):
        loop.call_soon_threadsafe(function)


async def _wait_for(future: Future[Any]) -> None:
    """Wait until another thread has completed `future`. A cancellation does not affect the future."""
    loop, done = asyncio.get_running_loop(), asyncio.Event()
    future.add_done_callback(lambda _: _call_soon(loop, done.set))
    await done.wait()


async def _wait_despite_cancellation(future: Future[Any]) -> None:
    """Wait until another thread has completed `future`, and only then raise a cancellation that arrived meanwhile."""
    loop, done = asyncio.get_running_loop(), asyncio.Event()
    future.add_done_callback(lambda _: _call_soon(loop, done.set))
    cancellation = None
    while not done.is_set():
        try:
            await done.wait()
        except asyncio.CancelledError as error:
            cancellation = error
    if cancellation is not None:
        raise cancellation
