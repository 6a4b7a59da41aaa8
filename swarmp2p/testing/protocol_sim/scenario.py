"""Simulation scenarios and their outcomes.

A scenario is generated from a seed. It specifies a swarm's configuration, its peers and the faults of each peer.
"""

import hashlib
import math
from collections import Counter
from dataclasses import dataclass, field, replace
from enum import Enum
from random import Random
from typing import Any

from swarmp2p.control.terms.manifest_schema import (
    DEFAULT_TIMEOUTS,
    MANIFEST_SCHEMA,
    colluders_by_default,
    default_min_updates_to_merge,
)
from swarmp2p.core.capacity import Capacity
from swarmp2p.core.config import MIN_SWARM_WIDE_TIMEOUTS_IN_RTTS, Config, PeerSettings
from swarmp2p.core.decisions.ending import MIN_FINAL_MODEL_DOWNLOAD_RATE
from swarmp2p.core.types import CHUNK_SIZE, NO_ADDRESS, Address, Digest

TRAINING_BATCHES_PER_ROUND = 20
"""The number of batches in a simulated training interval."""
SIMULATION_START_UNIX_TIME = 1_800_000_000
"""The Unix time at which every simulation begins."""

FIXED_SIZE_SCENARIO_TRAINING_SECONDS = 5.0
"""The seconds that one training interval takes in a `make_scenario_with_member_count`."""

FAR_FUTURE_TIMESTAMP = 2**40 - 1
UPDATE_COLLECTION_TIMEOUT, LATE_UPDATE_GRACE_SECONDS, MERGE_TIMEOUT = 60, 8, 120


class ByzantineBehavior(Enum):
    """A way in which a Byzantine member misbehaves. One member may have several of these behaviors."""

    WRONG_CLAIM = "announces wrong results for the model slices that it merges"
    COLLUDE = "signs the same wrong hashes as the other Byzantine members, for all model slices"
    EQUIVOCATE = "announces different merge results to different peers"
    FALSE_UNAVAILABLE = "reports available updates as unavailable"
    FALSE_INVALID = "reports valid updates as invalid"
    UNAVAILABLE = "does not let any member download its update"
    SELECTIVE = "lets only some members download its update"
    LISTS_ONLY = "serves the chunk hashes of its update, but not the chunks"
    INVALID = "submits updates with NaN"
    SILENT = "submits an update but does not help to aggregate"
    FORGE = "tries to finalize a round without enough valid signatures"
    EARLY_ABORT = "signs messages to abort rounds without cause"
    REPORTS = "reports the opposite of its true validation result"
    WITHHOLD = "joins a secure aggregation round but submits no update"
    GARBAGE = "submits masked updates that corrupt the aggregated sum"
    RENAME = "changes its signing key in each secure aggregation round to avoid suspension"
    FALSE_SCORES = "sends a huge score that points the wrong way"
    MIXED_SCORES = "sends different scores to different members"
    NO_SCORES = "withholds most of its scores"
    OVERSTATE = "announces the fastest possible link"
    MIXED_CAPACITIES = "announces different capacities to different members"
    FLAPPING_CAPACITY = "keeps announcing other capacities while a round merges"
    WITHHOLD_FORWARDED = "forwards no updates"
    TRICKLE_FORWARDED = "forwards updates so slowly that the others wait for as long as they may"


SECURE_AGGREGATION_ATTACKS = frozenset(
    {ByzantineBehavior.WITHHOLD, ByzantineBehavior.GARBAGE, ByzantineBehavior.RENAME}
)
"""The Byzantine behaviors that apply only to swarms with secure aggregation."""
SCORE_ATTACKS = frozenset({ByzantineBehavior.FALSE_SCORES, ByzantineBehavior.MIXED_SCORES, ByzantineBehavior.NO_SCORES})
"""The Byzantine behaviors that apply only to swarms that exchange scores."""
PLAN_ATTACKS = frozenset(
    {
        ByzantineBehavior.OVERSTATE,
        ByzantineBehavior.MIXED_CAPACITIES,
        ByzantineBehavior.FLAPPING_CAPACITY,
        ByzantineBehavior.WITHHOLD_FORWARDED,
        ByzantineBehavior.TRICKLE_FORWARDED,
    }
)
"""The Byzantine behaviors that apply only to swarms whose members announce capacities."""
UNMASKED_SWARM_SIZE_CHOICES, MASKED_SWARM_SIZE_CHOICES = (
    (2, 3, 3, 4, 4, 4, 5, 6, 7, 8, 10, 12, 16),
    (4, 4, 5, 6, 7, 8, 8, 9),
)
"""The numbers of founders from which a random scenario draws, without and with secure aggregation."""


