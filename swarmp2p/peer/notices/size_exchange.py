"""The exchange with which a member whose update is unusually large learns how large the others' are.

The member states its magnitude, and holds its update back until the others have stated theirs, so that healthy large
updates are merged in the same round. While all updates are ordinary, nobody sends anything.

A member that holds its update back has already answered, so no two members wait for each other.
"""

from dataclasses import replace
from typing import NamedTuple

import trio

from swarmp2p import timeouts
from swarmp2p.core.chain_view import Member
from swarmp2p.core.decisions.waits import lacks_promised_members
from swarmp2p.core.member_status import UpdateSize
from swarmp2p.core.pacing import ready_members, working_members
from swarmp2p.core.types import Address, Bitmap, Digest, bitmap_of
from swarmp2p.ml.update_guard import UpdateMagnitude
from swarmp2p.peer.state.peer_state import ObservablePeer

ANSWER_TIMEOUT = 5.0
"""Seconds to wait for a member that is not working on its update."""
CHECK_INTERVAL = 1.0
"""Seconds between two checks of whether a silent member is still working."""


class OtherUpdates(NamedTuple):
    """The magnitudes that the other members have stated, and whether it is certain that none of them trains."""

    magnitudes: list[UpdateMagnitude]
    is_alone: bool


class SizeExchange:
    """The source of `MemberStatus.size`. `trains` is False for a member without a learner."""

    def __init__(self, peer: ObservablePeer, *, trains: bool) -> None:
        self._peer = peer
        self._trains = trains
        self._own: UpdateSize | None = None
        self._is_asking = False

    def record(self, base: Digest, magnitude: UpdateMagnitude | None) -> None:
        """Keep the magnitude of this member's update from the model `base`. This may be called from any thread."""
        self._own = UpdateSize(base, magnitude)

    def describe(self) -> UpdateSize | None:
        """Return this member's question, or its answer to another's. Without a question, it discloses nothing."""
        peer = self._peer
        own = self._own
        if own is not None and self._is_asking:
            return own._replace(is_question=True)
        statuses = (history.latest for author, history in peer.store.statuses.items() if author != peer.store.me)
        bases = [
            each.size.base for each in statuses if each.size and each.size.is_question and each.round >= peer.view.round
        ]
        if bases and (not self._trains or peer.store.sits_out_until is not None):
            # Devices may never have new data in the same round, so an earlier update has to do.
            return UpdateSize(peer.view.head if peer.view.head in bases else bases[0], own and own.magnitude)
        return own if own is not None and own.base in bases else None

    async def ask(self) -> OtherUpdates:
        """Wait for the magnitudes of the others' updates from the same model as the recorded one."""
        assert self._own is not None
        self._is_asking = True
        self._peer.notify_change()
        try:
            return await self._wait_for_answers(self._own.base)
        finally:
            self._is_asking = False

    async def _wait_for_answers(self, base: Digest) -> OtherUpdates:
        peer = self._peer
        started_at = last_progress_at = peer.monotonic_time()
        answers: dict[Address, tuple[int, int] | None] = {}
        while True:
            now = peer.monotonic_time()
            answers |= self._find_answers(base)
            answered = bitmap_of(member.index for member in peer.view.members if member.address in answers)
            silent = bitmap_of(member.index for member in self._other_trainers()) & ~answered
            working = silent & self._find_working_members(started_at, now)
            # The round waits for promised members too, and those that hold their updates back have arrived.
            view = replace(peer.view, submitted=peer.view.submitted | answered | self._own_bit())
            if working or lacks_promised_members(view, peer.store, peer.config, now):
                last_progress_at = now
            elif not silent & view.wait_for or now >= last_progress_at + timeouts.adapt(ANSWER_TIMEOUT):
                magnitudes = [UpdateMagnitude(*each) for each in answers.values() if each is not None]
                return OtherUpdates(magnitudes, is_alone=not (magnitudes or silent))
            with trio.move_on_after(CHECK_INTERVAL):
                await peer.wait_for_change()

    def _other_trainers(self) -> list[Member]:
        peer = self._peer
        now = peer.monotonic_time() + peer.store.unix_offset
        trainers = (each for each in peer.view.members if each.is_authorized(now) and not each.is_observer)
        return [member for member in trainers if member.address != peer.store.me]

    def _find_answers(self, base: Digest) -> dict[Address, tuple[int, int] | None]:
        statuses = self._peer.store.statuses
        sizes = (
            (key, statuses[key].latest.size) for each in self._other_trainers() if (key := each.address) in statuses
        )
        return {key: size.magnitude for key, size in sizes if size is not None and size.base == base}

    def _own_bit(self) -> Bitmap:
        me = self._peer.view.member(self._peer.store.me)
        return 0 if me is None else 1 << me.index

    def _reachable_members(self) -> Bitmap:
        reachable = self._peer.reachable_members()
        return bitmap_of(member.index for member in self._peer.view.members if member.address in reachable)

    def _find_working_members(self, started_at: float, now: float) -> Bitmap:
        """Return the members whose updates are worth waiting for. With a deadline, members do not report their work."""
        peer = self._peer
        if peer.store.wait.limit:
            return working_members(peer.view, peer.store, now)
        if peer.view.seal_at or now >= started_at + peer.config.grace:
            return 0
        return peer.view.wait_for & ~ready_members(peer.view, peer.store) & self._reachable_members()
