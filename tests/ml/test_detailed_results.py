"""Calibration, decision thresholds, subgroups and per-case scores."""

import math
from dataclasses import replace

import numpy as np
import pytest

from swarmp2p import ClassificationResults, ConfigError, SampleScores
from swarmp2p.ml.calibration import CalibrationTotals, roc_curve_from_counts
from swarmp2p.ml.detail_summary import summarize_details
from swarmp2p.ml.detailed_results import ScoreMoments, SiteResults


def predictions(count, seed=0):
    rng = np.random.default_rng(seed)
    risks = rng.beta(1, 2, count)
    return rng.random(count) < risks, risks


def test_calibration_totals_of_sites_add_up_to_those_of_the_pooled_cases():
    truth, risks = predictions(500)
    total = CalibrationTotals.from_predictions(truth[:90], risks[:90]) + CalibrationTotals.from_predictions(
        truth[90:], risks[90:]
    )
    assert total.to_vector() == pytest.approx(CalibrationTotals.from_predictions(truth, risks).to_vector())
    assert total.observed_over_expected().value == pytest.approx(truth.sum() / risks.sum())
    assert CalibrationTotals.from_predictions([0, 0, 1], [0, 0.3, 1]).cases == (1, 0, 0, 1, 0, 0, 0, 0, 0, 1)
    merged = total.merge_small_bins(10)
    assert sum(merged.cases) == 500
    assert all(10 <= point.events <= point.cases - 10 for point in merged.curve())


@pytest.mark.parametrize("slope", [0.5, 1, 2])
def test_calibration_slope_is_estimated_from_the_shared_bins(slope):
    def metrics(cases):
        return summarize_details([SiteResults("north", cases.scores, cases.details)])["calibration"][0]["metrics"]

    truth, risks = predictions(20_000)
    distorted = 1 / (1 + (1 / risks - 1) ** (1 / slope))
    assert metrics(ClassificationResults(truth, distorted))["calibration slope"]["value"] == pytest.approx(
        slope, rel=0.05
    )
    assert "calibration slope" not in metrics(ClassificationResults(risks > 0.5, distorted))


def test_only_a_badly_calibrated_model_gets_a_warning():
    assert not any(
        CalibrationTotals.from_predictions(*predictions(count, seed)).warning()
        for count in (5, 30, 300)
        for seed in range(50)
    )
    truth, risks = predictions(600)
    assert "risks are too low (observed/expected" in CalibrationTotals.from_predictions(truth, risks / 2).warning()
    overconfident = np.where(risks > 0.42, 0.99, 0.01)
    assert "percentage points" in CalibrationTotals.from_predictions(truth, overconfident).warning()
    assert CalibrationTotals.from_predictions([1, 0], [0, 0]).observed_over_expected() is None


def test_the_roc_curve_starts_with_the_highest_risks():
    false, true = roc_curve_from_counts([1, 3], [3, 1])
    assert (false.tolist(), true.tolist()) == ([0, 0.25, 1], [0, 0.75, 1])


def test_a_risk_at_the_threshold_counts_as_positive():
    cases = ClassificationResults([1, 1, 1, 0, 0, 0, 0], [0.2, 0.9, 0.1, 0.3, 0.1, 0.1, 0.1], threshold=0.2)
    values = {name: estimate.value for name, estimate in cases.details.decision.estimates().items()}
    assert values == {"sensitivity": 2 / 3, "specificity": 3 / 4, "PPV": 2 / 3, "NPV": 3 / 4}
    assert cases["sensitivity"] == 1 / 3


def test_sites_agree_on_group_names_despite_missing_values():
    assert ClassificationResults([0, 1, 1], [0.1, 0.8, 0.7], groups=[1.0, math.nan, 2.0]).groups["group"][0] == (
        "1",
        "2",
        "missing",
    )


def test_the_exact_risk_of_a_single_case_is_not_in_the_details():
    details = ClassificationResults([0, 1], [0.123456, 0.8], groups=["a", "b"]).details
    assert details.risks.calibration.risks[1] == details.subgroups[0].expected == 0.125  # The middle of its bin.
    assert details.subgroups[0].scores.brier == 0.125**2


@pytest.mark.parametrize(
    ("create", "message"),
    [
        (lambda: ClassificationResults([0, 1], [0.1, 0.9], threshold=20), "between 0 and 1"),
        (lambda: ClassificationResults([0], [[0.2, 0.3, 0.5]], threshold=0.2), "needs two classes"),
        (lambda: ClassificationResults([0, 1], [0.1, 0.9], groups={"sex": ["f"]}), "'sex'.*2 test cases"),
        (lambda: ClassificationResults([0] * 60, [0.1] * 60, groups={"age": range(60)}), "'age'.*60 different values"),
        (lambda: SampleScores({"Dice": 0.8}), "'Dice' has the invalid shape"),
        (lambda: SampleScores({"Dice": ["high"]}), "'Dice' is not a numeric"),
        (lambda: SampleScores([0.8]), "must be a mapping"),
    ],
)
def test_invalid_arguments_are_named(create, message):
    with pytest.raises(ConfigError, match=message):
        create()


def test_case_scores_are_a_mapping_of_means():
    scores = SampleScores({"Dice": [0.5, 1.0], "diverged": [1, math.inf]}, metrics={"RMSE": 2.0})
    assert (scores["Dice"], scores["RMSE"], math.isnan(scores["diverged"])) == (0.75, 2.0, True)
    assert [score.name for score in scores.details.case_scores] == ["Dice"]


def test_moments_of_sites_combine_to_those_of_the_pooled_cases():
    values = np.random.default_rng(0).exponential(size=50)
    combined = ScoreMoments.combine([ScoreMoments.from_values("error", part) for part in np.split(values, [1, 20])])
    assert combined.estimate() == pytest.approx(ScoreMoments.from_values("error", values).estimate())


def test_constant_scores_get_no_interval_of_zero_width():
    assert ScoreMoments.from_values("Dice", np.full(3, 0.7)).estimate() is None
    assert ScoreMoments.from_values("match", np.ones(3)).estimate().low < 0.5


def test_only_consistent_results_with_the_same_threshold_are_combined():
    def site(name, seed, threshold):
        cases = ClassificationResults(*predictions(100, seed), threshold=threshold)
        return SiteResults(name, cases.scores, cases.details)

    a, b, c, d = site("a", 1, 0.2), site("b", 2, 0.2), site("c", 3, 0.3), site("d", 4, 0.2)
    d = d._replace(details=replace(d.details, decision=replace(d.details.decision, true_positives=99)))
    rows = summarize_details([a, b, c, d])["threshold"]
    assert [(row["name"], row["cases"]) for row in rows] == [
        ("a", 100),
        ("b", 100),
        ("together, without c, d", 200),
        ("c", 100),
    ]


def test_scores_that_would_overflow_a_sum_are_left_out():
    honest = SiteResults("a", None, SampleScores({"Dice": [0.5, 0.7]}).details)
    huge = SiteResults(
        "b", None, replace(honest.details, case_scores=(ScoreMoments("Dice", 2**40 - 1, 0.5, 1.0, 0.0),))
    )
    assert [row["name"] for row in summarize_details([honest, huge])["case_scores"]] == ["a"]


def test_the_error_for_an_invalid_group_does_not_quote_the_value():
    with pytest.raises(ConfigError, match="'note' of `groups` has an invalid") as raised:
        ClassificationResults([0, 1], [0.2, 0.7], groups={"note": ["Jane Doe\nroom 4", "none"]})
    assert "Jane" not in str(raised.value)
