"""The timers of a round, lengthened for a peer that is short of CPU time."""

from dataclasses import replace

from swarmp2p.core.config import Knobs, large_swarm_extra_peer_delay_factor


def lengthen_round_timers(knobs: Knobs, load_factor: float, members: int, merge_timeout: float) -> Knobs:
    """Wait longer before repeating work or objecting to an update, but leave time to replace several failed members."""

    def lengthen(seconds: float, factor: float = load_factor) -> float:
        return max(seconds, min(seconds * factor, merge_timeout / 8))

    return replace(
        knobs,
        leader_timeout=lengthen(knobs.leader_timeout),
        fetch_timeout=lengthen(knobs.fetch_timeout),
        announce_interval=lengthen(knobs.announce_interval),
        # A large swarm already spreads out its finalization by this divisor.
        stagger=lengthen(knobs.stagger, load_factor / large_swarm_extra_peer_delay_factor(members - 1) ** 2),
    )
