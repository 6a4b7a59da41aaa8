"""Mutants: deliberate bugs that the invariant checkers must detect.

Each one reproduces a flaw that a draft of the protocol had (docs/reference/protocol.md, section 10).
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from types import ModuleType
from typing import Any

from swarmp2p.core import local_state_updates, next_peer_actions
from swarmp2p.core.actions import SendReady
from swarmp2p.core.chain_view import View
from swarmp2p.core.contract_model import ContractModel, Reverted
from swarmp2p.core.decisions import holds, merging, models, updates, waits
from swarmp2p.core.local_state import LocalState, PublishedModelUpdate, RoundMergeState
from swarmp2p.core.types import Address, Bitmap, Digest, Phase
from swarmp2p.core.wait_reasons import AwaitedMember, Wait


def _extend_round_and_stop_waiting(self: ContractModel) -> None:
    _original_extend_round(self)
    self.wait_for = self.submitted


def _ends_collection_by_update_count(self: ContractModel) -> bool:
    needed = self.threshold if self.round == 1 else self.config.min_updates
    return (self.count >= needed and self.count >= self.wait_for.bit_count()) or _original_can_end_update_collection(
        self
    )


def _requires_min_updates_in_merge(self: ContractModel) -> int:
    return self.config.min_updates


def _never_extends_round(self: ContractModel) -> None:
    raise Reverted("NothingDue")


def _finalize_with_smaller_quorum(self: ContractModel, sender: Address, *arguments: Any) -> None:
    """Inject a bug: accept a merged model with only `f` (the tolerated number of colluders) signatures on each of its
    parts, one fewer than is needed to include an honest member.
    """
    config = self.config
    object.__setattr__(config, "f", config.f - 1)
    try:
        _original_finalize(self, sender, *arguments)
    finally:
        object.__setattr__(config, "f", config.f + 1)


def _assign_slice_as_if_quorum_attested(self: Any, slice_: int, attested_by: int) -> tuple[bool, float | None]:
    return _original_slice_merge_assignment(self, slice_, max(attested_by, self.config.q))


def _pick_digest_without_matching_quorum(
    current: RoundMergeState, excluded: Bitmap, slice_: int, q: int
) -> Digest | None:
    by_digest = current.claims(excluded, slice_)
    if sum(len(signers) for signers in by_digest.values()) < q:
        return None
    return max(by_digest, key=lambda digest: (len(by_digest[digest]), digest))


def _never_reactivates_idle_member(*arguments: Any) -> list[Any]:
    return [action for action in _original_decide_update_collection(*arguments) if not isinstance(action, SendReady)]


def _no_actions(*_: Any) -> list[Any]:
    return []


def _excludes_update_on_one_complaint(view: Any, current: RoundMergeState, config: Any) -> Bitmap:
    excluded = _original_failed_members_bitmap(view, current, config)
    for by_key in current.signed.values():
        for message in by_key.values():
            member = getattr(message.body, "member", None)
            if member is not None:
                excluded |= 1 << member
    return excluded


def _submits_stale_update(
    view: Any, store: LocalState, config: Any, me: Any, model: Digest
) -> PublishedModelUpdate | None:
    """Inject a bug: use the member's latest update even if the model from which it was trained did not become the
    global model.
    """
    if view.phase is Phase.COLLECTING and store.update is not None and store.loaded == store.update.base:
        return store.update
    return _original_own_usable_model_update(view, store, config, me, model)


def _no_reserves(_: Any) -> Bitmap:
    return 0


def _no_wait(*_: Any) -> None:
    return None


def _always_true(*_: Any) -> bool:
    return True


def _lists_all_members(view: View, store: LocalState, members: Bitmap, now: float) -> tuple[AwaitedMember, ...]:
    return holds.list_awaited(view, store, members | view.submitted, now)


def _announces_early_limit(*arguments: Any) -> Wait | None:
    wait = _original_wait_while_collecting(*arguments)
    return wait if wait is None or wait.until is None or not wait.members else replace(wait, until=wait.until - 30)


_original_wait_while_collecting = waits._wait_while_collecting
_original_extend_round = ContractModel.extend
_original_can_end_update_collection = ContractModel.sealable
_original_finalize = ContractModel.finalize
_original_slice_merge_assignment = merging._AggregationActionPlanner.duty
_original_own_usable_model_update = updates.own_usable_model_update
_original_decide_update_collection = updates.decide_update_collection
_original_failed_members_bitmap = local_state_updates.unusable_model_updates_bitmap


@dataclass(frozen=True)
class Mutant:
    """A deliberate bug, given as (module or class, attribute name, replacement function) patches."""

    description: str
    patches: tuple[tuple[ModuleType | type, str, Callable[..., Any]], ...]


MUTANTS = {
    "claims-only": Mutant(
        "backup members step in to merge a slice only while results are missing, not while final signatures are missing",
        ((merging._AggregationActionPlanner, "duty", _assign_slice_as_if_quorum_attested),),
    ),
    "unequal-claims": Mutant(
        "conflicting results for a model slice are counted toward the same quorum",
        (
            (local_state_updates, "model_slice_digest_with_quorum", _pick_digest_without_matching_quorum),
            (merging, "model_slice_digest_with_quorum", _pick_digest_without_matching_quorum),
            (models, "model_slice_digest_with_quorum", _pick_digest_without_matching_quorum),
        ),
    ),
    "recompute-waiting": Mutant(
        "an extended round stops waiting for members that have not submitted an update",
        ((ContractModel, "extend", _extend_round_and_stop_waiting),),
    ),
    "returners": Mutant(
        "rounds do not wait for a member that returns after being idle",
        (
            (next_peer_actions, "decide_update_collection", _never_reactivates_idle_member),
            (next_peer_actions, "decide_idle_member_reactivation", _no_actions),
        ),
    ),
    "heads": Mutant(
        "a round stops collecting updates based on their number, regardless of which members submitted them",
        ((ContractModel, "sealable", _ends_collection_by_update_count),),
    ),
    "floor": Mutant(
        "a merge requires minUpdates updates instead of half of the round's submitted updates",
        ((ContractModel, "floor_of_included", _requires_min_updates_in_merge),),
    ),
    "no-extension": Mutant("an incomplete round is never extended", ((ContractModel, "extend", _never_extends_round),)),
    "coverage": Mutant(
        "the contract accepts a merged model with one signature too few per model slice",
        ((ContractModel, "finalize", _finalize_with_smaller_quorum),),
    ),
    "one-objection": Mutant(
        "a single member's objection excludes an update",
        (
            (local_state_updates, "unusable_model_updates_bitmap", _excludes_update_on_one_complaint),
            (merging, "unusable_model_updates_bitmap", _excludes_update_on_one_complaint),
        ),
    ),
    "no-way-back": Mutant(
        "an update is submitted although the model it was trained from did not become the global model",
        ((updates, "own_usable_model_update", _submits_stale_update),),
    ),
}
"""The mutants by their `--plant` name.

