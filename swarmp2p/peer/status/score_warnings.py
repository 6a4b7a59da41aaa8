"""Warnings about a member's validation scores of the merged models, for peers and simulations."""

import logging
from collections import deque
from itertools import pairwise

from swarmp2p.control.terms.manifest import Metric
from swarmp2p.control.terms.metric_direction import describe_reversed_direction
from swarmp2p.core.best_model import score_gain
from swarmp2p.core.chain_view import View
from swarmp2p.core.types import Bitmap, Digest
from swarmp2p.peer.files.good_model import LastGoodModel

_log = logging.getLogger(__name__)

CLEAR_DROP = 0.05
"""The drop beyond which a positive score is clearly worse than another. Above 1, it is a fraction of the better score."""
CLEAR_LOSS_INCREASE = 0.2
"""The relative increase beyond which a loss is clearly worse than another. A negative score counts as a negated loss."""
NEGLIGIBLE_LOSS = 0.02
"""The share of the largest loss so far that is too small to matter, because a loss near zero can multiply without harm."""
LARGE_DROP = 0.25
"""The drop from which a positive score is far worse than another. For a score above 1, it is a fraction of that score."""
LARGE_LOSS_INCREASE = 0.5
"""The relative increase from which a loss is far worse than another. A negative score counts as a negated loss."""
MIN_LOSS_JUMP_IN_RANGES = 20
"""The multiple of its recent range by which a loss must jump to have collapsed, because a loss has no natural scale."""
REMEMBERED_SCORES = 5
"""The number of recent scores, all of which must be far better than a collapsed one, so that a swing is no collapse."""
MIN_SCORES_BEFORE_COLLAPSE = 3
"""The number of positive scores that suffices. A loss needs all remembered ones, to have a range."""
MIN_EARLY_JUMP_IN_RANGES = 3
"""The multiple of its range by which a score must fall behind the first one to have collapsed in an early round."""
NEGLIGIBLE_DECLINE = 0.01
"""The relative decline from one best model to the next below which a member's score has settled."""
LARGE_SITE_SHARE = 1 / 3
"""The share of the members' weight beyond which one site's absence moves the model toward the others' data."""
MERGES_BEFORE_LOCAL_MODEL_EVALUATION = 10
"""The number of merges after which the learner's local model is validated once, for comparison.

By then, the merged model should be close to it, even if the members' data differ greatly.
"""


def is_clearly_worse(score: float, reference: float, metric: Metric, largest_magnitude: float = 0.0) -> bool:
    """Return whether a difference between two scores matters. `largest_magnitude` is that of the scores so far."""
    drop = round(-score_gain(score, reference, maximize=metric.maximize), 12)
    if metric.maximize and reference > 0:
        return drop > CLEAR_DROP * max(1.0, reference)
    return drop > max(CLEAR_LOSS_INCREASE * abs(reference), NEGLIGIBLE_LOSS * largest_magnitude)


def lacks_large_site(view: View) -> bool:
    """Return whether the latest merge has left out a member with a large share of the weight."""
    members = [member for member in view.members if member.status.enrolled]
    absent = [member.weight for member in members if not view.included >> member.index & 1]
    return max(absent, default=0) > LARGE_SITE_SHARE * sum(member.weight for member in members)


