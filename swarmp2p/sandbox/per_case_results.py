"""The encoding in which a training script passes a `ClassificationResults` or `SampleScores` object to its node."""

from collections.abc import Mapping
from typing import Any

import numpy as np

from swarmp2p.core.errors import SwarmError
from swarmp2p.ml.case_scores import SampleScores
from swarmp2p.ml.cases import ClassificationResults
from swarmp2p.sandbox.messages import Evaluation


def encode_per_case_results(
    results: ClassificationResults | SampleScores, metrics: dict[str, float]
) -> tuple[Evaluation, dict[str, Any]]:
    """Return the script's answer, and the arrays to write to its output file."""
    if isinstance(results, SampleScores):
        scores = {f"score.{index}": values for index, values in enumerate(results.per_case.values())}
        return Evaluation(metrics, scores=[*results.per_case]), scores
    arrays = {"truth": results.y_true, "probabilities": results.probabilities, "rows": results.rows}
    arrays |= {f"group.{index}": indices for index, (_, indices) in enumerate(results.groups.values())}
    groups = tuple((variable, names) for variable, (names, _) in results.groups.items())
    answer = Evaluation(
        metrics, classes=results.classes, calibration=results.shares_details, threshold=results.threshold, groups=groups
    )
    return answer, arrays


def has_per_case_results(answer: Evaluation) -> bool:
    """Return whether a script's answer comes with an output file of per-case results."""
    return answer.classes is not None or answer.scores is not None


def decode_per_case_results(
    answer: Evaluation, arrays: Mapping[str, Any], metrics: Mapping[str, float]
) -> ClassificationResults | SampleScores:
    """Rebuild and validate the object that an untrusted script has encoded.

    Raises:
        ValueError: If the answer or the arrays are invalid. A missing entry raises `KeyError`.
    """
    try:
        if answer.classes is None:
            scores = {name: arrays[f"score.{index}"] for index, name in enumerate(answer.scores or ())}
            return SampleScores(scores, metrics=metrics)
        groups = {
            variable: np.array(names, object)[arrays[f"group.{index}"]]
            for index, (variable, names) in enumerate(answer.groups)
        }
        return ClassificationResults(
            arrays["truth"],
            arrays["probabilities"],
            classes=answer.classes,
            rows=arrays["rows"],
            metrics=metrics,
            positions=True,
            calibration=answer.calibration,
            threshold=answer.threshold,
            groups=groups,
        )
    except (SwarmError, IndexError) as error:
        raise ValueError(error.args[0]) from None