@dataclass(frozen=True, slots=True)
class Outage:
    """A simulated peer's planned process crash, or loss of connectivity if `network` is set. It happens at a given time
    or at one of the points in the peer's actions where it may crash.
    """

    duration: float
    """The duration in seconds. Infinity makes the outage permanent."""
    at_crash_point: int = 0
    """The number of crash points after the last (re)start at which the outage begins, or 0 to use `at_time`."""
    at_time: float = 0.0
    """The seconds after the start of the simulation at which the outage begins, or 0 to use `at_crash_point`."""
    network: bool = False
    after_submission: int = 0
    """The number of the peer's accepted submissions right after which the outage begins, or 0 to use another field."""


@dataclass(frozen=True, slots=True)
class ClockJump:
    """A period during which a machine's wall clock is wrong by `ahead`. All values are in seconds."""

    at_time: float
    duration: float
    ahead: float


@dataclass(slots=True)
class PeerScenario:
    """One simulated peer's speed, start time, faults and Byzantine behaviors."""

    address: Address
    train_time: float
    """The seconds that the peer needs to train one interval."""
    slow_link_time: float = 0.0
    """The additional seconds that this peer needs to fetch a merged model because of a slow link."""
    joins_at: float = 0.0
    """The seconds after the start at which the peer enrolls, which is 0 for a founder and may be infinite."""
    starts_at: float = 0.0
    """The seconds between the peer's enrollment and the start of its process."""
    skew: float = 0.0
    """The peer's clock minus the true time, in seconds."""
    outages: list[Outage] = field(default_factory=list)
    jumps: list[ClockJump] = field(default_factory=list)
    misbehaviors: frozenset[ByzantineBehavior] = frozenset()
    speculative: bool = False
    """Whether the peer trains from merged models before they are final."""
    distant: bool = False
    """Whether the peer is at the scenario's `distance` from the chain and from all peers that are not distant."""
    merges: bool = True
    """False if the peer only trains."""
    capacities: tuple[Capacity, ...] = ()
    """The capacities that the peer has in turn, one per round. Without any, it announces nothing."""
    validation_time: float = 0.0
    hangs_in_round: float = math.inf
    """The round from which the peer's learner never returns. One more than the last round is the final validation."""
    feigns_work: bool = False
    """Whether the peer then sends the false notices that keep the others waiting longest."""
    is_observer: bool = False
    data_ends_at: float = math.inf
    """The seconds after the start from which the peer has no data, until `data_returns_at`."""
    data_returns_at: float = math.inf
    finishes_after: float = math.inf
    """The number of merges after which the peer's learner has finished training."""


@dataclass(slots=True)
class Scenario:
    """The specification of one simulated swarm and its faults, generated from a seed."""

    seed: int
    config: Config
    settings: PeerSettings
    peers: list[PeerScenario]
    interval: float
    """The declared duration of one training interval in seconds."""
    loss: float
    """The fraction of gossip messages that are lost."""
    delay: float
    """The mean delay of a gossip message in seconds."""
    duplicates: float
    """The fraction of delivered gossip messages that arrive twice."""
    fetch_loss: float
    """The fraction of content requests that fail at random."""
    block_time: float
    transaction_loss: float
    undialable: frozenset[tuple[int, int]]
    """The pairs of peer IDs in which the first peer cannot fetch from the second."""
    improvement_rate: float
    """The fraction of heads that improve on the best model."""
    false_rosters: float
    """The fraction of members in closed rounds that are shown a roster that differs from the chain's."""
    time_limit: float
    """The simulated seconds after which the simulation ends in any case."""
    distance: float = 0.0
    """The one-way latency to the distant peers in seconds."""
    score_spread: int | None = None
    """How far the members' scores of one model differ, or None if members exchange no scores."""
    announcement_trouble: float = 0.0
    """The fraction of capacity announcements that are lost, and the fraction of the others that are late."""
    wait_limit: int = 0
    """The seconds for which members wait for one that is working, or 0 if the grace period is a deadline."""
    hides_outages: bool = False
    """Whether lost members still seem connected while a swarm with a deadline trains, so that only timeouts help."""
    submission_delay: int = 0
    """The seconds by which the members of a swarm with a deadline extend the contract's grace period."""
    pace: int = 0
    """The seconds from a merge to the next round's training."""
    has_masking_partners: bool = False
    """Whether each member masks only together with all those with which it has masked before, as in a table's fit."""
    is_fleet: bool = False
    """Whether this is a `fleet_scenario`, in which invariants 13 and 14 are checked."""


