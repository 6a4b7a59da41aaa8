"""Waiting for working members in the simulator: their notices, and members that hang or feign work.

It takes place only in a scenario with a `wait_limit`.
"""

import math
from collections.abc import Callable
from dataclasses import replace
from random import Random

from swarmp2p.core.pacing import own_work_phase, record_progress, working_members
from swarmp2p.core.progress import NOTICE_INTERVAL, NOTICE_LIFETIME_IN_INTERVALS, Progress, WorkPhase
from swarmp2p.core.types import Address
from swarmp2p.testing.protocol_sim.peer import SimEnvironment, SimPeer
from swarmp2p.testing.protocol_sim.scenario import Scenario, random_scenario

CHECK_INTERVAL = 1.0
OPERATOR_REACTION_TIME = 90.0
"""Seconds after which the operator gives up a promised member that will never take part in the first round."""


def waiting_scenario(seed: int, base: Callable[[int], Scenario] = random_scenario, limit: int = 300) -> Scenario:
    """Generate a `base` scenario whose members wait up to `limit` seconds, and in which most Byzantine ones hang."""
    plan = base(seed)
    rng = Random(f"waiting {plan.seed}")
    peers = [
        replace(peer, hangs_in_round=rng.randint(1, 4), feigns_work=rng.random() < 0.5)
        if peer.misbehaviors and rng.random() < 0.7
        else peer
        for peer in plan.peers
    ]
    return replace(
        plan, peers=peers, wait_limit=limit, time_limit=plan.time_limit + (plan.config.max_rounds + 1) * limit
    )


def give_up_member(world: SimEnvironment, peer: SimPeer) -> None:
    """Revoke a dead member as the operator would, if the first round still waits for it without a limit."""
    if world.chain.model.round == 1:
        world.trace("revoke", peer.id)
        world.faults["member given up"] += 1
        world.revoked |= {peer.address}
        world.schedule_observation()


def keep_reporting_progress(peer: SimPeer) -> None:
    """Do every second what a real peer's timer does: repeat its notice, and look whether a wait has ended."""
    if peer.up:
        report_progress(peer)
        working = working_members(peer.view, peer.store, peer.monotonic_time())
        if working.bit_count() < len(peer.store.wait.awaited_owners):
            peer.notify_change()
    if not peer.finished:
        peer.world.loop.call_later(CHECK_INTERVAL, keep_reporting_progress, peer)


def report_progress(peer: SimPeer) -> None:
    """Send a notice if the phase has changed or the last one is old. A simulated member never admits that it hangs."""
    world = peer.world
    phase = peer.store.wait.own_phase = own_work_phase(peer.view, peer.store)
    lifetime = math.ceil(NOTICE_LIFETIME_IN_INTERVALS * NOTICE_INTERVAL)
    notice = Progress(peer.view.round, phase, lifetime)
    if not peer.online or (notice == peer.last_notice and world.loop.now < peer.last_notice_at + NOTICE_INTERVAL):
        return
    peer.last_notice = notice
    peer.last_notice_at = world.loop.now
    for other in world.peers:
        if other is not peer and peer.rng.random() >= world.plan.loss:
            sent = _feign_work(peer, other) if peer.plan.feigns_work and peer.is_hung else notice
            delay = peer.latency_to(other) + peer.rng.expovariate(1 / world.plan.delay)
            world.loop.call_later(delay, _receive, other, peer.address, sent)


def _feign_work(liar: SimPeer, victim: SimPeer) -> Progress:
    """Claim to train forever, but pretend to recover from a failure whenever the victim has stopped waiting."""
    liar.world.faults["false report of work"] += 1
    last = victim.store.wait.notices.get(liar.address)
    is_ignored = liar.plan.address not in victim.store.wait.awaited_owners and victim.store.wait.stage_seconds > 0
    pauses = is_ignored and last is not None and last.phase is WorkPhase.TRAINING
    return Progress(liar.view.round, WorkPhase.UNAVAILABLE if pauses else WorkPhase.TRAINING, 2**32)


def _receive(peer: SimPeer, author: Address, notice: Progress) -> None:
    if peer.live:
        last = peer.store.wait.notices.get(author)
        record_progress(peer.store, author, notice, peer.monotonic_time())
        if notice != last:
            peer.notify_change()
