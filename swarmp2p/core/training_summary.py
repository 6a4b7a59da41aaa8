"""The one account of a training, from which every result, command and page takes its facts.

People see rounds as the argument `rounds` counts them: only merges, from the start of the training. A contract numbers
its own rounds, and also counts those that fail or only set up masks. With secure aggregation and 10 earlier merges, the
contract's round 6 is thus the training's round 13. Only votes, audits and released JSON keys use the contract's numbers.
"""

from dataclasses import dataclass

from swarmp2p.core.chain_view import View
from swarmp2p.core.config import UNLIMITED_ROUNDS, Config
from swarmp2p.core.handover import EarlierModel, EarlierTraining, with_earlier_best
from swarmp2p.core.merge_tally import MergeTally
from swarmp2p.core.model_judgment import explain_missing_judgment, is_best_judged
from swarmp2p.core.round_rules import best_model, round_of_best_model
from swarmp2p.core.types import Digest, Phase


@dataclass(frozen=True, slots=True)
class ModelSummary:
    digest: Digest
    round: int | None
    """The training's round that merged it, which is 0 for an untrained model, or None if the history is missing."""
    contract_round: int
    """The contract's round that merged it, or 0 if it is from before this contract."""
    earlier: EarlierModel | None = None
    """The model from before this contract that it is, or from which it descends."""

    @property
    def is_trained(self) -> bool:
        return self.contract_round > 0 or self.earlier is not None


class TrainingSummary:
    """A training as of one state of its present contract.

    Args:
        view: That state.
        config: The contract's configuration.
        earlier: What the contract has inherited.
        tally: The count of the contract's merges. It may lag behind `view`, or be None.

    Attributes:
        view: The state, with the best model of the whole training.
        rounds: The number of merges so far, including any that a rollback has discarded.
        max_rounds: The number at which the training stops, or `UNLIMITED_ROUNDS`.
        is_best_judged: Whether validation has chosen `best`.
    """

    def __init__(self, view: View, config: Config, earlier: EarlierTraining, tally: MergeTally | None) -> None:
        earlier = earlier.after_votes(tally, config)
        earlier_best = earlier.find_best(view)
        view = with_earlier_best(view, earlier)
        self.view = view
        self._contracts = config.contracts
        self._earlier = earlier
        self._tally = tally
        self.rounds = earlier.merges + view.merged_rounds
        self.max_rounds = min(earlier.merges + view.max_rounds, UNLIMITED_ROUNDS)
        self.latest = self.describe_model(view.head, view.head_round)
        if earlier_best is None:
            best_round = round_of_best_model(view, config.contracts)
            self.best = self.describe_model(best_model(view, config.contracts), best_round)
        else:
            self.best = ModelSummary(earlier_best.digest, earlier_best.number or None, 0, earlier_best)
        self.is_best_judged = earlier_best is not None or is_best_judged(view, config.contracts, tally)

    @property
    def is_latest_judged(self) -> bool:
        """Whether the members have compared the latest model with the best one."""
        if not self.view.head_round:
            return not self._earlier.needs_vote
        return self.view.judged_round == self.view.head_round

    @property
    def current_round(self) -> int:
        """The round that is under way, or after the stop, the last one that was merged."""
        return self.rounds + (self.view.phase is not Phase.STOPPED)

    def describe_model(self, digest: Digest, contract_round: int) -> ModelSummary:
        """Describe the model that one of the contract's rounds has merged, or with 0, its initial model."""
        return ModelSummary(digest, self.round_of_model(contract_round), contract_round, self._earlier.initial)

    def round_of_model(self, contract_round: int) -> int | None:
        """Return the training's round for a contract's round that has merged, or with 0, for its initial model.

        It is None if the round has merged nothing, or if the history is missing.
        """
        view = self.view
        if not contract_round:
            initial = self._earlier.initial
            return 0 if initial is None else initial.number or None
        tally = self._tally
        if tally is not None and tally.first_numbered_round <= contract_round <= tally.last_merged_round:
            merges = tally.count_merges_until(contract_round)
            has_merged = merges > tally.count_merges_until(contract_round - 1)
            return self._earlier.merges + merges if has_merged else None
        if view.ballot and contract_round < view.round - 1:  # A vote may have discarded merges after that round.
            return None
        if contract_round == view.head_round:
            return self.rounds
        has_merged_every_round = contract_round < view.head_round == view.merged_rounds
        return self._earlier.merges + contract_round if has_merged_every_round else None

    def round_in_progress(self, contract_round: int) -> int | None:
        """Return the training's round that any of the contract's rounds was a part of, even if it has merged nothing."""
        if contract_round >= self.view.round and self.view.head_round != self.view.round:
            return self.rounds + 1
        if self._tally is None or not self._tally.first_numbered_round <= contract_round <= self._tally.round:
            return self.round_of_model(contract_round)
        return self._earlier.merges + self._tally.count_merges_until(contract_round - 1) + 1

    def count_contributions(self, model: ModelSummary, own: MergeTally | None = None) -> MergeTally | None:
        """Return all merges that lead to a model, or None if they are unknown.

        `own` counts the contract's merges that lead to it. The latest model and those from earlier contracts need none.
        """
        if own is None and self._tally is not None and self._tally.head_round == model.contract_round:
            own = self._tally
        if own is None and not model.contract_round:
            own = MergeTally()
        return None if own is None else self._earlier.continue_tally(model.earlier, own)

    def explain_missing_judgment(self) -> str:
        """Say why there is no best model, or that the final model was not compared with it. Otherwise, return ""."""
        view = self.view
        if self.is_best_judged and not view.merged_rounds:
            return ""
        return explain_missing_judgment(view, self._contracts, self._tally, self.round_of_model(view.judged_round))


def describe_round(round_: int | None) -> str:
    """Return a phrase such as "round 7" for `ModelSummary.round`."""
    return "unknown round" if round_ is None else f"round {round_}"


def describe_uncounted_merges(tally: MergeTally | None) -> str:
    """Say that the contributions leave out some of a model's merges, or return "" if they have all."""
    if tally is None or not tally.uncounted_merges:
        return ""
    return (
        f"The contributions leave out {tally.uncounted_merges} of this model's {tally.merges + tally.uncounted_merges} "
        "rounds, whose history this member does not have."
    )
