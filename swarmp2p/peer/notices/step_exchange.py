"""The notices with which members compare their optimizer steps per round (docs/reference/protocol/network.md).

They are sent only in a swarm in which some member accumulates gradients, and never affect a round.
"""

import logging

import trio

from swarmp2p.core.errors import MessageRefused
from swarmp2p.core.messages import Hint
from swarmp2p.core.optimizer_steps import StepRate, find_matching_interval
from swarmp2p.core.types import Address
from swarmp2p.dataplane.network.messages import decode_change_notification, encode_change_notification
from swarmp2p.peer.context import Context
from swarmp2p.peer.notices.message_delivery import MessageDelivery

_log = logging.getLogger(__name__)

STEPS_TOPIC = "steps"
MAX_NOTICE_AGE = 4
"""The rounds after which a notice no longer counts, because its author has stopped training."""
_FIELD_BYTES = 16


def encode_step_notice(round_: int, rate: StepRate) -> bytes:
    return encode_change_notification(Hint(round_, b"".join(value.to_bytes(_FIELD_BYTES) for value in rate)))


def decode_step_notice(data: bytes) -> StepRate:
    """Decode an untrusted message, or raise `MessageRefused`."""
    body = decode_change_notification(data).digest
    rate = StepRate(int.from_bytes(body[:_FIELD_BYTES]), int.from_bytes(body[_FIELD_BYTES:]))
    if not all(rate):
        raise MessageRefused("A member's notice of its optimizer steps has a count of 0.")
    return rate


class StepExchange:
    """A background task that tells this member if it takes far fewer optimizer steps than another one."""

    def __init__(self, context: Context, delivery: MessageDelivery) -> None:
        self._ctx = context
        self._delivery = delivery
        self._received: dict[Address, tuple[int, StepRate]] = {}
        """Each member's latest rate, after the round in which it arrived."""
        self._has_warned = False
        self.is_behind = False

    async def run(self) -> None:
        """Exchange notices until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._announce)
            await self._delivery.subscribe(STEPS_TOPIC, self._is_valid, self._on_message, wakes=False)

    def _is_valid(self, author: Address, data: bytes) -> bool:
        try:
            decode_step_notice(data)
        except MessageRefused:
            return False
        return self._ctx.view.member(author) is not None

    def _on_message(self, author: Address, data: bytes) -> None:
        notice = self._ctx.view.round, decode_step_notice(data)
        if self._received.get(author) != notice:
            self._received[author] = notice
            self._ctx.notify_change()

    async def _announce(self) -> None:
        ctx = self._ctx
        sent = None
        while True:
            if batches_per_step := ctx.site.learner.capabilities.batches_per_step:
                own = StepRate(ctx.interval, batches_per_step)
                others = [rate for round_, rate in self._received.values() if ctx.view.round - round_ <= MAX_NOTICE_AGE]
                self._compare(own, others)
                # A member that steps after every batch only answers.
                is_of_interest = any(rate.batches_per_step > 1 for rate in (own, *others))
                if is_of_interest and sent != (ctx.view.round, own):
                    sent = ctx.view.round, own
                    self._delivery.send(STEPS_TOPIC, encode_step_notice(*sent))
            await ctx.wait_for_change()

    def _compare(self, own: StepRate, others: list[StepRate]) -> None:
        needed = find_matching_interval(own, others)
        if self.is_behind != (needed is not None):
            self.is_behind = needed is not None
            self._ctx.notify_change()
        if needed is not None and not self._has_warned:
            self._has_warned = True
            # A number that a founder passes to `create` is the whole swarm's interval.
            is_founder = self._ctx.site.key.address in self._ctx.manifest.founders
            _log.warning(
                "This site accumulates gradients over %d batches, so it takes far fewer optimizer steps per round than "
                "another site, and the model learns little from its data. To take as many, restart this site with "
                "sync_interval=%s, or with `swarmp2p run --sync-interval %d`. The other sites need no change.",
                own.batches_per_step,
                f"lambda _: {needed}" if is_founder else needed,
                needed,
            )
