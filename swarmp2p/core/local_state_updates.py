"""Derivation of a peer's local state from the contract's state and the received messages.

This module determines which updates are excluded, which results the members agree on, and since when.
"""

from collections.abc import Mapping

from swarmp2p.core.chain_view import View
from swarmp2p.core.config import Config
from swarmp2p.core.local_state import LocalState, MergedModelSignatureQuorum, RoundMergeState
from swarmp2p.core.mask_groups import partition_into_masking_groups
from swarmp2p.core.messages import Attestation, Signed
from swarmp2p.core.model_slices import choose_members_covering_slices
from swarmp2p.core.pacing import record_submission_quorum_time, record_waiting_time
from swarmp2p.core.round_rules import min_updates_in_merge
from swarmp2p.core.types import NO_DIGEST, Address, Bitmap, Digest, Phase, UpdateObjectionReason, bitmap_of, iter_bits


def update_state_from_contract(view: View, store: LocalState, config: Config, now: float) -> None:
    """Update the derived facts in `store` from the contract's state, idempotently. Call it before `decide_peer_actions`."""
    if view.phase is Phase.STOPPED and store.stop_seen_at is None:
        store.stop_seen_at = now
    if view.phase is not Phase.STOPPED:
        store.stop_seen_at = None
    _track_global_model_round(view, store)
    _discard_stale_masked_update(view, store)
    if view.head in store.held or view.head == store.applied:
        store.head_missing = None
    elif store.head_missing is None or store.head_missing[0] != view.head:
        store.head_missing = (view.head, now)
    record_submission_quorum_time(view, store, config, now)
    record_waiting_time(view, store, config, now)
    if view.phase is not Phase.MERGING:
        return
    current = store.round
    if current is None or not current.matches_view(view):
        roster = tuple(member for member in view.members if view.roster >> member.index & 1)
        current = store.round = RoundMergeState(
            view.round,
            view.inputs,
            seal_seen_at=now,
            members=roster,
            k=view.k,
            submitted=view.submitted,
            head=view.head,
        )
        if config.mask_group:
            current.groups = partition_into_masking_groups(view.wait_for, view.seed, config.mask_group)
    signers = [member for member in view.members if member.address in current.signed]
    counted = {
        member.address for member in signers if member.is_authorized(now + store.unix_offset) and not member.is_observer
    }
    current.uncounted = current.signed.keys() - counted
    excluded = excluded_updates_bitmap(view, current, config)
    claim_count = sum(len(current.signers.get(("claim", excluded, slice_), ())) for slice_ in range(view.k))
    current.claim_arrivals += [now] * (claim_count - len(current.claim_arrivals))
    claims = (model_slice_digest_with_quorum(current, excluded, slice_, config.q) for slice_ in range(view.k))
    if view.k and excluded not in current.claimed_at and all(claims):
        current.claimed_at[excluded] = now
    _update_merge_signature_quorums(view, current, config, now)


def has_head_moved_back(view: View, head_round: int, merged_rounds: int) -> bool:
    """Return whether the head is older than in an earlier view, or is the same although rounds have merged since."""
    return view.head_round < head_round or (view.head_round == head_round and view.merged_rounds > merged_rounds)


def _track_global_model_round(view: View, store: LocalState) -> None:
    """Record the round of the latest merged model, and make the peer load a new one even if it equals the last.

    A merge can reproduce the model that it started from. Without this step, all members would resubmit their old
    updates, and the swarm would run through its rounds without training.

    A rollback or reopening discards this member's update. If it was trained from the restored model, it belongs to the
    abandoned line of models, and its file may be gone.
    """
    has_moved_back = store.head_round is not None and has_head_moved_back(view, store.head_round, store.merged_rounds)
    if has_moved_back:
        store.update = None
    if (has_moved_back or store.head_round not in (None, view.head_round)) and store.applied == view.head:
        store.applied = store.loaded = None
        if store.update is not None and store.update.base == view.head:
            store.update = None
    if store.holds_final_model and view.phase is not Phase.STOPPED:
        store.holds_final_model = False
        store.loaded = None
    store.head_round = view.head_round
    store.merged_rounds = view.merged_rounds


