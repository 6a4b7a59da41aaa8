"""Classification metrics and their confidence intervals."""

import math
from statistics import NormalDist
from typing import Any

import numpy as np
import pytest

from swarmp2p import ClassificationResults, ConfigError
from swarmp2p.ml.metrics import (
    ClassifierTestResults,
    paired_differences_from_baseline,
    pooled_site_metrics,
    wilson_interval,
)
from tests.long_runs import long_cases
from tests.peer.evaluation.made_up import cases, pooled


def pairwise_auc(said: Any, inside: Any) -> float:
    """The AUC by its definition."""
    return float(np.mean([(a > b) + (a == b) / 2 for a in said[inside] for b in said[~inside]]))


def test_binary_metrics_match_their_definitions_with_ties() -> None:
    truth, said = np.array([0, 0, 0, 1, 1] * 2), np.array([0.1, 0.6, 0.4, 0.6, 0.9] * 2)
    found = ClassificationResults(truth, said)
    assert dict(found) == pytest.approx(
        {
            "accuracy": 0.8, "AUC": pairwise_auc(said, truth == 1), "sensitivity": 1, "specificity": 2 / 3,
            "balanced accuracy": 5 / 6, "Brier": np.mean((said - truth) ** 2),
            "loss": -np.log([0.9, 0.4, 0.6, 0.6, 0.9]).mean(),
        }
    )  # fmt: skip
    assert {name: each.value for name, each in found.scores.estimates().items()} == pytest.approx(found.scores.values())


def test_multiclass_metrics_skip_a_class_without_cases() -> None:
    found = cases(12, 0, 20, 7)
    aucs = [pairwise_auc(found.probabilities[:, kind], found.y_true == kind) for kind in (0, 2, 3)]
    assert found["AUC"] == pytest.approx(np.mean(aucs))
    assert found.scores.cases == (12, 0, 20, 7)
    assert [*found.scores.recalls()] == ["0", "2", "3"]
    assert "sensitivity" not in found


def test_one_class_alone_has_no_auc_and_a_diverged_model_no_metrics() -> None:
    assert math.isnan(cases(0, 12)["AUC"])
    assert [*cases(0, 12).scores.estimates()] == ["accuracy", "sensitivity", "Brier"]
    diverged = ClassificationResults([0, 1], [math.nan, 0.5])
    assert diverged.scores is None
    assert all(map(math.isnan, diverged.values()))


def test_labels_can_be_class_names_or_indexes() -> None:
    named = {"classes": ["well", "ill"], "metrics": {"F1": 0.5}}
    assert (
        ClassificationResults(["ill", "well"], [0.9, 0.2], **named).y_true.tolist()
        == ClassificationResults([1, 0], [0.9, 0.2], **named).y_true.tolist()
    )
    assert ClassificationResults([2, 1], [0.9, 0.2], classes=[1, 2]).y_true.tolist() == [1, 0]
    assert ClassificationResults([True, False], [0.9, 0.2], **named)["F1"] == 0.5


@pytest.mark.parametrize(
    ("given", "more", "said"),
    [
        (([0, 1], [[2.0, -1.0], [0.3, 0.1]]), {}, "`probabilities` must be between 0 and 1"),
        (([0, 1], [[0.5, 0.1], [0.3, 0.1]]), {}, "`probabilities` must be between 0 and 1"),
        (([], []), {}, "`probabilities` has the invalid shape"),
        (([0, 1], ["a", "b"]), {}, "is not a numeric array"),
        (([0, 1, 1], [0.2, 0.3]), {}, "`y_true` has the shape"),
        (([0, 2], [0.2, 0.3]), {}, "not one of the classes"),
        (([0, 1], [0.2, 0.3]), {"classes": ["a", "a"]}, "exactly one unique class name for each column"),
        (([0, 1], [0.2, 0.3]), {"classes": ["a", "b\n"]}, "Invalid class name"),
        (([0, 1], [0.2, 0.3]), {"rows": ["Miller", "Smith"]}, "patient names or patient IDs"),
        (([0, 1], [0.2, 0.3]), {"rows": [4, 4]}, "a unique integer for each test case"),
    ],
)
def test_invalid_cases_arguments_are_rejected(given: tuple[Any, Any], more: dict[str, Any], said: str) -> None:
    with pytest.raises(ConfigError, match=said):
        ClassificationResults(*given, **more)


def test_wilson_interval_matches_published_values() -> None:
    """Newcombe (1998), table I."""
    assert wilson_interval(81 / 263, 263)[1:] == pytest.approx((0.2553, 0.3662), abs=1e-4)
    assert wilson_interval(0.0, 20)[1:] == pytest.approx((0, 0.1611), abs=1e-4)


def test_perfect_score_on_two_cases_has_a_wide_interval() -> None:
    found = cases(2, 200, skill=20).scores.estimates()
    assert [found[name].value for name in ("specificity", "AUC", "balanced accuracy")] == [1, 1, 1]
    assert found["specificity"].low < 0.35
    assert found["AUC"].low < 0.7
    assert found["balanced accuracy"].low < 0.7
    assert cases(200, 200, skill=20).scores.estimates()["AUC"].low > 0.99


