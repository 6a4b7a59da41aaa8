"""Pooled evaluation results for sites that may not disclose their own (docs/reference/protocol.md, section 14).

Each site masks its counts, and the masks cancel in the sum.
"""

import base64
import hashlib
import json
import logging
from collections.abc import Sequence

import numpy as np
from numpy.typing import ArrayLike, NDArray

from swarmp2p.common.identity import Key
from swarmp2p.ml.calibration import RISK_BIN_EDGES, CalibrationTotals
from swarmp2p.ml.cases import ClassificationResults
from swarmp2p.ml.detailed_results import RiskDistribution
from swarmp2p.ml.disclosure.sums import declare_counts, release_large
from swarmp2p.ml.metrics import MIN_CLASS_SIZE_TO_DISCLOSE, ClassifierTestResults
from swarmp2p.peer.evaluation.signed_results import (
    ResultsTable,
    SecureSumContribution,
    Statement,
    format_address_as_hex,
)

AUC_HISTOGRAM_BIN_EDGES = 1 / (1 + np.exp(-np.linspace(-10, 10, 127)))
"""The edges of the probability histogram that is used for the AUC. Bins are finer near 0 and 1."""
AUC_HISTOGRAM_BIN_COUNT = len(AUC_HISTOGRAM_BIN_EDGES) + 1
_HISTOGRAM_BIN_CENTERS = 1 / (1 + np.exp(-(np.arange(AUC_HISTOGRAM_BIN_COUNT) - 63.5) * 20 / 126))
"""The probability that stands for the cases of each bin, which is the middle of the bin on the logit scale."""
METRIC_COUNTERS_PER_CLASS = 1 + 2 * AUC_HISTOGRAM_BIN_COUNT
"""The number of counts per class: its correct cases, a histogram of its cases, and a histogram of all other cases."""
BRIER_FIXED_POINT_SCALE = 2**20
"""The fixed-point scale in which Brier scores are summed."""
AUC_BINNING_ERROR_TOLERANCE = 0.01
"""The change in a site's AUC from binning above which the site is warned."""

_log = logging.getLogger(__name__)


def predictions_to_count_vector(cases: ClassificationResults) -> NDArray[np.uint64]:
    """Return the vector that a site contributes to the secure sum of test results: for each class, the number of
    correct predictions and histograms of the predicted probabilities, and then the summed Brier score.
    """
    assert cases.scores is not None
    rows: list[ArrayLike] = []
    for class_index, correct in enumerate(cases.scores.right):
        bins, is_positive = (
            AUC_HISTOGRAM_BIN_EDGES.searchsorted(cases.probabilities[:, class_index]),
            cases.y_true == class_index,
        )
        rows += [
            [correct],
            np.bincount(bins[is_positive], minlength=AUC_HISTOGRAM_BIN_COUNT),
            np.bincount(bins[~is_positive], minlength=AUC_HISTOGRAM_BIN_COUNT),
        ]
    counts = release_large({"counts": declare_counts(np.concatenate(rows))}, MIN_CLASS_SIZE_TO_DISCLOSE)["counts"]
    return np.append(counts, round(cases.scores.brier * cases.scores.total * BRIER_FIXED_POINT_SCALE)).astype("<u8")


def mask_site_metric_counts(
    share: SecureSumContribution, cases: ClassificationResults, key: Key, tables: Sequence[Statement[ResultsTable]]
) -> SecureSumContribution:
    """Return `share`, this site's contribution to a secure sum, filled with the counts of its test predictions. The
    counts are hidden by pairwise masks with the members that signed `tables`.

    A share must be masked only once, because two sums that differ by one member would reveal that member's counts.
    """
    me, others = format_address_as_hex(key.address), {format_address_as_hex(entry.member): entry for entry in tables}
    roster = {me: share.nonce} | {other: entry.says.share.nonce for other, entry in others.items() if entry.says.share}
    group_context = json.dumps([share.model, share.classes, sorted(roster.items())]).encode()
    counts = predictions_to_count_vector(cases)
    _warn_if_binning_distorts_auc(cases)
    for other, table in others.items():
        stream = hashlib.shake_256(b"swarmp2p sum" + key.exchange(table.public) + group_context).digest(counts.nbytes)
        (np.add if me < other else np.subtract)(counts, np.frombuffer(stream, "<u8"), out=counts)
    return share.model_copy(update={"roster": roster, "masked": base64.b64encode(counts.tobytes()).decode()})


