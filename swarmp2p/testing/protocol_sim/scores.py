"""The exchange of validation scores in the simulator, the lies about them, and the check of invariant 12.

It takes place only in a `scored_scenario` and in some fleets, with the strict rule. In the others, all honest members
agree on each model, and only vote.
"""

from dataclasses import replace
from random import Random

from swarmp2p.core.best_model import MAX_GAIN, ScoreComparison, VotingRule
from swarmp2p.core.contract_model import ContractModel
from swarmp2p.core.facts import ScoreFrom
from swarmp2p.core.model_votes import is_current_comparison
from swarmp2p.core.peer_action_outcomes import cast_vote, record_own_comparison
from swarmp2p.core.progress import SCORE_TIMEOUT
from swarmp2p.core.types import Digest, ValidationReportFlag
from swarmp2p.peer.state.peer_state import record_fact
from swarmp2p.testing.protocol_sim.peer import SimEnvironment, SimPeer
from swarmp2p.testing.protocol_sim.scenario import SCORE_ATTACKS, ByzantineBehavior, Scenario, random_scenario


def scored_scenario(seed: int, *, masked: bool = False) -> Scenario:
    """Generate a `random_scenario` in which members exchange scores, and up to f of them lie about theirs."""
    plan = random_scenario(seed, masked=masked)
    rng = Random(f"scores {seed}")
    liars = [peer for peer in plan.peers if peer.misbehaviors]
    if not liars:  # Members that lie only about scores need no honest majority.
        liars = rng.sample(plan.peers, rng.choice((0, plan.config.f, plan.config.f)))
    attacks = [behavior for behavior in ByzantineBehavior if behavior in SCORE_ATTACKS]
    shared = rng.choice(attacks)
    for liar in liars:
        liar.misbehaviors |= {shared if seed % 2 else rng.choice(attacks), ByzantineBehavior.REPORTS}
    return replace(
        plan, score_spread=rng.choice((0, 1, 4)), config=replace(plan.config, patience=rng.choice((0, 1, 2)))
    )


def true_score(peer: SimPeer, model: Digest) -> int:
    """Return a model's score at one member. Scores are coarse, so that members often tie and disagree."""
    spread = peer.world.plan.score_spread or 0
    return Random(model).randrange(6) + Random(model + bytes([peer.id])).randint(-spread, spread)


def share_comparison(peer: SimPeer) -> bool:
    """Compare the head with the best model, send the result to all other members, and return whether it is better."""
    view, world = peer.view, peer.world
    gain = float(true_score(peer, view.head) - true_score(peer, view.best)) if view.judged_round else None
    comparison = ScoreComparison(view.head_round, view.best_round, gain, peer.store.weight)
    record_own_comparison(peer.store, comparison, needs_scores=True, timeout=SCORE_TIMEOUT)
    peer.score_sent_at = world.loop.now
    for other in world.peers:
        sent = None if other is peer else _falsify(peer, comparison)
        if sent is not None and peer.online and peer.rng.random() >= world.plan.loss:
            delay = peer.latency_to(other) + peer.rng.expovariate(1 / world.plan.delay)
            world.loop.call_later(delay, _receive, other, peer.address, sent)
    return gain is None or gain > 0


def _falsify(sender: SimPeer, comparison: ScoreComparison) -> ScoreComparison | None:
    """Return what one recipient gets instead of a true comparison, or None if it gets nothing."""
    behaviors = sender.plan.misbehaviors
    if ByzantineBehavior.NO_SCORES in behaviors:
        # One message makes the others wait for the next.
        return comparison if comparison.round % 3 == 1 else None
    if ByzantineBehavior.FALSE_SCORES in behaviors:
        gain = -MAX_GAIN if (comparison.gain or 0) > 0 else MAX_GAIN
    elif ByzantineBehavior.MIXED_SCORES in behaviors:
        gain = sender.rng.choice((-MAX_GAIN, -1.0, 0.0, 1.0, MAX_GAIN))
    else:
        return comparison
    sender.world.faults["false score"] += 1
    return replace(comparison, gain=gain, weight=2**32 - 1)


def _receive(peer: SimPeer, author: bytes, comparison: ScoreComparison) -> None:
    if peer.live and is_current_comparison(peer.view, comparison):
        record_fact(peer, ScoreFrom(author, comparison))


def vote(peer: SimPeer, flags: ValidationReportFlag) -> ValidationReportFlag:
    """Return `flags` with the vote of an honest member."""
    if not peer.honest:
        return flags
    voted = cast_vote(peer.view, peer.store, VotingRule(peer.config.f, is_strict=True), flags)
    peer.world.faults["own score overruled"] += voted != flags
    return voted


class BestModelChecker:
    """An observer of invariant 12, which knows every member's true scores and none of the voting rules."""

    def __init__(self, world: SimEnvironment) -> None:
        self._world = world
        self._best: Digest | None = None
        self._judged_round = 0
        self._stale = 0

    def check(self, model: ContractModel) -> None:
        """Check the contract's verdict on the head, if a transaction has led to one."""
        world = self._world
        if model.judged_round == self._judged_round:
            return
        if self._best is not None:
            honest = [peer for peer in world.peers if peer.honest and not peer.plan.is_observer]
            gains = [true_score(peer, model.head) - true_score(peer, self._best) for peer in honest]
            if model.best != self._best and max(gains) < 0:
                world.record_violation("Invariant 12: the best model is worse for every honest member")
            if model.stale > self._stale and min(gains) > 0:
                world.record_violation("Invariant 12: a model that is better for all honest members counts as stale")
            world.faults["model judged as the best"] += model.best != self._best
            world.faults["model judged as stale"] += model.stale > self._stale
        self._best = model.best
        self._judged_round = model.judged_round
        self._stale = model.stale
