"""A simulated swarm, with peers, gossip, content, chain and invariant checkers on one clock.

This module also runs many such swarms across several processes.
"""

import math
from collections import Counter
from collections.abc import Callable, Iterable
from concurrent.futures import ProcessPoolExecutor
from contextlib import nullcontext
from dataclasses import dataclass, field
from functools import partial
from random import Random
from typing import TypeAlias

from swarmp2p.core.actions import SendUpdate
from swarmp2p.core.contract_model import Block, ContractModel
from swarmp2p.core.messages import Invite, RoundMessage
from swarmp2p.core.progress import NOTICE_INTERVAL
from swarmp2p.core.types import Phase
from swarmp2p.testing.protocol_sim.actions import ACTION_HANDLERS
from swarmp2p.testing.protocol_sim.byzantine import ByzantinePeer
from swarmp2p.testing.protocol_sim.capacities import announce
from swarmp2p.testing.protocol_sim.chain import RegisterNodeKeyCall, SimChain, Transaction
from swarmp2p.testing.protocol_sim.invariants import InvariantChecker
from swarmp2p.testing.protocol_sim.masking_invariants import SECURE_AGGREGATION_MUTANTS, MaskingInvariantChecker
from swarmp2p.testing.protocol_sim.mutants import FLEET_MUTANTS, MUTANTS, inject_mutant
from swarmp2p.testing.protocol_sim.peer import SimEnvironment, SimPeer, hash_with_sha256_instead_of_keccak
from swarmp2p.testing.protocol_sim.scenario import (
    FAR_FUTURE_TIMESTAMP,
    SIMULATION_START_UNIX_TIME,
    Outcome,
    Scenario,
    TimedCheck,
    fake_digest,
    random_scenario,
)
from swarmp2p.testing.protocol_sim.scores import BestModelChecker
from swarmp2p.testing.protocol_sim.time_bounds import TimeBoundChecker
from swarmp2p.testing.protocol_sim.wait_invariants import WaitChecker
from swarmp2p.testing.protocol_sim.waiting import (
    OPERATOR_REACTION_TIME,
    give_up_member,
    keep_reporting_progress,
    report_progress,
    send_whole_status,
)


