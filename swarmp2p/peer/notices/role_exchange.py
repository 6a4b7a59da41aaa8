"""The notices with which a member tells the others why it does not train normally (docs/reference/protocol/network.md).

A notice only labels its own author, and never affects a count. Members that train normally send none, except to state a
weight of 1 before the first merge (see `swarmp2p.peer.round.few_rows`).
"""

from collections.abc import Callable
from copy import deepcopy

import trio

from swarmp2p.core.contributions import RoleNotice, TrainingRole
from swarmp2p.core.errors import MessageRefused
from swarmp2p.core.messages import Hint
from swarmp2p.core.types import Address, Phase
from swarmp2p.dataplane.network.messages import decode_change_notification, encode_change_notification
from swarmp2p.peer.context import Context
from swarmp2p.peer.files.role_file import KnownRoles
from swarmp2p.peer.notices.message_delivery import MessageDelivery

ROLE_TOPIC = "role"
ROLES_BY_CODE: tuple[TrainingRole, ...] = (
    "trains",
    "finished",
    "evaluates",
    "unchanged",
    "no_data",
    "observes",
    "limited",
    "few_rows",
)
MAX_ROUNDS_APART = 4
"""The rounds by which a notice may be ahead of its receiver's view, or behind that of its sender."""
MIN_SAVE_INTERVAL = 1.0
"""Seconds between two writes of the file, however many notices the members send."""


def encode_role_notice(notice: RoleNotice) -> bytes:
    body = bytes([ROLES_BY_CODE.index(notice.role)]) + notice.weight.to_bytes(4) + notice.since.to_bytes(27)
    return encode_change_notification(Hint(notice.until, body))


def decode_role_notice(data: bytes) -> RoleNotice:
    """Decode an untrusted message, or raise `MessageRefused`."""
    hint = decode_change_notification(data)
    since = int.from_bytes(hint.digest[5:])
    if hint.digest[0] >= len(ROLES_BY_CODE) or not 1 <= since <= hint.round:
        raise MessageRefused("A member's notice has an unknown role or an invalid round.")
    return RoleNotice(ROLES_BY_CODE[hint.digest[0]], since, hint.round, int.from_bytes(hint.digest[1:5]))


class RoleExchange:
    """A background task that announces this member's role, and stores those of all members in `known`.

    `is_limited` returns whether most of this member's recent updates were scaled down.
    """

    def __init__(self, context: Context, delivery: MessageDelivery, is_limited: Callable[[], bool]) -> None:
        self._is_limited = is_limited
        self._ctx = context
        self._delivery = delivery
        self.known = KnownRoles.read(context.site.home.path, context.manifest.contract)
        self._saved = deepcopy(self.known)
        me = context.view.member(context.store.me)
        own = None if me is None else self.known.notices.get(me.owner)
        unchanged_since = own.since if own is not None and own.role == "unchanged" else None
        context.unchanged_training.resume(unchanged_since, may_have_converged=self.known.may_have_converged)

    async def run(self) -> None:
        """Exchange notices until cancelled."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._announce)
                nursery.start_soon(self._keep_saving)
                await self._delivery.subscribe(ROLE_TOPIC, self._is_valid, self._on_message, wakes=False)
        finally:
            if self.known != self._saved:
                self.known.save(self._ctx.site.home.path, self._ctx.manifest.contract)

    def note_finished(self, key: Address) -> None:
        """Record a member's "finished" message, which is all that a minimal client sends, unless a notice says more."""
        view = self._ctx.view
        member = view.member(key)
        old = None if member is None else self.known.notices.get(member.owner)
        if view.phase is not Phase.STOPPED and (old is None or old.role == "finished"):
            self._note_role(key, "finished")

    def _note_role(self, key: Address, role: TrainingRole, since: int | None = None) -> None:
        """Record that the member with the node key `key` has `role` in the current round."""
        view = self._ctx.view
        if (member := view.member(key)) is None:
            return
        old = self.known.notices.get(member.owner)
        states_weight = self._ctx.store.has_unit_weight and not view.merged_rounds
        if role == "trains" and (old is None or old.role == role) and not states_weight:
            return
        since = min(since or view.round, view.round)
        if old is not None and old.role == role:
            since = min(since, old.since)
        weight = 0 if old is None else old.weight
        if role == "limited":
            weight = min(self._ctx.store.weight, member.max_weight)
        self.known.notices[member.owner] = RoleNotice(role, since, view.round, weight)

    def _is_valid(self, author: Address, data: bytes) -> bool:
        try:
            notice = decode_role_notice(data)
        except MessageRefused:
            return False
        view = self._ctx.view
        return notice.until <= view.round + MAX_ROUNDS_APART and view.member(author) is not None

    def _on_message(self, author: Address, data: bytes) -> None:
        if (member := self._ctx.view.member(author)) is None:
            return
        notice = decode_role_notice(data)
        if member.owner not in self._ctx.store.role_senders and notice.role not in ("observes", "no_data"):
            self._ctx.store.role_senders.add(member.owner)
            self._ctx.notify_change()
        old = self.known.notices.get(member.owner)
        if old is None or (notice != old and notice.until >= old.until):
            self.known.notices[member.owner] = notice
            self._ctx.notify_change()

    def _note_own_role(self) -> None:
        ctx = self._ctx
        me = ctx.store.me
        update = ctx.store.draft or ctx.store.update
        detector = ctx.unchanged_training
        if not ctx.site.trains:
            self._note_role(me, "observes")
        elif ctx.site.learner.capabilities.only_evaluates:
            # A table's fit counts a site's patients before it asks whether the site takes part. That is no training.
            self._note_role(me, "evaluates", since=1 if ctx.site.learner.capabilities.manages_rounds else None)
        elif ctx.store.sit_out_reason:
            self._note_role(me, "few_rows")
        elif ctx.store.sits_out_until is not None:
            if not ctx.store.pace:  # With a pace, this is normal, and would cost each device a message per round.
                self._note_role(me, "no_data")
        elif detector.unchanged_since is not None:
            # With secure aggregation, whoever knows this member's update could subtract it from the sum.
            if not ctx.config.mask_group:
                self._note_role(me, "unchanged", detector.unchanged_since)
        elif update is not None and update.base == ctx.view.head:
            training_role: TrainingRole = "limited" if self._is_limited() else "trains"
            self._note_role(me, training_role if update.trained else "finished")
        elif ctx.store.has_unit_weight and not ctx.view.merged_rounds:
            self._note_role(me, "trains")

    async def _announce(self) -> None:
        ctx = self._ctx
        sent = None
        reached = frozenset[Address]()
        while True:
            me = ctx.view.member(ctx.store.me)
            if me is not None and not me.is_observer:
                if ctx.view.phase is not Phase.STOPPED:
                    self._note_own_role()
                self.known.may_have_converged = ctx.unchanged_training.may_have_converged
                notice = self.known.notices.get(me.owner)
                if notice is not None and ctx.view.round <= notice.until + MAX_ROUNDS_APART:
                    connected = ctx.reachable_members()
                    if notice != sent or connected - reached:
                        self._delivery.send(ROLE_TOPIC, encode_role_notice(notice))
                    sent = notice
                    reached = connected
            await ctx.wait_for_change()

    async def _keep_saving(self) -> None:
        ctx = self._ctx
        while True:
            while self.known == self._saved:
                await ctx.wait_for_change()
            snapshot = deepcopy(self.known)
            await trio.to_thread.run_sync(snapshot.save, ctx.site.home.path, ctx.manifest.contract)
            self._saved = snapshot
            await trio.sleep(MIN_SAVE_INTERVAL)
