"""A thread with its own trio event loop, which runs a peer for blocking code and for asyncio programs."""

import contextlib
import os
import sys
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from contextvars import Context

import trio

from swarmp2p.common.forks import require_same_process
from swarmp2p.common.tracebacks import simplify_user_facing_errors
from swarmp2p.core.errors import ConfigError, SwarmError
from swarmp2p.peer.runtime.caller_state import CallerState, opening_thread_state


class CallAbandonedError(Exception):
    """The outcome of a call that was cancelled, or that the peer's thread could not finish because it ended."""


class PeerThread[PeerT]:
    """A thread that keeps a peer open, and runs async functions for other threads.

    Every future of this class completes, also if the peer fails or is closed.

    Args:
        open_peer: Returns the context manager that opens the peer. It is called in the new thread.
        context: The context variables of the new thread. By default, it has none.

    Attributes:
        opened: The peer once it is open, or the error that prevented it from opening.
        ended: Completes when the peer is closed. Its exception is the error that ended the peer.
    """

    def __init__(
        self, open_peer: Callable[[], contextlib.AbstractAsyncContextManager[PeerT]], context: Context | None = None
    ) -> None:
        self.opened: Future[PeerT] = Future()
        self.ended: Future[None] = Future()
        self._open_peer = open_peer
        self._context = context or Context()
        self._thread: threading.Thread | None = None
        self._owner: int | None = None
        """The ID of the process in which the thread is running, or None before its start and after its end."""
        self._token: trio.lowlevel.TrioToken | None = None
        self._scope = trio.CancelScope()
        self._nursery: trio.Nursery | None = None
        """The nursery that runs calls from other threads, or None when it is not open."""
        self._close_requested = False

    @property
    def has_started(self) -> bool:
        """Whether `start` has been called."""
        return self._thread is not None

    @property
    def is_forked(self) -> bool:
        """Whether this process was forked while the thread was running, and therefore lacks it."""
        return self._owner not in (None, os.getpid())

    def require_not_forked(self) -> None:
        """Raise `SwarmError` if `is_forked` is true."""
        if (owner := self._owner) is not None:
            require_same_process(owner)

    @property
    def is_current(self) -> bool:
        """Whether the caller runs in this thread."""
        return threading.current_thread() is self._thread

    def start(self) -> None:
        """Start opening the peer, and return at once. Raise `ConfigError` if gevent has patched this process."""
        _require_no_gevent_patches()
        self._owner = os.getpid()
        self._context.run(opening_thread_state.set, CallerState.capture())
        self._thread = threading.Thread(target=self._context.run, args=(self._main,), name="swarmp2p", daemon=True)
        self._thread.start()

    def request_close(self) -> None:
        """Start closing the peer, and return at once. The peer does not have to be open yet."""
        self._close_requested = True
        self._run_soon(self._scope.cancel)

    def join(self) -> None:
        """Block until the thread has ended."""
        if self._thread is not None:
            self._thread.join()

    def submit[ResultT](
        self, function: Callable[[], Awaitable[ResultT]]
    ) -> tuple[Future[ResultT], Callable[[], object]]:
        """Start an async function in the peer's event loop.

        Returns:
            The function's outcome, and a function that cancels the call. A call that does not finish has the outcome
            `CallAbandonedError`.
        """
        self.require_not_forked()
        future: Future[ResultT] = Future()
        scope = trio.CancelScope()

        async def call() -> None:
            try:
                with scope:
                    future.set_result(await function())
            except Exception as error:
                future.set_exception(error)
            finally:
                if not future.done():
                    future.set_exception(CallAbandonedError())

        def schedule() -> None:
            if self._nursery is None:
                future.set_exception(CallAbandonedError())
            else:
                self._nursery.start_soon(call)

        if not self._run_soon(schedule):
            future.set_exception(CallAbandonedError())
        return future, lambda: self._run_soon(scope.cancel)

    def closed_error(self) -> SwarmError:
        """Return the error for a call on a peer that has `ended`, or raise the error that ended the peer."""
        future_result(self.ended)
        return SwarmError(
            "This peer is closed.", "Open a new peer with the same home directory to resume from the saved state."
        )

    def _run_soon(self, function: Callable[[], object]) -> bool:
        """Schedule a function in the peer's event loop, and return whether that loop is running."""
        if self._token is None:
            return False
        try:
            self._token.run_sync_soon(function)
        except trio.RunFinishedError:
            return False
        return True

    def _main(self) -> None:
        try:
            with simplify_user_facing_errors():
                trio.run(self._serve)
        except BaseException as error:
            self.ended.set_exception(error)
        else:
            self.ended.set_result(None)
        if not self.opened.done():
            self.opened.set_exception(self.ended.exception() or self.closed_error())
        self._owner = None

    async def _serve(self) -> None:
        self._token = trio.lowlevel.current_trio_token()
        # Another thread asked to close before the token existed, for example after an immediate Ctrl-C.
        if self._close_requested:
            return
        with self._scope:
            async with trio.open_nursery() as self._nursery:
                try:
                    async with self._open_peer() as peer:
                        self.opened.set_result(peer)
                        await trio.sleep_forever()
                finally:
                    self._nursery = None  # The nursery is closing and accepts no more calls.


def _require_no_gevent_patches() -> None:
    monkey = sys.modules.get("gevent.monkey")
    if monkey is not None and any(map(monkey.is_module_patched, ("select", "threading"))):
        raise ConfigError(
            "A peer cannot run in this process, because gevent has patched the standard library.",
            "Run the peer in a process without gevent, and read its models here with swarmp2p.load_weights(home).",
        )


def future_result[ResultT](future: Future[ResultT]) -> ResultT:
    """Return a future's result or raise its exception.

    A `SwarmError` loses its traceback, because the other thread's frames are of no use to the caller.
    """
    error = future.exception()
    if isinstance(error, SwarmError):
        raise error.with_traceback(None)
    return future.result()
