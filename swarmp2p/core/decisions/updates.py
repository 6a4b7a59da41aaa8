"""When a member trains, and which update it submits (docs/reference/protocol.md, sections 4 and 11)."""

from swarmp2p.core import actions as act
from swarmp2p.core.actions import Action
from swarmp2p.core.chain_view import Member, View
from swarmp2p.core.config import Config, PeerSettings
from swarmp2p.core.local_state import LocalState, PublishedModelUpdate
from swarmp2p.core.pacing import ready_members
from swarmp2p.core.progress import BUSY_PHASES
from swarmp2p.core.types import Digest, Phase, Status, UpdateObjectionReason, ValidationReportFlag

LOST_UPDATE_DIGEST = b"swarmp2p lost update".ljust(32, b"\0")
"""The digest of no file, with which a member that has lost its draft completes a closed round."""


def decide_update_collection(
    view: View, store: LocalState, config: Config, settings: PeerSettings, me: Member, now: float
) -> list[Action]:
    # Either this node key or the key that it replaced has already submitted.
    if view.submitted >> me.index & 1 or me.last_round == view.round:
        return []
    if view.closed:
        return _decide_secure_aggregation_round(view, store, config, me)
    rejoin_at = view.opened_at + config.collect_timeout + settings.slack - store.unix_offset
    if view.out >> me.index & 1 and now < rejoin_at:
        return [act.Wake(rejoin_at), *decide_training(view, store, config, me, view.head)]
    update = own_usable_model_update(view, store, config, me, view.head)
    if config.mask_group and store.draft is not None and store.draft.base == view.head and not store.draft.trained:
        # An untrained draft is just the head again. Adding it would hide the training members' updates in a sum with
        # fewer real contributors than it seems to have.
        return []
    if update is not None:
        metric, flags = 0, ValidationReportFlag(0)
        if store.report is not None and store.report.head == view.head:
            if view.head_round or store.votes_on_initial_model:
                metric, flags = store.report.metric, store.report.flags
        elif settings.speculative and store.applied != view.head:
            return []  # The update was trained before the head was final, so the report on the head is not ready yet.
        return [act.SendUpdate(view.round, update.digest, min(update.weight, me.max_weight), metric, flags)]
    training = decide_training(view, store, config, me, view.head)
    return [act.SendReady(view.round), *training] if training and me.status is Status.IDLE else training


def _decide_secure_aggregation_round(view: View, store: LocalState, config: Config, me: Member) -> list[Action]:
    """Return the action for a closed round: a secure aggregation round whose participants are already fixed.

    The member submits its masked update, or first masks the trained weights (the draft) with which it joined the round.
    If it has lost the draft, it submits a placeholder, so that the others can abort the round at once and without
    suspending it. A member that is no participant trains for the next round.
    """
    update = store.update
    if view.wait_for >> me.index & 1:
        if update is not None and update.round == view.round:
            return [act.SendUpdate(view.round, update.digest, update.weight, 0, ValidationReportFlag(0))]
        if holds_joined_draft(view, store, me):
            return [act.MaskDraft(view.round)]
        weight = min(me.weight, me.max_weight)
        return [act.SendUpdate(view.round, LOST_UPDATE_DIGEST, weight, 0, ValidationReportFlag(0))]
    return decide_training(view, store, config, me, view.head)


def holds_joined_draft(view: View, store: LocalState, me: Member) -> bool:
    return store.draft is not None and (store.draft.base, store.draft.key) == (view.head, me.mask_key)


def decide_idle_member_reactivation(view: View, store: LocalState, me: Member) -> list[Action]:
    """Return the action that makes the next round wait for an IDLE member that was too late for this one.

    Otherwise the member could be left out forever while the others abort and restart rounds with their existing
    updates. Where rounds wait for working members, it asks as soon as it works, because its download or validation may
    take longer than a round without it.
    """
    if me.status is not Status.IDLE or view.submitted >> me.index & 1:
        return []
    is_late = view.phase is Phase.MERGING and store.applied == view.head
    is_working = store.wait.limit and store.wait.own_phase in BUSY_PHASES
    return [act.SendReady(view.round)] if is_late or is_working else []


