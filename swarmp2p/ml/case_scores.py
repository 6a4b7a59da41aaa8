"""`SampleScores`, a model's scores for each of a member's test cases, such as Dice coefficients or absolute errors."""

import math
from collections.abc import Iterator, Mapping
from copy import copy
from typing import Any

import numpy as np
from numpy.typing import NDArray

from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.cases import _to_numpy
from swarmp2p.ml.detailed_results import MAX_CASE_SCORES, MAX_SCORE_MAGNITUDE, DetailedResults, ScoreMoments
from swarmp2p.ml.disclosure.sums import declare_binned, release_large, whole_site
from swarmp2p.ml.metrics import (
    MAX_CLASS_OR_METRIC_NAME_LENGTH,
    MIN_CLASS_SIZE_TO_DISCLOSE,
    is_valid_class_or_metric_name,
)


class SampleScores(Mapping[str, float]):
    """A model's scores for each test case, which a learner's `evaluate` may return instead of plain numbers.

    The object maps each score's name to its mean. Site evaluation shows each mean with its number of cases and its 95%
    confidence interval. A site shares only each score's count and moments, but those determine the values of up to
    three cases. With fewer than ten cases, they are therefore computed from values with two significant digits.

    Args:
        scores: One value per test case for each score's name, as an array, a tensor or a list. Leave out the cases for
            which a score is undefined, because the mean of a score with a NaN or an infinite value is NaN.
        metrics: Additional metrics by name that are not means over cases, such as the RMSE.

    Raises:
        ConfigError: If a name is invalid, or a score does not have one number per case.

    Example:
        ```python
        def evaluate(self):
            return SampleScores({"absolute error": abs(self.model.predict(self.x_test) - self.y_test)})
        ```
    """

    def __init__(self, scores: Mapping[str, Any], *, metrics: Mapping[str, float] | None = None) -> None:
        if not hasattr(scores, "keys") or not 0 < len(scores.keys()) <= MAX_CASE_SCORES:
            raise ConfigError(
                f"`scores` must be a mapping with 1 to {MAX_CASE_SCORES} scores.",
                'Pass the values of each score by name, as in SampleScores({"Dice": values}).',
            )
        self.per_case = {name: _parse_score(name, values) for name, values in scores.items()}
        """The values of each score in float64."""
        moments = {
            name: _summarize_score(name, values)
            for name, values in self.per_case.items()
            if (abs(values) <= MAX_SCORE_MAGNITUDE).all()
        }
        self.shares_details = True
        self.details = DetailedResults(case_scores=tuple(moments.values()))
        """The summaries of the scores, which a peer can share."""
        self._metrics = {name: moments[name].mean if name in moments else math.nan for name in self.per_case}
        self._metrics |= metrics or {}

    def __getitem__(self, name: str) -> float:
        return self._metrics[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._metrics)

    def __len__(self) -> int:
        return len(self._metrics)

    def __repr__(self) -> str:
        return f"SampleScores({self._metrics})"

    def with_metrics(self, metrics: Mapping[str, float]) -> "SampleScores":
        """Return a copy of these scores with additional metrics.

        Args:
            metrics: The metrics to add or replace, by name.

        Returns:
            A new `SampleScores` object that shares the values of this one.
        """
        extended = copy(self)
        extended._metrics = self._metrics | dict(metrics)
        return extended


def _summarize_score(name: str, values: NDArray[np.float64]) -> ScoreMoments:
    is_small = len(values) < MIN_CLASS_SIZE_TO_DISCLOSE
    moments = ScoreMoments.from_values(name, np.array([float(f"{x:.2g}") for x in values]) if is_small else values)
    figures = [moments.mean, moments.squares, moments.cubes]
    declared = declare_binned(figures) if is_small else whole_site(len(values)).summarize(figures)
    return ScoreMoments(name, len(values), *release_large({name: declared}, MIN_CLASS_SIZE_TO_DISCLOSE)[name].tolist())


def _parse_score(name: Any, value: Any) -> NDArray[np.float64]:
    if not isinstance(name, str) or not is_valid_class_or_metric_name(name):
        raise ConfigError(
            f"Invalid score name: {name!r:.40}.",
            f"Use 1 to {MAX_CLASS_OR_METRIC_NAME_LENGTH} characters on a single line.",
        )
    hint = "Pass one number per test case, not their mean."
    try:
        values = _to_numpy(value).astype(np.float64)
    except (TypeError, ValueError):
        raise ConfigError(f"The score {name!r} is not a numeric array.", hint) from None
    if not values.ndim or not values.size or values.shape[1:] not in ((), (1,)):
        raise ConfigError(f"The score {name!r} has the invalid shape {values.shape}.", hint)
    return values.reshape(-1)
