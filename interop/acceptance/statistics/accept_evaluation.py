"""Site evaluation agrees with scikit-learn and SciPy on pooled data, and its intervals cover the truth."""

import numpy as np
import pytest
from scipy import special, stats
from sklearn import datasets, metrics
from sklearn.calibration import calibration_curve
from sklearn.linear_model import LinearRegression, LogisticRegression

from swarmp2p import ClassificationResults, SampleScores
from swarmp2p.ml.detail_summary import summarize_details
from swarmp2p.ml.detailed_results import ROC_BIN_EDGES, ScoreMoments, SiteResults, student_quantile
from swarmp2p.ml.metrics import ClassifierTestResults, paired_differences_from_baseline, pooled_site_metrics

DESIGNS = pytest.mark.parametrize(("sites", "size"), [(4, 400), (20, 30)])
REPETITIONS, POPULATION = 2500, 600_000
CONSERVATIVE = ("Brier", "subgroup observed/expected", "gain in AUC", "3 classes: AUC")
"""Parts of the names of the intervals that the guide documents as conservative."""


def together(results):
    sites = [SiteResults(str(index), getattr(item, "scores", None), item.details) for index, item in enumerate(results)]
    return {kind: [row for row in rows if row["name"] == "together"] for kind, rows in summarize_details(sites).items()}


def test_classifier_results_equal_those_of_scikit_learn_on_the_pooled_cases():
    x, y = datasets.load_breast_cancer(return_X_y=True)
    risks = LogisticRegression().fit(x[:, [1, 4]], y).predict_proba(x[:, [1, 4]])[:, 1]
    large, parts = x[:, 0] > 13, np.array_split(np.arange(len(y)), 4)
    found = together([ClassificationResults(y[rows], risks[rows], threshold=0.6, groups=large[rows]) for rows in parts])

    (row,) = found["calibration"]
    # A site's risks follow from its counts by bin and its total. The first point has only four patients.
    bins = np.digitize(risks, ROC_BIN_EDGES)
    lows, widths = np.r_[0, ROC_BIN_EDGES][bins], np.diff([0, *ROC_BIN_EDGES, 1])[bins]
    shared = [lows[rows] + widths[rows] * (risks - lows)[rows].sum() / widths[rows].sum() for rows in parts]
    observed, exact = calibration_curve(y, risks, n_bins=10)
    _, predicted = calibration_curve(y, np.concatenate(shared), n_bins=10)
    assert [point["observed"]["value"] for point in row["curve"]] == pytest.approx(observed)
    assert [point["predicted"] for point in row["curve"]] == pytest.approx(predicted)
    assert np.abs(predicted - exact).mean() < 0.005
    assert row["metrics"]["observed/expected"]["value"] == pytest.approx(y.sum() / risks.sum(), rel=1e-3)
    false, true, _ = metrics.roc_curve(y, bins, drop_intermediate=False)
    points = np.array([(1 - point["specificity"], point["sensitivity"]) for point in reversed(row["roc"])])
    assert points == pytest.approx(np.c_[false, true])
    assert metrics.auc(*points.T) == pytest.approx(metrics.roc_auc_score(y, risks), abs=0.005)

    for row, rows, suffix in [
        (found["threshold"][0], slice(None), ""),
        *((row, large == (row["group"] == "True"), " at 0.6") for row in found["subgroups"]),
    ]:
        tn, fp, fn, tp = metrics.confusion_matrix(y[rows], risks[rows] >= 0.6).ravel().tolist()
        for name, (right, wrong) in {
            "sensitivity": (tp, fn),
            "specificity": (tn, fp),
            "PPV": (tp, fp),
            "NPV": (tn, fn),
        }.items():
            test = stats.binomtest(right, right + wrong)
            assert [*row["metrics"][name + suffix].values()] == pytest.approx(
                [test.statistic, *test.proportion_ci(method="wilson")]
            )
    assert len(found["subgroups"]) == 2


def test_case_scores_equal_those_of_scikit_learn_and_scipy_on_the_pooled_cases():
    x, y = datasets.load_diabetes(return_X_y=True)
    predicted = LinearRegression().fit(x, y).predict(x)
    errors = abs(predicted - y)
    (row,) = together([SampleScores({"error": part}) for part in np.array_split(errors, 4)])["case_scores"]
    student, mean = stats.ttest_1samp(errors, 0).confidence_interval(), row["metrics"]["mean"]
    assert (row["cases"], mean["value"], mean["low"]) == pytest.approx(
        (len(y), metrics.mean_absolute_error(y, predicted), student.low)
    )
    bootstrap = stats.bootstrap([errors], np.mean, rng=np.random.default_rng(0)).confidence_interval
    assert student.high < mean["high"] == pytest.approx(bootstrap.high, rel=0.005)
    assert [*map(student_quantile, range(1, 200))] == pytest.approx(stats.t.ppf(0.975, range(1, 200)), rel=2e-4)