class ScoreMonitor:
    """A record of one member's recent scores, which warns if they collapse.

    It warns at once if the direction of `metric` contradicts its name. `subject` names the member's data in a warning.

    Attributes:
        peak: The one among the swarm's best models that has scored best on this member's current data.
        has_collapsed: Whether the best model has become far worse than `peak`, and is still clearly worse.
    """

    def __init__(self, metric: Metric, subject: str = "this member's validation data") -> None:
        self._metric = metric
        self._subject = subject
        self._scores = deque[float](maxlen=REMEMBERED_SCORES)
        self._largest_magnitude = 0.0
        self._scores_by_round: dict[int, float | None] = {}
        """The scores of the best and of the latest model, as of the previous round."""
        self._settling_score: float | None = None
        """The best model's last score, while that model was provisional and for as long as it has kept falling since."""
        self._partial_rounds: set[int] = set()
        """The rounds in `_scores_by_round` whose merges have left out a large site."""
        self._included: Bitmap = 0
        self._is_peak_provisional = False
        """Whether `peak` is an early model, which is a reference only for the vote on the collapsed model after it."""
        self.peak: LastGoodModel | None = None
        self.has_collapsed = False
        if warning := describe_reversed_direction(metric.name, maximize=metric.maximize):
            _log.warning("%s", warning)

    def is_collapse(self, score: float) -> bool:
        """Return whether the next `score` is far worse than the recent ones, and falls far faster than they did."""
        if len(self._scores) < MIN_SCORES_BEFORE_COLLAPSE:
            return False
        if self._is_loss(self._scores[-1]):
            jump = min(self._gain(earlier, score) for earlier in self._scores)
            is_sudden = jump > MIN_LOSS_JUMP_IN_RANGES * (max(self._scores) - min(self._scores))
            return is_sudden and len(self._scores) == REMEMBERED_SCORES and self._is_far_worse(score, self._scores[-1])
        is_sudden = all(
            self._gain(score, self._scores[-1]) < 2 * self._gain(new, old) for old, new in pairwise(self._scores)
        )
        return is_sudden and all(self._is_far_worse(score, earlier) for earlier in self._scores)

    def add(
        self,
        round_: int,
        score: float,
        best_round: int,
        best: float | None,
        *,
        number: int = 0,
        best_model: Digest = b"",
        is_partial: bool = False,
        included: Bitmap = 0,
    ) -> None:
        """Record the score of a round's merged model, and warn about it if necessary.

        Args:
            round_: The round that produced the model.
            score: The model's score.
            best_round: The round of the swarm's best model so far.
            best: That model's score on the same data, if it is known. If that has fallen too, the data
                has changed, and the model has not collapsed.
            number: The round as people read it, if that differs from `round_`.
            best_model: The digest of the swarm's best model.
            is_partial: The result of `lacks_large_site` for this round.
            included: The members whose updates the round has merged.
        """
        has_site_returned = not is_partial and max(self._scores_by_round, default=0) in self._partial_rounds
        if not has_site_returned and self.is_collapse(score) and (best is None or self._is_far_worse(score, best)):
            self._warn_of_collapse(number or round_, score)
        is_early = (number or round_) <= REMEMBERED_SCORES
        was_provisional = self._is_peak_provisional and self.peak == (best_model, best_round, best)
        self._check_best_model(best_model, best_round, best, is_early=is_early)
        self._is_peak_provisional = False
        if is_early and best is not None and not self.has_collapsed and best_round not in self._partial_rounds:
            has_collapsed = was_provisional or (included == self._included and self._is_early_collapse(score))
            if has_collapsed and self._is_far_worse(score, best):
                self.peak = LastGoodModel(best_model, best_round, best)
                self._is_peak_provisional = True
        self._included = included
        self._scores_by_round = {best_round: best, round_: score}
        self._partial_rounds &= {best_round}
        if is_partial:
            self._partial_rounds.add(round_)
        self._scores.append(score)
        self._largest_magnitude = max(self._largest_magnitude, abs(score))

    def _gain(self, score: float, reference: float) -> float:
        return score_gain(score, reference, maximize=self._metric.maximize)

    def _is_loss(self, score: float) -> bool:
        return not self._metric.maximize or score <= 0

    def _is_far_worse(self, score: float, reference: float) -> bool:
        drop = -self._gain(score, reference)
        if not self._is_loss(reference):
            return drop >= LARGE_DROP * max(1.0, reference)
        # A loss near zero can multiply without harm, so it must also lose a tenth of its progress.
        return drop > max(LARGE_LOSS_INCREASE * abs(reference), self._largest_magnitude / 10)

    def _is_early_collapse(self, score: float) -> bool:
        """Return whether a score that has been improving loses several times its whole progress at once.

        At a biased site of a healthy swarm, the score declines step by step, swings, or has never improved.
        """
        scores = self._scores
        if len(scores) < MIN_SCORES_BEFORE_COLLAPSE:
            return False
        score_range = max(scores) - min(scores)
        has_improved = self._gain(scores[-1], scores[0]) > score_range / 2
        has_swung = any(is_clearly_worse(new, old, self._metric) for old, new in pairwise(scores))
        is_sudden = self._gain(scores[0], score) > MIN_EARLY_JUMP_IN_RANGES * score_range
        return has_improved and not has_swung and is_sudden and self._is_far_worse(score, scores[0])

    def _warn_of_collapse(self, round_: int, score: float) -> None:
        _log.warning(
            "Round %d: the merged model's %s on %s has collapsed from %.3g to %.3g. Check the members' data for an "
            "extreme value or another unit, and their learning rates. See docs/concepts/aggregation.md#oversized-updates",
            round_,
            self._metric.name,
            self._subject,
            self._scores[-1],
            score,
        )

    def _check_best_model(self, model: Digest, best_round: int, best: float | None, *, is_early: bool) -> None:
        """Warn if the others have outvoted this member until the best model is far worse here than an earlier one was.

        The first models do not count, because one that has not yet learned the other sites' classes can suit a biased site.
        The same goes for those that were merged without a large site, so the peak from before its absence stays.
        Nor do the next ones count while the score falls from each to the next, as it does in a swarm that learns slowly.
        An early model counts only if the same members' next model has collapsed at once.
        """
        peak = self.peak
        if self.has_collapsed and peak is not None:
            if best is None or is_clearly_worse(best, peak.score, self._metric):
                return
            self.has_collapsed = False
        earlier_score = self._scores_by_round.get(best_round)
        if peak is not None and earlier_score is not None and self._is_far_worse(earlier_score, peak.score):
            _log.warning(
                "The members have chosen a best model that is far worse on %s than an earlier one: its %s is %.3g, "
                "against %.3g. Check whether that data has changed, and whether one site's labels or units differ from "
                "the others'. See docs/concepts/best-model.md#when-the-two-models-differ",
                self._subject,
                self._metric.name,
                earlier_score,
                peak.score,
            )
            self.has_collapsed = True
            return
        has_same_data = best == earlier_score
        is_settling = is_early or best_round in self._partial_rounds or self._keeps_falling(best)
        self._settling_score = best if is_settling else None
        if best is None or is_early or self._is_peak_provisional or not has_same_data:
            self.peak = peak = None
        if best is not None and not is_settling and (peak is None or self._gain(best, peak.score) >= 0):
            self.peak = LastGoodModel(model, best_round, best)

    def _keeps_falling(self, best: float | None) -> bool:
        last = self._settling_score
        return best is not None and last is not None and -self._gain(best, last) > NEGLIGIBLE_DECLINE * abs(last)


def describe_outlier(subject: str, metric: Metric) -> str:
    """Return the warning for a member that `find_outlier` has named. `subject` names its validation data."""
    return (
        f"The {metric.name} on {subject} is many times as bad as at any other member, so it does not count "
        "toward the best model while that lasts. Check that data for an extreme value or another unit."
    )


def warn_if_merged_model_much_worse(local: float | None, merged: float | None, metric: Metric) -> None:
    """Log a warning if the merged model is much worse on this member's test data than its local model was."""
    if local is None or merged is None or not metric.maximize or local > 1 or merged < 0 or local - merged < LARGE_DROP:
        return
    _log.warning(
        "After %d rounds, the global model's %s on this member's test data is %.2f, while the local model "
        "reached %.2f. Check whether this site's data covers only a few kinds of samples, or whether its "
        "labels, units or columns differ in meaning from those of other sites. See docs/guides/training/tabular-data.md",
        MERGES_BEFORE_LOCAL_MODEL_EVALUATION,
        metric.name,
        merged,
        local,
    )
