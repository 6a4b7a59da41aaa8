"""Waiting for working members in the simulator: their notices, and members that hang or feign work.

Members send progress notices only in a scenario with a `wait_limit`.
"""

import math
from collections.abc import Callable
from dataclasses import replace
from random import Random

from swarmp2p.core.actions import SendUpdate
from swarmp2p.core.finishing import has_finished_training
from swarmp2p.core.pacing import own_work_phase, record_progress, working_members
from swarmp2p.core.progress import BUSY_PHASES, NOTICE_INTERVAL, NOTICE_LIFETIME_IN_INTERVALS, Progress, WorkPhase
from swarmp2p.core.types import Address, Phase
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
    phase = peer.store.wait.own_phase = own_work_phase(peer.view, peer.store)
    _send_progress(peer, phase)


def send_all_notices(peer: SimPeer, *, repeats: bool = False) -> None:
    """Update a peer's own phase, and send the notices of a real peer that are new, or all of them if it `repeats`."""
    store = peer.store
    store.wait.own_phase = _admitted_phase(peer)
    if peer.plan.is_observer:
        return
    if repeats:
        peer.last_notice = None
    if store.wait.limit:
        _send_progress(peer, store.wait.own_phase)
    pending = store.submission
    is_ready = pending is not None and isinstance(pending.action, SendUpdate) and not peer.view.closed
    if is_ready and store.max_submission_delay and (repeats or pending is not peer.announced_submission):
        peer.announced_submission = pending
        _send_round(peer, lambda other: other.store.ready_rounds)
    is_announced = store.finished_rounds.get(peer.address) == peer.view.round
    if has_finished_training(peer.view, store, peer.config) and (repeats or not is_announced):
        store.finished_rounds[peer.address] = peer.view.round
        _send_round(peer, lambda other: other.store.finished_rounds)


def _admitted_phase(peer: SimPeer) -> WorkPhase:
    """Return the phase of a peer that admits when it does not train, or when it keeps failing to get the head."""
    store = peer.store
    phase = own_work_phase(peer.view, store)
    is_failing = store.head_missing is not None and peer.monotonic_time() >= store.head_missing[1] + FAILURE_TIMEOUT
    takes_part = store.may_train or peer.view.phase is Phase.STOPPED
    return WorkPhase.UNAVAILABLE if phase in BUSY_PHASES and (is_failing or not takes_part) else phase


def _send_round(peer: SimPeer, record_of: Callable[[SimPeer], dict[Address, int]]) -> None:
    """Send the current round's number to the other peers, each of which stores it in its `record_of`."""
    world = peer.world
    round_ = peer.view.round

    def receive(other: SimPeer) -> None:
        if other.live and record_of(other).get(peer.address, 0) < round_:
            record_of(other)[peer.address] = round_
            other.notify_change()

    for other in world.peers:
        if other is not peer:
            world.loop.call_later(world.plan.delay, receive, other)


def _send_progress(peer: SimPeer, phase: WorkPhase) -> None:
    world = peer.world
    lifetime = math.ceil(NOTICE_LIFETIME_IN_INTERVALS * NOTICE_INTERVAL)
    notice = Progress(peer.view.round, phase, lifetime)
    if not peer.online or (notice == peer.last_notice and world.loop.now < peer.last_notice_at + NOTICE_INTERVAL):
        return
    peer.last_notice = notice
    peer.last_notice_at = world.loop.now
    for other in world.peers:
        if other is not peer and peer.rng.random() >= world.plan.loss:
            sent = _feign_work(peer, other) if peer.plan.feigns_work and peer.is_hung else notice
            # In a fleet, a notice does not overtake an earlier one.
            delay = world.plan.delay if world.plan.is_fleet else peer.rng.expovariate(1 / world.plan.delay)
            world.loop.call_later(peer.latency_to(other) + delay, _receive, other, peer.address, sent)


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