The first six reproduce flaws of the protocol's drafts. The others show that the remaining checkers also detect bugs.
"""

FLEET_MUTANTS = {
    "no-reserves": Mutant(
        "members without an update do not end a round whose authors have gone",
        ((merging._AggregationActionPlanner, "find_reserves", _no_reserves),),
    ),
    "endless-wait": Mutant(
        "every round waits without a limit for its missing members",
        ((waits, "lacks_promised_members", _always_true),),
    ),
    "wrong-members": Mutant(
        "a wait also names members that have done their part", ((waits, "list_awaited", _lists_all_members),)
    ),
    "silent-merge": Mutant("a peer names no reason while a round merges", ((waits, "_wait_while_merging", _no_wait),)),
    "early-limit": Mutant(
        "a wait for members names a limit that is too early",
        ((waits, "_wait_while_collecting", _announces_early_limit),),
    ),
}
"""The mutants that break invariant 13 or 14, by their `--plant` name."""


@contextmanager
def inject_mutant(mutant: Mutant) -> Iterator[None]:
    """Monkeypatch a deliberate bug (a mutant) into this process for the duration of the block."""
    with ExitStack() as undo:
        for target, attribute, replacement in mutant.patches:
            undo.callback(setattr, target, attribute, getattr(target, attribute))
            setattr(target, attribute, replacement)
        yield
