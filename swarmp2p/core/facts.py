"""The one way into a peer's `LocalState` for everything that it hears or observes: `step`.

Real and simulated peers use the core in the same three moves:

1. `step` takes in a fact: a message, an observation, or a `Tick`.
2. `decide_peer_actions` returns the actions that are due, and changes nothing.
3. `core.peer_action_outcomes` records what each action has achieved.

The caller decodes a message and authenticates its author. `step` decides whether it still counts, and what follows from it.
"""

from collections import Counter
from collections.abc import Mapping, Set
from dataclasses import dataclass, replace
from typing import assert_never

from swarmp2p.core.best_model import ScoreComparison
from swarmp2p.core.capacity import CapacityAnnouncement, PlanAdvice, may_replace
from swarmp2p.core.chain_view import Member, View
from swarmp2p.core.config import Config
from swarmp2p.core.contributions import RoleNotice
from swarmp2p.core.local_state import LocalState
from swarmp2p.core.local_state_updates import update_state_from_contract
from swarmp2p.core.member_status import MAX_ROUNDS_APART, CapacityReport, MemberStatus, StatusHistory
from swarmp2p.core.merge_plan import coordinators
from swarmp2p.core.messages import Signed
from swarmp2p.core.pacing import record_progress
from swarmp2p.core.presence import record_presence
from swarmp2p.core.progress import BUSY_PHASES, WorkPhase
from swarmp2p.core.round_rules import count_awaited_members
from swarmp2p.core.types import Address, Phase

MAX_REPORT_CHANGES_PER_ROUND = 6
"""Each change of a member's reported capacity can alter the plan, which restarts all members' downloads."""

MAX_ADVICE_CHANGES_AFTER_SEAL = 2
"""Changes may have been under way at the seal, but each can cancel merges. One that adds a hub is always worth that."""


@dataclass(frozen=True, slots=True)
class Tick:
    """The view and the time are current, so everything that follows from them is due. It precedes each decision."""


@dataclass(frozen=True, slots=True)
class StatusFrom:
    """A member's status, which may be the one that this member is sending."""

    author: Address
    status: MemberStatus


@dataclass(frozen=True, slots=True)
class ScoreFrom:
    """A member's comparison of a merged model with the best one."""

    author: Address
    comparison: ScoreComparison


@dataclass(frozen=True, slots=True)
class Connections:
    """The members that this peer can reach, and the keys that it refuses."""

    reachable: Set[Address]
    offline_after: float
    """`OFFLINE_AFTER`, lengthened for distant members and busy machines."""
    revoked: frozenset[Address]


@dataclass(frozen=True, slots=True)
class OtherProtocols:
    """The protocol number of each connected member that has another one than this peer."""

    numbers: Mapping[Address, int]


@dataclass(frozen=True, slots=True)
class WithdrawnPlaces:
    """The number of promised members that will not come."""

    count: int


@dataclass(frozen=True, slots=True)
class SiteConditions:
    """This site's clock, uploads and permissions. Each field is that of `LocalState` with the same name."""

    unix_offset: float
    last_served_at: float
    may_train: bool
    paused_until: float


type Fact = (
    Tick | StatusFrom | ScoreFrom | Signed | Connections | OtherProtocols | WithdrawnPlaces | SiteConditions | WorkPhase
)
"""A `Signed` fact is a claim, an attestation or an objection. A `WorkPhase` is this member's own."""


def step(view: View, store: LocalState, config: Config, fact: Fact, now: float) -> bool:
    """Take a fact into `store` at the time `now` on the monotonic clock, and return whether it calls for a new decision.

    A `Tick` and `SiteConditions` never do, because a decision follows them anyway.
    """
    match fact:
        case Tick():
            update_state_from_contract(view, store, config, now)
            return False
        case StatusFrom(author, status):
            member = view.member(author)
            return member is not None and _take_status(view, store, config, member, status, now)
        case ScoreFrom(author, comparison):
            known = store.comparisons.get(author)
            if (
                known is None or replace(known, masked=None) != comparison
            ):  # Or else the later message has overtaken it.
                store.comparisons[author] = comparison
            return True
        case Signed():
            return store.round is not None and store.round.add(fact)
        case Connections():
            before = (store.offline, store.unseen, store.revoked)
            record_presence(view, store, fact.reachable, now, fact.offline_after)
            store.revoked = fact.revoked
            return (store.offline, store.unseen, store.revoked) != before
        case OtherProtocols(numbers):
            has_changed = numbers != store.other_protocols
            store.other_protocols = dict(numbers)
            store.other_protocol_since = dict.fromkeys(numbers, now) | store.other_protocol_since
            return has_changed
        case WithdrawnPlaces(count):
            has_changed = count != store.withdrawn_places
            store.withdrawn_places = count
            return has_changed
        case SiteConditions():
            store.unix_offset = fact.unix_offset
            store.last_served_at = fact.last_served_at
            store.may_train = fact.may_train
            store.paused_until = fact.paused_until
            return False
        case WorkPhase():
            has_changed = (store.wait.own_phase in BUSY_PHASES) != (fact in BUSY_PHASES)
            store.wait.own_phase = fact
            return has_changed and store.wait.limit > 0
        case _:
            assert_never(fact)