def _warn_if_binning_distorts_auc(cases: ClassificationResults) -> None:
    """Warn if grouping the predicted probabilities into histogram bins distorts this site's AUC, and therefore the AUC
    over all sites.
    """
    assert cases.scores is not None
    exact, binned = (
        scores.values().get("AUC", 0.0)
        for scores in (cases.scores, _count_vector_to_metrics(predictions_to_count_vector(cases), cases.classes))
    )
    if abs(exact - binned) > AUC_BINNING_ERROR_TOLERANCE:
        _log.warning(
            "The securely aggregated AUC may be inaccurate. Secure aggregation groups the predicted "
            "probabilities into %d bins. This binning changes this site's AUC from %.3f to %.3f. The predicted "
            "probabilities are probably "
            "too close to 0 and 1, or to each other. Calibrate the model, or report each site's own AUC.",
            AUC_HISTOGRAM_BIN_COUNT,
            exact,
            binned,
        )


def aggregate_masked_site_scores(
    tables: Sequence[Statement[ResultsTable]], model: str
) -> tuple[ClassifierTestResults, list[Statement[ResultsTable]]] | None:
    """Add up the sites' masked test results so that the masks cancel, and return a model's classification scores over
    all sites, with the signed results tables that contributed.

    The result is None if a site's contribution is missing or the contributions are inconsistent.
    """
    shares = {
        format_address_as_hex(entry.member): (entry, share)
        for entry in tables
        if (share := entry.says.share) and share.model == model
    }
    for _, first in sorted(shares.values(), key=lambda entry: -len(entry[1].roster)):
        parts = [
            shares[member] for member in first.roster if member in shares and shares[member][1].roster == first.roster
        ]
        if (
            len(parts) == len(first.roster) > 1
            and (scores := _add_masked_counts([share for _, share in parts])) is not None
        ):
            return scores, [table for table, _ in parts]
    return None


def estimate_summed_risk_distribution(tables: Sequence[Statement[ResultsTable]]) -> RiskDistribution | None:
    """Return the distribution of predicted risks in a secure sum, or None unless there are two classes.

    `tables` are those that `aggregate_masked_site_scores` returned. The expected events are approximate, because each case
    counts with the risk at the center of its bin.
    """
    shares = [table.says.share for table in tables if table.says.share is not None]
    if len(shares[0].classes) != 2:
        return None
    positive_class = _unmask(shares)[METRIC_COUNTERS_PER_CLASS:-1]
    events, non_events = positive_class[1:].reshape(2, AUC_HISTOGRAM_BIN_COUNT)
    cases, bins = (
        (events + non_events).astype(np.float64),
        np.searchsorted(RISK_BIN_EDGES[1:-1], _HISTOGRAM_BIN_CENTERS),
    )
    columns = (cases, events.astype(np.float64), cases * _HISTOGRAM_BIN_CENTERS)
    try:
        totals = CalibrationTotals.from_vector([np.bincount(bins, column) for column in columns])
        return RiskDistribution(totals, tuple(events.tolist()), tuple(non_events.tolist()))
    except ValueError:  # A member has contributed impossible counts.
        return None


def _unmask(shares: Sequence[SecureSumContribution]) -> NDArray[np.uint64]:
    total: NDArray[np.uint64] = np.stack(
        [np.frombuffer(base64.b64decode(share.masked), "<u8") for share in shares]
    ).sum(0)
    return total


def _add_masked_counts(shares: Sequence[SecureSumContribution]) -> ClassifierTestResults | None:
    classes = shares[0].classes
    try:
        return _count_vector_to_metrics(_unmask(shares), classes)
    except (ValueError, IndexError):
        return None


def _count_vector_to_metrics(total: NDArray[np.uint64], classes: tuple[str, ...]) -> ClassifierTestResults:
    rows = total[:-1].reshape(len(classes), METRIC_COUNTERS_PER_CLASS).astype(np.float64)
    positives, negatives = rows[:, 1 : 1 + AUC_HISTOGRAM_BIN_COUNT], rows[:, 1 + AUC_HISTOGRAM_BIN_COUNT :]
    cases, pairs = positives.sum(1), positives.sum(1) * negatives.sum(1)
    concordant = (positives * (negatives.cumsum(1) - negatives / 2)).sum(1)
    return ClassifierTestResults(
        classes,
        tuple(map(int, cases)),
        tuple(map(int, rows[:, 0])),
        tuple(
            float(concordant_pairs / pair_count) if pair_count else None
            for concordant_pairs, pair_count in zip(concordant, pairs, strict=True)
        ),
        min(1.0, int(total[-1]) / BRIER_FIXED_POINT_SCALE / max(1, int(cases.sum()))),
    )
