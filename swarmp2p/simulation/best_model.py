"""The choice of the best model and early stopping in a simulation, with the rule that real peers use."""

import logging
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

from swarmp2p.control.terms.draft import Draft
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.metric_direction import require_known_direction
from swarmp2p.core.best_model import (
    ScoreComparison,
    VotingRule,
    count_votes,
    find_outlier,
    needs_more_gains,
    select_score_senders,
)
from swarmp2p.core.config import LATEST_CONTRACT_VERSION
from swarmp2p.core.gain_sums import SummandHistory, add_summands, min_summands, select_summands, to_summand
from swarmp2p.ml.merge.registry import rule_from_draft
from swarmp2p.peer.files.model_comparison import ModelComparison
from swarmp2p.peer.metric_choice import with_metric_from
from swarmp2p.peer.round.best_score import BestScore, Finding
from swarmp2p.peer.status.score_warnings import ScoreMonitor, describe_outlier
from swarmp2p.simulation.data import weighted_mean_metrics
from swarmp2p.simulation.members import MemberModelEvaluation

_log = logging.getLogger(__name__)

_MASK_KEY = b"simulated"
"""The sign that a member offers its gain for a sum. Masks would cancel, so a simulation needs none."""


@dataclass
class _Voter:
    best_score: BestScore
    last_denial: tuple[int, int, int] | None = None
    """The same as `LocalState.last_denial`."""
    sums: SummandHistory = field(default_factory=SummandHistory)