def _discard_stale_masked_update(view: View, store: LocalState) -> None:
    """Discard a masked update once the only round for which it is valid has ended.

    If that round had no merge, the learner reloads the global model. Continuing from the update's weights would put
    them into a second secure aggregation sum.
    """
    update = store.update
    if update is not None and update.round and (update.round < view.round or not view.closed):
        if update.base == view.head:
            store.applied = store.loaded = None
        store.update = None


def _update_merge_signature_quorums(view: View, current: RoundMergeState, config: Config, now: float) -> None:
    """Record which sets of members' signatures on a merged model (attestations) suffice to `finalize` the round.

    This is done for every bitmap of excluded updates that some member has signed.

    Members may temporarily disagree on the exclusions, and the first `finalize` wins (section 6). However, a peer never
    helps to merge an update that it has itself found invalid.
    """
    must_exclude = (bitmap_of(current.invalid) | current.blamed) & view.roster
    for excluded in sorted(current.attested_exclusions()):
        cover = current.covers.get(excluded)
        if cover is not None and current.uncounted.isdisjoint(message.signer for message in cover.signatures):
            continue
        if excluded & ~view.submitted or (must_exclude | view.banned & view.submitted) & ~excluded:
            cover = None
        else:
            cover = _find_merge_signature_quorums(view, current, config, excluded)
        if cover is not None:
            current.covers[excluded] = cover
            current.covered_at.setdefault(excluded, now)
        else:
            current.covers.pop(excluded, None)
            current.covered_at.pop(excluded, None)


def _find_merge_signature_quorums(
    view: View, current: RoundMergeState, config: Config, excluded: Bitmap
) -> MergedModelSignatureQuorum | None:
    included = view.submitted & ~excluded
    for (merged, slices), signed in current.attestations(excluded).items():
        masks = recomputed_slices_by_signer(signed)
        chosen: tuple[Address, ...] | None = None
        if merged == NO_DIGEST:
            if len(masks) >= config.q and not slices:
                chosen = tuple(sorted(masks)[: config.q])
        elif (
            len(slices) == view.k
            and included.bit_count() >= min_updates_in_merge(view.roster.bit_count())
            and current.expand_to_groups(excluded) == excluded
        ):
            chosen = choose_members_covering_slices(masks, view.k, config.q)
        if chosen is not None:
            return MergedModelSignatureQuorum(merged, slices, tuple(signed[signer] for signer in chosen))
    return None


def excluded_updates_bitmap(view: View, current: RoundMergeState, config: Config) -> Bitmap:
    """Return the bitmap of updates that this member excludes from the merge (section 6).

    Within a round, the set only grows.
    """
    return current.expand_to_groups(unusable_model_updates_bitmap(view, current, config))


def unusable_model_updates_bitmap(view: View, current: RoundMergeState, config: Config) -> Bitmap:
    """Return the bitmap of updates that are banned, invalid or unavailable.

    With secure aggregation, `excluded_updates_bitmap` also leaves out the other updates of their groups.
    """
    failed = view.banned & view.submitted | (bitmap_of(current.invalid) | current.blamed) & view.roster
    for index in iter_bits(view.roster & current.objected_members(UpdateObjectionReason.UNAVAILABLE)):
        if len(current.objectors(index, UpdateObjectionReason.UNAVAILABLE)) >= config.q:
            failed |= 1 << index
    return failed


def model_slice_digest_with_quorum(current: RoundMergeState, excluded: Bitmap, slice_: int, q: int) -> Digest | None:
    """Return the digest that at least `q` members have signed for a slice of the merged model, or None.

    Signatures on different digests do not add up.
    """
    by_digest = current.claims(excluded, slice_)
    enough = [digest for digest, signers in by_digest.items() if len(signers) >= q]
    return max(enough, key=lambda digest: (len(by_digest[digest]), digest)) if enough else None


def recomputed_slices_by_signer(attestations: Mapping[Address, Signed]) -> dict[Address, int]:
    """Return, for each member that signed the merged model, the bitmask of the model slices that it recomputed."""
    return {
        signer: message.body.mask for signer, message in attestations.items() if isinstance(message.body, Attestation)
    }
