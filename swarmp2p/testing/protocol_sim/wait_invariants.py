"""Invariant 13: a peer that makes no progress names a true reason (docs/reference/protocol.md, section 10).

The checker judges the result of `find_wait` by the contract model and by the real states of the other peers. It uses none
of the rules that produced that result. News needs a moment to spread, so it checks only while the chain and the devices
have not changed for some seconds.
"""

import math
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass

from swarmp2p.core.decisions.waits import find_wait
from swarmp2p.core.messages import Attestation, Objection, RoundMessage
from swarmp2p.core.presence import OFFLINE_AFTER
from swarmp2p.core.progress import NOTICE_INTERVAL, NOTICE_LIFETIME_IN_INTERVALS
from swarmp2p.core.types import Address, Bitmap, Phase, iter_bits
from swarmp2p.core.wait_reasons import MemberState, Wait, WaitReason
from swarmp2p.peer.task_reconciler import MAX_RETRY_DELAY
from swarmp2p.testing.protocol_sim.content import whole_file_piece_id
from swarmp2p.testing.protocol_sim.peer import SimEnvironment, SimPeer, hash_with_sha256_instead_of_keccak

NEWS_DELAY = 1.0
"""Seconds within which a peer learns of a block or a message, including the error of its clock."""
PRESENCE_DELAY = OFFLINE_AFTER + NEWS_DELAY
"""Seconds within which a peer learns that a device was switched on or off."""
RETRY_DELAY = MAX_RETRY_DELAY + NEWS_DELAY
"""Seconds within which a peer repeats a download that has failed."""
DECISION_TIME = 0.1
MAX_CHECK_INTERVAL = 60.0
_BUSY_STATES = (MemberState.DOWNLOADING, MemberState.VALIDATING, MemberState.TRAINING)


@dataclass(frozen=True, slots=True)
class _Statement:
    """A peer's wait, with the peers that it names."""

    peer: SimPeer
    wait: Wait
    named: frozenset[SimPeer]


