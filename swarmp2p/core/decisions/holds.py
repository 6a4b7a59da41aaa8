"""The reasons for which a member holds back a submission that is ready (docs/reference/protocol.md, section 4).

The contract counts updates, and knows nothing else about the members. A submission can start its grace period or seal the
round, and carries a vote that cannot be changed. A member therefore submits only once that does no harm.
"""

from collections.abc import Iterable, Mapping

from swarmp2p.core import actions as act
from swarmp2p.core.actions import Action
from swarmp2p.core.chain_view import Member, View
from swarmp2p.core.config import Config
from swarmp2p.core.finishing import (
    can_peers_pass_vote,
    enough_trainers_submitted,
    has_finished_training,
    members_still_training,
    members_that_end_training,
)
from swarmp2p.core.local_state import LocalState
from swarmp2p.core.model_votes import awaited_comparisons, awaited_summands, is_vote_open
from swarmp2p.core.pacing import is_waiting_for_straggler, remaining_patience, training_start_time, working_members
from swarmp2p.core.presence import has_left, is_online, offline_members, online_signers
from swarmp2p.core.progress import BUSY_PHASES, FOLLOWER_TIMEOUT, WorkPhase
from swarmp2p.core.round_rules import count_awaited_members
from swarmp2p.core.types import Address, Bitmap, Phase, bitmap_of
from swarmp2p.core.wait_reasons import AwaitedMember, MemberState, Wait, WaitReason


def hold_submissions(
    actions: Iterable[Action], view: View, store: LocalState, config: Config, now: float
) -> list[Action]:
    """Return `actions`, with a `Hold` in place of a submission that has to wait."""
    return [
        act.Hold(action, wait)
        if isinstance(action, act.SendUpdate | act.SendReport) and (wait := find_hold(action, view, store, config, now))
        else action
        for action in actions
    ]


def find_hold(
    action: act.SendUpdate | act.SendReport, view: View, store: LocalState, config: Config, now: float
) -> Wait | None:
    """Return the first reason that holds back a submission, or None if it may be sent."""
    held_since: Mapping[WaitReason, float] = {}
    if (pending := store.submission) is not None and pending.action == action:
        if pending.hold is None:  # The transaction may already be on its way.
            return None
        held_since = pending.held_since
    if view.closed and view.phase is Phase.COLLECTING:  # The participants are fixed, and their votes have been cast.
        return None
    wait = _wait_for_stragglers(view, store, now)
    if isinstance(action, act.SendUpdate):
        wait = (
            wait
            or _wait_for_stop_vote(view, store, config, now, held_since.get(WaitReason.STOP_VOTE, now))
            or _wait_for_trainers(view, store, config, now)
            or _wait_for_masking_partners(view, store, config, now)
            or _hold_for_signers(view, store, config, now, held_since.get(WaitReason.SIGNERS, now))
        )
    if action.flags:
        wait = wait or _wait_for_scores(view, store, config, now, held_since.get(WaitReason.SCORES, now))
    return wait


def _wait_for_stragglers(view: View, store: LocalState, now: float) -> Wait | None:
    """Give members that are still working the time that the contract's short grace period would deny them."""
    return wait_for_work(view, store, now) if is_waiting_for_straggler(view, store, now) else None


def wait_for_work(view: View, store: LocalState, now: float) -> Wait | None:
    """Return the wait for the members that are working, if there are any."""
    if not (working := working_members(view, store, now)):
        return None
    members = list_awaited(view, store, working, now)
    until = now + remaining_patience(view, store, now)
    if store.wait.limit:
        return Wait(WaitReason.WORK, members, until)
    # With a deadline, members send no notices, so a connection is the only sign of work.
    return Wait(WaitReason.UPDATES, members, until, count=view.wait_for.bit_count())


def _wait_for_stop_vote(view: View, store: LocalState, config: Config, now: float, since: float) -> Wait | None:
    """Start no further merge while the members vote to stop, because the training is over."""
    have_all_finished = has_finished_training(view, store, config) and not members_still_training(
        view, store, config, now
    )
    if not (have_all_finished or members_that_end_training(view, store)):
        return None
    until = since + store.wait.stop_vote_timeout
    return Wait(WaitReason.STOP_VOTE, until=until) if now < until and can_peers_pass_vote(view, config) else None


def _wait_for_trainers(view: View, store: LocalState, config: Config, now: float) -> Wait | None:
    """Keep a finished member's unchanged weights from starting the grace period for the members that still train."""
    if not has_finished_training(view, store, config):
        return None
    training = members_still_training(view, store, config, now)
    if not training or enough_trainers_submitted(view, config, training):
        return None
    # Offline members get the time of one round's training, in which they may restart. The others get all the time.
    without_offline = training & (view.submitted | ~offline_members(view, store))
    patience = (
        store.wait.interval if enough_trainers_submitted(view, config, without_offline) else config.collect_timeout
    )
    until = training_start_time(view, store) - store.unix_offset + patience
    members = list_awaited(view, store, training & view.wait_for & ~view.submitted, now)
    return Wait(WaitReason.TRAINERS, members, until) if now < until else None


