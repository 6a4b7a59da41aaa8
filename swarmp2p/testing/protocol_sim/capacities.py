"""The announcement of capacities in the simulator, the lies about them, and the forwarding of updates.

Members announce only in a `planned_scenario`. In the others, every merge plan is the contract's election.
"""

from collections.abc import Sequence
from dataclasses import replace
from random import Random

from swarmp2p.core.actions import Merge
from swarmp2p.core.capacity import MAX_RATE_CLASS, Capacity, CapacityAnnouncement
from swarmp2p.core.chain_view import Member
from swarmp2p.core.local_state import RoundMergeState
from swarmp2p.core.member_status import MemberStatus
from swarmp2p.core.merge_plan import MergePlan, plan_round
from swarmp2p.core.pacing import longest_wait_for_planned_transfers, ready_members
from swarmp2p.core.types import Phase
from swarmp2p.testing.protocol_sim.chain import SimulatedSleep
from swarmp2p.testing.protocol_sim.content import ContentPieceId, update_slice_piece_id
from swarmp2p.testing.protocol_sim.peer import SimPeer, hash_with_sha256_instead_of_keccak
from swarmp2p.testing.protocol_sim.scenario import PLAN_ATTACKS, ByzantineBehavior, Scenario, random_scenario

SLOW_CLASS = 18
USUAL_CLASS = 22
HUB_CLASS = 30
LATE_ANNOUNCEMENT_SECONDS = 10.0
"""The longest additional delay of an announcement that is late."""
FLAPPING_INTERVAL = 0.2
"""Seconds between the announcements of a member that keeps changing its capacity. Merging a slice takes about as long."""
FORWARDING_POLL_INTERVAL = 0.25
FORWARDING_PATIENCE = 3.0
"""Seconds without a chunk after which a member gives up on a forwarder."""


