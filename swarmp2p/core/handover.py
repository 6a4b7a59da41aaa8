"""What a contract inherits from the earlier part of its training (docs/reference/protocol.md, section 9).

A training can span several contracts, each of which starts from a model of the one before. A contract knows nothing of
its predecessors, so the founder signs an `EarlierTraining`, and every member applies it to what the contract says:

* The earlier best model stays the best one until the contract has judged one of its own to be better.
* The contract never judges its initial model. If its predecessor had not done so either, the members vote on it with
  their first updates, and count those votes themselves.
* The contract's merges continue the earlier count, and the earlier contributions.
"""

from collections.abc import Collection
from copy import deepcopy
from dataclasses import dataclass, field, replace

from swarmp2p.core.best_model import count_votes
from swarmp2p.core.chain_view import View
from swarmp2p.core.config import Config
from swarmp2p.core.merge_tally import MemberTally, MergeTally
from swarmp2p.core.types import Address, Digest


@dataclass(frozen=True, slots=True)
class EarlierModel:
    """A model that was merged before this contract."""

    digest: Digest
    number: int
    """Its place among the training's merges, or 0 if that is unknown."""
    tally: MergeTally = field(default_factory=MergeTally)
    """The merges that lead to it."""
    round: int = 0
    """Its `Round.number` in this contract's experiment, or 0 if it is from an earlier experiment."""


@dataclass(frozen=True, slots=True)
class EarlierTraining:
    """The training before a contract. The defaults describe a contract that starts from a new model."""

    merges: int = 0
    initial: EarlierModel | None = None
    """The contract's initial model."""
    best: EarlierModel | None = None
    """The best model so far, if the members have chosen one by this contract's metric."""
    needs_vote: bool = False
    """Whether the members have yet to compare `initial` with `best`."""
    has_strict_votes: bool = False
    """Whether the training keeps the strict voting rule with which it began."""
    revoked: Collection[Address] = ()
    """The keys that the founder refuses now. No later merge is expected of them."""
    first_judged_round: int = 0
    """The round of the first model that this contract has judged, or 0 if that is unknown."""

    def find_best(self, view: View) -> EarlierModel | None:
        """Return the earlier best model, unless the members have voted for one of this contract's.

        If the first model that the contract judges is no improvement, it names that model's parent, which nobody has chosen.
        """
        return None if has_own_best(view) and view.best_round >= self.first_judged_round else self.best

    def depends_on_events(self, view: View) -> bool:
        """Return whether the best model is uncertain until `after_votes` has seen more of the contract's events."""
        may_name_parent = 0 < view.best_round < view.judged_round and not self.first_judged_round
        return self.needs_vote or (self.best is not None and may_name_parent)

    def after_votes(self, tally: MergeTally | None, config: Config) -> "EarlierTraining":
        """Add what the contract's events say of the best model, and its state does not."""
        if tally is None:
            return self
        settled = self._after_vote_on_initial_model(tally, config)
        if settled.best is not None and tally.first_judged_round and not settled.first_judged_round:
            return replace(settled, first_judged_round=tally.first_judged_round)
        return settled

    def _after_vote_on_initial_model(self, tally: MergeTally, config: Config) -> "EarlierTraining":
        if not self.needs_vote or not (tally.initial_reports or tally.merge_runs):
            return self
        verdict = count_votes(
            tally.initial_reports,
            tally.initial_improvements,
            reached=0,
            colluders=config.min_decision_signatures - 1,
            contracts=config.contracts,
        )
        return replace(self, best=self.initial if verdict.is_best else self.best, needs_vote=False)

    def continue_tally(self, earlier: EarlierModel | None, own: MergeTally) -> MergeTally:
        """Return the count of the merges that lead to the model `earlier`, followed by the contract's `own` ones."""
        if earlier is None:
            return own
        total = deepcopy(own)
        total.merges += earlier.tally.merges
        total.uncounted_merges += earlier.tally.uncounted_merges
        for owner, before in earlier.tally.members.items():
            has_left = before.has_left or bytes.fromhex(owner) in self.revoked
            member = total.members.setdefault(
                owner, MemberTally(before.key, is_observer=before.is_observer, has_left=has_left)
            )
            if not (before.has_left or before.is_observer or member.has_left or member.is_observer):
                member.possible_merges = own.merges  # It misses the merges before it follows, as if it were off.
            is_weight_counted = own.merges > 0 or not before.weight
            member.weight = max(member.weight, before.weight) if is_weight_counted else before.weight
            member.merges += before.merges
            member.possible_merges += before.possible_merges
            member.weighted_shares += before.weighted_shares
            member.equal_shares += before.equal_shares
        return total


def has_own_best(view: View) -> bool:
    """Return whether the contract names one of its own merges as the best, and has judged any model."""
    return view.judged_round > 0 and view.best_round > 0


def with_earlier_best(view: View, earlier: EarlierTraining) -> View:
    """Return the contract's state with the training's best model. An earlier one has the round 0, like the initial model."""
    best = earlier.find_best(view)
    return view if best is None else replace(view, best=best.digest, best_round=0)
