"""Store XGBoost models as a revision writes them: `python -m interop.released.make_xgboost NAME [COMMIT]`.

Without a commit, the checked-out code is used.
"""

import json
import sys
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import numpy as np
import xgboost

from swarmp2p import simulate
from swarmp2p.adapters.xgboost import TreeLearner

ARCHIVES = Path(__file__).parent / "xgboost"
X = (np.arange(1, 241)[:, None] * [37, 61, 89] % 241 / 241).astype(np.float32)
TASKS: dict[str, tuple[dict[str, Any], Any]] = {
    "counts": ({"objective": "count:poisson"}, np.rint(100 + 80 * X[:, 0])),
    "given": ({"base_score": 130}, 120 + 20 * X[:, 1]),
    "classes": ({"objective": "multi:softprob", "num_class": 3}, (1.5 * (X[:, 0] + X[:, 2])).astype(int)),
}


def make_learner(task: str, member: int) -> TreeLearner:
    """Return the learner of one of two unequal sites."""
    params, y = TASKS[task]
    rows = slice(160, None) if member else slice(160)
    return TreeLearner(params | {"max_depth": 2}, xgboost.DMatrix(X[rows], y[rows]), members=2, trees=4)


def record(folder: Path) -> None:
    """Write each task's model after three of its four rounds, and its predictions."""
    folder.mkdir(parents=True)
    predictions = {}
    for task in TASKS:
        sites = [make_learner(task, member) for member in range(2)]
        history = simulate(lambda member, sites=sites: sites[member], members=2, rounds=3, sync_interval=1)
        history.save(folder / f"{task}.safetensors")
        predictions[task] = sites[0].booster.predict(xgboost.DMatrix(X[:8])).tolist()
    (folder / "predictions.json").write_text(json.dumps(predictions) + "\n", encoding="utf-8")


if __name__ == "__main__" and len(sys.argv) == 1:
    record(Path(sys.stdin.read()))
elif __name__ == "__main__":
    from tools.revisions import ROOT, checkout, run_script

    with checkout(sys.argv[2]) if sys.argv[2:] else nullcontext(ROOT) as tree:
        run_script(Path(__file__), tree, str(ARCHIVES / sys.argv[1]))
