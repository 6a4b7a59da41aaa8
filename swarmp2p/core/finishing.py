"""The rules for members that have finished training before the swarm has (docs/reference/protocol.md, section 9)."""

from swarmp2p.core.chain_view import View
from swarmp2p.core.config import Config
from swarmp2p.core.errors import ConfigError
from swarmp2p.core.local_state import LocalState
from swarmp2p.core.member_status import MemberStatus
from swarmp2p.core.presence import has_left
from swarmp2p.core.round_rules import count_awaited_members, count_consecutive_missed_rounds, is_majority
from swarmp2p.core.types import Address, Bitmap, Phase, StopReason, ValidationReportFlag, bitmap_of

EXIT_GRACE_PERIOD = 1.0
"""Seconds that a member waits before it may exit, so that the others learn that it has the final model."""


def may_stop(view: View, config: Config) -> bool:
    """Return whether the swarm is running, and no promised member has yet to join."""
    return view.phase is not Phase.STOPPED and not count_awaited_members(view, config)


def nobody_trained_error(sit_out_reason: str = "") -> ConfigError:
    """Return the error of a swarm that has stopped before its first merge, because its members could not train.

    Args:
        sit_out_reason: The reason of a member that has too few rows, if one is known.
    """
    problem = "There is no trained model, because too few members could train in the first round."
    if sit_out_reason:
        return ConfigError(problem, f"A member sat out, because {sit_out_reason} Then start a new swarm or experiment.")
    return ConfigError(
        problem,
        "Each member's log gives its reason, such as a spent privacy budget, too few rows, or a loop without batches. "
        "Correct that, and start a new swarm or experiment.",
    )


def has_finished_training(view: View, store: LocalState, config: Config) -> bool:
    """Return whether this member's learner has finished training. A member without a learner is only absent."""
    own_update = store.draft or store.update
    is_untrained = own_update is not None and not own_update.trained and own_update.base == view.head
    return is_untrained and may_stop(view, config)


def members_that_end_training(view: View, store: LocalState) -> list[Address]:
    """Return the members at whose request no further training is merged, or nobody if there are too few of them.

    A request lasts until the next vote passes. It therefore ends if the swarm is reopened.
    """
    ballot = view.ballot - (view.phase is Phase.STOPPED and view.stop_reason is StopReason.VOTE)
    members = [
        address
        for address, requested_at in store.end_requests.items()
        if requested_at == ballot
        and (member := view.member(address))
        and member.status.enrolled
        and address not in store.revoked
    ]
    needed = store.end_requests_needed
    return members if needed is not None and len(members) >= needed else []


def members_still_training(view: View, store: LocalState, config: Config, now: float) -> Bitmap:
    """Return the members that rounds wait for, or that would return to them, and that may still be training.

    A member that has missed enough rounds to become IDLE counts as absent.
    """
    participants = view.active | view.voters
    is_finished = has_finished_training(view, store, config)
    return bitmap_of(
        member.index
        for member in view.members
        if participants >> member.index & 1
        and not has_left(store, member, now)
        and count_consecutive_missed_rounds(view, member) < config.max_missed
        and store.finished_rounds.get(member.address) != view.round
        and not (is_finished and member.address == store.me)
    )


def enough_trainers_submitted(view: View, config: Config, training: Bitmap) -> bool:
    """Return whether enough of the members in `training` have submitted for a round among them alone to proceed.

    Untrained weights are submitted only then. Otherwise they would start the grace period for the members that still
    train.
    """
    waited_for = training & view.wait_for
    enough = -(-config.frac_bps * waited_for.bit_count() // 10_000)
    return (waited_for & view.submitted).bit_count() >= max(enough, min(1, waited_for.bit_count()))


def can_peers_pass_vote(view: View, config: Config) -> bool:
    """Return whether enough voters run their peer with their owner's key for a vote to pass without any person."""
    signers = sum(1 for member in view.members if view.voters >> member.index & 1 and member.owner == member.address)
    return signers >= config.min_decision_signatures and is_majority(signers, view.voters.bit_count())


def own_status(view: View, store: LocalState, config: Config) -> MemberStatus:
    """Return the parts of this member's status that follow from its local state: whether it is ready, or at its end."""
    is_finished = False
    final_model = None
    if view.phase is not Phase.STOPPED:
        has_said_so = store.finished_rounds.get(store.me) == view.round
        has_ended_it = store.me in members_that_end_training(view, store)
        is_finished = has_said_so or has_ended_it or has_finished_training(view, store, config)
    elif store.applied == view.head:
        report = store.report
        if report is None or report.head != view.head or not report.flags & ValidationReportFlag.HAS_REPORT:
            final_model = view.head
    return MemberStatus(
        view.round,
        is_ready=store.ready_rounds.get(store.me) == view.round,
        is_finished=is_finished,
        end_request=store.end_requests.get(store.me) if is_finished or final_model else None,
        final_model=final_model,
    )