def score_each_site(truth, probabilities):
    """Compute all sites' basic results at once, from arrays with the axes site, case and class."""
    is_class = truth[..., None] == np.arange(probabilities.shape[-1])
    cases, right = is_class.sum(1), (is_class & (probabilities.argmax(-1) == truth)[..., None]).sum(1)
    pairs = cases * (truth.shape[1] - cases)
    ranks = probabilities.argsort(1).argsort(1) + 1
    aucs = ((ranks * is_class).sum(1) - cases * (cases + 1) / 2) / np.maximum(pairs, 1)
    aucs, briers = np.where(pairs > 0, aucs, None), ((probabilities - is_class) ** 2).sum(-1).mean(1) / 2
    names = tuple(map(str, range(probabilities.shape[-1])))
    columns = (array.tolist() for array in (cases, right, aucs, briers))
    return [ClassifierTestResults(names, *map(tuple, counts), brier) for *counts, brier in zip(*columns, strict=True)]


def binary_intervals(rng, sites, size):
    """Test two imperfect models at sites whose event rates differ."""
    logits = rng.normal(np.linspace(-1.2, -0.4, sites)[:, None], 1.5, (sites, size))
    truth = (rng.random(logits.shape) < special.expit(logits)).astype(int)
    risks, worse = (special.expit(0.9 * logits + 0.1 + rng.normal(0, noise, logits.shape)) for noise in (0.3, 1.0))
    by_site = score_each_site(truth, np.stack([1 - risks, risks], -1))
    found = dict(pooled_site_metrics(by_site))
    # The sites' detailed results add up to those of the pooled cases.
    pooled = ClassificationResults(truth.ravel(), risks.ravel(), threshold=0.2, groups=rng.random(truth.size) < 0.3)
    found["AUC of a secure sum"] = pooled.scores.estimates()["AUC"]
    found["observed/expected"] = pooled.details.risks.calibration.observed_over_expected()
    found |= {
        f"bin from {point.risk_from}": point.observed for point in pooled.details.risks.calibration.curve()[1:8:3]
    }
    found |= {f"{name} at 0.2": item for name, item in pooled.details.decision.estimates().items()}
    subgroup = summarize_details([SiteResults("all", pooled.scores, pooled.details)])["subgroups"][1]["metrics"]
    found |= {f"subgroup {name}": tuple(subgroup[name].values()) for name in ("AUC", "observed/expected", "PPV at 0.2")}
    site, other = (
        ClassificationResults(truth[-1], risks[-1], threshold=0.2),
        ClassificationResults(truth[-1], worse[-1]),
    )
    at_site = site.scores.estimates() | {"observed/expected": site.details.risks.calibration.observed_over_expected()}
    at_site |= {f"{name} at 0.2": item for name, item in site.details.decision.estimates().items()}
    gains = paired_differences_from_baseline(site.scores, other.scores, site.correlations(other))
    at_site |= {f"gain in {name}": item for name, item in gains.items()}
    return found | {f"one site: {name}": item for name, item in at_site.items()}


def three_class_intervals(rng, sites, size):
    truth = rng.choice(3, (sites, size), p=[0.5, 0.3, 0.2])
    by_site = score_each_site(truth, special.softmax(rng.normal(size=(sites, size, 3)) + 1.5 * np.eye(3)[truth], -1))
    return {f"3 classes: {name}": item for name, item in pooled_site_metrics(by_site).items()}


def score_intervals(rng, sites, size):
    shape, level = (sites, size), np.linspace(0.9, 1.1, sites)[:, None]
    scores = {
        "Dice": rng.beta(8 * level, 2, shape),
        "absolute error": abs(rng.normal(0, level, shape)),
        "perplexity": rng.lognormal(3 * level, 0.6, shape),
        "exact match": (rng.random(shape) < 0.6 * level).astype(float),
    }
    return {
        label + name: ScoreMoments.from_values(name, cases).estimate()
        for name, values in scores.items()
        for label, cases in (("", values.ravel()), ("one site: ", values[-1]))
    }


@DESIGNS
@pytest.mark.parametrize("compute_intervals", [binary_intervals, three_class_intervals, score_intervals])
def test_intervals_cover_the_truth(compute_intervals, sites, size):
    rng = np.random.default_rng(0)
    truth = {name: item[0] for name, item in compute_intervals(rng, sites, POPULATION // sites).items()}
    runs = [compute_intervals(rng, sites, size) for _ in range(REPETITIONS)]
    coverage = {
        name: np.mean([run[name][1] <= value <= run[name][2] for run in runs if name in run])
        for name, value in truth.items()
    }
    print("; ".join(f"{name} {share:.1%}" for name, share in coverage.items()))
    assert not {
        name: share
        for name, share in coverage.items()
        if share < 0.93 or (share > 0.97 and not any(part in name for part in CONSERVATIVE))
    }
