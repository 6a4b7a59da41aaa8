"""Invariant 14: the times within which a sealed round ends, and within which a merge follows.

docs/reference/protocol.md, section 10, derives both bounds. Each counts from the last change of a device, because a device
that is switched off can undo the work before it.
"""

import math
from dataclasses import dataclass

from swarmp2p.core.pacing import MASKING_TIMEOUT
from swarmp2p.core.presence import OFFLINE_AFTER
from swarmp2p.core.progress import SCORE_TIMEOUT
from swarmp2p.core.types import Phase, iter_bits
from swarmp2p.peer.task_reconciler import MAX_RETRY_DELAY
from swarmp2p.testing.protocol_sim.content import merged_slice_piece_id, whole_file_piece_id
from swarmp2p.testing.protocol_sim.peer import SimEnvironment, SimPeer
from swarmp2p.testing.protocol_sim.scenario import Outcome, Scenario, TimedCheck

TRANSFER_TIME = 3.0
"""Seconds that a simulated peer needs at most to fetch and merge a slice, or to fetch and load a model."""
TRAINING_TIME_SPREAD = 1.1
"""The factor by which a simulated learner may be slower than its scenario says."""


def transaction_time(plan: Scenario) -> float:
    """Return the seconds within which some member's transaction is mined, once any member may send it."""
    return plan.settings.slack + len(plan.peers) * plan.settings.stagger + plan.block_time


def sealed_round_bound(plan: Scenario, lost_updates: int) -> float:
    """Return the seconds within which q online members end a round in which `lost_updates` cannot be downloaded."""
    settings = plan.settings
    doublings = math.ceil(math.log2(plan.config.initial_members / plan.config.q))
    return (
        OFFLINE_AFTER
        + MAX_RETRY_DELAY
        + lost_updates * (settings.fetch_timeout + TRANSFER_TIME)
        + 2 * (doublings * settings.leader_timeout + TRANSFER_TIME)
        + transaction_time(plan)
    )


def collection_bound(plan: Scenario, timeouts: int) -> float:
    """Return the seconds within which a round is sealed, if it has to wait for `collect_timeout` `timeouts` times."""
    config = plan.config
    work = max(TRAINING_TIME_SPREAD * peer.train_time + peer.validation_time for peer in plan.peers)
    masking = max(config.grace + plan.submission_delay, MASKING_TIMEOUT if plan.wait_limit else 0)
    return (
        MAX_RETRY_DELAY
        + TRANSFER_TIME
        + work
        + SCORE_TIMEOUT
        + plan.submission_delay
        + config.grace
        + transaction_time(plan)
        + (masking + transaction_time(plan) if config.mask_group else 0)
        + timeouts * (config.collect_timeout + transaction_time(plan))
    )


@dataclass(eq=False, slots=True)
class _Stopwatch:
    """The measurement of one time for which a bound holds."""

    name: str
    started_at: float
    bound: float


