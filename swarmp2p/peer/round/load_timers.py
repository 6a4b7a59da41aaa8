"""The timers of a round, lengthened for a peer that is short of CPU time."""

from dataclasses import replace

from swarmp2p.core.config import PeerSettings, large_swarm_extra_peer_delay_factor


def lengthen_round_timers(
    settings: PeerSettings, load_factor: float, members: int, merge_timeout: float
) -> PeerSettings:
    """Wait longer before repeating work or objecting to an update, but leave time to replace several failed members."""

    def lengthen(seconds: float, factor: float = load_factor) -> float:
        return max(seconds, min(seconds * factor, merge_timeout / 8))

    return replace(
        settings,
        leader_timeout=lengthen(settings.leader_timeout),
        fetch_timeout=lengthen(settings.fetch_timeout),
        announce_interval=lengthen(settings.announce_interval),
        # A large swarm already spreads out its finalization by this divisor.
        stagger=lengthen(settings.stagger, load_factor / large_swarm_extra_peer_delay_factor(members - 1) ** 2),
    )
