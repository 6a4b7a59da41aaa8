"""How good swarms become beside members alone and a model of all data in one place: `python -m benchmarks.learning.accuracy`.

The tasks are those of examples/, on data that nobody trains on, merged as peers merge. The means over the seeds have to keep
the bounds; if one does not, the program ends with an error. Settings are tried with --tuning, which judges by a part of the
training data, so that the held-out data stay unseen.

Each swarm is trained a second time with the codec that --beside names, and may then lose at most `MAX_CODEC_LOSS`, or
`MAX_TOPK_LOSS` with `topk`. To compare only float32 and `topk`, without the baselines, pass --swarm.
"""

import argparse
import json
import sys
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from inspect import signature
from statistics import mean
from typing import Any

import numpy as np
import torch
from sklearn.datasets import load_digits
from torch.nn import Linear, ReLU, Sequential

import examples.breast_cancer.__main__ as breast_cancer
import examples.fashion.__main__ as fashion
import examples.heart.__main__ as heart
import examples.thyroid.__main__ as thyroid
from examples.held_out import stratified_split
from examples.network import ClassifierLearner
from swarmp2p import simulate
from swarmp2p.apps.demo.data import DIGIT_CLASSES_FOR_FOUR_PEERS
from swarmp2p.simulation import History, by_column

MAX_CODEC_LOSS, MAX_TOPK_LOSS = 0.005, 0.02
"""The amount by which a swarm's metric may drop with the codec that --beside names."""


def digit_images() -> tuple[torch.Tensor, torch.Tensor, Any]:
    """Images, their digits, and the member that has each."""
    images, labels = load_digits(return_X_y=True)
    owner = np.array(
        [
            next(member for member, known in enumerate(DIGIT_CLASSES_FOR_FOUR_PEERS) if label in known)
            for label in labels
        ]
    )
    return torch.tensor(images / 16, dtype=torch.float32), torch.from_numpy(labels), owner


def digit_learner(x: torch.Tensor, y: torch.Tensor) -> ClassifierLearner:
    return ClassifierLearner(Sequential(Linear(64, 64), ReLU(), Linear(64, 10)), x, y, rate=0.1, batch_size=16)


def digits(
    seed: int,
    *,
    rule: str = "weighted_mean",
    apply: str = "nesterov;momentum=0.9",
    tuning: bool = False,
    compare: bool = True,
) -> History:
    """Four members, each of which knows only two or three of the ten digits, as in `make demo`."""
    x, y, owner = digit_images()
    train, test = stratified_split(y.numpy(), seed, tuning=tuning)

    def judge(learner: ClassifierLearner) -> dict[str, float]:
        return {"accuracy": float((learner.predict(x[test]).argmax(1) == y[test]).float().mean())}

    return simulate(
        digit_learner, (x[train], y[train]), partition=by_column(owner[train]),
        rule=rule, apply=apply, rounds=200, sync_interval=5, evaluate=judge, compare=compare, seed=seed,
    )  # fmt: skip


@dataclass(frozen=True)
class Task:
    """What is learnt, and how good the swarm has to be: at least `least`, or at most `behind` less than central training."""

    train: Callable[..., History]
    behind: float | None = None
    least: float | None = None

    def bound(self, central: float | None) -> float | None:
        """What the swarm has to reach; None: this task is there to compare."""
        if self.behind is None:
            return self.least
        return None if central is None else central - self.behind


TASKS = {
    "heart": Task(heart.train, behind=0.005),
    "heart, each scaled apart": Task(partial(heart.train, scaled_apart=True)),
    "thyroid": Task(thyroid.train, behind=0.01),
    "breast cancer": Task(breast_cancer.train, behind=0.01),
    "digits": Task(digits, least=0.95),
    "fashion": Task(fashion.train, least=0.83),
}


def measure(task: Task, seeds: range, *, wire: str, **how: Any) -> dict[str, Any]:
    """Means over the seeds. `alone` is that of all members, `best alone` that of the best one."""
    runs, rule = [], how.pop("rule", signature(task.train).parameters["rule"].default)
    for seed in seeds:
        history = task.train(seed, rule=f"{rule};wire={wire}", **how)
        metric = next(iter(history.rounds[-1].metrics))
        runs.append({"swarm": history.rounds[-1].metrics[metric]})
        if history.central:
            alone = [each[metric] for each in history.alone.values()]
            runs[-1] |= {"alone": mean(alone), "best alone": max(alone), "central": history.central[-1][metric]}
    found: dict[str, Any] = {name: mean(run[name] for run in runs) for name in runs[0]}
    bound = task.bound(found.get("central"))
    return {"metric": metric, **found, "bound": bound, "kept": bound is None or found["swarm"] >= bound, "runs": runs}


def measure_codec(task: Task, seeds: range, reference: float, **how: Any) -> dict[str, Any]:
    """Train only the swarm, with the codec `how["wire"]`, and compare its mean metric with `reference`."""
    found = measure(task, seeds, **how | {"compare": False})
    bound = reference - (MAX_TOPK_LOSS if how["wire"] == "topk" else MAX_CODEC_LOSS)
    return found | {"bound": bound, "kept": found["swarm"] >= bound}


def shown(found: dict[str, Any]) -> str:
    """A row of the table, without its name."""
    columns = ("alone", "best alone", "swarm", "central")
    numbers = "  ".join(f"{found[key]:.3f}" if key in found else " " * 5 for key in columns)
    return numbers + ("" if found["bound"] is None else f"    {found['bound']:.3f}{'' if found['kept'] else ' missed'}")


def main() -> int:
    """The exit code: 1 if a bound is missed."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.learning.accuracy", description=__doc__)
    parser.add_argument("--task", action="append", choices=TASKS, help="only this one; may be given several times")
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--rule", help="merge by this one, and not by each task's own")
    parser.add_argument("--apply", help="how members go on from merged models, if not by each task's own way")
    parser.add_argument("--swarm", action="store_true", help="only the swarm: a third of the time")
    parser.add_argument("--wire", default="plain", help="how updates travel; merged models then travel in steps")
    parser.add_argument(
        "--beside", metavar="WIRE", help="a codec to compare, or none; default: topk, unless --wire or --rule is given"
    )
    parser.add_argument("--tuning", action="store_true", help="judge by a part of the training data")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    first, found = 1000 if options.tuning else 0, {}
    if not options.json:
        print("task                      metric    alone  best   swarm  central  bound", flush=True)
    how = {"wire": options.wire, "tuning": options.tuning, "compare": not options.swarm}
    how |= {name: value for name in ("rule", "apply") if (value := getattr(options, name))}
    beside = options.beside or ("topk" if options.wire == "plain" and not options.rule else "none")
    seeds = range(first, first + options.seeds)
    for name in options.task or TASKS:
        each = found[name] = measure(TASKS[name], seeds, **how)
        if not options.json:
            print(f"{name:24}  {each['metric']:8}  {shown(each)}".rstrip(), flush=True)
        if beside != "none":
            each["beside"] = measure_codec(TASKS[name], seeds, each["swarm"], **how | {"wire": beside})
            if not options.json:
                print(f"{'  with wire=' + beside:24}  {each['metric']:8}  {shown(each['beside'])}", flush=True)
    if options.json:
        print(json.dumps(found))
    return int(not all(each["kept"] and each.get("beside", each)["kept"] for each in found.values()))


if __name__ == "__main__":
    sys.exit(main())
