"""The distinction between a slow member, for which a round waits, and an offline one, for which it hardly does.

The contract has one grace period for both, which starts when enough updates are submitted. With `offline_grace`, that
period is short, and members delay their submissions while a connected member still trains (docs/reference/protocol.md,
section 4).
"""

import math

import trio

from swarmp2p import timeouts
from swarmp2p.core.errors import MessageRefused
from swarmp2p.core.messages import Hint
from swarmp2p.core.pacing import is_waiting_for_straggler
from swarmp2p.core.types import Address
from swarmp2p.dataplane.network.messages import decode_change_notification, encode_change_notification
from swarmp2p.peer.context import Context
from swarmp2p.peer.message_delivery import MessageDelivery

UPDATE_READY_TOPIC = "ready"
OFFLINE_AFTER = 2.0
"""Seconds without a connection after which a member counts as offline. A dropped connection is redialed sooner."""
CHECK_INTERVAL = 1.0
"""Seconds between two checks of the connections while this member delays its submission."""


class StragglerTracker:
    """The record of which members are offline, and which have an update ready."""

    def __init__(self, context: Context, delivery: MessageDelivery) -> None:
        self._ctx = context
        self._delivery = delivery
        self._disconnected_at: dict[Address, float] = {}
        self._checked_at = -math.inf

    async def run(self) -> None:
        """Receive the other members' messages until cancelled."""
        if self._ctx.store.max_submission_delay:
            await self._delivery.subscribe(UPDATE_READY_TOPIC, self._is_valid, self._on_ready)

    def _is_valid(self, author: Address, data: bytes) -> bool:
        try:
            rounds_ahead = decode_change_notification(data).round - self._ctx.view.round
        except MessageRefused:
            return False
        return 0 <= rounds_ahead <= 1 and self._ctx.view.member(author) is not None

    def _on_ready(self, author: Address, data: bytes) -> None:
        ready = self._ctx.store.ready_rounds
        ready[author] = max(ready.get(author, 0), decode_change_notification(data).round)
        self._ctx.notify_change()

    def check_connections(self) -> None:
        """Update `store.offline`. It is cheap enough to call before each decision."""
        ctx = self._ctx
        now = trio.current_time()
        if now < self._checked_at + CHECK_INTERVAL / 4:
            return
        self._checked_at = now
        missing = {member.address for member in ctx.view.members} - ctx.host.connected() - {ctx.store.me}
        self._disconnected_at = {address: self._disconnected_at.get(address, now) for address in missing}
        cutoff = now - timeouts.adapt(OFFLINE_AFTER)
        ctx.store.offline = frozenset(address for address, since in self._disconnected_at.items() if since <= cutoff)

    async def delay_submission(self) -> None:
        """Announce that this member's update is ready, and wait while a connected member is still training."""
        ctx = self._ctx
        if not ctx.store.max_submission_delay or ctx.store.ready_rounds.get(ctx.store.me) == ctx.view.round:
            return  # A submission that is retried has waited already.
        message = encode_change_notification(Hint(ctx.view.round))
        self._on_ready(ctx.store.me, message)
        with trio.move_on_after(ctx.store.max_submission_delay):
            while True:
                self._delivery.send(UPDATE_READY_TOPIC, message)
                self.check_connections()
                with trio.move_on_after(timeouts.adapt(CHECK_INTERVAL)):
                    while is_waiting_for_straggler(ctx.view, ctx.store):
                        await ctx.wait_for_change()
                    return
