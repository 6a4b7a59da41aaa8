"""The benchmark's combinations of task, optimizer and sites, and how each divides its data."""

from typing import Any, NamedTuple

import numpy as np
from torch import Tensor

from benchmarks.learning.biased_sites.tasks import Task

DIRICHLET_ALPHA = 0.2
MIN_SITE_ROWS = 40


class Scenario(NamedTuple):
    """A row of the benchmark. The reserved ones had no part in choosing the recipe of `auto`."""

    task: str
    optimizer: str
    sites: str
    members: int
    is_reserved: bool = False

    def __str__(self) -> str:
        return f"{self.task}, {self.optimizer}, {self.members} {self.sites}"


SCENARIOS = (
    Scenario("Digits", "AdamW", "disjoint", 4),
    Scenario("Digits", "SGD", "disjoint", 4),
    Scenario("Digits", "momentum", "skewed", 10),
    Scenario("Digits", "AdamW", "disjoint", 10, is_reserved=True),
    Scenario("Digits", "momentum", "shifted", 4, is_reserved=True),
    Scenario("Thyroid", "AdamW", "disjoint", 2),
    Scenario("Thyroid", "momentum", "equal", 4),
    Scenario("Thyroid", "SGD", "unequal", 4, is_reserved=True),
    Scenario("Heart", "AdamW", "hospitals", 4),
    Scenario("CNN", "AdamW", "disjoint", 4),
    Scenario("CNN", "SGD", "disjoint", 4),
    Scenario("CNN", "momentum", "equal", 2),
    Scenario("CNN", "momentum", "skewed", 4, is_reserved=True),
    Scenario("BatchNorm CNN", "AdamW", "unequal", 4),
    Scenario("BatchNorm CNN", "momentum", "disjoint", 2),
    Scenario("BatchNorm CNN", "SGD", "shifted", 2),
    Scenario("BatchNorm CNN", "AdamW", "disjoint", 4, is_reserved=True),
    Scenario("ResNet", "momentum", "disjoint", 2),
    Scenario("ResNet", "AdamW", "skewed", 2, is_reserved=True),
    Scenario("LoRA", "AdamW", "unequal", 3),
    Scenario("LoRA", "AdamW", "disjoint", 2, is_reserved=True),
)


class Split(NamedTuple):
    """The inputs as the sites see them, each site's training and validation rows, and the test rows of all sites."""

    x: Tensor
    training: list[Any]
    validation: list[Any]
    test: Any


def split_task(task: Task, scenario: Scenario, seed: int) -> Split:
    """Assign the rows to sites. Each sets aside a quarter of its rows for the test, and a tenth for validation."""
    rng = np.random.default_rng(seed)
    draws = (_draw_owners(task, scenario, rng) for _ in range(1000))
    owners = next(each for each in draws if np.bincount(each, minlength=scenario.members).min() >= MIN_SITE_ROWS)
    x = task.x
    if scenario.sites == "shifted":  # The first site's images are brighter, and have half the contrast.
        x = x.clone()
        x[owners == 0] = x[owners == 0] / 2 + x.max() / 2
    sites = [rng.permutation(np.flatnonzero(owners == member)) for member in range(scenario.members)]
    test, validation, training = zip(
        *(np.split(rows, [len(rows) // 4, len(rows) * 7 // 20]) for rows in sites), strict=True
    )
    return Split(x, list(training), list(validation), np.concatenate(test))


def _draw_owners(task: Task, scenario: Scenario, rng: np.random.Generator) -> Any:
    if scenario.sites == "hospitals":
        return np.unique(task.sources, return_inverse=True)[1]
    labels = task.y.numpy()
    members = np.arange(scenario.members)
    classes = rng.permutation(labels.max() + 1)
    is_own_class = (classes[:, None] - members) % min(len(classes), len(members)) == 0
    odds = {
        "equal": np.ones(is_own_class.shape),
        "shifted": np.ones(is_own_class.shape),
        "skewed": rng.dirichlet([DIRICHLET_ALPHA] * len(members), len(is_own_class)),
        "disjoint": is_own_class,
        "unequal": np.where(is_own_class, 10, 1) / 4.0**members,
    }[scenario.sites]
    return rng.multinomial(1, (odds / odds.sum(1, keepdims=True))[labels]).argmax(1)
