"""The one step in which a member, or a study's validation site, takes the small counts out of a result that it will sign."""

from collections.abc import Sequence

from swarmp2p.ml.detailed_results import ScoreMoments
from swarmp2p.ml.result_redaction import redact_details, redact_numbers
from swarmp2p.ml.small_counts import has_only_large_classes, is_publishable_score
from swarmp2p.peer.evaluation.signed_results import EvaluationResult


def redact_result(result: EvaluationResult, metric: str, case_scores: Sequence[ScoreMoments]) -> EvaluationResult:
    """Return a result without any count that a report would withhold, or any figure from which such a count follows.

    Args:
        result: The exact result.
        metric: The name of the swarm's metric.
        case_scores: The per-case scores whose means are among the result's numbers.
    """
    if result.scores is not None and not has_only_large_classes([result.scores]):
        numbers = redact_numbers(result.numbers, result.scores, is_merged_model=result.trained_by is None)
        return result.model_copy(
            update={"numbers": numbers, "scores": None, "correlations": {}, "details": None, "is_redacted": True}
        )
    small = [score for score in case_scores if not is_publishable_score(score)]
    proportions = {score.name for score in small if score.is_proportion}
    return result.model_copy(
        update={
            "numbers": {name: value for name, value in result.numbers.items() if name not in proportions},
            "details": result.details and redact_details(result.details, result.scores),
            "is_redacted": any(score.name == metric for score in small),
        }
    )