def _wait_for_masking_partners(view: View, store: LocalState, config: Config, now: float) -> Wait | None:
    """Join no round that could close without a masking partner. Refusing to mask it later would suspend members."""
    me = view.member(store.me)
    # The others wait for a member that the round does not await to go first, and the contract waits if it needs everyone.
    if (
        not store.masking_partners
        or me is None
        or not view.wait_for >> me.index & 1
        or needs_every_member(view, config)
    ):
        return None

    def is_about_to_join(member: Member) -> bool:
        is_able = is_online(store, member) and claimed_phase(view, store, member, now) is not WorkPhase.UNAVAILABLE
        return is_able and bool(view.wait_for >> member.index & 1)

    expected = {
        member.owner for member in view.members if view.submitted >> member.index & 1 or is_about_to_join(member)
    }
    return wait_for_owners(view, store, store.masking_partners - expected, now)


def needs_every_member(view: View, config: Config) -> bool:
    return sum(not member.is_observer for member in view.members) <= config.min_updates


def wait_for_owners(view: View, store: LocalState, owners: Iterable[Address], now: float) -> Wait | None:
    """Return the wait for the `owners` that secure aggregation needs, if there are any. It has no limit."""
    members = tuple(
        AwaitedMember(owner, MemberState.LEFT) if member is None else describe_member(view, store, member, now)
        for owner, member in ((owner, view.owned_by(owner)) for owner in sorted(owners))
    )
    return Wait(WaitReason.MASKING_PARTNERS, members) if members else None


def _hold_for_signers(view: View, store: LocalState, config: Config, now: float, since: float) -> Wait | None:
    """Avoid sealing a round that the members who are still online could neither merge nor abort.

    Such a round would last for `merge_timeout`, so the wait lasts no longer.
    """
    until = since + config.merge_timeout
    return wait_for_signers(view, store, config, now, until) if now < until else None


def wait_for_signers(view: View, store: LocalState, config: Config, now: float, until: float | None) -> Wait | None:
    """Return a wait if members have gone after submitting to an open round, and too few are left to merge it."""
    signers = online_signers(view, store, now)
    vanished = view.submitted & ~signers
    # A masked round without one of its participants fails, and can be repeated only with enough others.
    shortfall = (config.min_updates if config.mask_group else config.q) - signers.bit_count()
    if not vanished or shortfall <= 0:
        return None
    return Wait(WaitReason.SIGNERS, list_awaited(view, store, vanished, now), until, count=shortfall)


def _wait_for_scores(view: View, store: LocalState, config: Config, now: float, since: float) -> Wait | None:
    """Give the others' scores of the head a moment to arrive, because this member's vote depends on them."""
    if not store.needs_scores:
        return None
    until = since + store.wait.score_timeout
    if store.votes_on_initial_model and view.round == 1 and is_vote_open(view, store):
        # In a swarm with a deadline, a device may be online only briefly, so a late one must not wait again.
        start = since if store.wait.limit else view.opened_at - store.unix_offset
        until = max(until, start + FOLLOWER_TIMEOUT)
        if (absent := count_awaited_members(view, config)) and now < until:
            return Wait(WaitReason.SCORES, until=until, count=absent)
    if now >= until or not (senders := awaited_comparisons(view, store) or awaited_summands(view, store)):
        return None
    awaited = bitmap_of(member.index for member in view.members if member.address in senders)
    return Wait(WaitReason.SCORES, list_awaited(view, store, awaited, now), until)


def list_awaited(view: View, store: LocalState, members: Bitmap, now: float) -> tuple[AwaitedMember, ...]:
    return tuple(describe_member(view, store, member, now) for member in view.members if members >> member.index & 1)


def describe_member(view: View, store: LocalState, member: Member, now: float) -> AwaitedMember:
    """Return a member with what this peer knows about it."""
    phase = claimed_phase(view, store, member, now)
    state = MemberState.UNKNOWN
    if has_left(store, member, now):
        state = MemberState.LEFT
    elif member.address in store.offline:
        state = MemberState.OFFLINE
    elif phase is WorkPhase.TRAINING and view.out >> member.index & 1:
        # A suspended member claims to train until it may submit, however long ago it finished.
        state = MemberState.UNKNOWN
    elif phase is WorkPhase.UNAVAILABLE or phase in BUSY_PHASES:
        state = MemberState[phase.name]
    elif phase is WorkPhase.READY and view.phase is Phase.COLLECTING and not view.closed:
        state = MemberState.READY
    return AwaitedMember(member.address, state)


def claimed_phase(view: View, store: LocalState, member: Member, now: float) -> WorkPhase | None:
    """Return what a member says that it does for the current round, or None if it has no valid notice."""
    if member.address == store.me:
        return store.wait.own_phase
    notice = store.wait.notices.get(member.address)
    if notice is None:
        return WorkPhase.READY if store.ready_rounds.get(member.address) == view.round else None
    is_valid = notice.round == view.round and now < store.wait.received_at[member.address] + notice.lifetime
    return notice.phase if is_valid else None
