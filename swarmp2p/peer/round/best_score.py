"""A member's best validation score, which is valid only for the data on which it was measured."""

import math

from swarmp2p.control.terms.manifest import METRIC_FIXED_POINT_SCALE, Metric
from swarmp2p.core.types import Digest

MAX_METRIC_IN_MILLIONTHS = 2**63 - 1
"""The largest metric value in millionths, because the contract stores it as an int64."""
MAX_ROUNDS_BETWEEN_CHECKS = 8


def to_millionths(metric: float) -> int:
    """Convert a metric to the contract's format. It is clamped, because a corrupted model can have a huge loss."""
    return round(max(-MAX_METRIC_IN_MILLIONTHS, min(MAX_METRIC_IN_MILLIONTHS, metric * METRIC_FIXED_POINT_SCALE)))


class BestScore:
    """The score that a merged model must beat for this member to vote "improved".

    It is never stored, because the data may change between two runs. Whenever it is unknown, the score of the swarm's
    best model on the current data takes its place. Data can also change without any sign, so that model is scored again
    now and then while no model improves.
    """

    def __init__(self, metric: Metric) -> None:
        self._metric = metric
        self._data_version: object = None
        self._best: float | None = None
        self._scores: dict[Digest, float] = {}
        """The scores of the models that are or may become the swarm's best."""
        self._rounds_without_improvement = 0

    def reset(self) -> None:
        """Forget all scores."""
        self._best = None
        self._scores = {}

    def set_data_version(self, version: object) -> None:
        """Forget all scores if `version` differs from that of the previous call."""
        if version != self._data_version:
            self._data_version = version
            self.reset()

    def needs_rescoring(self, score: float | None = None, *, is_decisive: bool) -> bool:
        """Return whether to score the swarm's best model before the next vote.

        Args:
            score: The score of the model to vote on, if it is known yet.
            is_decisive: Whether no later vote could correct a wrong "not improved".
        """
        if self._best is None:
            return True
        if score is not None:
            return is_decisive and not self._is_improvement(score)
        rounds = self._rounds_without_improvement
        return rounds > 0 and (is_decisive or rounds in (2, 4) or rounds % MAX_ROUNDS_BETWEEN_CHECKS == 0)

    def record_rescoring(self, swarm_best: Digest, score: float | None) -> None:
        """Start over from the new `score` of the swarm's best model, unless it shows that the data has not changed."""
        if score is None:
            self.reset()
        elif not math.isclose(score, self._scores.get(swarm_best, math.nan), rel_tol=1e-6):
            self._best = score
            self._scores = {swarm_best: score}

    def vote(self, model: Digest, score: float, swarm_best: Digest) -> bool:
        """Record the score of a merged model, and return whether it is an improvement."""
        improved = self._is_improvement(score)
        if improved:
            self._best = score
        self._rounds_without_improvement = 0 if improved else self._rounds_without_improvement + 1
        self._scores = {digest: old for digest, old in self._scores.items() if digest == swarm_best} | {model: score}
        return improved

    def _is_improvement(self, score: float) -> bool:
        if self._best is None:
            return True
        change = to_millionths(score) - to_millionths(self._best)
        return (change if self._metric.maximize else -change) > self._metric.min_delta * METRIC_FIXED_POINT_SCALE
