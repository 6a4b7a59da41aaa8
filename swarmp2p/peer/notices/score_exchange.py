"""The exchange of validation scores between members, from which each derives its vote on the head.

A member sends its comparison as soon as it has validated a merged model, and votes with its next update, so the
messages travel while it trains (docs/reference/protocol.md, section 9). In a swarm that shares only votes, a message
says no more than best so far, better, unchanged or worse. In one that sums the gains, the member then sends it again
with its masked gain.
"""

import logging
import math
from collections.abc import Callable

from swarmp2p import timeouts
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.core.best_model import ScoreComparison, VotingRule, find_outlier
from swarmp2p.core.errors import MessageRefused
from swarmp2p.core.facts import ScoreFrom
from swarmp2p.core.model_votes import (
    awaited_summands,
    is_current_comparison,
    should_send_comparison,
    usable_comparisons,
)
from swarmp2p.core.peer_action_outcomes import cast_vote, record_own_comparison
from swarmp2p.core.progress import SCORE_TIMEOUT
from swarmp2p.core.types import Address, ValidationReportFlag
from swarmp2p.core.wait_reasons import WaitReason
from swarmp2p.dataplane.network.messages import decode_score_comparison, encode_score_comparison
from swarmp2p.peer.notices.gain_masking import GainMasker
from swarmp2p.peer.notices.message_delivery import MessageDelivery
from swarmp2p.peer.state.peer_state import PeerState, record_fact
from swarmp2p.peer.status.score_warnings import describe_outlier

_log = logging.getLogger(__name__)

SCORES_TOPIC = "scores"
RESEND_INTERVAL = 1.0
"""Seconds after which a waiting member sends its comparison again to the members that lack it."""


class ScoreExchange:
    """The service that shares this member's comparisons with the best model, and collects those of the others.

    Args:
        peer: The peer's state.
        delivery: The message delivery.
        terms: The swarm's terms.
        is_strict: Whether the strict rule chooses the best model.
        keeps_gain: Returns whether this member's gain must stay out of any sum.
    """

    def __init__(
        self,
        peer: PeerState,
        delivery: MessageDelivery,
        terms: Manifest,
        *,
        is_strict: bool,
        keeps_gain: Callable[[], bool],
    ) -> None:
        self._peer = peer
        self._metric = terms.metric
        self._keeps_gain = keeps_gain
        self._delivery = delivery
        self._last_sent: ScoreComparison | None = None
        self._resent_at = -math.inf
        self._has_warned = False
        self._rule = VotingRule(peer.config.f, is_strict, terms.only_votes, terms.asks_for_sums)
        self._masker = GainMasker(terms.initial_members, peer.config.f)
        self._answered_at: dict[Address, float] = {}

    async def run(self) -> None:
        """Receive the other members' comparisons until cancelled."""
        await self._delivery.subscribe(SCORES_TOPIC, self._is_valid, self._on_comparison, wakes=False)

    def _is_valid(self, author: Address, data: bytes) -> bool:
        try:
            comparison = decode_score_comparison(data)
        except MessageRefused:
            return False
        return self._peer.view.member(author) is not None and is_current_comparison(self._peer.view, comparison)

    def _on_comparison(self, author: Address, data: bytes) -> None:
        store = self._peer.store
        if author == store.me:
            return
        comparison = self._rule.limit(decode_score_comparison(data))
        known = store.comparisons.get(author)
        record_fact(self._peer, ScoreFrom(author, comparison))
        self._send_news()
        if store.comparisons[author] == known:
            self._answer(author, comparison)

    def _answer(self, member: Address, repeated: ScoreComparison) -> None:
        """Send this member's comparison again to one that is waiting, and may have restarted since it got it."""
        own = self._last_sent
        now = self._peer.monotonic_time()
        is_due = now >= self._answered_at.get(member, -math.inf) + timeouts.adapt(2 * RESEND_INTERVAL)
        if own is not None and own.round == repeated.round and is_due:  # The pause also ends an exchange of answers.
            self._answered_at[member] = now
            self._send_again(own, [member])

    def share(self, gain: float | None, loss: float, *, is_record: bool, is_repeated: bool) -> None:
        """Record this member's `gain` of the head over the best model, and send it if the others need it.

        `is_repeated` says that an earlier run has scored the head, and so may have contributed to a sum.
        """
        view = self._peer.view
        store = self._peer.store
        mask_key = self._masker.offer(gain if self._may_contribute() and not is_repeated else None)
        own = ScoreComparison(view.head_round, view.best_round, gain, max(1, store.weight), loss, mask_key)
        disclosed = self._rule.disclose(own, is_record=is_record)
        needs_scores = not self._rule.follows_own_score(disclosed)
        record_own_comparison(store, disclosed, needs_scores=needs_scores, timeout=timeouts.adapt(SCORE_TIMEOUT))
        self._send_news()

    def _may_contribute(self) -> bool:
        """Return whether this member's gain may enter a sum. An inherited model may have had one in its own contract."""
        return self._rule.sums_gains and not self._keeps_gain() and self._peer.view.head_round > 0

    def _send_news(self) -> None:
        store = self._peer.store
        self._masker.contribute(self._peer.view, store)
        if store.comparisons.get(store.me) != self._last_sent:
            self._send()

    def _send(self) -> None:
        peer = self._peer
        own = peer.store.comparisons.get(peer.store.me)
        if own is not None and should_send_comparison(peer.view, peer.store, peer.config, self._last_sent):
            self._last_sent = own
            self._delivery.send(SCORES_TOPIC, encode_score_comparison(own))

    def refresh(self) -> None:
        """Send this member's comparison again if its vote has been waiting for those of the others."""
        if self._rule.sums_gains:  # The last member that a sum was waiting for may have gone.
            self._send_news()
        pending = self._peer.store.submission
        if pending is None or pending.hold is None or pending.hold.reason is not WaitReason.SCORES:
            return
        now = self._peer.monotonic_time()
        if now >= max(self._resent_at, pending.held_since[WaitReason.SCORES]) + timeouts.adapt(RESEND_INTERVAL):
            self._resent_at = now
            self._send()
            self._ask_again([member.address for member in pending.hold.members])

    def _ask_again(self, members: list[Address]) -> None:
        """Repeat this member's comparison to those whose message it may have missed, so that they answer."""
        store = self._peer.store
        summands = awaited_summands(self._peer.view, store)
        unheard = [member for member in members if member not in store.comparisons or member in summands]
        if unheard and (own := store.comparisons.get(store.me)) is not None:
            self._send_again(own, unheard)

    def _send_again(self, comparison: ScoreComparison, members: list[Address]) -> None:
        self._delivery.send_again(SCORES_TOPIC, encode_score_comparison(comparison), members)

    def vote(self, flags: ValidationReportFlag) -> ValidationReportFlag:
        """Return the `flags` of this member's report with its vote, from the comparisons that have arrived."""
        peer = self._peer
        if not peer.store.needs_scores:
            return flags
        if not self._has_warned and find_outlier(usable_comparisons(peer.view, peer.store)) == peer.store.me:
            self._has_warned = True
            _log.warning("%s", describe_outlier("this member's validation data", self._metric))
        return cast_vote(peer.view, peer.store, self._rule, flags)
