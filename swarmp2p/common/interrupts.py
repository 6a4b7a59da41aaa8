"""Running an event loop that Ctrl-C can end at any moment without leaving tasks behind."""

import signal
import threading
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from types import FrameType

import trio

BLOCKED_LOOP_TIMEOUT = 1.0
"""Seconds for which the event loop must have left a Ctrl-C unhandled before another one interrupts the blocking code."""


def run_with_safe_interrupts[*ArgumentsT, ResultT](
    function: Callable[[*ArgumentsT], Awaitable[ResultT]], *args: *ArgumentsT
) -> ResultT:
    """Call `trio.run`, but let Ctrl-C raise `KeyboardInterrupt` only at a checkpoint of the main task.

    Use it for every command that runs a peer or a service. By default, trio raises `KeyboardInterrupt` in whatever code
    is running. Inside `asynccontextmanager` or `AsyncExitStack`, that can skip the exit of an open nursery, whose tasks
    then outlive the main task. Below a system task, the exception has nowhere to go. Both end in `TrioInternalError`.

    Blocking code delays the interrupt until a second Ctrl-C, so `function` should prompt the user only in a thread.
    """
    # Trio handles Ctrl-C only in the main thread, and only if SIGINT is neither ignored nor handled by the program.
    is_main_thread = threading.current_thread() is threading.main_thread()
    if not is_main_thread or signal.getsignal(signal.SIGINT) is not signal.default_int_handler:
        return trio.run(function, *args)

    async def main() -> ResultT:
        with _interrupt_blocked_loop_on_repeat():
            return await function(*args)

    return trio.run(main, restrict_keyboard_interrupt_to_checkpoints=True)


@contextmanager
def _interrupt_blocked_loop_on_repeat() -> Iterator[None]:
    """Wrap trio's SIGINT handler, so that a repeated Ctrl-C also ends code that never reaches a checkpoint."""
    trio_handler = signal.getsignal(signal.SIGINT)
    assert callable(trio_handler)
    token = trio.lowlevel.current_trio_token()
    unhandled_since: float | None = None

    def mark_handled() -> None:
        nonlocal unhandled_since
        unhandled_since = None

    def handle(number: int, frame: FrameType | None) -> None:
        nonlocal unhandled_since
        if unhandled_since is None:
            unhandled_since = time.monotonic()
            token.run_sync_soon(mark_handled)
        # A single Ctrl-C can arrive twice in quick succession, from the terminal and from a parent that forwards it.
        elif time.monotonic() - unhandled_since >= BLOCKED_LOOP_TIMEOUT and not trio.lowlevel.currently_ki_protected():
            raise KeyboardInterrupt
        trio_handler(number, frame)

    signal.signal(signal.SIGINT, handle)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, trio_handler)
