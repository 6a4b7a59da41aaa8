"""Bitswap nodes in one process, joined by memory streams."""

from collections.abc import AsyncIterator, Callable, Collection
from contextlib import AsyncExitStack, asynccontextmanager

import trio
import trio.testing

from swarmp2p.core.errors import PeerUnreachable
from swarmp2p.core.types import CHUNK_SIZE, Digest
from swarmp2p.dataplane.content.bitswap import Bitswap, BitswapLimits, open_bitswap
from swarmp2p.dataplane.content.bitswap_messages import Message, MessageReader, encode
from swarmp2p.dataplane.content.exchange.io import run_in_trio_thread
from swarmp2p.dataplane.content.interface import ContentStore, Stream
from swarmp2p.testing.memory_content import MemoryStore
from tests.dataplane.content.wire import End, pair

SIZE = 5 * CHUNK_SIZE + 3
"""Size of a test file with several chunks, in bytes."""

LIMIT = 100.0
Memory = Callable[[], MemoryStore]


class Web:
    """An in-process network that routes each stream to the target node's Bitswap."""

    def __init__(self, nursery: trio.Nursery) -> None:
        self._nursery = nursery
        self.nodes: dict[str, Bitswap] = {}
        self.inboxes: dict[str, list[End]] = {}

    def network(self, me: str) -> "Network":
        return Network(self, me)

    async def open(self, me: str, peer: str) -> Stream:
        await trio.lowlevel.checkpoint()
        ours, theirs = pair()
        if peer in self.inboxes:
            self.inboxes[peer].append(theirs)
        elif peer in self.nodes:
            self._nursery.start_soon(self.nodes[peer].serve, theirs, me)
        else:
            raise PeerUnreachable(f"{peer} is not connected.")
        return ours


class Network:
    """Opens streams from one node to the others."""

    def __init__(self, web: Web, me: str) -> None:
        self._web, self._me = web, me

    async def open(self, peer: str) -> Stream:
        return await self._web.open(self._me, peer)


@asynccontextmanager
async def web(
    *stores: ContentStore, limits: BitswapLimits | None = None, only: Collection[Digest] | None = None
) -> AsyncIterator[tuple[Web, list[Bitswap]]]:
    """Nodes named "0", "1", … on these stores."""
    with trio.fail_after(LIMIT):
        async with trio.open_nursery() as nursery, AsyncExitStack() as stack:
            made = Web(nursery)
            for number, store in enumerate(stores):
                made.nodes[str(number)] = await stack.enter_async_context(
                    open_bitswap(
                        store,
                        made.network(str(number)).open,
                        may_have=lambda peer: only,
                        limits=limits,
                        offload=run_in_trio_thread,
                    )
                )
            yield made, list(made.nodes.values())
            nursery.cancel_scope.cancel()


class Talk:
    """A peer named "test" that exchanges scripted messages with node "0"."""

    def __init__(self, made: Web, nursery: trio.Nursery) -> None:
        self._made, self._nursery = made, nursery
        made.inboxes["test"] = []
        self._reader: MessageReader | None = None
        self.stream = self.new_stream()

    def new_stream(self) -> End:
        ours, theirs = pair()
        self._nursery.start_soon(self._made.nodes["0"].serve, theirs, "test")
        return ours

    async def say(self, message: Message) -> None:
        await self.stream.send_all(encode(message))

    async def hear(self) -> Message:
        while not self._made.inboxes["test"]:
            await trio.testing.wait_all_tasks_blocked()
        if self._reader is None:
            self._reader = MessageReader(self._made.inboxes["test"][0])
        message = await self._reader.read()
        assert message is not None
        return message


@asynccontextmanager
async def talk(
    store: ContentStore, limits: BitswapLimits | None = None, only: Collection[Digest] | None = None
) -> AsyncIterator[Talk]:
    async with web(store, limits=limits, only=only) as (made, _), trio.open_nursery() as nursery:
        yield Talk(made, nursery)
        nursery.cancel_scope.cancel()
