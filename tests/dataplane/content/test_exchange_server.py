"""Which writes of a response may be coalesced with the next one."""

import pytest

from swarmp2p.core.types import CHUNK_SIZE
from swarmp2p.dataplane.content.exchange import LiveObject, LiveRegistry, ServerLimits
from swarmp2p.dataplane.content.exchange.messages import OutgoingRequest, RequestKind
from swarmp2p.dataplane.content.exchange.server import ContentResponseBuilder, serve_requests
from swarmp2p.dataplane.content.unixfs import cid
from swarmp2p.testing.memory_content import MemoryStore
from tests.dataplane.content.wire import Dictated, pattern

STORE = MemoryStore()
FILE = STORE.put(pattern(2 * CHUNK_SIZE + 5))
LIVE_NAME = bytes(32)


@pytest.mark.parametrize(
    ("head", "waits"),
    [
        (OutgoingRequest(FILE.digest, RequestKind.CHUNKS, range(3)).head, [True, True, True, False]),
        (OutgoingRequest(FILE.digest, RequestKind.LEAVES).head, [True, False]),
        (OutgoingRequest(bytes(range(32)), RequestKind.LEAVES).head, [False]),
        (f"HEAD /ipfs/{cid(FILE.digest, FILE.size)} HTTP/1.1\r\nHost: x\r\n\r\n".encode(), [False]),
        (OutgoingRequest(LIVE_NAME, RequestKind.CHUNKS, range(2)).head, [False, False, False]),
    ],
    ids=["chunks", "a leaf list", "nothing", "a head alone", "chunks in the making"],
)
async def test_more_flag_is_set_except_on_the_last_write_and_for_live_chunks(head: bytes, waits: list[bool]) -> None:
    live = LiveRegistry()
    live.publish(LIVE_NAME, LiveObject(2 * CHUNK_SIZE, lambda _: bytes(CHUNK_SIZE)))
    pipe = Dictated(head)
    await serve_requests(pipe, ContentResponseBuilder(STORE, live), ServerLimits(), allow_wait=True)
    assert [more for _, more in pipe.sent] == waits