@dataclass
class BestModelSelector:
    """The votes of a simulated swarm's members, and the contract's count of them."""

    terms: Manifest
    draft: Draft
    """The layers behind `terms`, which show whether the metric and its direction are only defaults."""
    names: Sequence[str] = ()
    """The members' names, for warnings."""
    best_round: int = field(default=0, init=False)
    """The round of the best model. Until enough members have reported on a model, this is the latest round."""
    stop_reason: str | None = field(default=None, init=False)
    metric_name: str | None = field(default=None, init=False)
    """The name of the metric that decides, once it is known."""

    def __post_init__(self) -> None:
        self.members = self.terms.initial_members
        self.patience = self.terms.patience
        self._f = self.terms.f
        is_strict = not rule_from_draft(self.terms.rule).OF_THE_MEAN
        self._rule = VotingRule(self._f, is_strict, self.terms.only_votes, self.terms.asks_for_sums)
        self._outliers: set[int] = set()
        self._min_reports = max(self.terms.min_updates, math.ceil(round(self.terms.fraction * self.members, 4)))
        self._judged_round = 0
        self._stale = 0
        self._voters: list[_Voter] = []
        self._reported_names: dict[str, None] = {}
        self._most_scores = 0
        self.metric = self.terms.metric
        if name := self.draft.value("metric"):
            self._set_metric(name)

    def choose_metric(self, names: tuple[str, ...] | None) -> None:
        """Take the metric from a result of `list_metric_names` as a founder does, unless it is already known.

        Raises:
            ConfigError: If the metric's direction is neither stated nor known.
        """
        if self.metric_name is None and (name := with_metric_from(self.draft, names).value("metric")):
            self._set_metric(name)

    def _set_metric(self, name: str) -> None:
        maximize = self.draft.value("maximize")
        if maximize is None:
            maximize = require_known_direction(name)
        self.metric = replace(self.terms.metric, name=name, maximize=maximize)
        self.metric_name = name
        self._voters = [_Voter(BestScore(self.metric)) for _ in range(self.members)]
        self._monitor = ScoreMonitor(self.metric, "the members' validation data")

    def judge(self, round_: int, evaluations: Sequence[MemberModelEvaluation]) -> None:
        """Let the members vote on a round's merged model, and update `best_round` and `stop_reason`."""
        scores = self._read_scores(evaluations)
        if not self._judged_round:
            self.best_round = round_
        self._reported_names |= dict.fromkeys(name for evaluation in evaluations for name in evaluation.metrics)
        self._most_scores = max(self._most_scores, len(scores))
        if not scores:
            return
        votes = self._collect_votes(round_, scores, evaluations)
        if len(votes) < self._min_reports:
            return
        verdict = count_votes(
            len(votes),
            sum(votes),
            sum(map(self.metric.has_reached_target, scores.values())),
            colluders=self._f,
            contracts=LATEST_CONTRACT_VERSION,
        )
        if verdict.is_best:
            self.best_round = round_
        elif not self._judged_round:  # Until this model arrived, the previous one counted as the best.
            self.best_round = round_ - 1
        self._judged_round = round_
        self._stale = 0 if verdict.is_best else self._stale + verdict.is_stale
        if verdict.has_reached_target:
            self.stop_reason = "target"
        elif verdict.is_stale and 0 < self.patience <= self._stale:
            self.stop_reason = "patience"

    def _read_scores(self, evaluations: Sequence[MemberModelEvaluation]) -> dict[int, float]:
        """Return the scores by member index."""
        for evaluation in evaluations:
            self.choose_metric(evaluation.metric_names)
        if self.metric_name is None:
            return {}
        scores = (each.find_score(self.metric) for each in evaluations)
        return {index: score for index, score in enumerate(scores) if score is not None}

    def _collect_votes(
        self, round_: int, scores: dict[int, float], evaluations: Sequence[MemberModelEvaluation]
    ) -> list[bool]:
        if any(evaluation.manages_rounds for evaluation in evaluations):  # Such learners select their own model.
            return [True] * len(scores)
        model = _model_id(round_)
        best = _model_id(self.best_round)
        self._check_trend(round_, best, scores, evaluations)
        findings = {index: self._voters[index].best_score.record(model, scores[index], best) for index in scores}
        comparisons = {
            index: self._disclose(round_, finding, evaluations[index])
            for index, finding in findings.items()
            if finding.gain is not None
        }
        senders = (
            select_score_senders({index: each.weight for index, each in enumerate(evaluations)}) & comparisons.keys()
        )
        self._warn_of_outlier(find_outlier(comparisons))
        if (total := self._add_gains({index: comparisons[index] for index in senders}, findings)) is not None:
            return [total > 0 if index in comparisons else finding.is_better for index, finding in findings.items()]
        if needs_more_gains([comparisons[index].gain or 0.0 for index in senders], colluders=self._f):
            senders = {*comparisons}
        return [
            self._vote(round_, index, {each: comparisons[each] for each in {index, *senders}})
            if index in comparisons
            else finding.is_better
            for index, finding in findings.items()
        ]

    def _disclose(self, round_: int, finding: Finding, evaluation: MemberModelEvaluation) -> ScoreComparison:
        mask_key = b"" if evaluation.has_privacy_budget else _MASK_KEY
        own = ScoreComparison(round_, self.best_round, finding.gain, evaluation.weight, finding.loss, mask_key)
        return self._rule.disclose(own, is_record=finding.is_record)

    def _add_gains(self, comparisons: Mapping[int, ScoreComparison], findings: Mapping[int, Finding]) -> int | None:
        """Return the sum of the exact gains behind the disclosed `comparisons`, if real members would compute one."""
        members = select_summands(comparisons, min_summands(self.members, self._f))
        consents = [self._voters[index].sums.try_add(comparisons[index], members) for index in members]
        if not members or not all(consents):
            return None
        return add_summands(to_summand(findings[index].gain or 0.0, comparisons[index].weight) for index in members)

    def _vote(self, round_: int, index: int, known: Mapping[int, ScoreComparison]) -> bool:
        voter = self._voters[index]
        has_blocked = voter.last_denial == (self._judged_round, self.best_round, self._stale)
        vote = self._rule.vote(index, known, has_blocked=has_blocked)
        if not (vote or self._rule.follows_own_score(known[index])):
            voter.last_denial = (round_, self.best_round, self._stale)
        return vote

    def _warn_of_outlier(self, index: int | None) -> None:
        if self.names and index is not None and index not in self._outliers:
            self._outliers.add(index)
            _log.warning("%s", describe_outlier(f"the validation data of member {self.names[index]}", self.metric))

    def compare_models(self, last_round: int) -> dict[str, ModelComparison]:
        """Return by name the members for which the best or the latest model is clearly worse than the other."""
        models = _model_id(last_round), _model_id(self.best_round)
        found = (voter.best_score.compare(*models, is_final=True) for voter in self._voters)
        return {name: comparison for name, comparison in zip(self.names, found, strict=False) if comparison}

    def _check_trend(
        self, round_: int, best: bytes, scores: dict[int, float], evaluations: Sequence[MemberModelEvaluation]
    ) -> None:
        weights = [evaluations[index].weight for index in scores]

        def mean(values: Sequence[float | None]) -> float | None:
            metrics = [{} if value is None else {"": value} for value in values]
            return weighted_mean_metrics(metrics, weights).get("")

        if (score := mean([*scores.values()])) is not None:
            best_score = mean([self._voters[index].best_score.of(best) for index in scores])
            self._monitor.add(round_, score, self.best_round, best_score)

    @property
    def has_judged(self) -> bool:
        return self._judged_round > 0

    def warn_if_never_judged(self) -> None:
        """At the end, explain why the latest model counts as the best, unless the members had no metric on purpose."""
        if self._judged_round:
            return
        if self._most_scores:
            _log.warning(
                "The latest model counts as the best, and `patience` has no effect, because only %d of the %d members "
                "reported the metric %r. At least %d must do so.",
                self._most_scores,
                self.members,
                self.metric_name,
                self._min_reports,
            )
        elif self._reported_names:
            _log.warning(
                "No member reported the metric %r, so the latest model counts as the best. Set `metric` to one of: %s",
                self.metric_name,
                ", ".join(self._reported_names),
            )
        elif self.patience:
            _log.warning("`patience` has no effect, because the learners' own `evaluate` returns no metric.")


def _model_id(round_: int) -> bytes:
    return str(round_).encode()
