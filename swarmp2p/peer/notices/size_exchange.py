"""The exchange with which a member whose update is unusually large learns how large the others' are.

The member states its magnitude, and holds its update back until the others have stated theirs, so that healthy large
updates are merged in the same round. While all updates are ordinary, nobody sends anything.

A member that holds its update back has already answered, so no two members wait for each other.
"""

import math
from dataclasses import replace
from typing import NamedTuple

import trio

from swarmp2p import timeouts
from swarmp2p.core.chain_view import Member
from swarmp2p.core.decisions.waits import lacks_promised_members
from swarmp2p.core.errors import MessageRefused
from swarmp2p.core.messages import Hint
from swarmp2p.core.pacing import ready_members, working_members
from swarmp2p.core.types import Address, Bitmap, Digest, bitmap_of
from swarmp2p.dataplane.network.messages import decode_change_notification, encode_change_notification
from swarmp2p.ml.update_guard import UpdateMagnitude
from swarmp2p.peer.context import Context
from swarmp2p.peer.notices.message_delivery import MessageDelivery

SIZE_TOPIC = "size"
BASE_PREFIX_BYTES = 29
ANSWER, QUESTION, NO_UPDATE = range(3)
ANSWER_TIMEOUT = 5.0
"""Seconds to wait for a member that is not working on its update."""
REPEAT_INTERVAL = 1.0
"""Seconds between two questions, and between two answers about the same model."""


class SizeNotice(NamedTuple):
    """The magnitude of a member's update from a model, or None if it trains on nothing."""

    base_prefix: bytes
    magnitude: UpdateMagnitude | None
    is_question: bool = False


def encode_size_notice(round_: int, notice: SizeNotice) -> bytes:
    kind = QUESTION if notice.is_question else ANSWER
    fields = (NO_UPDATE, 0, 0) if notice.magnitude is None else (kind, *notice.magnitude)
    return encode_change_notification(Hint(round_, bytes(fields) + notice.base_prefix))


def decode_size_notice(data: bytes) -> SizeNotice:
    """Decode an untrusted message, or raise `MessageRefused`."""
    digest = decode_change_notification(data).digest
    kind, trained, running_statistics = digest[:-BASE_PREFIX_BYTES]
    if kind not in (ANSWER, QUESTION, NO_UPDATE):
        raise MessageRefused("A member's notice of its update's size has an unknown kind.")
    magnitude = None if kind == NO_UPDATE else UpdateMagnitude(trained, running_statistics)
    return SizeNotice(digest[-BASE_PREFIX_BYTES:], magnitude, kind == QUESTION)


class OtherUpdates(NamedTuple):
    """The magnitudes that the other members have stated, and whether it is certain that none of them trains."""

    magnitudes: list[UpdateMagnitude]
    is_alone: bool


class SizeExchange:
    """The service that asks the other members for the magnitudes of their updates, and answers their questions."""

    def __init__(self, context: Context, delivery: MessageDelivery) -> None:
        self._ctx = context
        self._delivery = delivery
        self._own: SizeNotice | None = None
        self._received: dict[Address, SizeNotice] = {}
        self._sent: SizeNotice | None = None
        self._sent_at = -math.inf

    async def run(self) -> None:
        """Receive and answer notices until cancelled."""
        await self._delivery.subscribe(SIZE_TOPIC, self._is_valid, self._on_notice, wakes=False)

    def record(self, base: Digest, magnitude: UpdateMagnitude | None) -> None:
        """Keep the magnitude of this member's update from the model `base`. This may be called from any thread."""
        self._own = SizeNotice(base[:BASE_PREFIX_BYTES], magnitude)

    async def ask(self) -> OtherUpdates:
        """Wait for the magnitudes of the others' updates from the same model as the recorded one."""
        ctx = self._ctx
        assert self._own is not None
        question = self._own._replace(is_question=True)
        self._send(question)
        started_at = last_progress_at = ctx.monotonic_time()
        while True:
            now = ctx.monotonic_time()
            answers = self._find_answers(question)
            answered = bitmap_of(member.index for member in ctx.view.members if member.address in answers)
            silent = bitmap_of(member.index for member in self._other_trainers()) & ~answered
            working = silent & self._find_working_members(started_at, now)
            # The round waits for promised members too, and those that hold their updates back have arrived.
            view = replace(ctx.view, submitted=ctx.view.submitted | answered | self._own_bit())
            if working or lacks_promised_members(view, ctx.store, ctx.config, now):
                last_progress_at = now
            elif not silent & view.wait_for or now >= last_progress_at + timeouts.adapt(ANSWER_TIMEOUT):
                magnitudes = [magnitude for magnitude in answers.values() if magnitude is not None]
                return OtherUpdates(magnitudes, is_alone=not (magnitudes or silent))
            if silent & ~working & self._reachable_members():
                self._send(question)
            with trio.move_on_after(REPEAT_INTERVAL):
                await ctx.wait_for_change()

    def _other_trainers(self) -> list[Member]:
        ctx = self._ctx
        trainers = (each for each in ctx.view.members if each.is_authorized(ctx.clock()) and not each.is_observer)
        return [member for member in trainers if member.address != ctx.store.me]

    def _find_answers(self, question: SizeNotice) -> dict[Address, UpdateMagnitude | None]:
        notices = ((member.address, self._received.get(member.address)) for member in self._other_trainers())
        return {key: each.magnitude for key, each in notices if each and each.base_prefix == question.base_prefix}

    def _own_bit(self) -> Bitmap:
        me = self._ctx.view.member(self._ctx.store.me)
        return 0 if me is None else 1 << me.index

    def _reachable_members(self) -> Bitmap:
        reachable = self._ctx.reachable_members()
        return bitmap_of(member.index for member in self._ctx.view.members if member.address in reachable)

    def _find_working_members(self, started_at: float, now: float) -> Bitmap:
        """Return the members whose updates are worth waiting for. With a deadline, members do not report their work."""
        ctx = self._ctx
        if ctx.store.wait.limit:
            return working_members(ctx.view, ctx.store, now)
        if ctx.view.seal_at or now >= started_at + ctx.config.grace:
            return 0
        return ctx.view.wait_for & ~ready_members(ctx.view, ctx.store) & self._reachable_members()

    def _is_valid(self, author: Address, data: bytes) -> bool:
        try:
            decode_size_notice(data)
        except MessageRefused:
            return False
        return self._ctx.view.member(author) is not None

    def _on_notice(self, author: Address, data: bytes) -> None:
        ctx = self._ctx
        if author == ctx.store.me:
            return
        notice = decode_size_notice(data)
        if notice != self._received.get(author):
            self._received[author] = notice
            ctx.notify_change()
        if not notice.is_question:
            return
        own = self._own
        if not ctx.site.trains or ctx.store.sits_out_until is not None:
            # Devices may never have new data in the same round, so an earlier update has to do.
            self._send(SizeNotice(notice.base_prefix, own and own.magnitude))
        elif own is not None and own.base_prefix == notice.base_prefix:
            self._send(own)

    def _send(self, notice: SizeNotice) -> None:
        now = self._ctx.monotonic_time()
        if notice != self._sent or now >= self._sent_at + REPEAT_INTERVAL:
            self._sent = notice
            self._sent_at = now
            self._delivery.send_transient(SIZE_TOPIC, encode_size_notice(self._ctx.view.round, notice))
