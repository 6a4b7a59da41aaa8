"""Sending updates has priority over sending merged chunks."""

import threading
from collections.abc import Callable, Generator
from pathlib import Path
from types import coroutine
from typing import TypeVarTuple

from swarmp2p.core.types import CHUNK_SIZE, Digest
from swarmp2p.dataplane.content.embedded_store import EmbeddedStore
from swarmp2p.dataplane.content.exchange import LiveObject, LiveRegistry, ServerLimits
from swarmp2p.dataplane.content.exchange.messages import OutgoingRequest, RequestKind
from swarmp2p.dataplane.content.exchange.server import (
    ContentResponseBuilder,
    LowPriorityResponseBlocker,
    serve_requests,
)
from tests.dataplane.content.wire import Dictated, pattern

_Args = TypeVarTuple("_Args")

DATA = pattern(2 * CHUNK_SIZE)
NAME = b"n" * 32
LONG = 60.0


def test_low_priority_does_not_wait_when_idle() -> None:
    LowPriorityResponseBlocker().wait_until_clear(LONG)


def test_low_priority_resumes_after_the_last_high_priority_response() -> None:
    precedence, passed = LowPriorityResponseBlocker(), threading.Event()

    def pass_by() -> None:
        precedence.wait_until_clear(LONG)
        passed.set()

    with precedence.high_priority():
        with precedence.high_priority():
            thread = threading.Thread(target=pass_by)
            thread.start()
        assert not passed.wait(0.05)
    thread.join(LONG)
    assert passed.is_set()


def test_low_priority_wait_times_out() -> None:
    precedence = LowPriorityResponseBlocker()
    with precedence.high_priority():
        precedence.wait_until_clear(0.01)


class Connection(Dictated):
    """A connection that requests two chunks and suspends before each is sent."""

    def __init__(self, answers: ContentResponseBuilder, name: Digest) -> None:
        super().__init__(OutgoingRequest(name, RequestKind.CHUNKS, range(2)).head)
        self._conversation = serve_requests(self, answers, ServerLimits(), allow_wait=True)
        self._calls: list[str] = []

    async def run_blocking[T](self, function: Callable[[*_Args], T], *args: *_Args) -> T:
        self._calls.append(getattr(function, "__name__", "?"))
        return function(*args)

    async def send(self, data: bytes | memoryview, timeout: float, *, more: bool = False) -> None:
        if len(data) == CHUNK_SIZE:
            await _suspend()

    def until_a_chunk_is_sent(self) -> list[str]:
        """Run until a chunk is about to be sent, and return the blocking calls made so far."""
        self._conversation.send(None)
        return self._calls

    def close(self) -> None:
        self._conversation.close()


@coroutine
def _suspend() -> Generator[None]:
    yield


def test_live_chunks_wait_for_chunks_of_stored_files(tmp_path: Path) -> None:
    store, live = EmbeddedStore(tmp_path), LiveRegistry()
    file = store.put(DATA)
    live.publish(NAME, LiveObject(len(DATA), lambda run: DATA[run.start * CHUNK_SIZE :][:CHUNK_SIZE]))
    answers = ContentResponseBuilder(store, live)
    update, slice_ = Connection(answers, file.digest), Connection(answers, NAME)
    assert "wait_until_clear" in slice_.until_a_chunk_is_sent()
    assert "wait_until_clear" not in update.until_a_chunk_is_sent()
    went: list[bool] = []
    answers.priority_gate.wait_until_clear = lambda timeout: went.append(answers.priority_gate._active == 1)  # type: ignore[method-assign]
    again = Connection(answers, NAME)
    again.until_a_chunk_is_sent()
    update.close()  # an aborted response releases the gate
    assert went == [True]
    assert answers.priority_gate._active == 0
    for connection in (slice_, again):
        connection.close()
    store.close()
