"""The state from which a history without its first rounds continues (docs/reference/files-and-environment.md).

A checkpoint holds only what a blockchain node tells anybody: the contract's `View` at the end of a block, the results of
a few rounds, and the events that the view does not summarize. Those are all changes of the membership, followed by all
events of the round under way. A member that joins late thus makes the same checkpoint as one that drops old rounds.

For example, a checkpoint in round 900 has the events Enrolled, Enrolled, Left, Opened(900) and Updated(900). A replay
continues with the round's next update.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise

from swarmp2p.core import contract_events as events
from swarmp2p.core.chain_view import RoundResult, View
from swarmp2p.core.config import Config
from swarmp2p.core.contract_model import ContractModel
from swarmp2p.core.contract_state import Block, Expulsion, MemberRecord
from swarmp2p.core.merge_tally import MergeTally
from swarmp2p.core.types import NO_DIGEST, Keccak, Phase, Status, bitmap_of

MEMBERSHIP_EVENTS = ("Enrolled", "KeyNamed", "Left", "Expelled", "Acquitted")
KEPT_ANCESTORS = 4
"""The number of models before the head whose results a checkpoint has. Merge rules and handovers use some."""

_FIELDS_IN_VIEW = (
    "round", "phase", "opened_at", "seal_at", "sealed_at", "extend_at", "count", "threshold", "k", "inputs", "submitted",
    "wait_for", "active", "voters", "banned", "sealed_rounds", "head", "head_round", "merged_rounds", "judged_round",
    "stale", "ballot", "max_rounds", "quiet_since", "stop_reason", "reports", "reached", "improved", "metric_sum",
    "metric_weight", "closed", "out",
)  # fmt: skip


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """A contract's state at the end of a block, which stands for the history up to there."""

    view: View
    results: Mapping[int, RoundResult]
    """The results of the head, of its nearest ancestors and of the best model."""
    is_judged: bool
    """Whether any model has had enough validation reports to be judged."""
    tally: MergeTally
    event_count: int
    """The number of events at the start of the history that belong to the checkpoint."""

    @property
    def first_round(self) -> int:
        """The first round whose merge can follow the checkpoint."""
        return self.view.round + (self.view.phase is Phase.STOPPED)

    def restore(self, config: Config, own_events: Sequence[events.SwarmContractEvent], keccak: Keccak) -> ContractModel:
        """Return the model of the contract in this state. Each known result has the next known one as its parent."""
        view = self.view
        model = ContractModel(config, view.salt, keccak, Block(view.block_number, view.block_timestamp))
        for name in _FIELDS_IN_VIEW:
            setattr(model, name, getattr(view, name))
        model.judged = self.is_judged
        model.judged_best = view.best_round if self.is_judged else 0
        for parent, round_ in pairwise([0, *sorted(self.results)]):
            model.results[round_] = replace(self.results[round_], parent_round=parent)
        _restore_former_members(model, own_events)
        _restore_present_members(model, view)
        return model


def _restore_former_members(model: ContractModel, history: Iterable[events.SwarmContractEvent]) -> None:
    """Restore what the contract keeps about accounts that hold no index."""
    for event in history:
        match event:
            case events.Enrolled():
                member = model.members.setdefault(event.address, MemberRecord(0, Status.NONE))
                member.index = event.index
                member.term = event.term + 1
                member.max_weight = event.max_weight
                member.expires = event.expires
            case events.KeyNamed():
                model.members[event.key] = replace(model.members.get(event.former) or MemberRecord(0, Status.NONE))
                model.keys[event.owner] = event.key
                model.owners[event.key] = event.owner
            case events.Expelled():
                expulsion = Expulsion(event.round, event.block_timestamp if event.slash else 0)
                model.expulsions[model.owner_of(event.address)] = expulsion
                model.members.setdefault(event.address, MemberRecord(0)).standing = Status.BARRED
            case events.Acquitted():
                del model.expulsions[model.owner_of(event.address)]
                model.members[event.address].standing = Status.NONE
            case events.Updated():
                model.members[event.address].last_round = event.round
                model.members[event.address].submitted_as = event.index
            case _:
                pass


def _restore_present_members(model: ContractModel, view: View) -> None:
    report_key = 2 * view.round + (view.head_round == view.round)
    for member in view.members:
        # The view hides that the count of missed rounds starts after a round that is still collecting.
        has_just_submitted = member.last_round == view.round and view.phase is Phase.COLLECTING
        model.at[member.index] = member.address
        model.members[member.address] = replace(
            model.members[member.address],
            index=member.index,
            standing=Status.IDLE if member.status.enrolled else member.status,
            last_round=member.last_round,
            seq=member.seq + has_just_submitted,
            weight=member.weight,
            reported=report_key if view.reported >> member.index & 1 else 0,
            digest=member.digest,
            mask_key=member.mask_key,
        )
    model.held = bitmap_of(member.index for member in view.members)
    model.freed = bitmap_of(member.index for member in view.members if not member.status.enrolled)


def add_restored_model(model: ContractModel, rollback: events.RolledBack, checkpoint: Checkpoint) -> None:
    """Take a rollback's word for its model, if that is from before the checkpoint and is not among its results."""
    target = rollback.to_round
    if not 0 < target < min(checkpoint.view.head_round, model.head_round) or target in model.results:
        return
    child = next(each for each in model.lineage(model.head_round) if model.results[each].parent_round < target)
    model.results[target] = RoundResult(rollback.head, 0, model.results[child].parent_round, 0, 0, NO_DIGEST, 0)
    model.results[child] = replace(model.results[child], parent_round=target)


def tally_without_merges(view: View, own_events: Iterable[events.SwarmContractEvent], *, is_judged: bool) -> MergeTally:
    """Return the tally of a checkpoint whose earlier merges nobody has counted. The head must be the last merge."""
    tally = MergeTally(is_head_new=True, has_judged=is_judged)
    tally.add(event for event in own_events if not isinstance(event, events.Merged))
    tally.head_round = view.head_round
    tally.uncounted_merges = view.merged_rounds
    tally.merge_runs = [(view.head_round - view.merged_rounds + 1, view.head_round + 1, 1)]
    tally.first_numbered_round = 0 if view.head_round == view.merged_rounds else view.head_round
    tally.initial_reports = tally.initial_improvements = 0
    return tally
