"""What members report about their work on a round, and a peer's record of how long it has waited for them.

`core.pacing` has the rules (docs/reference/protocol.md, section 4).
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import IntEnum

from swarmp2p.core.types import Address

NOTICE_INTERVAL = 15.0
"""The shortest regular interval in seconds between two progress notices of a member."""
MAX_NOTICE_INTERVAL = 600.0
NOTICES_PER_ELAPSED_TIME = 30
"""In a long round, the interval grows to the round's age divided by this number."""
NOTICE_LIFETIME_IN_INTERVALS = 3.3
"""A notice stays valid for long enough that the next two can be lost."""
SCORE_TIMEOUT = 5.0
"""Seconds for which a member that is ready to vote waits for the others' comparisons."""
FOLLOWER_TIMEOUT = 30.0
"""Seconds for which a vote on an inherited model waits, because the members follow a handover one by one."""
VOTE_TO_STOP_TRAINING_TIMEOUT = 10.0
"""Seconds allowed for the vote to stop. During this time, no round is started that would change nothing."""


class WorkPhase(IntEnum):
    """What a member does for the current round. The values are sent to other members."""

    DOWNLOADING = 0
    VALIDATING = 1
    TRAINING = 2
    READY = 3
    """The member's update is ready or submitted."""
    DONE = 4
    """The member has validated the final model."""
    UNAVAILABLE = 5
    """Waiting is useless, because the member has no data or learner, keeps failing, or hangs."""


BUSY_PHASES = (WorkPhase.DOWNLOADING, WorkPhase.VALIDATING, WorkPhase.TRAINING)


@dataclass(frozen=True, slots=True)
class Progress:
    """A member's notice about its own work. Nobody can verify it."""

    round: int
    phase: WorkPhase
    lifetime: int
    """The seconds after which the member counts as lost, unless it has sent another notice."""
    seconds: Mapping[WorkPhase, int] = field(default_factory=dict)
    """The time that the member has spent on this round in each of the `BUSY_PHASES`."""


def notice_interval(round_age: float, shortest: float = NOTICE_INTERVAL) -> float:
    """Return the seconds between a member's regular notices in a round that began `round_age` seconds ago."""
    return max(shortest, min(round_age / NOTICES_PER_ELAPSED_TIME, MAX_NOTICE_INTERVAL))


@dataclass(slots=True)
class MemberWait:
    """The time for which this peer has waited for one member since that member's last submission."""

    last_round: int
    seconds: float = 0.0
    is_second_chance: bool = False


@dataclass(slots=True)
class WaitRecord:
    """A peer's knowledge of who is working, and of the waiting time that is used up. Times are on its monotonic clock."""

    limit: int = 0
    """The seconds for which working members are awaited, or 0 in a swarm whose rounds have a deadline."""
    own_phase: WorkPhase = WorkPhase.UNAVAILABLE
    notices: dict[Address, Progress] = field(default_factory=dict)
    received_at: dict[Address, float] = field(default_factory=dict)
    by_owner: dict[Address, MemberWait] = field(default_factory=dict)
    """The key is the owner, so that a new node key gains nothing."""
    stage: tuple[int, bool] = (0, False)
    """The current round, and whether the swarm has stopped in it."""
    stage_seconds: float = 0.0
    """The time for which this peer has waited for anybody in `stage`."""
    awaited_owners: tuple[Address, ...] = ()
    """The members for which this peer was waiting at `checked_at`."""
    was_busy: bool = False
    """Whether this member itself was working at `checked_at`."""
    checked_at: float = 0.0
    busy_until: float = -math.inf
    """The latest time at which this member, or one that it waited for, was working."""
    first_members: int = 0
    """The number of members that this peer has seen in the first round."""
    last_joined_at: float = -math.inf
    """The time at which `first_members` last grew."""
    interval: float = 0.0
    """The seconds that the swarm has declared for one round's training."""
    score_timeout: float = SCORE_TIMEOUT
    stop_vote_timeout: float = VOTE_TO_STOP_TRAINING_TIMEOUT
    """A peer lengthens this timeout and the one above for distant members."""

    def charge(self, seconds: float) -> None:
        """Count `seconds` against the limits of the stage and of the awaited members, if there are any."""
        if self.awaited_owners:
            self.stage_seconds += seconds
        for owner in self.awaited_owners:
            self.by_owner[owner].seconds += seconds