class SwarmSimulation(SimEnvironment):
    """One simulated run of a scenario."""

    def __init__(self, plan: Scenario, show: Callable[[str], None] | None = None) -> None:
        super().__init__(plan, show)
        model = ContractModel.deploy(
            plan.config,
            fake_digest("salt", plan.seed),
            hash_with_sha256_instead_of_keccak,
            Block(1, SIMULATION_START_UNIX_TIME),
        )
        self.chain = SimChain(self.loop, self.rng, model, plan.block_time, self._on_mined, self._on_chain_changed)
        self.peers = [
            (ByzantinePeer if peer.misbehaviors else SimPeer)(
                i, peer, self, Random(plan.seed * 1000 + i), ACTION_HANDLERS
            )
            for i, peer in enumerate(plan.peers)
        ]
        self.by_address = {peer.address: peer for peer in self.peers}
        self.checker = MaskingInvariantChecker(self) if plan.config.mask_group else InvariantChecker(self)
        self._best_model_checker = None if plan.score_spread is None else BestModelChecker(self)
        self._seen_events = len(model.events)  # Skip the deployment's events, which opened round 1.

    def run(self) -> Outcome:
        """Run until the swarm has stopped and all peers have finished or died, or until the scenario's time limit."""
        for peer in self.peers:
            self._schedule_peer(peer)
        self.loop.run(self.start + self.plan.time_limit, self._is_over)
        self.checker.check_final_state()
        outcome = self.checker.outcome
        outcome.violations, outcome.faults = self.violations, self.faults
        outcome.end = self.chain.model.stop_reason.name if self.chain.model.phase is Phase.STOPPED else "LIMIT"
        outcome.events, outcome.trace, outcome.head = self.loop.events, self._hash.hexdigest(), self.chain.model.head
        return outcome

    def _is_over(self) -> bool:
        return self.chain.model.phase is Phase.STOPPED and all(
            peer.finished or not peer.up or peer.is_hung for peer in self.peers
        )

    def _schedule_peer(self, peer: SimPeer) -> None:
        plan = peer.plan
        max_weight = 0 if plan.is_observer else 1 << 31
        invite = Invite(
            peer.address, 0, max_weight, FAR_FUTURE_TIMESTAMP, 0, self.plan.config.purpose, FAR_FUTURE_TIMESTAMP
        )
        joins = self.start + plan.joins_at
        self.loop.call_at(joins + peer.chain_latency, self.chain.submit, Transaction(peer.address, invite))
        self.loop.call_at(joins + 2 * peer.chain_latency + plan.starts_at, peer.start)
        self._schedule_notices(peer)
        if plan.joins_at == math.inf:
            self.loop.call_later(OPERATOR_REACTION_TIME, give_up_member, self, peer)
        for jump in plan.jumps:
            self.loop.call_at(self.start + jump.at_time, peer.set_clock_error, jump.ahead)
            self.loop.call_at(self.start + jump.at_time + jump.duration, peer.set_clock_error, 0.0)
        self.faults["joiner"] += plan.joins_at > 0
        self.faults["member that only trains"] += not plan.merges
        self.faults["liar"] += bool(plan.misbehaviors)
        for behavior in plan.misbehaviors:
            self.faults[f"liar: {behavior.name.lower().replace('_', ' ')}"] += 1

    def _schedule_notices(self, peer: SimPeer) -> None:
        if self.plan.wait_limit:
            self.loop.call_at(self.start + peer.plan.joins_at, keep_reporting_progress, peer)

    def _on_mined(self, transaction: Transaction, error: str) -> None:
        peer = self.by_address[transaction.sender]
        peer.pending.pop(transaction, None)
        peer.mined[transaction] = error
        self.trace("mined", peer.id, type(transaction.call).__name__, error)
        events = self.chain.model.events[self._seen_events :]
        self._seen_events += len(events)
        self.checker.check_transaction(transaction, error, events)
        if self._best_model_checker is not None:
            self._best_model_checker.check(self.chain.model)
        if isinstance(transaction.call, RegisterNodeKeyCall) and not error:
            peer.change_key(transaction.call.key)
        if isinstance(transaction.call, SendUpdate) and not error:
            peer.record_accepted_submission()

    def _on_chain_changed(self) -> None:
        for peer in self.peers:
            peer.poll()

    def on_deciding(self, peer: SimPeer) -> None:
        announce(peer)
        if self.plan.wait_limit:
            report_progress(peer)

    def on_switching(self, peer: SimPeer) -> None:
        super().on_switching(peer)
        if peer.is_dead and self.plan.wait_limit and peer.address not in self.revoked:
            self.loop.call_later(OPERATOR_REACTION_TIME, give_up_member, self, peer)

    def on_signing(self, peer: SimPeer, body: RoundMessage) -> None:
        self.checker.check_signing(peer, body)


class FleetSimulation(SwarmSimulation):
    """One simulated run of a `fleet_scenario`, whose peers send whole statuses, and which checks invariants 13 and 14."""

    def __init__(self, plan: Scenario, show: Callable[[str], None] | None = None) -> None:
        super().__init__(plan, show)
        self._wait_checker = WaitChecker(self, self.checker.outcome.wait_checks)
        self._bound_checker = TimeBoundChecker(self, self.checker.outcome)

    def _schedule_peer(self, peer: SimPeer) -> None:
        super()._schedule_peer(peer)
        for seconds in (peer.plan.data_ends_at, peer.plan.data_returns_at):
            self.loop.call_at(self.start + seconds, self._record_switch)

    def _schedule_notices(self, peer: SimPeer) -> None:
        if peer.up:
            send_whole_status(peer, repeats=True)
        self.loop.call_later(NOTICE_INTERVAL, self._schedule_notices, peer)

    def _on_mined(self, transaction: Transaction, error: str) -> None:
        super()._on_mined(transaction, error)
        if not error:
            self._wait_checker.record_change()
            self._bound_checker.record_change()
            if isinstance(transaction.call, Invite):
                self._record_switch()

    def _record_switch(self) -> None:
        self._wait_checker.record_switch()
        self._bound_checker.record_switch()

    def on_switching(self, peer: SimPeer) -> None:
        super().on_switching(peer)
        self._record_switch()
        for other in self.peers:
            if peer.live and other.live and other is not peer:  # A member that has just connected knows nothing.
                send_whole_status(other, repeats=True)

    def on_deciding(self, peer: SimPeer) -> None:
        send_whole_status(peer)

    def on_signing(self, peer: SimPeer, body: RoundMessage) -> None:
        super().on_signing(peer, body)
        self._wait_checker.record_signature(peer, body)


