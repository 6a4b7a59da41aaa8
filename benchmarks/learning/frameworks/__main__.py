"""Compares each framework's saved swarm model with its own pooled training: `python -m benchmarks.learning.frameworks`.

Three equal sites run a framework's ordinary script as real peers, and pass no option but the number of rounds. A joining
member's export is loaded into a new model. The same script, with the same epochs, also trains on the pooled rows without
swarmp2p. The table model's counterpart is scikit-learn's HistGradientBoosting with early stopping.

The tasks are synthetic, with eight columns, a nonlinear signal and irreducible noise. Each site has 2,048 rows, or for MONAI
128 images of 16 by 16 voxels. XGBoost trains for 30 steps with its default parameters, and networks for 20 epochs with Adam.
Except in scikit-learn, the learning rate falls linearly to 0, because the last steps' noise would otherwise decide a row.

    far from 0      a number with a mean of 130, which each site standardizes with its own rows
    unscaled        the same number as it is
    counts          overdispersed counts with a mean of 130, which a hand-written loss divides by their mean
    rare class      two classes, of which one has 2% of the rows
    four classes    four classes of different sizes
    state           the four classes with columns near 50, and a model with BatchNorm and dropout, or with a scaler

Each cell has the swarm's score and then the pooled one, on 32,768 test rows. The ranking is the rank correlation, the AUC or
the accuracy. The error is the root mean squared error or the log loss. The calibration is the mean gap between the predicted
and the observed mean, in tenths of the rows sorted by their prediction.

A row misses if the swarm is more than two points behind in the ranking, or if its error is over 5% larger. It also misses if
its calibration is worse by more than two points, or for numbers by 5% of the error, or if a site's script ends with another
model than the export. The exit status is then 1.
"""

import argparse
import multiprocessing
import os
import sys

from benchmarks.learning.frameworks.comparison import RECIPES, Row
from benchmarks.learning.frameworks.tasks import TASKS


def main() -> int:
    """Print the Markdown table, and return the exit status."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.learning.frameworks",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--recipes", nargs="+", choices=RECIPES, default=[*RECIPES], metavar="NAME")
    parser.add_argument("--tasks", nargs="+", choices=TASKS, metavar="NAME", help="by default, each recipe's own")
    parser.add_argument("--seed", type=int, default=0, help="selects the rows and the initial weights")
    options = parser.parse_args()
    os.environ["OMP_NUM_THREADS"] = "1"
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(
        ["benchmarks.learning.frameworks.comparison", "swarmp2p.peer.blocking", "torch._dynamo"]
    )
    has_missed = False
    print("| Framework | Task | Ranking | Error | Calibration | Misses |\n|---|---|---|---|---|---|")
    for recipe in options.recipes:
        for task in options.tasks or RECIPES[recipe].tasks:
            outcome = Row(recipe, task, options.seed).compare(context)
            cells = [
                f"{swarm:#.3g} / {pooled:#.3g}" for swarm, pooled in zip(outcome.swarm, outcome.pooled, strict=True)
            ]
            print(f"| {' | '.join([recipe, task, *cells, ', '.join(outcome.misses)])} |", flush=True)
            has_missed |= bool(outcome.misses)
    return int(has_missed)


if __name__ == "__main__":
    sys.exit(main())
