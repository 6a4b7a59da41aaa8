"""Compares the built-in regressions across four sites with statsmodels on the pooled table, and fails above the bound.

The CPU time of the built-in regression includes all sites' work from their data frames on: the gate, design matrices, the
sums of every round with their fixed-point encoding, and the validation. statsmodels gets a ready design matrix. The results
are compared with each other, so that neither side can win by computing less.

Run it with `OMP_NUM_THREADS=1`, because idle threads of the linear algebra library count as CPU time.
"""

import argparse
import json
import sys
import time
from pathlib import Path

import numpy as np
import pandas as pd
import statsmodels.api as sm
from scipy.special import expit

from swarmp2p.ml.tabular.data_dictionary import ColumnDefinition, DataDictionary
from swarmp2p.statistics.analyses.analysis import AnalysisPlan, SiteData, run_in_process
from swarmp2p.statistics.analyses.disclosure_gate import DisclosureGate
from swarmp2p.statistics.analyses.regression import RegressionAnalysis
from swarmp2p.statistics.analyses.settings import AnalysisSettings

MAX_TIME_RATIO = 1.0
SITES = 4
FAMILIES = ("logistic", "linear", "poisson")


def compare(family: str, rows: int, columns: int) -> dict[str, float]:
    """Fit one model in both ways, and return the CPU seconds of each."""
    rng = np.random.default_rng(0)
    names = [f"x{index}" for index in range(columns)]
    x = rng.normal(size=(rows, 1 + columns))
    x[:, 0] = 1
    score = x @ rng.normal(0, columns**-0.5, 1 + columns)
    if family == "logistic":
        y = (rng.random(rows) < expit(score)).astype(float)
    else:
        y = rng.normal(score) if family == "linear" else rng.poisson(np.exp(score)).astype(float)

    start = time.process_time()
    if family == "linear":
        pooled = sm.OLS(y, x).fit()
    else:
        pooled = (sm.Logit if family == "logistic" else sm.Poisson)(y, x).fit(disp=False)
    expected = np.column_stack([pooled.params, pooled.bse])
    pooled_seconds = time.process_time() - start
    del pooled

    sites = [
        SiteData(pd.DataFrame(x[site::SITES, 1:], columns=names).assign(y=y[site::SITES]), site, 10, False)
        for site in range(SITES)
    ]
    settings = AnalysisSettings.model_validate({"regression": {"family": family, "formula": " + ".join(names)}})
    plan = AnalysisPlan(settings, DataDictionary(tuple(map(ColumnDefinition, [*names, "y"])), "y"), SITES)
    start = time.process_time()
    analysis = RegressionAnalysis(plan)
    withheld = run_in_process(DisclosureGate(plan, {"regression": analysis}), sites)
    result = run_in_process(analysis.without(withheld["regression"]), sites)
    seconds = time.process_time() - start
    found = [(item.estimate.value, item.standard_error) for item in result.coefficients if item.estimate]
    np.testing.assert_allclose(np.array(found, float), expected, rtol=1e-6)
    return {"seconds": seconds, "statsmodels_seconds": pooled_seconds, "ratio": seconds / pooled_seconds}


def main() -> int:
    """Print one line for each family. Returns 1 if a ratio exceeds the bound."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", type=int, default=1_000_000, help="the number of rows at all sites together")
    parser.add_argument("--columns", type=int, default=50, help="the number of predictors")
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the figures")
    options = parser.parse_args()
    results = {}
    for family in FAMILIES:
        results[family] = result = compare(family, options.rows, options.columns)
        print(
            f"{family}: {result['seconds']:.2f} s against {result['statsmodels_seconds']:.2f} s "
            f"({result['ratio']:.2f} times){' ABOVE THE BOUND' * (result['ratio'] > MAX_TIME_RATIO)}",
            flush=True,
        )
    if options.json:
        options.json.write_text(json.dumps(results, indent=2), encoding="utf-8")
    return int(any(result["ratio"] > MAX_TIME_RATIO for result in results.values()))


if __name__ == "__main__":
    sys.exit(main())