MIN_FINALIZED_ROUND_FRACTION = 0.99
"""The fraction of eligible rounds that must be finalized."""


@dataclass(slots=True)
class Totals:
    """Aggregate statistics over many simulated swarms."""

    swarms: int = 0
    finalized: int = 0
    aborted: int = 0
    eligible: int = 0
    events: int = 0
    faults: Counter[str] = field(default_factory=Counter)
    ends: Counter[str] = field(default_factory=Counter)
    failed: list[tuple[int, str]] = field(default_factory=list)
    """The (seed, description) of each invariant violation."""
    stalled: list[tuple[int, int]] = field(default_factory=list)
    """The (seed, round) of each eligible round that was not finalized."""
    wait_checks: Counter[str] = field(default_factory=Counter)
    timed_checks: list[TimedCheck] = field(default_factory=list)

    def add(self, outcome: Outcome) -> None:
        """Add one swarm's outcome to the totals."""
        self.swarms += 1
        self.finalized += outcome.finalized
        self.aborted += outcome.aborted
        self.eligible += outcome.eligible
        self.events += outcome.events
        self.faults += outcome.faults
        self.wait_checks += outcome.wait_checks
        self.timed_checks += outcome.timed_checks
        self.ends[outcome.end] += 1
        self.failed += [(outcome.seed, violation) for violation in outcome.violations]
        self.stalled += [(outcome.seed, round_) for round_ in outcome.stalled]

    @property
    def finalized_share(self) -> float:
        """The fraction of rounds that ended with a merged model, among those that had enough honest and reachable
        members to do so.
        """
        return (self.eligible - len(self.stalled)) / self.eligible if self.eligible else 1.0

    @property
    def passed(self) -> bool:
        """Whether no protocol invariant was violated, and enough of the rounds that could have produced a merged model
        did so.
        """
        return not self.failed and self.finalized_share >= MIN_FINALIZED_ROUND_FRACTION


ScenarioFactory: TypeAlias = Callable[[int], Scenario]


def run_simulation_for_seed(
    seed: int,
    mutant: str | None = None,
    show: Callable[[str], None] | None = None,
    *,
    masked: bool = False,
    make_scenario: ScenarioFactory | None = None,
) -> Outcome:
    """Simulate the swarm that a seed determines, and return the outcome.

    Args:
        seed: The random seed.
        mutant: The name of a bug to inject, from `MUTANTS`, `SECURE_AGGREGATION_MUTANTS` or `FLEET_MUTANTS`.
        show: A function that is called with each line of the trace.
        masked: Whether the swarm uses secure aggregation.
        make_scenario: A function that builds the scenario from the seed. The default is `random_scenario`.
    """
    plan = random_scenario(seed, masked=masked) if make_scenario is None else make_scenario(seed)
    simulation = FleetSimulation if plan.is_fleet else SwarmSimulation
    mutants = MUTANTS | SECURE_AGGREGATION_MUTANTS | FLEET_MUTANTS
    with inject_mutant(mutants[mutant]) if mutant else nullcontext():
        return simulation(plan, show).run()


def run_simulations_for_seeds(
    seeds: Iterable[int],
    jobs: int = 1,
    mutant: str | None = None,
    *,
    masked: bool = False,
    make_scenario: ScenarioFactory | None = None,
) -> Iterable[Outcome]:
    """Simulate one swarm per seed in `jobs` processes, and yield the outcomes in the order of the seeds.

    The other arguments are passed to `run_simulation_for_seed`.
    """
    run = partial(run_simulation_for_seed, mutant=mutant, masked=masked, make_scenario=make_scenario)
    if jobs == 1:
        yield from map(run, seeds)
        return
    with ProcessPoolExecutor(jobs) as pool:
        yield from pool.map(run, seeds, chunksize=10)
