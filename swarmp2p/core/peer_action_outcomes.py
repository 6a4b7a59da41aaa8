"""Functions that record the outcomes of actions in a peer's local state.

The real peer and the simulated peer both call these functions as their actions produce results. Everything else enters the
local state through `core.facts.step`.
"""

from collections.abc import Iterable, Mapping
from dataclasses import replace

from swarmp2p.core.actions import Action, Hold, Merge, SendReport, SendUpdate
from swarmp2p.core.best_model import MaskedGain, ScoreComparison, VotingRule
from swarmp2p.core.chain_view import View
from swarmp2p.core.config import Config
from swarmp2p.core.contributions import RoleNotice
from swarmp2p.core.local_state import (
    LocalState,
    ModelValidationReport,
    PendingSubmission,
    PublishedModelUpdate,
    RoundMergeState,
    WeightsAwaitingMasking,
)
from swarmp2p.core.local_state_updates import model_slice_digest_with_quorum
from swarmp2p.core.mask_groups import groups_with_all_members_present, members_blamed_for_invalid_sum
from swarmp2p.core.messages import Signed
from swarmp2p.core.model_votes import awaited_comparisons, find_sum_of_gains, usable_comparisons
from swarmp2p.core.pacing import clear_aggregation_backoff, failover_timer_start, record_others_aggregated_first
from swarmp2p.core.types import Address, Bitmap, Digest, UpdateObjectionReason, ValidationReportFlag, bitmap_of

# The learner


def record_model_loading_started(store: LocalState) -> None:
    """Record that the learner is about to receive new weights. If loading is canceled, it may have either set."""
    store.loaded = None


def record_final_model_loading_started(store: LocalState) -> None:
    """Record that the learner of a stopped swarm gets the best model, so that a reopening loads the latest one again."""
    store.holds_final_model = True


def record_model_loaded(store: LocalState, model: Digest) -> None:
    """Record that the learner has the weights of `model`."""
    store.loaded = model


def record_global_model_applied(store: LocalState, head: Digest, report: ModelValidationReport | None) -> None:
    """Record that the learner has loaded and validated the latest merged model (the head)."""
    store.applied = store.loaded = head
    store.report = report or store.report


def record_learner_weights_unusable(store: LocalState) -> None:
    """Record that the learner's weights are unusable, so that it reloads the latest merged model and trains from it."""
    store.applied = store.loaded = None


def record_restored_state(
    store: LocalState, update: PublishedModelUpdate | None, report: ModelValidationReport | None, held: Iterable[Digest]
) -> None:
    """Record the update, the validation report and the verified files that an earlier run has left."""
    store.update = update
    store.report = report
    store.held.update(held)


def record_restored_roles(store: LocalState, roles: Mapping[Address, RoleNotice]) -> None:
    store.roles.update(roles)


# Training


def record_sitting_out(store: LocalState, until: float | None) -> None:
    """Record when to look for new data again, or with None that the learner has some."""
    store.sits_out_until = until


def record_lack_of_rows(store: LocalState, reason: str) -> None:
    """Record why this member has too few rows to send an update, or with "" that it has enough."""
    store.sit_out_reason = reason


def record_weight(store: LocalState, weight: int) -> None:
    """Record the weight of the data on which the learner has trained."""
    store.weight = weight


def record_unit_weight(store: LocalState) -> None:
    """Record that this member holds back an update with the weight 1 until it knows the others' weights."""
    store.has_unit_weight = True


def record_end_request(view: View, store: LocalState) -> None:
    """Record that this member asks to end the training, because the model forgets its data."""
    store.end_requests[store.me] = view.ballot


def record_final_model_announced(store: LocalState, head: Digest) -> None:
    """Record that the others have had time to hear that this member has the final model."""
    store.final_models[store.me] = head


# The vote on a model


def record_own_comparison(
    store: LocalState, comparison: ScoreComparison, *, needs_scores: bool, timeout: float
) -> None:
    """Record what this member discloses of its score, and whether its vote waits `timeout` seconds for the others'."""
    store.comparisons[store.me] = comparison
    store.needs_scores = needs_scores
    store.wait.score_timeout = timeout