def planned_scenario(seed: int, *, masked: bool = False) -> Scenario:
    """Generate a `random_scenario` in which links differ, some members only train, and up to f attack the merge plan."""
    plan = random_scenario(seed, masked=masked)
    rng = Random(f"capacities {seed}")
    founders = plan.peers[: plan.config.initial_members]
    liars = [peer for peer in founders if peer.misbehaviors]
    if not liars:
        liars = rng.sample(founders, rng.choice((0, 1, 1)) * min(plan.config.f, (len(founders) - 1) // 2))
    attacks = [behavior for behavior in ByzantineBehavior if behavior in PLAN_ATTACKS]
    for liar in liars:
        liar.misbehaviors |= {*rng.sample(attacks, rng.randint(1, 3))}

    honest = [peer for peer in founders if not peer.misbehaviors]
    spare = max(0, len(honest) - plan.config.q)
    for peer in rng.sample(honest, rng.choice((0, 0, min(1, spare), rng.randint(0, spare)))):
        peer.merges = False

    networks = [_random_network(rng, len(plan.peers)) for _ in range(rng.choice((1, 1, 3)))]
    for peer, capacities in zip(plan.peers, zip(*networks, strict=True), strict=True):
        peer.capacities = tuple(replace(capacity, merges=peer.merges) for capacity in capacities)
    return replace(plan, announcement_trouble=rng.choice((0.0, 0.0, 0.05, 0.3)))


def _random_network(rng: Random, count: int) -> list[Capacity]:
    """Return each member's capacity in a network with one hub, one relay or some slow members."""
    special = rng.randrange(count)
    match rng.choice(("hub", "relay", "slow")):
        case "hub":
            return [Capacity(HUB_CLASS if index == special else USUAL_CLASS) for index in range(count)]
        case "relay":  # Members enroll in any order, so the relay is not necessarily the peer with this ID.
            return [Capacity(USUAL_CLASS, relayed_paths=count - 2, relay=special)] * count
    return [Capacity(SLOW_CLASS if index == special or rng.random() < 0.2 else USUAL_CLASS) for index in range(count)]


def current_plan(peer: SimPeer) -> MergePlan:
    """Return the plan that a peer derives for the sealed round."""
    return plan_round(peer.view, peer.store, peer.config, hash_with_sha256_instead_of_keccak)


def announce(peer: SimPeer) -> None:
    """Announce a peer's capacity once in each round for which it has an update."""
    view, capacities = peer.view, peer.plan.capacities
    me, latest = view.member(peer.address), peer.store.capacities.get(peer.address)
    if not capacities or me is None or not ready_members(view, peer.store) >> me.index & 1:
        return
    if latest is not None and latest.round == view.round:
        return
    current, next_ = (capacities[round_ % len(capacities)] for round_ in (view.round, view.round + 1))
    if ByzantineBehavior.OVERSTATE in peer.plan.misbehaviors:
        peer.world.faults["capacity overstated"] += 1
        current = next_ = Capacity(MAX_RATE_CLASS)
    _send(peer, peer.issue_status(MemberStatus(view.round, capacity=CapacityAnnouncement(view.round, current, next_))))
    if ByzantineBehavior.FLAPPING_CAPACITY in peer.plan.misbehaviors:
        _flap(peer, view.round)


def _flap(attacker: SimPeer, round_: int) -> None:
    """Keep announcing other capacities until the round ends."""
    if not attacker.up or attacker.view.round != round_ or attacker.view.phase is Phase.STOPPED:
        return
    if attacker.view.phase is Phase.MERGING:
        attacker.world.faults["capacity changed in mid-merge"] += 1
        _send(attacker, attacker.issue_status(MemberStatus(round_, capacity=_invent_announcement(attacker, round_))))
    attacker.world.loop.call_later(FLAPPING_INTERVAL, _flap, attacker, round_)


def _invent_announcement(attacker: SimPeer, round_: int) -> CapacityAnnouncement:
    rng = attacker.rng
    capacity = Capacity(
        rng.choice((None, 0, USUAL_CLASS, MAX_RATE_CLASS)),
        relayed_paths=rng.choice((0, 0, 255)),
        relay=rng.randrange(len(attacker.world.peers) + 1),
        merges=rng.random() < 0.8,
    )
    return CapacityAnnouncement(round_, capacity, capacity)


def _send(sender: SimPeer, status: MemberStatus) -> None:
    world, rng = sender.world, sender.rng
    for other in world.peers:
        if other is sender:
            continue
        if not sender.online or rng.random() < world.plan.announcement_trouble:
            world.faults["announcement lost"] += 1
            continue
        delay = sender.latency_to(other) + rng.expovariate(1 / world.plan.delay)
        if rng.random() < world.plan.announcement_trouble:
            world.faults["announcement late"] += 1
            delay += rng.uniform(0.0, LATE_ANNOUNCEMENT_SECONDS)
        if ByzantineBehavior.MIXED_CAPACITIES in sender.plan.misbehaviors:
            world.faults["mixed capacities"] += 1
            status = replace(status, capacity=_invent_announcement(sender, status.round))
        world.loop.call_later(delay, other.receive_status, sender.address, status)


async def fetch_from_forwarder(
    peer: SimPeer, current: RoundMergeState, action: Merge, authors: Sequence[Member]
) -> None:
    """Wait for the slice's leader to forward the poorly connected members' updates. The caller fetches the rest."""
    me = peer.view.member(peer.address)
    if not peer.store.capacities or me is None or not current.matches_view(peer.view):
        return
    world, plan = peer.world, current_plan(peer)
    _record_plan(peer, action, plan)
    pieces: list[ContentPieceId] = []
    forwarder = None
    for author in authors:
        piece = update_slice_piece_id(author.digest, action.slice, current.k)
        index = plan.forwarder(author.index, action.slice, me.index)
        if index is not None and not peer.holds(piece):
            forwarder = world.by_address[current.member(index).address]
            pieces.append(piece)
    if forwarder is None:
        return

    deadline = current.seal_seen_at + longest_wait_for_planned_transfers(peer.config)
    trickles = ByzantineBehavior.TRICKLE_FORWARDED in forwarder.plan.misbehaviors
    withholds = trickles or ByzantineBehavior.WITHHOLD_FORWARDED in forwarder.plan.misbehaviors
    if trickles:
        world.faults["forwarding trickled"] += 1
    else:
        world.faults["forwarding withheld"] += withholds
        deadline = min(deadline, peer.monotonic_time() + FORWARDING_PATIENCE)
    while pieces and peer.online and forwarder.live and peer.monotonic_time() < deadline:
        await SimulatedSleep(FORWARDING_POLL_INTERVAL)
        arrived = [piece for piece in pieces if not withholds and peer.try_fetch_from(forwarder, piece)]
        world.faults["update forwarded"] += len(arrived)
        pieces = [piece for piece in pieces if piece not in arrived]
    world.faults["forwarder given up"] += bool(pieces)


def _record_plan(peer: SimPeer, action: Merge, plan: MergePlan) -> None:
    """Count the rounds in which honest members merge by a plan other than the election, or by different plans."""
    world = peer.world
    if not peer.honest:
        return
    elected = plan_round(peer.view, replace(peer.store, capacities={}), peer.config, hash_with_sha256_instead_of_keccak)
    if plan.lines != elected.lines and world.is_first_time(("planned", action.round)):
        world.faults["round with another plan"] += 1
    is_first_merge = world.is_first_time(("merging", action.round))
    is_new_plan = world.is_first_time(("plan", action.round, plan))
    if is_new_plan and not is_first_merge and world.is_first_time(("disputed", action.round)):
        world.faults["round with a disputed plan"] += 1