@pytest.mark.integration
@pytest.mark.parametrize("counts", [(3, 38), *long_cases([((40, 60),)])])
def test_auc_and_auc_difference_intervals_cover_the_true_value(counts: tuple[int, int]) -> None:
    """The two models have correlated errors. Scores are normally distributed, so the true AUC is known."""
    rng, truth, hits = np.random.default_rng(1), np.repeat([0, 1], counts), []
    real = [(1 + math.erf(apart / 2)) / 2 for apart in (1.5, 1.0)]
    for _ in range(300):
        noise = 0.8 * rng.normal(size=len(truth)) + 0.6 * rng.normal(size=(2, len(truth)))
        one, other = (
            ClassificationResults(truth, 1 / (1 + np.exp(-apart * truth - each)))
            for apart, each in zip((1.5, 1.0), noise, strict=True)
        )
        auc, gain = (
            one.scores.estimates()["AUC"],
            paired_differences_from_baseline(one.scores, other.scores, one.correlations(other))["AUC"],
        )
        hits.append([auc.low <= real[0] <= auc.high, gain.low <= real[0] - real[1] <= gain.high])
    assert np.mean(hits, axis=0).min() > 0.92


def test_newcombe_paired_interval_matches_published_values() -> None:
    """Newcombe (1998, paired data), table III, method 10: both right, the first alone, the second alone, neither."""

    def gain(*counts: int) -> tuple[float, ...]:
        one, other = (
            ClassificationResults([1] * sum(counts), np.repeat(right, counts)) for right in ([1, 1, 0, 0], [1, 0, 1, 0])
        )
        return paired_differences_from_baseline(one.scores, other.scores, one.correlations(other))["accuracy"][1:]

    assert gain(36, 12, 2, 0) == pytest.approx((0.0569, 0.3404), abs=1e-4)
    assert gain(20, 12, 2, 16) == pytest.approx((0.0562, 0.3292), abs=1e-4)
    low, high = gain(10, 0, 0, 10)
    assert low < -0.08 < 0.08 < high


def test_pairing_narrows_the_interval_of_a_difference() -> None:
    one, other = cases(80, 80), cases(80, 80, skill=1.0)
    paired, apart = (
        paired_differences_from_baseline(one.scores, other.scores, each)["AUC"]
        for each in (one.correlations(other), {})
    )
    assert apart.low < paired.low < paired.value < paired.high < apart.high
    assert (
        one.correlations(cases(79, 81)) == paired_differences_from_baseline(one.scores, cases(79, 81).scores, {}) == {}
    )


def test_pooled_site_metrics_match_the_pooled_cases_with_a_stratified_auc() -> None:
    sites = [cases(30, 5, seed=1), cases(10, 50, seed=2), cases(0, 10, seed=3)]
    found, whole = pooled_site_metrics([each.scores for each in sites]), pooled(sites).scores.estimates()
    for name in whole.keys() - {"AUC"}:
        assert found[name] == pytest.approx(whole[name])
    assert found["AUC"].value == pytest.approx((150 * sites[0]["AUC"] + 500 * sites[1]["AUC"]) / 650)


@pytest.mark.parametrize(
    "wrong",
    [
        {"cases": (0, 0), "right": (0, 0)}, {"right": (4, 1)}, {"right": (-1, 1)}, {"auc": (None, 0.5)}, {"auc": (1.5, 0.5)},
        {"brier": math.nan}, {"classes": ("a",)}, {"classes": ("a", "\x1b[2J")},
    ],
)  # fmt: skip
def test_impossible_classifier_results_are_rejected(wrong: dict[str, Any]) -> None:
    good = {"classes": ("a", "b"), "cases": (3, 3), "right": (2, 1), "auc": (0.5, 0.5), "brier": 0.2}
    ClassifierTestResults(**good)
    with pytest.raises(ValueError, match=r"\w"):
        ClassifierTestResults(**good | wrong)


def test_numbers_that_spell_class_names_are_never_taken_for_positions() -> None:
    said, grades = np.eye(3), {"classes": ["1", "2", "3"]}
    assert (
        ClassificationResults([1, 2, 3], said, **grades)["accuracy"]
        == ClassificationResults([0, 1, 2], said, **grades)["accuracy"]
        == 1
    )
    assert ClassificationResults([2.0, 3.0], said[1:], **grades)["accuracy"] == 1
    assert ClassificationResults([1, 2], said[1:], **grades, positions=True)["accuracy"] == 1
    assert ClassificationResults([1, 2], said[1:], classes=["0", "1", "2"])["accuracy"] == 1
    for truth, classes in (([1, 2], ["1", "2", "3"]), ([0, 1], ["1", "0", "2"])):
        with pytest.raises(ConfigError, match=r"could be the class .* or the index .* positions=True"):
            ClassificationResults(truth, said[:2], classes=classes)


@pytest.mark.integration
def test_the_auc_interval_of_many_small_sites_covers_the_truth() -> None:
    random, shift = np.random.default_rng(1), math.sqrt(2) * NormalDist().inv_cdf(0.95)
    covered = 0
    for _ in range(400):
        aucs = (random.normal(shift, size=(25, 2, 1)) > random.normal(size=(25, 1, 30))).mean(axis=(1, 2))
        found = pooled_site_metrics(
            [ClassifierTestResults(("a", "b"), (30, 2), (0, 0), (auc, auc), 0.1) for auc in aucs]
        )["AUC"]
        covered += found.low <= 0.95 <= found.high
    assert 0.93 <= covered / 400 <= 0.99


@pytest.mark.integration
def test_the_balanced_accuracy_interval_of_many_small_classes_covers_the_truth() -> None:
    names, covered = tuple(map(str, range(20))), 0
    for right in np.random.default_rng(0).binomial(3, 0.9, (400, 20)).tolist():
        found = ClassifierTestResults(names, (3,) * 20, tuple(right), (0.9,) * 20, 0.1).estimates()["balanced accuracy"]
        covered += found.low <= 0.9 <= found.high
    assert covered / 400 >= 0.93