class TimeBoundChecker:
    """An observer of invariant 14, which knows the devices' real states and none of the peers' rules."""

    def __init__(self, world: SimEnvironment, outcome: Outcome) -> None:
        self._world = world
        self._model = world.chain.model
        self._config = world.plan.config
        self._outcome = outcome
        self._stage = (self._model.round, self._model.phase)
        self._merged_rounds = 0
        self._sealed_round: _Stopwatch | None = None
        self._next_merge: _Stopwatch | None = None
        self._attempts = 0
        """The number of rounds that the next merge may take."""
        self._pause = 0.0
        """The seconds of the swarm's pause that remained when the time for the next merge began."""

    def record_switch(self) -> None:
        """Begin both times again, because a device was switched on or off, or its circumstances have changed."""
        self._time_sealed_round()
        self._time_next_merge(attempts=2)

    def record_change(self) -> None:
        """Follow the contract's state after a transaction."""
        model = self._model
        if self._stage == (model.round, model.phase):
            return
        self._stage = (model.round, model.phase)
        self._record_end(self._sealed_round)
        self._time_sealed_round()
        if model.merged_rounds > self._merged_rounds or model.phase is Phase.STOPPED:
            self._merged_rounds = model.merged_rounds
            self._record_end(self._next_merge)
            self._time_next_merge(attempts=1)
        elif self._next_merge is not None:
            self._raise_merge_bound(self._next_merge)

    def _time_sealed_round(self) -> None:
        self._sealed_round = None
        online = [peer for peer in self._trainers() if peer.live]
        if self._model.phase is Phase.MERGING and len(online) >= self._config.q:
            bound = sealed_round_bound(self._world.plan, self._count_lost_updates())
            self._sealed_round = _Stopwatch("end of a sealed round", self._world.loop.now, bound)
            self._check_in_time(self._sealed_round)

    def _time_next_merge(self, attempts: int) -> None:
        world = self._world
        model = self._model
        self._next_merge = None
        if model.phase is not Phase.STOPPED and self._has_enough_healthy_members():
            pause_ends_at = model.quiet_since + world.plan.pace if model.merged_rounds else 0.0
            self._pause = max(0.0, pause_ends_at - world.loop.now)
            self._attempts = attempts
            self._next_merge = _Stopwatch("", world.loop.now, 0.0)
            self._raise_merge_bound(self._next_merge)
            self._check_in_time(self._next_merge)

    def _raise_merge_bound(self, stopwatch: _Stopwatch) -> None:
        """Set the bound for the next merge. It rises if the contract suspends members in the meantime."""
        plan = self._world.plan
        timeouts = self._count_collect_timeouts()
        # Only a round that was under way at the last change can have updates of members that have gone.
        lost_updates = sum(not peer.live for peer in self._trainers()) if self._attempts > 1 else 0
        rounds = self._attempts * (collection_bound(plan, timeouts) + sealed_round_bound(plan, lost_updates))
        if self._pause + rounds > stopwatch.bound:
            stopwatch.bound = self._pause + rounds
            stopwatch.name = "merge after collect_timeout" if timeouts else "merge"

    def _check_in_time(self, stopwatch: _Stopwatch) -> None:
        if stopwatch is not self._sealed_round and stopwatch is not self._next_merge:
            return
        loop = self._world.loop
        due = stopwatch.started_at + stopwatch.bound
        if loop.now < due:
            loop.call_at(due, self._check_in_time, stopwatch)
        else:
            self._world.record_violation(
                f"Invariant 14: in round {self._model.round}, the {stopwatch.name} took more than "
                f"{stopwatch.bound:.0f} s although enough members were online"
            )

    def _record_end(self, stopwatch: _Stopwatch | None) -> None:
        if stopwatch is not None:
            seconds = self._world.loop.now - stopwatch.started_at
            self._outcome.timed_checks.append(TimedCheck(stopwatch.name, seconds, stopwatch.bound))

    # The ground truth

    def _trainers(self) -> list[SimPeer]:
        """Return all promised members, including those that have not joined yet."""
        return [peer for peer in self._world.peers if not peer.plan.is_observer]

    def _healthy_members(self) -> list[SimPeer]:
        return [peer for peer in self._trainers() if peer.live and peer.is_able_to_train]

    def _count_lost_updates(self) -> int:
        model = self._model
        authors = [self._world.by_address[model.at[index]] for index in iter_bits(model.submitted)]
        return sum(
            not (peer.live and peer.holds(whole_file_piece_id(model.members[peer.address].digest))) for peer in authors
        )

    def _has_enough_healthy_members(self) -> bool:
        healthy = {peer.address for peer in self._healthy_members()}
        return (
            len(healthy) >= max(self._config.min_updates, self._config.q)
            and all(peer.masking_partners <= healthy for peer in self._trainers())
            and self._is_head_available()
            and not self._lacks_promised_member()
        )

    def _is_head_available(self) -> bool:
        world = self._world
        head = self._model.head
        online = [peer for peer in world.peers if peer.live]
        if any(peer.holds(whole_file_piece_id(head)) for peer in online):
            return True
        slices = world.content_facts.slices.get(head, ())
        return bool(slices) and all(any(peer.holds(merged_slice_piece_id(each)) for peer in online) for each in slices)

    def _lacks_promised_member(self) -> bool:
        """Return whether the first round waits without a limit for a member that is neither online nor given up."""
        world = self._world
        if self._model.round > 1 or self._model.phase is not Phase.COLLECTING:
            return False
        absent = [peer for peer in self._trainers() if not peer.live and peer.address not in world.revoked]
        if not world.plan.wait_limit:
            absent = [peer for peer in absent if peer.address not in self._model.members]
        withdrawn_places = world.withdrawn_places if world.peers[0].live else 0
        return len(absent) > withdrawn_places

    def _count_collect_timeouts(self) -> int:
        """Return how often the contract makes a round wait for `collect_timeout`.

        It does so once if the healthy members are fewer than the round's threshold, once if it needs suspended ones, and
        once if it has closed without a masking partner.
        """
        model = self._model
        config = self._config
        healthy = self._healthy_members()
        suspended = {model.at[index] for index in iter_bits(model.out)}
        admitted_count = sum(peer.address not in suspended for peer in healthy)
        share = 1.0 if model.round == 1 else config.frac_bps / 10_000
        threshold = max(config.min_updates, math.ceil(share * config.initial_members))
        needed = len(healthy) if self._world.plan.has_masking_partners else min(threshold, len(healthy))
        participants = {model.at[index] for index in iter_bits(model.wait_for)} if model.closed else set()
        is_refused = any(self._world.by_address[address].masking_partners - participants for address in participants)
        return (len(healthy) < threshold) + (admitted_count < needed) + is_refused
