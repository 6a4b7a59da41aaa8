"""Small swarms of honest devices that come and go, with the product's default timers.

Invariants 13 and 14 are checked in these swarms. They state times, so the network is reliable: a message or a request is
lost only if its recipient is switched off.
"""

import math
from dataclasses import replace
from random import Random

from swarmp2p.control.terms.manifest import WORK_WAIT_LIMIT
from swarmp2p.control.terms.manifest_schema import DEFAULT_TIMEOUTS
from swarmp2p.core.config import Config
from swarmp2p.testing.protocol_sim.scenario import (
    Outage,
    PeerScenario,
    Scenario,
    fake_digest,
    make_scenario_with_member_count,
)

TRAINER_COUNT_CHOICES = (2, 2, 3, 3, 3, 3, 4, 4, 4, 5, 5, 6, 7, 9)
"""The numbers of promised trainers. Swarms of more than seven members, including an observer, are sparse."""
OFFLINE_GRACE = 8
"""The contract's grace period in a swarm whose members grant any longer wait themselves."""
PACE = 100
TIME_LIMIT = 6000.0


def fleet_scenario(seed: int) -> Scenario:
    """Generate the fleet for a seed. Its first peer is the founder, which often only observes."""
    rng = Random(f"fleet {seed}")
    trainer_count = rng.choice(TRAINER_COUNT_CHOICES)
    plan = make_scenario_with_member_count(seed, trainer_count, rounds=3 if trainer_count < 6 else 2)
    plan = replace(
        plan,
        config=replace(plan.config, k_max=rng.choice((1, 2, 3))),
        loss=0.0,
        hides_outages=False,
        block_time=rng.choice((0.25, 1.0, 2.0)),
        score_spread=rng.choice((None, 1)),
        time_limit=TIME_LIMIT,
        is_fleet=True,
    )
    plan = _choose_timing(rng, plan)
    if trainer_count >= plan.config.f + 2 and rng.random() < 0.4:
        config = replace(plan.config, mask_group=1, min_updates=plan.config.f + 2)
        plan = replace(plan, config=config, has_masking_partners=rng.random() < 0.35)
    for peer in plan.peers:
        _vary_device(rng, peer, plan)
    _add_departures(rng, plan)
    if rng.random() < 0.5:
        founder = PeerScenario(fake_digest("founder", seed)[:20], train_time=0.0, is_observer=True)
        if rng.random() < 0.2:
            founder.outages.append(_choose_outage(rng, plan.config))
        plan.peers.insert(0, founder)
    return replace(plan, config=replace(plan.config, founders=(plan.peers[0].address,)))


def _choose_timing(rng: Random, plan: Scenario) -> Scenario:
    """Give the swarm a wait limit, a pace, or a deadline that either the members or the contract enforce."""
    short_grace = replace(plan.config, grace=OFFLINE_GRACE)
    paced = replace(plan.config, grace=PACE // 10, collect_timeout=PACE // 5)
    choices = (
        replace(plan, config=short_grace, wait_limit=WORK_WAIT_LIMIT),
        replace(plan, config=paced, pace=PACE),
        replace(plan, config=short_grace, submission_delay=DEFAULT_TIMEOUTS["grace"] - OFFLINE_GRACE),
        plan,
    )
    return rng.choices(choices, weights=(4, 3, 2, 1))[0]


def _vary_device(rng: Random, peer: PeerScenario, plan: Scenario) -> None:
    peer.train_time *= rng.choice((0.2, 1.0, 1.0, 3.0))
    peer.validation_time = rng.choice((0.0, 0.0, 0.0, 6.0))
    peer.skew = rng.uniform(-0.4, 0.4)
    if peer is not plan.peers[0] and rng.random() < 0.1:
        peer.joins_at = rng.choice((rng.uniform(5.0, 60.0), plan.config.collect_timeout + rng.uniform(5.0, 100.0)))
    if rng.random() < 0.15:
        peer.data_ends_at = rng.uniform(0.0, 30.0 + plan.pace)
        peer.data_returns_at = peer.data_ends_at + rng.uniform(10.0, 200.0)
    outage_count = rng.choice((0, 0, 1, 1, 2) if len(plan.peers) < 6 else (0, 0, 1))
    peer.outages = [_choose_outage(rng, plan.config) for _ in range(outage_count)]


def _choose_outage(rng: Random, config: Config) -> Outage:
    duration = rng.choices(
        (rng.uniform(0.3, 5.0), rng.uniform(10.0, 90.0), config.merge_timeout + rng.uniform(10.0, 200.0)),
        weights=(3, 4, 2),
    )[0]
    if rng.random() < 0.5:
        return Outage(duration, after_submission=rng.randint(1, 4))
    return Outage(duration, at_crash_point=rng.randint(1, 120))


def _add_departures(rng: Random, plan: Scenario) -> None:
    """Let members finish training early, or never come.

    The simulator has no vote to stop. Untrained updates are not masked, so a masked swarm keeps enough other members.
    """
    spare_count = 0 if plan.has_masking_partners else len(plan.peers) - plan.config.min_updates
    kind = rng.random()
    if kind < 0.2:
        candidates = plan.peers[:spare_count] if plan.config.mask_group else plan.peers
        for peer in candidates:
            peer.finishes_after = rng.choice((1, 1, 2, math.inf))
    elif kind < 0.26 and spare_count:
        plan.peers[-1].joins_at = math.inf
    elif kind < 0.32 and spare_count:
        plan.peers[-1].outages.append(Outage(math.inf, at_crash_point=rng.randint(1, 4)))
