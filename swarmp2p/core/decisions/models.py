"""Which model a peer trains from, how it gets that model, and which files it keeps."""

from swarmp2p.core import actions as act
from swarmp2p.core.actions import Action
from swarmp2p.core.chain_view import Member, View
from swarmp2p.core.config import Config, PeerSettings
from swarmp2p.core.local_state import LocalState, RoundMergeState
from swarmp2p.core.local_state_updates import excluded_updates_bitmap, model_slice_digest_with_quorum
from swarmp2p.core.types import Bitmap, Digest, Phase, bitmap_of

HELPER_FINISH_TIMEOUT = 10.0
"""Seconds after a round's end for which its helper keeps merging, before it fetches the result instead."""


def select_model_to_train_from(
    view: View, store: LocalState, config: Config, settings: PeerSettings, me: Member
) -> tuple[Digest, int]:
    """Return the model that the learner should have now, and the round that produces it (0 for the initial model).

    This is normally the latest model that the contract has accepted (the head). It is the current round's merged model
    if that is completely stored and this peer trains speculatively and loses nothing by doing so: its own update is in
    the round, it has applied the head, and this is not the last round, after which no member trains.
    """
    current = store.round
    if (
        settings.speculative
        and current is not None
        and current.matches_view(view)
        and view.submitted >> me.index & 1
        and store.applied == view.head
        and view.merged_rounds + 1 < view.max_rounds
    ):
        merged = _assembled_merged_model_digest(view, current, config)
        # A merge that equals the head must be final first, because its digest would look like the head that was already
        # trained from.
        if merged not in (None, view.head):
            return merged, view.round
    return view.head, view.head_round


def _assembled_merged_model_digest(view: View, current: RoundMergeState, config: Config) -> Digest | None:
    """Return the merged model's digest if it is completely stored and a quorum has signed each slice's digest.

    At least one of any quorum of `Config.q` members is honest.
    """
    excluded = excluded_updates_bitmap(view, current, config)
    slices = []
    for slice_ in range(view.k):
        digest = model_slice_digest_with_quorum(current, excluded, slice_, config.q)
        if digest is None or not current.has_slice(excluded, slice_, digest):
            return None
        slices.append(digest)
    return current.roots.get((excluded, tuple(slices)))


def decide_model_loading(
    view: View, store: LocalState, config: Config, model: Digest, model_round: int, now: float
) -> list[Action]:
    """Return the actions that fetch the model to train from and load it into the learner.

    A model that was loaded before the contract accepted it as the global model gets a second `Apply` action once it is
    accepted, because its validation report counts only from then on.
    """
    if store.loaded == model and store.applied == view.head:
        return []
    if model in store.held:
        return [act.Apply(model, model_round)]
    if unfinished := _finish_helping(view, store, now):
        return unfinished
    return [act.FetchFile(model, model_round), *_rebuild_lost_global_model(view, store, config, now)]


def _finish_helping(view: View, store: LocalState, now: float) -> list[Action]:
    """Return a helper's remaining work on the head. It merges more than any attester, so the round may end before it."""
    current = store.round
    me = view.member(store.me)
    if me is None or store.advice is None or store.advice.hub != me.index or store.head_missing is None:
        return []
    due = store.head_missing[1] + HELPER_FINISH_TIMEOUT
    if current is None or current.round != view.head_round or now >= due:
        return []
    remaining = merge_whole_model(current, current.submitted & ~view.included)
    return [*remaining, act.Wake(due)] if remaining else []


def _rebuild_lost_global_model(view: View, store: LocalState, config: Config, now: float) -> list[Action]:
    """Return the actions that recompute the global model (the head) if no peer has served it for `merge_timeout`.

    The members that signed the head held it, so it is lost if they all die right after the contract accepts it. It can
    be rebuilt because its updates are retained, every member that saw the round close knows them, and the merge is
    deterministic (docs/reference/protocol.md, section 6).
    """
    current, missing = store.round, store.head_missing
    if missing is None or current is None or current.round != view.head_round or not current.members:
        return []
    due = missing[1] + config.merge_timeout
    if now < due:
        return [act.Wake(due)]
    return merge_whole_model(current, bitmap_of(member.index for member in current.members) & ~view.included)


def merge_whole_model(current: RoundMergeState, excluded: Bitmap) -> list[Action]:
    digests = [current.computed.get((excluded, slice_)) for slice_ in range(current.k)]
    todo = [slice_ for slice_, digest in enumerate(digests) if digest is None]
    if todo:
        return [act.Merge(current.round, current.inputs, excluded, slice_) for slice_ in todo]
    slices = tuple(digest for digest in digests if digest is not None)
    if (excluded, slices) in current.roots:
        return []
    return [act.BuildRoot(current.round, excluded, slices)]


def decide_file_retention(
    view: View, store: LocalState, config: Config, settings: PeerSettings, model: Digest
) -> act.Keep:
    """Return the action that names the files to retain.

    These are the current global model (the head), the best model, the model to train from, and the updates that a merge
    may still need. The updates of the last round that began merging are kept until its merged model is stored, because
    a lost head is rebuilt from them (section 6). A peer that holds the head serves the head itself, so the updates are
    then of no further use.
    """
    has_head = view.head in store.held
    digests = {view.head, view.best, model}
    joining = config.mask_group and not view.closed  # Members submit mask keys in this round, so there are no updates.
    if not joining and (not has_head or view.phase is not Phase.STOPPED):
        digests |= {member.digest for member in view.members if view.submitted >> member.index & 1}
    if not config.mask_group and (not has_head or view.head_round < view.round - 1):
        # After a round without a merge, members submit the same updates again.
        digests |= {member.digest for member in view.members if 0 < view.round - 1 <= member.last_round}
    if store.round is not None and not (has_head and store.round.round == view.head_round):
        # The view shows only the latest update of each member.
        digests |= {member.digest for member in store.round.members}
    # After a restart, the peer does not know yet which model the round will produce.
    speculating = settings.speculative and view.phase is Phase.MERGING
    if store.update is not None and (not has_head or speculating or store.update.base == view.head):
        digests.add(store.update.digest)
    return act.Keep(frozenset(digests))
