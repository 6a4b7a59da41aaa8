"""A member that serves a forged file under the name of a true one."""

import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from unittest.mock import patch

from interop.peer_suite.staged_member import StagedMember
from swarmp2p.dataplane.content.exchange.messages import ContentExchangeRequest, RequestKind
from swarmp2p.dataplane.content.exchange.server import NOT_FOUND, ContentResponseBuilder
from swarmp2p.dataplane.content.gateway import GatewayHttpResponse
from swarmp2p.dataplane.content.unixfs import hash_bytes, leaf_at, leaf_hashes


@contextmanager
def serve_forgery(
    members: Sequence[StagedMember], original: bytes, forgery: bytes, *, forges_leaf_list: bool = False
) -> Iterator[threading.Event]:
    """Make the last member serve `forgery` in place of `original`, and yield an event that is set once it has done so.

    Until then, the other members deny that they have the file, so the peer meets the forgery in whichever order it asks
    them. Every member gets the original in advance, so only the peer requests it.
    """
    forger = members[-1]
    for member in members:
        member.store_file(original)
    true_name = hash_bytes(original).digest
    false_name = forger.store_file(forgery)
    true_leaves = leaf_hashes(original)
    false_leaves = leaf_hashes(forgery)
    was_served = threading.Event()
    respond = ContentResponseBuilder.respond

    def gets_false_answer(request: ContentExchangeRequest) -> bool:
        if request.kind is RequestKind.LEAVES:
            return forges_leaf_list
        chunks = range(request.first, min(request.last + 1, forger.context.config.chunks))
        return any(leaf_at(true_leaves, index) != leaf_at(false_leaves, index) for index in chunks)

    def respond_falsely(server: ContentResponseBuilder, request: ContentExchangeRequest) -> GatewayHttpResponse:
        if request.name != true_name:
            return respond(server, request)
        if not forger.owns(server):
            return respond(server, request) if was_served.is_set() else NOT_FOUND
        if request.head_only or not gets_false_answer(request):
            return respond(server, request)
        was_served.set()
        return respond(server, replace(request, name=false_name))

    with patch.object(ContentResponseBuilder, "respond", respond_falsely):
        yield was_served
