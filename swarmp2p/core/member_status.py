"""A member's status, in which it says everything about itself, and the rules for when it is sent.

Each status is complete, and replaces the member's earlier one, so a lost or late message needs no repair. Nobody can verify
a status. It changes for whom the others wait and who merges, but never what is merged.

A member sends its status to all for one of four reasons:

1. It has news (`is_news`).
2. Its report of work is about to expire.
3. Another member has connected or restarted, and needs it (`concerns_newcomer`).
4. It waits for the others to react (`awaits_reaction`). This repeats the last message ever more rarely.

For example, a device in a fleet says once in a round that it is ready, and nothing while it sleeps. A hospital that trains
for hours also reports its work every few minutes, so that the others can tell it from one that has crashed.
"""

from dataclasses import dataclass, field
from typing import NamedTuple

from swarmp2p.core.capacity import CapacityAnnouncement, PlanAdvice
from swarmp2p.core.chain_view import View
from swarmp2p.core.contributions import RoleNotice
from swarmp2p.core.progress import Progress, WorkPhase
from swarmp2p.core.swarm_size import is_large
from swarmp2p.core.types import Digest, Phase

MAX_ROUNDS_APART = 4
"""The rounds by which a status may differ from its receiver's view, and for which a role stays in it after it has ended."""

NOTABLE_WORK_SECONDS = 2
"""The work on a round from which each change of phase is news. Shorter rounds are spared those messages."""

MAX_MESSAGE_DELAY = 15.0
"""Seconds for which the messages of a member's earlier run may still arrive."""

MAX_REMEMBERED_RUNS = 8


class UpdateSize(NamedTuple):
    """The magnitude of a member's update from the model `base`, or None if it trains on nothing."""

    base: Digest
    magnitude: tuple[int, int] | None
    is_question: bool = False
    """Whether the member holds its update back until the others have stated their magnitudes."""


class CapacityReport(NamedTuple):
    """A member's capacity for the coordinator with the given index."""

    coordinator: int
    announcement: CapacityAnnouncement
    attempt: int = 0
    """The number of earlier reports in this run. A repeated report asks for the advice again."""


@dataclass(frozen=True, slots=True)
class MemberStatus:
    """What a member says about itself in the contract's round `round`. The defaults say nothing."""

    round: int
    is_ready: bool = False
    """Whether it could submit its update."""
    work: Progress | None = None
    is_finished: bool = False
    """Whether it has finished training, so that its update is untrained."""
    end_request: int | None = None
    """The ballot number at which it has asked to end the training."""
    final_model: Digest | None = None
    """The head of a stopped swarm, which it has and will not report on."""
    role: RoleNotice | None = None
    size: UpdateSize | None = None
    capacity: CapacityAnnouncement | None = None
    report: CapacityReport | None = None
    advice: PlanAdvice | None = None
    run: int = 0
    """A number that the member draws at random when it starts. Unlike a clock or a file, it cannot go back."""
    serial: int = 0
    """The position of this status among those of its run."""


@dataclass(slots=True)
class StatusHistory:
    """A member's latest status, and what is needed to tell whether another one is later."""

    latest: MemberStatus
    earlier_serials: dict[int, int] = field(default_factory=dict)
    """The last serial number of each earlier run."""
    restarted_at: float = 0.0

    def advance(self, status: MemberStatus, now: float) -> bool:
        """Make `status` the latest unless it is outdated, and return whether it now is.

        Runs have no order, so the one that is heard later wins. If that was only a delayed message, the run that is alive
        wins again once no more can be under way.
        """
        latest = self.latest
        if status.run == latest.run:
            if status.serial <= latest.serial:
                return False
        else:
            seen = self.earlier_serials.get(status.run)
            if seen is not None and (status.serial <= seen or now < self.restarted_at + MAX_MESSAGE_DELAY):
                return False
            serials = [*self.earlier_serials.items(), (latest.run, latest.serial)]
            self.earlier_serials = dict(serials[-MAX_REMEMBERED_RUNS:])
            self.restarted_at = now
        self.latest = status
        return True


def is_news(status: MemberStatus, sent: MemberStatus, view: View, *, was_sealed: bool) -> bool:
    """Return whether all members need `status`, given the one that was last `sent` to them.

    Most statements end with their round, so withdrawing one is no news. The merge plan's inputs are sent again at the seal,
    when they become final. `was_sealed` says whether the current round was sealed when `sent` was.
    """
    plan_rounds = [part.round for part in (status.capacity, status.advice) if part is not None]
    if view.phase is Phase.MERGING and not was_sealed and view.round in plan_rounds:
        return True
    if sent.size is not None and sent.size.is_question and status.size != sent.size:  # Nobody needs to answer any more.
        return True
    return not _list_statements(status) <= _list_statements(sent) or _is_work_news(status.work, sent.work, view)


def _list_statements(status: MemberStatus) -> set[tuple[object, ...]]:
    statements: set[tuple[object, ...]] = {
        (part,) for part in (status.final_model, status.role, status.capacity, status.advice) if part is not None
    }
    if status.is_ready:
        statements.add(("ready", status.round))
    if status.is_finished:
        statements.add(("finished", status.round, status.end_request))
    if status.size is not None:
        statements.add((status.size, status.round))
    return statements


def _is_work_news(work: Progress | None, sent: Progress | None, view: View) -> bool:
    if work is None or sent is None:
        return work is not None
    if work.phase is sent.phase:
        return work.phase is WorkPhase.UNAVAILABLE and work.round != sent.round and not is_large(view)
    if work.phase is WorkPhase.DONE or WorkPhase.UNAVAILABLE in (work.phase, sent.phase):
        return True
    is_notable = sum(work.seconds.values()) >= NOTABLE_WORK_SECONDS or view.phase is Phase.STOPPED
    return is_notable and not is_large(view)


def awaits_reaction(status: MemberStatus, *, is_held: bool) -> bool:
    """Return whether some member waits until the others have `status`. `is_held` says that the author's update does."""
    is_ending = status.is_finished or status.final_model is not None
    return (status.is_ready and is_held) or is_ending or status.size is not None


def concerns_newcomer(status: MemberStatus, view: View, *, is_held: bool) -> bool:
    """Return whether a member that has just connected needs `status`. In a large swarm, work alone is no reason."""
    has_work = status.work is not None and not is_large(view)
    return has_work or status.role is not None or awaits_reaction(status, is_held=is_held)
