"""A member's score of the swarm's best model, which is valid only for the data on which it was measured."""

import math
from typing import NamedTuple

from swarmp2p.control.terms.manifest import METRIC_FIXED_POINT_SCALE, Metric
from swarmp2p.core.best_model import MAX_GAIN, score_gain
from swarmp2p.core.types import Digest
from swarmp2p.peer.files.model_comparison import ModelComparison
from swarmp2p.peer.status.score_warnings import is_clearly_worse

MAX_METRIC_IN_MILLIONTHS = 2**63 - 1
"""The largest metric value in millionths, because the contract stores it as an int64."""
MAX_ROUNDS_BETWEEN_CHECKS = 8


class Finding(NamedTuple):
    """The result of scoring a merged model on this member's data."""

    is_better: bool
    gain: float | None
    """The gain over the swarm's best model, or None if that model's score is unknown."""
    is_record: bool
    """Whether the model beats all that the member has scored on this data."""
    loss: float
    """The value for `ScoreComparison.loss`."""


def to_millionths(metric: float) -> int:
    """Convert a metric to the contract's format. It is clamped, because a corrupted model can have a huge loss."""
    return round(max(-MAX_METRIC_IN_MILLIONTHS, min(MAX_METRIC_IN_MILLIONTHS, metric * METRIC_FIXED_POINT_SCALE)))


class BestScore:
    """The score with which this member compares a merged model: its own score of the swarm's best model.

    It is never stored, because the data may change between two runs. Whenever it is unknown, the best model is scored
    again. Data can also change without any sign, so that happens now and then while no other model becomes the best.
    A member that cannot score the best model compares with the best score that it has seen.
    """

    def __init__(self, metric: Metric) -> None:
        self._metric = metric
        self._data_version: object = None
        self._own_record: float | None = None
        self._largest_magnitude = 0.0
        self._scores: dict[Digest, float] = {}
        """The scores of the models that are or may become the swarm's best."""
        self._last_best: Digest | None = None
        self._models_since_best = 0

    def reset(self) -> None:
        """Forget all scores."""
        self._own_record = None
        self._largest_magnitude = 0.0
        self._scores = {}

    def set_data_version(self, version: object) -> None:
        """Forget all scores if `version` differs from that of the previous call."""
        if version != self._data_version:
            self._data_version = version
            self.reset()

    def of(self, model: Digest) -> float | None:
        """Return the score of the swarm's best model or of the latest one, if it is known for the current data."""
        return self._scores.get(model)

    def needs_rescoring(self, swarm_best: Digest, score: float | None = None, *, is_decisive: bool) -> bool:
        """Return whether to score the swarm's best model before the next vote.

        Args:
            swarm_best: The swarm's best model.
            score: The score of the model to vote on, if it is known yet.
            is_decisive: Whether no later vote could correct a wrong "not improved".
        """
        if swarm_best not in self._scores:
            return True
        if score is not None:
            return is_decisive and self._gain(score, self._scores[swarm_best]) <= 0
        rounds = self._models_since_best if swarm_best == self._last_best else 0
        return rounds > 0 and (is_decisive or rounds in (2, 4) or rounds % MAX_ROUNDS_BETWEEN_CHECKS == 0)

    def record_rescoring(self, swarm_best: Digest, score: float | None) -> None:
        """Start over from the new `score` of the swarm's best model, unless it shows that the data has not changed."""
        if score is None:
            if swarm_best in self._scores:
                self.reset()
        elif not math.isclose(score, self._scores.get(swarm_best, math.nan), rel_tol=1e-6):
            self._own_record = score
            self._scores = {swarm_best: score}

    def record(self, model: Digest, score: float, swarm_best: Digest) -> Finding:
        """Record the score of a merged model."""
        self._largest_magnitude = max(self._largest_magnitude, abs(score))
        is_own_record = self._own_record is None or self._gain(score, self._own_record) > 0
        if is_own_record:
            self._own_record = score
        gain = self._gain(score, self._scores[swarm_best]) if swarm_best in self._scores else None
        self._scores = {digest: old for digest, old in self._scores.items() if digest == swarm_best} | {model: score}
        if swarm_best != self._last_best:
            self._last_best = swarm_best
            self._models_since_best = 0
        if model != swarm_best:
            self._models_since_best += 1
        losses = (-each if self._metric.maximize else each for each in self._scores.values())
        loss = min(max(0.0, *losses), MAX_GAIN)
        return Finding(is_own_record if gain is None else gain > 0, gain, is_own_record, loss)

    def compare(self, latest: Digest, swarm_best: Digest, *, is_final: bool) -> ModelComparison | None:
        """Return the scores of the latest and the best model, if both are known and one is clearly worse.

        During training, a better model is normal, and is about to become the best. So unless `is_final`, it counts
        only if the members have passed over an earlier one.
        """
        if latest not in self._scores or swarm_best not in self._scores:
            return None
        scores = self._scores[latest], self._scores[swarm_best]
        if self._is_clearly_worse(*scores):
            return ModelComparison(self._metric.name, "latest", latest.hex(), swarm_best.hex(), *scores)
        if self._is_clearly_worse(*reversed(scores)) and (is_final or self._models_since_best > 1):
            return ModelComparison(self._metric.name, "best", latest.hex(), swarm_best.hex(), *scores)
        return None

    def _is_clearly_worse(self, score: float, reference: float) -> bool:
        return is_clearly_worse(score, reference, self._metric, self._largest_magnitude)

    def _gain(self, score: float, reference: float) -> float:
        return score_gain(score, reference, maximize=self._metric.maximize, min_delta=self._metric.min_delta)
