"""A member's score of the swarm's best model, which is valid only for the data on which it was measured."""

import math

from swarmp2p.control.terms.manifest import METRIC_FIXED_POINT_SCALE, Metric
from swarmp2p.core.best_model import score_gain
from swarmp2p.core.types import Digest

MAX_METRIC_IN_MILLIONTHS = 2**63 - 1
"""The largest metric value in millionths, because the contract stores it as an int64."""
MAX_ROUNDS_BETWEEN_CHECKS = 8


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
        self._scores: dict[Digest, float] = {}
        """The scores of the models that are or may become the swarm's best."""
        self._last_best: Digest | None = None
        self._models_since_best = 0

    def reset(self) -> None:
        """Forget all scores."""
        self._own_record = None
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

    def record(self, model: Digest, score: float, swarm_best: Digest) -> tuple[bool, float | None]:
        """Record the score of a merged model.

        Returns:
            Whether the score is an improvement for this member, and its gain over the swarm's best model. The gain is
            None if that model's score is unknown.
        """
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
        return (is_own_record if gain is None else gain > 0), gain

    def _gain(self, score: float, reference: float) -> float:
        return score_gain(score, reference, maximize=self._metric.maximize, min_delta=self._metric.min_delta)