def record_masked_gain(store: LocalState, masked: MaskedGain | None) -> None:
    """Add the masked gain to this member's comparison. With None, withdraw its key instead, so that nobody waits."""
    own = store.comparisons[store.me]
    store.comparisons[store.me] = replace(own, masked=masked) if masked else replace(own, mask_key=b"")


def cast_vote(view: View, store: LocalState, rule: VotingRule, flags: ValidationReportFlag) -> ValidationReportFlag:
    """Return the `flags` of this member's report on the head with its final vote, and remember a denial.

    Members that are still awaited are not awaited again until they send another comparison.
    """
    known = usable_comparisons(view, store)
    if not flags & ValidationReportFlag.HAS_REPORT:
        return flags
    store.is_new_to_vote = False
    if store.me not in known:
        return flags
    if (total := find_sum_of_gains(view, store)) is not None:
        return flags | ValidationReportFlag.IMPROVED if total > 0 else flags & ~ValidationReportFlag.IMPROVED
    if not rule.is_strict:
        # The member with the most data is often the slowest to validate. Without its comparison of the previous model as
        # an estimate, the quicker members would decide alone in every round.
        known = usable_comparisons(view, store, view.judged_round) | known
    for address in awaited_comparisons(view, store):
        del store.comparisons[address]
    has_blocked = store.last_denial == (view.judged_round, view.best_round, view.stale)
    if rule.vote(store.me, known, has_blocked=has_blocked):
        return flags | ValidationReportFlag.IMPROVED
    store.last_denial = (view.head_round, view.best_round, view.stale)
    return flags & ~ValidationReportFlag.IMPROVED


# This member's update


def record_submission(actions: Iterable[Action], view: View, store: LocalState, now: float) -> bool:
    """Remember the submission among the decided `actions`, and return whether it is a new one."""
    decided = next((each for each in actions if isinstance(each, SendUpdate | SendReport | Hold)), None)
    if decided is None:
        store.submission = None
        return False
    action = decided.action if isinstance(decided, Hold) else decided
    earlier = store.submission
    pending = earlier if earlier is not None and earlier.action == action else PendingSubmission(action)
    pending.hold = decided.wait if isinstance(decided, Hold) else None
    if pending.hold is not None:
        pending.held_since.setdefault(pending.hold.reason, now)
    if isinstance(action, SendUpdate) and store.max_submission_delay and not view.closed:
        store.ready_rounds[store.me] = view.round
    store.submission = pending
    return pending is not earlier


def record_masking_partners(store: LocalState, partners: Iterable[Address]) -> None:
    store.masking_partners = frozenset(partners)


def record_unmasked_trained_weights(store: LocalState, draft: WeightsAwaitingMasking | None) -> None:
    """Record the trained weights (`draft`) that await masking for secure aggregation, or None if none are left."""
    store.draft = draft


def record_update_published(store: LocalState, update: PublishedModelUpdate) -> None:
    """Record that this member's update is stored and can be fetched by others."""
    store.update = update
    store.held.add(update.digest)


# Files


def record_file_stored(store: LocalState, digest: Digest) -> None:
    """Record that a file is completely stored on this peer."""
    store.held.add(digest)


def record_global_model_write_failed(store: LocalState, digest: Digest) -> None:
    """Record that the latest merged model did not fit on the disk, so that it is fetched and loaded again when there is
    space.
    """
    store.held.discard(digest)
    store.applied = None


def record_model_lost(store: LocalState, digest: Digest) -> None:
    """Record that a stored model has turned out to be damaged, so that it is fetched again if the round needs it."""
    store.held.discard(digest)
    if store.applied == digest:
        store.applied = None


def record_garbage_collected(store: LocalState, kept: frozenset[Digest]) -> None:
    """Record that all files except `kept` may have been deleted."""
    store.held &= kept


# A sealed round. Outcomes that are recorded after the store has moved to the next round are never read.


def record_own_message(current: RoundMergeState, message: Signed) -> None:
    """Record a message that this member has signed, in this run or in an earlier one."""
    current.add(message, own=True)


def record_update_chunk_hashes(current: RoundMergeState, member: int) -> None:
    """Record that this peer has the chunk hashes (the leaf list) of a member's model update."""
    current.leaf_lists.add(member)


