"""A real Python member whose steps a scenario can hold back, observe and corrupt.

This is the only module of the suite that reaches into a peer's private attributes.
"""

from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any, NoReturn
from unittest.mock import AsyncMock

import trio

from interop.peer_suite.task import Share
from swarmp2p import SwarmPeer
from swarmp2p.common.identity import keccak256
from swarmp2p.core import actions as act
from swarmp2p.core.eip712 import signing_digest
from swarmp2p.core.messages import Attestation, Claim, Objection, RoundMessage, Signed
from swarmp2p.core.model_slices import chunk_range_of_slice
from swarmp2p.core.types import Address, Digest, UpdateObjectionReason
from swarmp2p.dataplane.content.exchange.server import ContentResponseBuilder
from swarmp2p.dataplane.content.unixfs import hash_bytes
from swarmp2p.dataplane.network.messages import encode_signed_round_message


class StagedMember:
    """A member that submits each update only after `release`.

    Create it as soon as the peer has opened, before any checkpoint, while none of the peer's tasks has started.
    """

    def __init__(
        self, peer: SwarmPeer, share: Share, scope: trio.CancelScope, on_message: Callable[[Signed], None]
    ) -> None:
        self.peer = peer
        self.context = peer.context
        self.address: Address = self.context.store.me
        self.share = share
        self.scope = scope
        """The scope in which the member runs. Cancelling it takes the member offline without a word."""
        self.closed = trio.Event()
        self.false_digest: Digest | None = None
        """The digest that the member submits in place of its update's."""
        self._driver = peer._participation.main_loop
        self._released_round = 0
        self._hold_submissions()
        self._observe_messages(on_message)

    def _hold_submissions(self) -> None:
        submit = self._driver._transactions.submit

        async def submit_when_released(action: act.SendUpdate) -> None:
            while self._released_round < action.round:
                await self.context.wait_for_change()
            await submit(replace(action, digest=self.false_digest or action.digest))

        self._driver._transactions.submit = submit_when_released  # type: ignore[method-assign]

    def _observe_messages(self, on_message: Callable[[Signed], None]) -> None:
        inbox = self._driver._messages.inbox
        receive = inbox.receive

        def observe(message: Signed, leaf_list: bytes = b"") -> None:
            on_message(message)
            receive(message, leaf_list)

        inbox.receive = observe  # type: ignore[method-assign]

    def release(self, round_: int) -> None:
        self._released_round = round_
        self.context.notify_change()

    def submit_instead(self, file: bytes) -> None:
        """Serve `file`, and submit it in place of the member's update."""
        self.false_digest = self.store_file(file)

    def store_file(self, file: bytes) -> Digest:
        """Keep and serve `file`, and return its digest."""
        digest = hash_bytes(file).digest
        self.context.files.pinned_digests |= {digest}
        self.context.content.put(file)
        return digest

    def owns(self, server: ContentResponseBuilder) -> bool:
        return server._live is self.context.live

    def delay(self, kind: type[act.Action], wait: Callable[[], Awaitable[object]] = trio.sleep_forever) -> None:
        """Make each action of a kind wait first, by default forever."""
        handler = self._driver._handlers[kind]

        async def delayed(action: Any) -> None:
            await wait()
            await handler(action)

        self._driver._handlers[kind] = delayed

    def disable_prefetching(self) -> None:
        """Download no update before its round is sealed."""
        self._driver._prefetcher._prefetch_update = AsyncMock()  # type: ignore[method-assign]

    def drop_direct_messages(self) -> None:
        """Close each connection on which a message arrives, and ask nobody for messages, so that only gossip works."""

        def hang_up(*_: object) -> NoReturn:
            raise ConnectionError

        assert self.context.tls is not None
        self.context.tls.server._on_message = hang_up
        self.delay(act.Sync)

    async def object_to(self, author: Address, reason: UpdateObjectionReason) -> None:
        """Publish an objection to a member's update in the sealed round, without acting on it."""
        view = self.context.view
        accused = view.member(author)
        assert accused is not None
        objection = Objection(view.round, view.inputs, accused.index, reason, 0)
        signature = self.context.site.key.sign(signing_digest(objection, self.context.domain, keccak256))
        await self._driver.delivery.gossip("round", encode_signed_round_message(objection, signature))

    async def vouch_for(self, model: bytes) -> None:
        """Serve `model` and its slices, and claim and attest it as the result of the sealed round."""
        view, current = self.context.view, self.context.store.sealed_round(self.context.view.round)
        merged = hash_bytes(model).digest
        part = self.context.content.assemble("vouched", len(model))
        part.write_chunks(0, model)
        ranges = [chunk_range_of_slice(slice_, view.k, part.chunks) for slice_ in range(view.k)]
        slices = tuple(part.seal_slice(chunks.start, chunks.stop) for chunks in ranges)
        for digest, chunks in zip(slices, ranges, strict=True):
            current.slice_lists[digest] = part.leaf_list(chunks.start, chunks.stop) or b""
        self.context.files.pinned_digests |= {merged, *slices}
        part.finish(merged)
        claims = [Claim(view.round, view.inputs, 0, slice_, digest) for slice_, digest in enumerate(slices)]
        attestation = Attestation(view.round, view.inputs, 0, merged, slices, 2**view.k - 1)
        messages: list[RoundMessage] = [*claims, attestation]
        for message in messages:
            await self._driver._messages.sign(act.Sign(message))
