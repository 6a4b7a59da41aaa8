"""Waiting for working members in the simulator: their statuses, and members that hang or feign work.

Members report their work only in a scenario with a `wait_limit`.
"""

import math
from collections.abc import Callable
from dataclasses import replace
from random import Random

from swarmp2p.core.finishing import own_status
from swarmp2p.core.member_status import MemberStatus, is_news
from swarmp2p.core.pacing import own_work_phase, working_members
from swarmp2p.core.progress import BUSY_PHASES, NOTICE_INTERVAL, NOTICE_LIFETIME_IN_INTERVALS, Progress, WorkPhase
from swarmp2p.core.types import Phase
from swarmp2p.peer.status.work_timer import FAILURE_TIMEOUT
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
    """Revoke a dead member or an unused ticket as the operator would, if the first round still waits for it."""
    if world.chain.model.round > 1:
        return
    world.trace("revoke", peer.id)
    if peer.is_dead:
        world.faults["member given up"] += 1
        world.revoked |= {peer.address}
    else:
        world.faults["place withdrawn"] += 1
        world.withdrawn_places += 1
    world.on_switching(peer)


def keep_reporting_progress(peer: SimPeer) -> None:
    """Do every second what a real peer's timer does: repeat its status, and look whether a wait has ended."""
    if peer.up:
        report_progress(peer)
        working = working_members(peer.view, peer.store, peer.monotonic_time())
        if working.bit_count() < len(peer.store.wait.awaited_owners):
            peer.notify_change()
    if not peer.finished:
        peer.world.loop.call_later(CHECK_INTERVAL, keep_reporting_progress, peer)


def report_progress(peer: SimPeer) -> None:
    """Send a status if the phase has changed or the last one is old. A simulated member never admits that it hangs."""
    peer.step(own_work_phase(peer.view, peer.store))
    _send_if_due(peer, MemberStatus(peer.view.round, work=_describe_work(peer)))


def send_whole_status(peer: SimPeer, *, repeats: bool = False) -> None:
    """Update a peer's own phase, and send the status of a real peer if it has news, or anything to say if it `repeats`."""
    peer.step(_admitted_phase(peer))
    if not peer.plan.is_observer:
        status = replace(own_status(peer.view, peer.store, peer.config), work=_describe_work(peer), final_model=None)
        _send_if_due(peer, status, is_forced=repeats and status != MemberStatus(status.round))


def _admitted_phase(peer: SimPeer) -> WorkPhase:
    """Return the phase of a peer that admits when it does not train, or when it keeps failing to get the head."""
    store = peer.store
    phase = own_work_phase(peer.view, store)
    is_failing = store.head_missing is not None and peer.monotonic_time() >= store.head_missing[1] + FAILURE_TIMEOUT
    takes_part = store.may_train or peer.view.phase is Phase.STOPPED
    return WorkPhase.UNAVAILABLE if phase in BUSY_PHASES and (is_failing or not takes_part) else phase


def _describe_work(peer: SimPeer) -> Progress | None:
    wait = peer.store.wait
    lifetime = math.ceil(NOTICE_LIFETIME_IN_INTERVALS * NOTICE_INTERVAL)
    return Progress(peer.view.round, wait.own_phase, lifetime) if wait.limit else None


def _send_if_due(peer: SimPeer, status: MemberStatus, *, is_forced: bool = False) -> None:
    """Simulated rounds are short, so every change of phase counts as news. Only reports of work get lost."""
    world = peer.world
    last = peer.last_status
    has_statement = is_news(replace(status, work=None), last, peer.view, was_sealed=True)
    is_old = status.work is not None and world.loop.now >= peer.last_status_at + NOTICE_INTERVAL
    if not peer.online or not (is_forced or has_statement or is_old or status.work != last.work):
        return
    status = peer.issue_status(status)
    for other in world.peers:
        if other is peer or (not (status.is_ready or status.is_finished) and peer.rng.random() < world.plan.loss):
            continue
        sent = replace(status, work=_feign_work(peer, other)) if peer.plan.feigns_work and peer.is_hung else status
        # In a fleet, a status does not overtake an earlier one.
        delay = world.plan.delay if world.plan.is_fleet else peer.rng.expovariate(1 / world.plan.delay)
        world.loop.call_later(peer.latency_to(other) + delay, other.receive_status, peer.address, sent)


def _feign_work(liar: SimPeer, victim: SimPeer) -> Progress:
    """Claim to train forever, but pretend to recover from a failure whenever the victim has stopped waiting."""
    liar.world.faults["false report of work"] += 1
    last = victim.store.wait.notices.get(liar.address)
    is_ignored = liar.plan.address not in victim.store.wait.awaited_owners and victim.store.wait.stage_seconds > 0
    pauses = is_ignored and last is not None and last.phase is WorkPhase.TRAINING
    return Progress(liar.view.round, WorkPhase.UNAVAILABLE if pauses else WorkPhase.TRAINING, 2**32)
