"""Detection of a cancelled `asyncio.to_thread` call from inside its worker thread.

asyncio does not tell a thread that nothing awaits it any more, but waits for that thread when the program ends. A thread
that follows a swarm would therefore keep the program alive until the swarm stops. There is no public way to ask, so this
module reads the link that `asyncio.wrap_future` leaves on the executor's future. If a Python release changes that link,
nothing is detected, and tests/peer/test_blocking.py fails.
"""

import asyncio
import inspect
from concurrent.futures import Future


def raise_if_awaiting_task_cancelled() -> None:
    """Raise `asyncio.CancelledError` if this thread runs a function for an asyncio task that has stopped awaiting it."""
    for callback in [*getattr(_current_executor_future(), "_done_callbacks", ())]:
        if inspect.isfunction(callback) and callback.__module__ == "asyncio.futures":
            awaited = inspect.getclosurevars(callback).nonlocals.get("destination")
            if asyncio.isfuture(awaited) and awaited.cancelled():
                raise asyncio.CancelledError


def _current_executor_future() -> Future[object] | None:
    """Return the future of the `ThreadPoolExecutor` job that this thread is running, or None if there is none."""
    frame = inspect.currentframe()
    while frame is not None:
        if frame.f_globals.get("__name__") == "concurrent.futures.thread" and frame.f_code.co_name == "run":
            future = getattr(frame.f_locals.get("self"), "future", None)
            if isinstance(future, Future):
                return future
        frame = frame.f_back
    return None
