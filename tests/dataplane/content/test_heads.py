"""The fast path for members' HTTP heads agrees with h11."""

import pytest

from swarmp2p.core.types import CHUNK_SIZE
from swarmp2p.dataplane.content.exchange.delta import DeltaBaseRef
from swarmp2p.dataplane.content.exchange.messages import (
    MAX_REQUEST_CHUNKS,
    IncomingRequest,
    OutgoingRequest,
    RequestKind,
    format_post_message_request,
    parse_response_head,
)
from swarmp2p.dataplane.content.exchange.server import (
    ACCEPTED,
    FORBIDDEN,
    NOT_FOUND,
    ContentResponseBuilder,
    GatewayHttpResponse,
    LiveObject,
    LiveRegistry,
)
from swarmp2p.testing.memory_content import MemoryStore
from tests.dataplane.content.wire import pattern

NAME = bytes(range(32))
REQUESTS = {
    "leaves": OutgoingRequest(NAME, RequestKind.LEAVES).head,
    "held": OutgoingRequest(NAME, RequestKind.HELD).head,
    "chunks": OutgoingRequest(NAME, RequestKind.CHUNKS, range(3, 11)).head,
    "in the making": OutgoingRequest(NAME, RequestKind.CHUNKS, range(1), wait=5).head,
    "for long": OutgoingRequest(NAME, RequestKind.CHUNKS, range(1), wait=5000).head,
    "differences": OutgoingRequest(NAME, RequestKind.CHUNKS, range(2), wait=1, base_ref=DeltaBaseRef(NAME, 12)).head,
    "again": OutgoingRequest(NAME, RequestKind.CHUNKS, range(1), recheck=True).head,
    "too many": OutgoingRequest(NAME, RequestKind.CHUNKS, range(MAX_REQUEST_CHUNKS + 1)).head,
    "message": format_post_message_request("round", b"x"),
}


def with_unknown_header(head: bytes) -> bytes:
    """Add a header that no member sends, which bypasses the fast path."""
    return head.replace(b"\r\n", b"\r\nX-Of: another program\r\n", 1)


def replies() -> list[GatewayHttpResponse]:
    """Return one response of each kind that members receive."""
    store, live = MemoryStore(), LiveRegistry()
    file = store.put(pattern(2 * CHUNK_SIZE + 5))
    live.publish(NAME, LiveObject(CHUNK_SIZE, lambda _: bytes(CHUNK_SIZE)))
    wanted = [
        OutgoingRequest(file.digest, RequestKind.LEAVES),
        OutgoingRequest(file.digest, RequestKind.HELD),
        OutgoingRequest(file.digest, RequestKind.CHUNKS, range(8)),
        OutgoingRequest(NAME, RequestKind.CHUNKS, range(1), wait=1),
    ]
    asked = [IncomingRequest(request.head).request for request in wanted]
    answers = ContentResponseBuilder(store, live)
    return [NOT_FOUND, ACCEPTED, FORBIDDEN, *(answers.respond(request) for request in asked if request is not None)]


@pytest.mark.parametrize("kind", REQUESTS)
def test_request_fast_path_matches_h11(kind: str) -> None:
    head = REQUESTS[kind]
    head = head[: head.index(b"\r\n\r\n") + 4]
    assert IncomingRequest(head).request == IncomingRequest(with_unknown_header(head)).request


@pytest.mark.parametrize("reply", replies(), ids=lambda reply: f"{reply.status} {reply.length}")
def test_response_fast_path_matches_h11(reply: GatewayHttpResponse) -> None:
    request = REQUESTS["chunks"]
    heads = [
        IncomingRequest(each).format_response_head(reply.status, reply.length, reply.headers)
        for each in (request, with_unknown_header(request))
    ]
    assert heads[0] == heads[1]
    assert parse_response_head(heads[0]) == parse_response_head(with_unknown_header(heads[0]))
