"""Calls to a learner that outlive their cancelled caller, and are interrupted when the program exits.

During shutdown, Python terminates any daemon thread that asks for the GIL. If that thread is in C++ code, such as a
PyTorch operation, the whole process aborts with SIGABRT. An abandoned call must therefore end before the shutdown.
"""

import atexit
import ctypes
import threading
import time
from collections.abc import Callable
from typing import Any

EXIT_TIMEOUT = 5.0
"""Seconds that an exiting program waits for interrupted calls. A call that is blocked in native code may never end."""


class _ProgramExit(SystemExit):
    """The exception that interrupts an abandoned call."""


class InterruptibleCall[ResultT]:
    """A function that runs in a worker thread, with the state needed to interrupt it and wait for it at exit."""

    def __init__(self, function: Callable[[], ResultT]) -> None:
        self._function = function
        self.abandoned = False
        self.ended = threading.Event()

    def run(self) -> ResultT | None:
        """Return the function's result, or None if it was interrupted."""
        try:
            try:
                _running[threading.get_ident()] = self
                return self._function()
            finally:
                del _running[threading.get_ident()]
        except _ProgramExit:  # Dropping the traceback frees its tensors, which also runs C++ code.
            return None
        finally:
            self.ended.set()


_running: dict[int, InterruptibleCall[Any]] = {}
_interrupted: list[InterruptibleCall[Any]] = []
"""These references keep a worker thread from freeing the learner's tensors during the shutdown."""


@atexit.register
def _interrupt_abandoned_calls() -> None:
    raise_in_thread = ctypes.pythonapi.PyThreadState_SetAsyncExc
    for thread, call in _running.copy().items():
        if call.abandoned and raise_in_thread(ctypes.c_ulong(thread), ctypes.py_object(_ProgramExit)):
            _interrupted.append(call)
    deadline = time.monotonic() + EXIT_TIMEOUT
    for call in _interrupted:
        call.ended.wait(max(0.0, deadline - time.monotonic()))