def record_update_available(current: RoundMergeState, member: int) -> None:
    """Record that some peer served content of a member's update."""
    current.failing_since.pop(member, None)


def record_update_unavailable(current: RoundMergeState, member: int, at: float, *, alone: bool = False) -> None:
    """Record that no peer could serve a member's update.

    Args:
        current: This peer's state of the round that is being merged.
        member: The index of the update's author.
        at: The time of the failure on the peer's monotonic clock.
        alone: Whether no peer responded at all.
    """
    # A peer that gets no responses cannot tell what is available. Its own link or a relay may be down, and then every
    # member would object to every update. With only two members, however, there is no other peer that could respond.
    if not alone or len(current.members) <= 2:
        current.failing_since.setdefault(member, at)


def record_update_chunk_validity(current: RoundMergeState, member: int, chunk: int, *, invalid: bool) -> None:
    """Record whether a chunk of a member's model update is invalid.

    A valid chunk refutes other members' signed reports (objections) that it is invalid.
    """
    if invalid:
        current.invalid[member] = chunk
    else:
        current.refuted |= {
            (objector, member, chunk) for objector in current.objectors(member, UpdateObjectionReason.INVALID)
        }


def record_invalid_secure_aggregation_sum(current: RoundMergeState, included: Bitmap, group: int) -> None:
    """Record that the masked updates of a secure aggregation group add up to a sum impossible for honest members.

    `group` is an index into the groups whose members are all in `included`.
    """
    current.blamed |= bitmap_of(
        members_blamed_for_invalid_sum(groups_with_all_members_present(current.groups, included)[group])
    )


def record_download_progress(current: RoundMergeState, action: Merge, at: float) -> None:
    """Record that the downloads for a merge were still receiving data at the time `at` on the monotonic clock."""
    if action.own:
        current.download_progress_at = at


def record_merged_chunks_arriving(current: RoundMergeState, config: Config, leader_timeout: float, at: float) -> None:
    """Record that a leader was still streaming merged chunks at the time `at`, so that the links are merely full.

    This postpones a failover, but does not revoke one that has begun.
    """
    if at < failover_timer_start(current, config, leader_timeout) + leader_timeout:
        current.download_progress_at = at


def record_model_slice_merged(
    store: LocalState, current: RoundMergeState, action: Merge, digest: Digest, leaf_list: bytes
) -> None:
    """Record that this peer has aggregated one slice (chunk range) of the model, perhaps not yet flushed to disk."""
    if action.own and store.round is current:
        clear_aggregation_backoff(store, action.round)
    current.slice_lists[digest] = leaf_list
    current.computed[action.excluded, action.slice] = digest


def record_model_slice_write_failed(current: RoundMergeState, action: Merge) -> None:
    """Record that a slice (chunk range) of the model that this peer aggregated could not be written to disk."""
    current.computed.pop((action.excluded, action.slice), None)


def record_merge_canceled(store: LocalState, current: RoundMergeState, action: Merge, at: float, q: int) -> None:
    """Record that this peer stopped merging a slice of the model, because others were faster or an input was missing.

    `at` is the time on the peer's monotonic clock.
    """
    if (
        action.own
        and store.round is current
        and model_slice_digest_with_quorum(current, action.excluded, action.slice, q) is not None
    ):
        record_others_aggregated_first(store, action.round, at - current.seal_seen_at)


def record_model_slice_chunk_hashes(current: RoundMergeState, slice_: Digest, leaf_list: bytes) -> None:
    """Record that this peer has the chunk hashes (the leaf list) of one slice of the merged model."""
    current.slice_lists.setdefault(slice_, leaf_list)


def record_model_slice_stored(current: RoundMergeState, excluded: Bitmap, slice_: int, digest: Digest) -> None:
    """Record that all chunks of one slice of the merged model are stored, and flushed if this peer merged them."""
    current.slices_held.add((excluded, slice_, digest))


def record_merged_model_digest(
    current: RoundMergeState, excluded: Bitmap, slices: tuple[Digest, ...], model: Digest
) -> None:
    """Record the digest of the merged model that consists of the given slices."""
    current.roots[excluded, slices] = model
