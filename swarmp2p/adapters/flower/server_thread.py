"""The thread of a ServerApp, which takes turns with the learner, so that only one of them runs at a time."""

import queue
import sys
import threading
from collections.abc import Callable
from enum import IntEnum
from typing import Any, NamedTuple, NoReturn, TypeAlias


class Stage(IntEnum):
    """The points of a round at which the ServerApp waits. In round 0, `MERGE` exchanges the initial model."""

    TRAIN = 0
    MERGE = 1
    EVALUATE = 2


Position: TypeAlias = tuple[int, int]
"""A round and a stage."""
LOOP_START, LOOP_END, EXITED = (-1, 0), (sys.maxsize, 0), (sys.maxsize, 1)


class Pause(NamedTuple):
    """The position at which the ServerApp waits, and what it hands to the learner there."""

    position: Position
    value: Any = None


class ServerThread:
    """A function that runs in its own thread from each call of `resume` until it calls `pause`."""

    def __init__(self, function: Callable[[], object]) -> None:
        self._pauses, self._answers = queue.SimpleQueue[Pause | BaseException](), queue.SimpleQueue[Any]()
        self._thread = threading.Thread(target=self._run, args=[function], name="flower-server", daemon=True)

    def _run(self, function: Callable[[], object]) -> None:
        try:
            self._answers.get()
            function()
        except BaseException as error:
            self._pauses.put(error)
        else:
            self._pauses.put(Pause(EXITED))

    def resume(self, answer: Any = None) -> Pause:
        """Let the function run until its next pause. An exception that ends it is raised here."""
        if self._thread.ident is None:
            self._thread.start()
        self._answers.put(answer)
        if isinstance(pause := self._pauses.get(), BaseException):
            raise pause
        return pause

    def pause(self, position: Position, value: Any = None) -> Any:
        """Wait for the learner's answer, and return it, or raise it if it is an exception."""
        self._pauses.put(Pause(position, value))
        if isinstance(answer := self._answers.get(), BaseException):
            raise answer
        return answer

    def fail(self, error: Exception) -> NoReturn:
        """Make `resume` raise an error, which the app's own error handlers therefore cannot swallow."""
        self._pauses.put(error)
        raise SystemExit