def decide_training(view: View, store: LocalState, config: Config, me: Member, model: Digest) -> list[Action]:
    """Return the action that trains from `model`, unless a usable update from it already exists.

    This also applies while a round merges, because the global model stays the same if the round is aborted.
    """
    submitted = model == view.head and view.submitted >> me.index & 1
    if submitted or store.loaded != model or own_usable_model_update(view, store, config, me, model):
        return []
    return [act.Train(model)]


def decide_training_during_merge(
    view: View, store: LocalState, settings: PeerSettings, me: Member, model: Digest
) -> list[Action]:
    """Return the action that continues training from the submitted update until the merged model arrives.

    Nothing is trained in the swarm's last round.
    """
    update = store.update
    if (
        settings.overlap
        and update is not None
        and update.trained
        and not update.round
        and update.base == model == store.loaded
        and ready_members(view, store) >> me.index & 1
        and view.merged_rounds + 1 < view.max_rounds
    ):
        return [act.TrainOn(update.digest)]
    return []


def postpone_training(actions: list[Action], view: View, store: LocalState, now: float) -> list[Action]:
    """Hold back the training until the swarm's pause is over and it is time to look for new data.

    With a pace, waiting for a member costs little, so one that sits out stays ACTIVE and keeps its vote. Without one,
    it lets itself become IDLE. So does a member that has finished training, and therefore joins no masked round.
    """
    if not store.pace and store.draft is not None and not store.draft.trained:
        actions = [action for action in actions if not isinstance(action, act.SendReady)]
    if not store.pace and store.sits_out_until is None:
        return actions
    skipped: tuple[type[Action], ...] = (act.TrainOn,) if store.pace else (act.TrainOn, act.SendReady)
    start = now if store.sits_out_until is None else store.sits_out_until
    if store.pace and view.merged_rounds:
        start = max(start, view.quiet_since + store.pace - store.unix_offset)
    if store.pace and (view.phase is not Phase.COLLECTING or view.closed):  # The new data would go into no merge.
        skipped += (act.Train,)
    return [
        act.Wake(start) if isinstance(action, act.Train) and now < start else action
        for action in actions
        if not isinstance(action, skipped)
    ]


def own_usable_model_update(
    view: View, store: LocalState, config: Config, me: Member, model: Digest
) -> PublishedModelUpdate | None:
    """Return this member's update trained from `model`, unless it is known to be INVALID (section 4).

    With secure aggregation, the result stands for the weights that are not masked yet, and its digest is the public key
    for deriving their masks.
    """
    if config.mask_group:
        draft = store.draft
        return (
            PublishedModelUpdate(model, draft.key, draft.weight) if draft is not None and draft.base == model else None
        )
    update, last_round = store.update, store.round
    if update is None or update.base != model:
        update = _own_unmerged_previous_update(view, store, me, model)
    if update is None:
        return None
    offered = last_round is not None and any(
        m.index == me.index and m.digest == update.digest for m in last_round.members
    )
    # Among q objections, at least one is honest. A single one may be false, and believing it would cost an interval of
    # training.
    if last_round is not None and offered:
        refused = (
            me.index in last_round.invalid
            or len(last_round.objectors(me.index, UpdateObjectionReason.INVALID)) >= config.q
        )
        return None if refused else update
    return update


def _own_unmerged_previous_update(
    view: View, store: LocalState, me: Member, model: Digest
) -> PublishedModelUpdate | None:
    """Return this member's update from `model` in the previous round, if that round had no merge and the file is
    stored.

    `store.update` may since have been replaced by an update trained from that round's expected result.
    """
    last_round = store.round
    if (
        last_round is None
        or (last_round.round + 1, last_round.head) != (view.round, model)
        or view.head_round == last_round.round
    ):
        return None
    own_entries = [
        m for m in last_round.members if (m.index, m.address) == (me.index, me.address) and m.digest in store.held
    ]
    return PublishedModelUpdate(model, own_entries[0].digest, own_entries[0].weight) if own_entries else None
