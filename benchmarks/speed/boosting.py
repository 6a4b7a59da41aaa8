"""Compare the CPU time and memory of four simulated `BoostingLearner`s with gradient boosting on the pooled rows."""

import argparse
import json
import multiprocessing
import sys
import time
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from sklearn.ensemble import HistGradientBoostingClassifier
from sklearn.metrics import roc_auc_score

from benchmarks.speed.tables import peak_mib
from swarmp2p import simulate
from swarmp2p.adapters.boosting import BoostingLearner
from swarmp2p.ml.boosting.schedule import MAX_ROUNDS

COLUMNS = 30
MAX_GROWTH_PER_ROW = 1.5


def make_rows(count: int, seed: int) -> tuple[Any, Any]:
    """Return rows whose outcome has linear effects, an interaction, a curve and a threshold."""
    rng = np.random.default_rng(seed)
    x = rng.standard_normal((count, COLUMNS))
    log_odds = x[:, :10].sum(axis=1) / 3 + x[:, 0] * x[:, 1] + np.sin(2 * x[:, 2]) + (x[:, 3] > 1) - 1
    return x, (log_odds > rng.logistic(size=count)).astype(int)


def measure(rows: int, is_swarm: bool) -> tuple[float, float, float]:
    """Train one model. Returns the CPU seconds, the MiB that the rows and the training added, and the test AUC."""
    before = peak_mib()
    x, y = make_rows(rows, 0)
    start = time.process_time()
    if is_swarm:
        make_learner = partial(BoostingLearner, classes=[0, 1])
        model = make_learner(x[:1], y[:1], send_small_groups=True)  # It only predicts.
        model.set_weights(simulate(make_learner, (x, y), members=4, rounds=MAX_ROUNDS).final)
    else:
        model = HistGradientBoostingClassifier(random_state=0).fit(x, y)
    costs = (time.process_time() - start, peak_mib() - before)
    x_test, y_test = make_rows(50_000, 1)
    return *costs, roc_auc_score(y_test, model.predict_proba(x_test)[:, 1])


def main() -> int:
    """Print one line for each size. Returns 1 if the time or the memory per row grows beyond its bound."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rows", type=int, nargs="+", default=[100_000, 1_000_000])
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the figures")
    options = parser.parse_args()
    results = {}
    costs_per_row = []
    for rows in sorted(options.rows):
        with multiprocessing.get_context("spawn").Pool(1, maxtasksperchild=1) as pool:
            swarm, pooled = (pool.apply(measure, (rows, is_swarm)) for is_swarm in (True, False))
        print(
            f"{rows:,} rows: {swarm[0]:.1f} s against {pooled[0]:.1f} s ({swarm[0] / pooled[0]:.1f} times), "
            f"{swarm[1]:.0f} MiB against {pooled[1]:.0f} MiB, AUC {swarm[2]:.3f} against {pooled[2]:.3f}",
            flush=True,
        )
        results[rows] = {"columns": ["seconds", "added_mib", "auc"], "swarm": swarm, "pooled": pooled}
        costs_per_row.append(np.array(swarm[:2]) / rows)
    growth = costs_per_row[-1] / costs_per_row[0]
    print(f"Per row, the largest table takes {growth[0]:.2f} times the time and {growth[1]:.2f} times the memory.")
    if options.json:
        options.json.write_text(json.dumps(results, indent=2), encoding="utf-8")
    return int(growth.max() > MAX_GROWTH_PER_ROW)


if __name__ == "__main__":
    sys.exit(main())