def fake_digest(*parts: object) -> Digest:
    """Return a digest that stands in for content made of the given parts."""
    return hashlib.sha256(repr(parts).encode()).digest()


def compute_max_unblockable_update_quorum(members: int, f: int) -> int:
    """Return the largest `min_updates` (the number of updates that a merge needs) at which `f` Byzantine members cannot
    block secure aggregation forever.

    After an invalid sum of masked updates, a quarter of the members is suspended, as is each member that withheld its
    update. If fewer than `min_updates` members remained, the suspended ones would be admitted again.
    """
    return members - -(-members // 4) - (f - 1)


def random_scenario(seed: int, *, masked: bool = False) -> Scenario:
    """Generate the random scenario for a seed, with secure aggregation if `masked` is set."""
    rng = Random(seed)
    founders = rng.choice(MASKED_SWARM_SIZE_CHOICES if masked else UNMASKED_SWARM_SIZE_CHOICES)
    default_f = 1 if founders <= 6 else 2 if founders <= 15 else 3
    f = rng.choice((default_f, default_f, rng.randint(0, 3)))
    f = min(max(1, f), 1 if founders < 8 else 2) if masked else min(f, founders - 1)
    chunks = rng.choice((1, 2, 4, 8, 16, 40))
    rounds = rng.randint(3, 6)
    addresses = [fake_digest("peer", seed, i)[:20] for i in range(16)]
    joiners = rng.choice((0, 0, 1, 2)) if founders <= 14 else 0
    config = _random_swarm_config(rng, founders, f, chunks, rounds, addresses)
    if masked:
        # If a roster can have fewer than q honest members, its Byzantine members can block every decision.
        min_updates = rng.randint(2 * f + 1, compute_max_unblockable_update_quorum(founders, f))
        in_groups = founders >= 2 * (f + 2) and Random(f"groups {seed}").random() < 0.5
        config = replace(
            config,
            mask_group=f + 2 if in_groups else 1,
            min_updates=min_updates,
            frac_bps=5000,
            collect_timeout=UPDATE_COLLECTION_TIMEOUT,
        )
    interval = rng.uniform(1.0, 6.0)
    peers = [_random_peer_scenario(rng, addresses[i], interval) for i in range(founders + joiners)]
    for joiner in peers[founders:]:
        joiner.joins_at = rng.uniform(3.0, 30.0)
    _add_byzantine_members(
        rng,
        peers[:founders],
        f,
        [
            behavior
            for behavior in ByzantineBehavior
            if (masked and behavior is not ByzantineBehavior.RENAME) or behavior not in SECURE_AGGREGATION_ATTACKS
        ],
    )
    if masked and Random(f"names {seed}").random() < 0.4:
        for peer in peers:
            peer.misbehaviors |= {ByzantineBehavior.RENAME} if peer.misbehaviors else frozenset()
    _add_outages(rng, peers, config)
    _enable_speculative_training(Random(f"speculation {seed}"), peers)
    _add_clock_jumps(Random(f"jumps {seed}"), peers)
    _add_slow_links(Random(f"links {seed}"), peers, config)
    pairs = [(a, b) for a in range(len(peers)) for b in range(len(peers)) if a != b]
    undialable = frozenset(p for p in pairs if rng.random() < 0.05) if rng.random() < 0.3 else frozenset()
    slowest = max(peer.slow_link_time for peer in peers)  # Every round may have to wait for the slowest link.
    return Scenario(
        seed=seed,
        config=config,
        settings=PeerSettings(
            leader_timeout=3.0, fetch_timeout=3.0, slack=1.0, stagger=0.3, announce_interval=1.0, linger=30.0
        ),
        peers=peers,
        interval=interval,
        loss=rng.choice((0.0, 0.05, 0.1, 0.2)),
        delay=rng.choice((0.01, 0.05, 0.2, 0.5)),
        duplicates=rng.choice((0.0, 0.05)),
        fetch_loss=rng.choice((0.0, 0.02, 0.1)),
        block_time=rng.choice((0.05, 0.25, 1.0, 2.0)),
        transaction_loss=rng.choice((0.0, 0.0, 0.05)),
        undialable=undialable,
        improvement_rate=rng.choice((1.0, 0.8, 0.5)),
        false_rosters=Random(f"rosters {seed}").choice((0.0, 0.0, 0.02, 0.05)) if masked else 0.0,
        time_limit=rounds * ((UPDATE_COLLECTION_TIMEOUT * 2 + MERGE_TIMEOUT) * (3 if masked else 1) + slowest)
        + 200.0
        + slowest,
        hides_outages=seed % 2 == 0,
    )


def make_scenario_with_member_count(
    seed: int, members: int, rounds: int, *, away: int = 0, distance: float = 0.0, faults: bool = False
) -> Scenario:
    """Generate a simulation scenario with a given number of members and rounds, with the default settings or those that
    the documentation recommends for the latency `distance`.

    Args:
        seed: The random seed.
        members: The number of members.
        rounds: The number of merged rounds after which the swarm stops.
        away: The number of members that are far from the others and from the chain.
        distance: The one-way latency to those members in seconds.
        faults: Whether to add Byzantine members, crashes, and network outages. A temporary outage lasts up to 150
            seconds or 150 round trips, whichever is longer. Without faults, only gossip messages are lost.
    """
    rng, f, round_trip = Random(seed), colluders_by_default(members), 2 * distance
    addresses = [fake_digest("peer", seed, i)[:20] for i in range(members)]
    defaults = {name: key.default for name, key in MANIFEST_SCHEMA["rounds"].items()} | DEFAULT_TIMEOUTS
    timing: dict[str, Any] = {
        name: max(defaults[name], math.ceil(trips * round_trip))
        for name, trips in MIN_SWARM_WIDE_TIMEOUTS_IN_RTTS.items()
    }
    config = replace(
        _random_swarm_config(rng, members, f, defaults["leaders"], rounds, addresses),
        k_max=defaults["leaders"],
        min_updates=default_min_updates_to_merge(members, f, ""),
        frac_bps=round(10_000 * defaults["fraction"]),
        max_missed=defaults["max_missed"],
        patience=defaults["patience"],
        **timing,
    )
    peers = [
        PeerScenario(
            address,
            FIXED_SIZE_SCENARIO_TRAINING_SECONDS * rng.uniform(0.8, 1.0),
            starts_at=rng.uniform(0.0, 3.0),
            distant=index < away,
        )
        for index, address in enumerate(addresses)
    ]
    if faults:
        _add_byzantine_members(
            rng, peers, f, [behavior for behavior in ByzantineBehavior if behavior not in SECURE_AGGREGATION_ATTACKS]
        )
        _add_outages(rng, peers, config)
        stretch = max(1.0, round_trip)
        for peer in peers:
            peer.outages = [
                replace(o, duration=stretch * o.duration, at_time=stretch * o.at_time) for o in peer.outages
            ]
    return Scenario(
        seed=seed,
        config=config,
        settings=PeerSettings(round_trip=round_trip).in_force(),
        peers=peers,
        interval=FIXED_SIZE_SCENARIO_TRAINING_SECONDS,
        loss=0.02,
        delay=0.05,
        duplicates=0.0,
        fetch_loss=0.0,
        block_time=1.0,
        transaction_loss=0.0,
        undialable=frozenset(),
        improvement_rate=1.0,
        false_rosters=0.0,
        time_limit=(rounds + 1) * (2 * config.collect_timeout + config.merge_timeout),
        distance=distance,
        hides_outages=seed % 2 == 0,
    )


def _random_swarm_config(
    rng: Random, founders: int, f: int, chunks: int, rounds: int, addresses: list[Address]
) -> Config:
    zero = bytes(32)
    return Config(
        genesis=fake_digest("genesis"),
        size=chunks * CHUNK_SIZE,
        schema=zero,
        update_size=chunks * CHUNK_SIZE,
        update_schema=zero,
        rule=zero,
        purpose=zero,
        manifest=zero,
        initial_members=founders,
        f=f,
        k_max=rng.choice((1, 2, 4, 8, 16, 16)),
        min_updates=max(2, f + 1, rng.choice((0, 0, 0, founders // 2, founders))),
        frac_bps=rng.choice((5000, 5000, 7500, 10_000)),
        collect_timeout=rng.choice((UPDATE_COLLECTION_TIMEOUT, UPDATE_COLLECTION_TIMEOUT // 3)),
        grace=LATE_UPDATE_GRACE_SECONDS,
        merge_timeout=MERGE_TIMEOUT,
        max_missed=rng.choice((1, 2, 3)),
        max_rounds=rounds,
        patience=rng.choice((0, 0, 2)),
        abandon_after=30 * 86_400,
        k_invite=1,
        treasury=NO_ADDRESS,
        founders=tuple(addresses[:founders]),
    )


def _random_peer_scenario(rng: Random, address: Address, interval: float) -> PeerScenario:
    slowdown = rng.choice((1.0,) * 6 + (2.0, 4.0))
    return PeerScenario(
        address=address,
        train_time=interval * slowdown * rng.uniform(0.8, 1.25),
        starts_at=rng.uniform(0.0, 3.0),
        skew=rng.uniform(-0.4, 0.4),
    )


def _add_byzantine_members(
    rng: Random, founders: list[PeerScenario], f: int, behaviors: list[ByzantineBehavior]
) -> None:
    if f == 0 or rng.random() < 0.4:
        return
    # A majority of the founders stays honest, so that the swarm can still function.
    count = min(rng.randint(1, f), (len(founders) - 1) // 2)
    colluding = rng.random() < 0.3
    behaviors = [behavior for behavior in behaviors if behavior not in SCORE_ATTACKS | PLAN_ATTACKS]
    for attacker in rng.sample(founders, count):
        chosen = set(rng.sample(behaviors, rng.randint(1, 3)))
        attacker.misbehaviors = frozenset(chosen | {ByzantineBehavior.COLLUDE} if colluding else chosen)


def _enable_speculative_training(rng: Random, peers: list[PeerScenario]) -> None:
    """Enable speculative training (from a merged model that the contract has not accepted yet) for all peers in a
    quarter of the random scenarios, and for some peers in another quarter.
    """
    share = rng.choice((0.0, 0.0, 0.5, 1.0))
    for peer in peers:
        peer.speculative = rng.random() < share


def _add_slow_links(rng: Random, peers: list[PeerScenario], config: Config) -> None:
    """Give some peers a slow network link in a quarter of the random scenarios. No link is so slow that the other peers
    stop waiting for it when training ends.
    """
    share = rng.choice((0.0, 0.0, 0.0, 0.3))
    for peer in peers:
        if rng.random() < share:
            peer.slow_link_time = rng.uniform(0.1, 0.7) * config.size / MIN_FINAL_MODEL_DOWNLOAD_RATE


def _add_clock_jumps(rng: Random, peers: list[PeerScenario]) -> None:
    """Make some peers' clocks temporarily wrong in a quarter of the random scenarios."""
    share = rng.choice((0.0, 0.0, 0.0, 0.5))
    for peer in peers:
        if rng.random() < share:
            ahead = rng.choice((-1, 1)) * rng.choice((60.0, 3600.0, 86_400.0))
            peer.jumps.append(ClockJump(rng.uniform(1.0, 60.0), rng.uniform(1.0, 60.0), ahead))


def _add_outages(rng: Random, peers: list[PeerScenario], config: Config) -> None:
    rate = rng.choice((0.0, 0.3, 0.6, 1.0))
    byzantine_count = sum(1 for peer in peers if peer.misbehaviors)
    may_die = max(0, config.initial_members - byzantine_count - max(config.min_updates, config.q))
    if rng.random() < 0.05:
        may_die = len(peers)
    for peer in peers:
        for _ in range(rng.choice((1, 1, 2, 4))):
            if rng.random() >= rate:
                continue
            kind = rng.random()
            if kind < 0.1 and may_die:
                may_die -= 1
                peer.outages.append(Outage(float("inf"), at_crash_point=rng.randint(1, 150)))
                break
            duration = rng.uniform(0.3, 10.0) if kind < 0.75 else rng.uniform(20.0, 150.0)
            if rng.random() < 0.25:
                peer.outages.append(Outage(duration, at_time=rng.uniform(1.0, 120.0), network=True))
            else:
                peer.outages.append(Outage(duration, at_crash_point=rng.randint(1, 150)))


@dataclass(frozen=True, slots=True)
class TimedCheck:
    """A time in seconds that was measured for invariant 14, with its bound."""

    name: str
    seconds: float
    bound: float


@dataclass(slots=True)
class Outcome:
    """The result of simulating one swarm."""

    seed: int
    finalized: int = 0
    aborted: int = 0
    eligible: int = 0
    """The number of sealed rounds that had at least q honest live members and enough reachable updates."""
    stalled: list[int] = field(default_factory=list)
    """The eligible rounds that were not finalized."""
    violations: list[str] = field(default_factory=list)
    faults: Counter[str] = field(default_factory=Counter)
    end: str = ""
    """The name of the swarm's stop reason, or "LIMIT" if it had not stopped when the simulation ended."""
    events: int = 0
    trace: str = ""
    """The hash of the simulation's complete trace."""
    head: Digest = b""
    merges: list[tuple[float, int]] = field(default_factory=list)
    """The time since the start in seconds, and the number of included updates, for each merge."""
    wait_checks: Counter[str] = field(default_factory=Counter)
    """The number of waits that were checked for invariant 13, by reason."""
    timed_checks: list[TimedCheck] = field(default_factory=list)
