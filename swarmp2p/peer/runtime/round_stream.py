"""The stream of completed rounds behind `SwarmPeer.rounds`."""

from collections.abc import AsyncIterator, Awaitable, Callable

import trio

from swarmp2p.peer.events import Round


class _RoundLinkedListNode:
    """A node in a linked list of rounds. Nodes that all iterators have passed are garbage collected."""

    def __init__(self) -> None:
        self.filled = trio.Event()
        self.round: Round | None = None
        self.next: _RoundLinkedListNode | None = None


class CompletedRoundStream:
    """A stream of the rounds whose merged model this peer has loaded, which any number of iterators can read.

    Each iterator gets all rounds from its creation on, and also those that no iterator has read yet. No round is
    therefore lost before the first iterator or between two iterators.
    """

    def __init__(self) -> None:
        self._tail = self.first_unread = _RoundLinkedListNode()

    def add(self, round_: Round) -> None:
        """Append a round."""
        self.resume()
        node, self._tail = self._tail, _RoundLinkedListNode()
        node.round, node.next = round_, self._tail
        node.filled.set()

    def resume(self) -> None:
        """Make new iterators wait again after `end`. The earlier ones have finished."""
        if self._tail.filled.is_set():
            self._tail = self.first_unread = _RoundLinkedListNode()

    def end(self) -> None:
        """End all current iterators, because no more rounds are expected."""
        self._tail.filled.set()


class CompletedRoundIterator(AsyncIterator[Round]):
    """An async iterator over the rounds whose merged model this peer has loaded. It can be abandoned at any time.

    `wait_for_event` waits in the caller's event loop. A round is consumed only afterward, so a cancellation loses none.
    """

    def __init__(self, rounds: CompletedRoundStream, wait_for_event: Callable[[trio.Event], Awaitable[None]]) -> None:
        self._rounds, self._wait_for_event = rounds, wait_for_event
        self._node = rounds.first_unread

    async def __anext__(self) -> Round:
        node = self._node
        await self._wait_for_event(node.filled)
        if node.round is None or node.next is None:
            raise StopAsyncIteration
        self._node = node.next
        if self._rounds.first_unread is node:
            self._rounds.first_unread = node.next
        return node.round

    async def aclose(self) -> None:
        """Do nothing. This exists for callers that close their iterators."""
