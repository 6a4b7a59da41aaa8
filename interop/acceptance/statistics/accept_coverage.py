"""Seeded simulations of how often the built-in models' 95% confidence intervals contain the true value.

accept_models.py shows that the results equal those of the pooled rows. For speed, these simulations therefore skip the
fixed-point encoding, and give a regression all rows in one table, with the site as a categorical predictor.
"""

from collections import defaultdict

import numpy as np
import pandas as pd
import pytest
from scipy.special import expit

from swarmp2p.ml.disclosure.sums import release, whole_site
from swarmp2p.statistics.analyses import validation
from swarmp2p.statistics.analyses.analysis import SiteData
from swarmp2p.statistics.analyses.cox import estimate_concordance
from swarmp2p.statistics.analyses.inference import make_coefficient
from swarmp2p.statistics.analyses.regression import RegressionAnalysis
from swarmp2p.statistics.analyses.regression_result import Term
from swarmp2p.statistics.survival.concordance import concordance_sums
from swarmp2p.statistics.survival.follow_up_data import SiteTimeToEventData, sum_over_risk_sets
from swarmp2p.statistics.survival.kaplan_meier import SurvivalCurve
from swarmp2p.statistics.survival.partial_likelihood import single_site_cox_likelihood
from tests.statistics.model_sites import prepare
from tests.statistics.programs import read_local_sums

each_layout = pytest.mark.parametrize(("sites", "rows"), [(4, 500), (20, 40)], ids=["4 large sites", "20 small sites"])
SLOPES, THRESHOLD = np.array([0.7, -0.4, 0.5]), 0.4


class Coverage:
    def __init__(self):
        self.hits = defaultdict(list)

    def add(self, kind, estimate, truth):
        self.hits[kind].append(estimate[1] <= truth <= estimate[2])

    def check(self, conservative=()):
        """Require 93% to 97%, or at least 93% for the kinds that the documentation calls conservative."""
        rates = {kind: np.mean(hits) for kind, hits in self.hits.items()}
        for kind, rate in rates.items():
            print(f"{kind}: {rate:.1%} of {len(self.hits[kind])} intervals")
        assert rates
        assert not {kind for kind, rate in rates.items() if not 0.93 <= rate <= (1 if kind in conservative else 0.97)}


def draw_predictors(rng, count):
    return np.column_stack([rng.normal(size=(count, 2)), rng.random(count) < 0.4])


def regress(table, family, **options):
    settings = {"family": family, "predictors": [*table.columns.drop("y")], **options}
    plan, _ = prepare(table[:1].assign(site=0), outcome="y", regression=settings)
    analysis, site = RegressionAnalysis(plan), SiteData(table, 0, 5, False)
    state = {name: np.zeros(shape) for name, shape in analysis.state_shapes().items()}
    while (progress := analysis.advance(state, read_local_sums(analysis, site, state))).state is not None:
        state = progress.state
    return progress.result()


def read_sum(declared):
    return release({"sum": declared}, lambda group: True)["sum"]


def make_table(x, y, **more):
    return pd.DataFrame({"y": y, "a": x[:, 0], "b": x[:, 1], "treated": x[:, 2] == 1, **more})


def true_performance(risks, predicted):
    """Return the metrics of `predicted` risks in a population whose members have the true `risks`."""
    ordered, positive = risks[np.argsort(predicted)], predicted >= THRESHOLD
    return {
        "AUC": ordered @ (np.cumsum(1 - ordered) - (1 - ordered) / 2) / (risks.sum() * (1 - risks).sum()),
        "Brier": np.mean(risks * (1 - risks) + (risks - predicted) ** 2),
        "observed/expected": risks.sum() / predicted.sum(),
        "sensitivity": risks @ positive / risks.sum(),
        "specificity": (1 - risks) @ ~positive / (1 - risks).sum(),
        "PPV": risks[positive].mean(),
        "NPV": 1 - risks[~positive].mean(),
    }


def true_calibration(risks, predicted):
    bins = (10 * predicted).astype(int)
    return np.bincount(bins, risks, 10) / np.maximum(1, np.bincount(bins, minlength=10))


def add_performance(coverage, performance, metrics, calibration):
    for name, estimate in performance.metrics.items():
        if estimate.low is not None:
            coverage.add(name, estimate, metrics[name])
    for point in performance.calibration.curve():
        coverage.add("calibration bins", point.observed, calibration[round(10 * point.risk_from)])


@each_layout
@pytest.mark.parametrize("site_effects", [False, True])
@pytest.mark.parametrize("family", ["logistic", "linear", "poisson"])
def test_regression_coefficients(family, site_effects, sites, rows):
    rng, coverage, site = np.random.default_rng(1), Coverage(), np.arange(sites * rows) % sites
    effects = np.linspace(0, 0.5, sites) * site_effects
    center = {"center": pd.Categorical.from_codes(site, [*map(str, range(sites))])} if site_effects else {}
    for _ in range(500):
        x = draw_predictors(rng, len(site))
        score = x @ SLOPES - 0.5 + effects[site]
        if family == "logistic":
            y = rng.random(len(x)) < expit(score)
        else:
            y = rng.normal(score) if family == "linear" else rng.poisson(np.exp(score))
        coefficients = regress(make_table(x, y, **center), family).coefficients
        for item, truth in zip(coefficients, [-0.5, *SLOPES, *effects[1:]], strict=False):
            coverage.add("site effects" if item.term.column == "center" else "coefficients", item.estimate, truth)
    coverage.check()


