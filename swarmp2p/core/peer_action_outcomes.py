"""Functions that record the outcomes of actions in a peer's local state.

The real peer and the simulated peer both call these functions as their actions produce results. The local state is also
changed by `update_state_from_contract`, for facts that follow from the contract's state, and by `RoundMergeState.add`,
for messages.
"""

from swarmp2p.core.actions import Merge
from swarmp2p.core.config import Config
from swarmp2p.core.local_state import (
    LocalState,
    ModelValidationReport,
    PublishedModelUpdate,
    RoundMergeState,
    WeightsAwaitingMasking,
)
from swarmp2p.core.local_state_updates import model_slice_digest_with_quorum
from swarmp2p.core.mask_groups import groups_with_all_members_present, members_blamed_for_invalid_sum
from swarmp2p.core.pacing import clear_aggregation_backoff, failover_timer_start, record_others_aggregated_first
from swarmp2p.core.types import Bitmap, Digest, UpdateObjectionReason, bitmap_of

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


# This member's update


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