class WaitChecker:
    """An observer of invariant 13. It counts its checks of each reason in `checks`."""

    def __init__(self, world: SimEnvironment, checks: Counter[str]) -> None:
        self._world = world
        self._model = world.chain.model
        self._config = world.plan.config
        self._checks = checks
        self._switched_at = world.loop.now
        self._quiet_period = 0
        """A number that identifies the time since the last change of the chain or of a device."""
        self._first_limits: dict[tuple[int, WaitReason, frozenset[SimPeer]], float] = {}
        """The limit that a peer first gave for each of its waits in this quiet period."""
        self._attested_at: dict[tuple[int, SimPeer], float] = {}
        """The time of each peer's latest attestation in a round, or infinity if that one lacks a slice."""
        self._attested_exclusions: dict[tuple[int, SimPeer], Bitmap] = {}
        self._objected_at: dict[int, float] = {}
        self._judges: dict[WaitReason, Callable[[_Statement], bool]] = {
            WaitReason.JOINING: self._are_members_yet_to_join,
            WaitReason.PROMISED_MEMBERS: self._are_promised_members_missing,
            WaitReason.PAUSE: self._is_pausing,
            WaitReason.MODEL: self._is_model_missing,
            WaitReason.WORK: self._are_members_working,
            WaitReason.UPDATES: self._are_updates_missing,
            WaitReason.TRAINERS: self._are_trainers_missing,
            WaitReason.MASKING_PARTNERS: self._are_partners_missing,
            WaitReason.SUSPENSION: self._are_members_suspended,
            WaitReason.TOO_FEW_UPDATES: self._are_updates_too_few,
            WaitReason.SCORES: self._are_scores_missing,
            WaitReason.STOP_VOTE: self._have_all_finished,
            WaitReason.SIGNERS: self._are_signers_missing,
            WaitReason.MERGERS: self._do_members_only_train,
            WaitReason.DOWNLOADS: self._are_updates_unavailable,
            WaitReason.MERGE: self._are_signatures_missing,
            WaitReason.TRANSACTION: self._is_transaction_due,
            WaitReason.FINAL_MODEL: self._are_final_reports_missing,
        }

    def record_switch(self) -> None:
        """Take note that a device was switched on or off, or that its circumstances have changed."""
        self._switched_at = self._world.loop.now
        self.record_change()

    def record_change(self) -> None:
        """Begin a new quiet period, in which the peers are checked ever more rarely."""
        loop = self._world.loop
        self._quiet_period += 1
        self._first_limits.clear()
        first_check_at = max(loop.now + NEWS_DELAY, self._switched_at + PRESENCE_DELAY)
        loop.call_at(first_check_at, self._check_regularly, self._quiet_period, NEWS_DELAY)

    def record_signature(self, peer: SimPeer, body: RoundMessage) -> None:
        """Take note of a message that a peer signs."""
        if isinstance(body, Attestation):
            has_all_slices = body.mask.bit_count() == len(body.slices)
            self._attested_at[body.round, peer] = self._world.loop.now if has_all_slices else math.inf
            self._attested_exclusions[body.round, peer] = body.excluded
        elif isinstance(body, Objection):
            self._objected_at[body.round] = self._world.loop.now

    def _check_regularly(self, quiet_period: int, interval: float) -> None:
        if quiet_period != self._quiet_period:
            return
        for peer in self._world.peers:
            self._check_peer(quiet_period, peer)
        next_interval = min(2 * interval, MAX_CHECK_INTERVAL)
        self._world.loop.call_later(interval, self._check_regularly, quiet_period, next_interval)

    def _check_peer(self, quiet_period: int, peer: SimPeer) -> None:
        if quiet_period != self._quiet_period or not peer.live or peer.address not in self._model.members:
            return
        if peer.is_about_to_decide:
            self._world.loop.call_later(DECISION_TIME, self._check_peer, quiet_period, peer)
            return
        wait = find_wait(
            peer.view, peer.store, peer.config, peer.settings, peer.monotonic_time(), hash_with_sha256_instead_of_keccak
        )
        if wait is None:
            if not peer.has_worked_within(NEWS_DELAY):
                self._report(peer, "an idle peer names no reason")
            return
        named = frozenset(self._world.by_address[member.address] for member in wait.members)
        statement = _Statement(peer, wait, named)
        states = {self._world.by_address[member.address].id: member.state.value for member in wait.members}
        self._world.trace("wait", peer.id, wait.reason.value, states, wait.count)
        self._checks[wait.reason.value] += 1
        if not self._judges[wait.reason](statement):
            self._report(peer, f"the reason {wait.reason.name} is not true")
        for member in wait.members:
            if not self._is_state_true(member.address, member.state):
                self._report(peer, f"the reason {wait.reason.name} wrongly calls a member {member.state.name}")
        self._check_limit(statement)

    def _check_limit(self, statement: _Statement) -> None:
        """Check that a wait ends by the limit that the peer first gave, plus the time for a transaction."""
        peer = statement.peer
        wait = statement.wait
        loop = self._world.loop
        key = (peer.id, wait.reason, statement.named)
        if wait.until is not None and key not in self._first_limits:
            # After a limit that had already passed, a peer that was just switched on still needs the whole margin.
            limit = max(wait.until - peer.plan.skew, self._switched_at)
            self._first_limits[key] = limit + self._limit_margin()
            loop.call_at(self._first_limits[key], self._check_peer, self._quiet_period, peer)
        elif loop.now >= self._first_limits.get(key, math.inf):
            self._report(peer, f"the reason {wait.reason.name} outlasts its limit")

    def _limit_margin(self) -> float:
        plan = self._world.plan
        return plan.settings.slack + len(plan.peers) * plan.settings.stagger + plan.block_time + 2 * NEWS_DELAY

    def _report(self, peer: SimPeer, problem: str) -> None:
        model = self._model
        self._world.record_violation(f"Invariant 13: in round {model.round} ({model.phase.name}), {problem}", peer.id)

    # The ground truth

    def _peers(self, members: Bitmap) -> set[SimPeer]:
        return {self._world.by_address[self._model.at[index]] for index in iter_bits(members)}

    def _trainers(self) -> set[SimPeer]:
        return {peer for peer in self._peers(self._model.held) if not peer.plan.is_observer}

    def _submitters(self) -> set[SimPeer]:
        return self._peers(self._model.submitted)

    def _missing_members(self) -> set[SimPeer]:
        """Return the members whose updates a collecting round still awaits."""
        model = self._model
        return self._peers(model.wait_for & ~model.submitted) if model.phase is Phase.COLLECTING else set()

    def _attesters(self) -> set[SimPeer]:
        return {peer for round_, peer in self._attested_at if round_ == self._model.round}

    def _has_update(self, peer: SimPeer) -> bool:
        update = peer.store.draft or peer.store.update
        return update is not None and update.base == self._model.head

    def _has_reported(self, peer: SimPeer) -> bool:
        return peer in self._peers(self._world.chain.state().reported)

    def _is_state_true(self, address: Address, state: MemberState) -> bool:
        peer = self._world.by_address[address]
        if address in self._world.revoked:
            return state is MemberState.LEFT
        if not peer.live:
            return state is MemberState.OFFLINE
        if state in _BUSY_STATES:
            return peer.has_worked_within(RETRY_DELAY)
        if state is MemberState.READY:
            return self._has_update(peer) or peer in self._submitters()
        if state is MemberState.UNAVAILABLE:
            return not peer.is_able_to_train or self._lacks_head(peer) or peer.has_worked_within(NEWS_DELAY)
        return state is MemberState.UNKNOWN

    def _lacks_head(self, peer: SimPeer) -> bool:
        return self._model.head not in peer.store.held or not peer.holds(whole_file_piece_id(self._model.head))

    # One judge for each reason

    def _are_members_yet_to_join(self, statement: _Statement) -> bool:
        absent_count = self._config.initial_members - len(self._trainers())
        return self._model.round == 1 and statement.wait.count == absent_count > 0

    def _are_promised_members_missing(self, statement: _Statement) -> bool:
        is_unlimited = self._model.round == 1 and self._world.plan.wait_limit > 0
        return is_unlimited and _is_part_of(statement.named, self._missing_members())

    def _is_pausing(self, statement: _Statement) -> bool:
        model = self._model
        if not model.head_round or statement.wait.until is None:
            return False
        ends_at = model.results[model.head_round].timestamp + self._world.plan.pace
        return abs(statement.wait.until - ends_at) < NEWS_DELAY and self._world.loop.now < ends_at + NEWS_DELAY

    def _is_model_missing(self, statement: _Statement) -> bool:
        return self._lacks_head(statement.peer) or statement.peer.has_worked_within(NEWS_DELAY)

    def _are_members_working(self, statement: _Statement) -> bool:
        pending = self._missing_members()
        if self._model.phase is Phase.STOPPED:
            pending = {peer for peer in self._trainers() if not self._has_reported(peer)}
        working = {peer for peer in pending if peer.live and peer.has_worked_within(RETRY_DELAY)}
        working |= {peer for peer in pending if self._has_vanished_unnoticed(peer)}
        return _is_part_of(statement.named, working - {statement.peer})

    def _has_vanished_unnoticed(self, peer: SimPeer) -> bool:
        """Return whether a device ran too briefly to be seen online, so that only its notice's lifetime ends the wait."""
        notice_expires_at = peer.crashed_at + NOTICE_LIFETIME_IN_INTERVALS * NOTICE_INTERVAL
        has_valid_notice = self._world.loop.now < notice_expires_at + NEWS_DELAY
        return not peer.live and peer.last_uptime < NEWS_DELAY and has_valid_notice

    def _are_updates_missing(self, statement: _Statement) -> bool:
        is_count_right = statement.wait.count == len(self._peers(self._model.wait_for))
        return is_count_right and _is_part_of(statement.named, self._missing_members())

    def _are_trainers_missing(self, statement: _Statement) -> bool:
        return statement.peer.has_finished_training and _is_part_of(statement.named, self._missing_members())

    def _are_partners_missing(self, statement: _Statement) -> bool:
        needed = self._trainers()
        if len(needed) > self._config.min_updates:
            needed = {peer for peer in needed if peer.address in statement.peer.masking_partners}
        return self._config.mask_group != 0 and _is_part_of(statement.named, needed - self._submitters())

    def _are_members_suspended(self, statement: _Statement) -> bool:
        model = self._model
        return model.count < model.threshold and _is_part_of(statement.named, self._peers(model.out & ~model.submitted))

    def _are_updates_too_few(self, statement: _Statement) -> bool:
        shortfall = self._model.threshold - len(self._submitters())
        return not self._missing_members() and statement.wait.count == shortfall > 0

    def _are_scores_missing(self, statement: _Statement) -> bool:
        def has_sent_score(peer: SimPeer) -> bool:
            own = peer.store.comparisons.get(peer.address)
            is_sent = own is not None and own.round == self._model.head_round
            return is_sent and statement.peer.live_since < peer.score_sent_at < self._world.loop.now - NEWS_DELAY

        return _is_part_of(statement.named, {peer for peer in self._trainers() if not has_sent_score(peer)})

    def _have_all_finished(self, statement: _Statement) -> bool:
        awaited = self._missing_members() | {statement.peer}
        return all(peer.has_finished_training for peer in awaited if peer.live and peer.has_data)

    def _are_signers_missing(self, statement: _Statement) -> bool:
        gone = {peer for peer in self._submitters() if not peer.live}
        is_count_right = statement.wait.count in self._signer_shortfalls()
        return statement.named == gone and is_count_right and statement.wait.count > 0

    def _signer_shortfalls(self) -> range:
        """Return the possible numbers of missing signers. A peer may lack the signature of a member that has gone."""
        config = self._config
        online = {peer for peer in self._trainers() if peer.live}
        is_joining = config.mask_group and self._model.phase is Phase.COLLECTING
        needed = config.min_updates if is_joining else config.q
        return range(needed - len(online | self._attesters()), needed - len(online) + 1)

    def _do_members_only_train(self, statement: _Statement) -> bool:
        return _is_part_of(statement.named, {peer for peer in self._submitters() if not peer.plan.merges})

    def _are_updates_unavailable(self, statement: _Statement) -> bool:
        def has_served_update(peer: SimPeer) -> bool:
            update = whole_file_piece_id(self._model.members[peer.address].digest)
            return peer.live_since < self._world.loop.now - RETRY_DELAY and peer.holds(update)

        return _is_part_of(statement.named, {peer for peer in self._submitters() if not has_served_update(peer)})

    def _are_signatures_missing(self, statement: _Statement) -> bool:
        round_ = self._model.round
        # Members that have signed merges with different exclusions still lack each other's signatures.
        is_one_merge = len({self._attested_exclusions[round_, peer] for peer in self._attesters() if peer.live}) <= 1

        def has_signed(peer: SimPeer) -> bool:
            # A later objection can change the merge. Members repeat their signatures only while they run.
            signed_at = self._attested_at.get((round_, peer), math.inf)
            delivered_at = signed_at + peer.settings.announce_interval + NEWS_DELAY
            is_current = self._objected_at.get(round_, -math.inf) < signed_at
            return peer.live and is_current and is_one_merge and delivered_at < self._world.loop.now

        can_be_signed = self._model.phase is Phase.MERGING and min(self._signer_shortfalls()) <= 0
        return can_be_signed and _is_part_of(statement.named, {p for p in self._trainers() if not has_signed(p)})

    def _is_transaction_due(self, statement: _Statement) -> bool:
        model = self._model
        if model.phase is Phase.MERGING:
            return len(self._attesters()) >= self._config.q
        return not self._missing_members() and model.count >= model.threshold

    def _are_final_reports_missing(self, statement: _Statement) -> bool:
        silent = {peer for peer in self._peers(self._model.held) if not self._has_reported(peer)}
        # A peer also stays for a while without any member to wait for, in case that one asks for the model.
        return self._model.phase is Phase.STOPPED and statement.named <= silent - {statement.peer}


def _is_part_of(named: frozenset[SimPeer], candidates: set[SimPeer]) -> bool:
    """Return whether a wait names at least one member, and only `candidates`."""
    return bool(named) and named <= candidates