@each_layout
def test_apparent_performance(sites, rows):
    """The true value is the fitted model's performance in the population from which the rows are drawn."""
    rng, overall, subgroup = np.random.default_rng(2), Coverage(), Coverage()
    population = draw_predictors(rng, 5000)
    risks, treated = expit(population @ SLOPES - 0.5), population[:, 2] == 1
    for _ in range(1000):
        drawn = rng.integers(len(population), size=sites * rows)
        table = make_table(population[drawn], rng.random(len(drawn)) < risks[drawn])
        result = regress(table, "logistic", threshold=THRESHOLD, subgroups=["treated"])
        intercept, *slopes = (item.estimate.value for item in result.coefficients)
        predicted = expit(population @ slopes + intercept)
        add_performance(
            overall, result.performance, true_performance(risks, predicted), true_calibration(risks, predicted)
        )
        for category, members in (("no", ~treated), ("yes", treated)):
            own = risks[members], predicted[members]
            add_performance(
                subgroup, result.subgroups["treated"][category], true_performance(*own), true_calibration(*own)
            )
    overall.check(conservative=["Brier"])
    print("By subgroup:")
    subgroup.check(conservative=["Brier"])


@each_layout
def test_performance_on_a_held_out_site(sites, rows):
    """A held-out site's rows are independent of the model, so one imperfect model stands for the other sites' fit."""
    rng, coverage = np.random.default_rng(3), Coverage()
    population = draw_predictors(rng, 50_000)
    true, logits = population @ SLOPES - 0.5, population @ [0.8, -0.3, 0.4] - 0.3
    truth = true_performance(expit(true), expit(logits)), true_calibration(expit(true), expit(logits))
    for _ in range(2000):
        drawn = rng.integers(len(population), size=rows)
        y, own = (rng.random(rows) < expit(true[drawn])).astype(float), logits[drawn]
        totals = read_sum(validation.sum_risks(whole_site(rows), y, own, THRESHOLD, None))
        add_performance(coverage, validation.read_risk_performance(totals, None), *truth)
        counts = rng.poisson(np.exp(true[drawn])).astype(float)
        totals = read_sum(validation.sum_errors(whole_site(rows), counts, np.exp(own)))
        ratio = validation.read_error_performance(totals, "poisson", 1.0).metrics["observed/expected"]
        coverage.add("Poisson observed/expected", ratio, np.exp(true[drawn]).sum() / np.exp(own).sum())
    coverage.check(conservative=["Brier"])


def draw_follow_up(rng, rates, grid=None):
    dies, lost = rng.exponential(1 / rates), rng.uniform(0.5, 3, len(rates))
    if grid is not None:
        lost = grid[np.searchsorted(grid, lost)]
    return SiteTimeToEventData(np.minimum(dies, lost), dies <= lost, grid)


@each_layout
@pytest.mark.parametrize("stratified", [True, False])
def test_hazard_ratios_and_the_c_index(stratified, sites, rows):
    rng, coverage, grid = np.random.default_rng(4), Coverage(), None if stratified else np.linspace(0.05, 3, 60)
    risk = draw_predictors(rng, 200_000) @ SLOPES
    true_index = estimate_concordance(concordance_sums(draw_follow_up(rng, np.exp(risk - 1)), risk)).value
    for _ in range(1000 if stratified else 600):
        xs = [draw_predictors(rng, rows) for _ in range(sites)] if stratified else [draw_predictors(rng, sites * rows)]
        strata = [(draw_follow_up(rng, np.exp(x @ SLOPES - 1), grid), x) for x in xs]
        slopes, step = SLOPES.copy(), np.inf
        while np.abs(step).max() > 1e-3:
            parts = [single_site_cox_likelihood(cases, x, slopes, efron=True) for cases, x in strata]
            covariance = np.linalg.inv(sum(part.information for part in parts))
            slopes += (step := covariance @ sum(part.gradient for part in parts))
        for value, error, truth in zip(slopes, np.sqrt(np.diag(covariance)), SLOPES, strict=True):
            coverage.add("hazard ratios", make_coefficient(Term("x"), value, error).ratio, np.exp(truth))
        if stratified:
            index = estimate_concordance(sum(concordance_sums(cases, x @ slopes) for cases, x in strata))
            coverage.add("C-index", index, true_index)
    coverage.check()


@each_layout
def test_kaplan_meier_curves(sites, rows):
    rng, coverage, grid = np.random.default_rng(5), Coverage(), np.linspace(0.05, 3, 60)
    survival = np.exp(-0.6 * grid)
    for _ in range(2000):
        cases = draw_follow_up(rng, np.full(sites * rows // 2, 0.6), grid)
        events, censored = cases.sum_by_time(cases.event), cases.sum_by_time(~cases.event)
        curve = SurvivalCurve(grid, sum_over_risk_sets(events + censored), events, censored)
        estimates = np.column_stack([curve.survival, *curve.interval()])
        for point in (4, 19, 49):
            coverage.add(f"survival at time {grid[point]:.2f}", estimates[point], survival[point])
        coverage.add("median", (curve.median, *curve.median_interval()), grid[survival <= 0.5][0])
    coverage.check(conservative=["median"])