# The parts of a status. Each function returns whether its part calls for a new decision.


def _take_status(
    view: View, store: LocalState, config: Config, author: Member, status: MemberStatus, now: float
) -> bool:
    history = store.statuses.get(author.address)
    earlier = MemberStatus(0) if history is None else history.latest
    if history is None:
        store.statuses[author.address] = StatusHistory(status)
    elif not history.advance(status, now):
        return False
    changes = [
        author.address != store.me and _take_work(view, store, author.address, status, now),
        _take_role(view, store, author, status),
        _take_ending(store, author, status),
        status.size != earlier.size,
    ]
    if status.capacity is not None and _is_recent(view, status.capacity.round):
        changes.append(_take_capacity(view, store, author.address, status.capacity))
    if status.report is not None and _is_recent(view, status.report.announcement.round):
        changes.append(_take_report(view, store, config, author.address, status.report))
    if status.advice is not None and _is_recent(view, status.advice.round):
        changes.append(_take_advice(view, store, config, author, status.advice))
    return any(changes)


def _is_recent(view: View, round_: int) -> bool:
    """A member whose view is one block behind hears about the next round before it sees that round."""
    return abs(round_ - view.round) <= 1


def _take_work(view: View, store: LocalState, author: Address, status: MemberStatus, now: float) -> bool:
    """Other changes of work matter only if they change `working_members`, which also depends on the time."""
    if not store.max_submission_delay or not _is_recent(view, status.round):
        return False
    before = store.ready_rounds.pop(author, 0)
    if status.work is not None and store.wait.limit:
        record_progress(store, author, status.work, now)
    if status.is_ready:
        store.ready_rounds[author] = status.round
    return status.is_ready and before != status.round


def _take_role(view: View, store: LocalState, author: Member, status: MemberStatus) -> bool:
    known = store.roles.get(author.owner)
    role = status.role
    has_finished = status.is_finished and status.round == view.round and view.phase is not Phase.STOPPED
    is_new_sender = False
    if role is not None and role.until <= view.round + MAX_ROUNDS_APART:
        if author.address != store.me and role.role not in ("observes", "no_data", "gateway"):
            is_new_sender = author.owner not in store.role_senders
            store.role_senders.add(author.owner)
        store.roles[author.owner] = role
    elif has_finished and (known is None or known.role == "finished"):  # A minimal client states no role.
        store.roles[author.owner] = RoleNotice("finished", view.round if known is None else known.since, view.round)
    return is_new_sender or store.roles.get(author.owner) != known


def _take_ending(store: LocalState, author: Member, status: MemberStatus) -> bool:
    key = author.address
    before = (store.finished_rounds.get(key), store.end_requests.get(key), store.final_models.get(key))
    if status.is_finished or key in store.finished_rounds:
        store.finished_rounds[key] = status.round if status.is_finished else 0
    if status.end_request is not None and author.last_round and not author.is_observer:
        store.end_requests[key] = status.end_request
    if status.final_model is None:
        store.final_models.pop(key, None)
    elif key != store.me:  # This member counts itself only once the others have had time to hear it.
        store.final_models[key] = status.final_model
    return (store.finished_rounds.get(key), store.end_requests.get(key), store.final_models.get(key)) != before


def _take_capacity(view: View, store: LocalState, author: Address, announcement: CapacityAnnouncement) -> bool:
    known = store.capacities.get(author)
    if author != store.me and not may_replace(known, announcement, view.round, is_sealed=view.phase is Phase.MERGING):
        return False
    store.capacities[author] = announcement
    return known is None or known.capacity_in(view.round) != announcement.capacity_in(view.round)


def _take_report(view: View, store: LocalState, config: Config, author: Address, report: CapacityReport) -> bool:
    coordinator = view.member_at(report.coordinator)
    known = store.reports.get(author)
    if coordinator is None or coordinator.address != store.me or report.announcement == known:
        return False
    # While members join, each one changes the others' numbers of paths.
    if (
        not count_awaited_members(view, config)
        and _count_plan_change(view, store, author) > MAX_REPORT_CHANGES_PER_ROUND
    ):
        return False
    store.reports[author] = report.announcement
    return known is None or known.capacity_in(view.round + 1) != report.announcement.next


def _take_advice(view: View, store: LocalState, config: Config, author: Member, advice: PlanAdvice) -> bool:
    known = store.advice
    if advice.hub not in (None, author.index) or author.address not in coordinators(view, store, config):
        return False
    adds_hub = advice.hub is not None and (known is None or known.hub is None)
    is_late_change = view.phase is Phase.MERGING and advice != known and not adds_hub and author.address != store.me
    if is_late_change and _count_plan_change(view, store, None) > MAX_ADVICE_CHANGES_AFTER_SEAL:
        return False
    store.advice = advice
    return advice != known


def _count_plan_change(view: View, store: LocalState, reporter: Address | None) -> int:
    """Count a change of a member's report, or with None of the advice, and return how many the round has had."""
    changes = store.plan_changes.get(view.round, Counter())
    store.plan_changes = {view.round: changes}
    changes[reporter] += 1
    return changes[reporter]
