"""The benchmark's combinations of task, optimizer and sites, and how each divides its data."""

from functools import partial
from typing import Any, NamedTuple

import numpy as np
from torch import Tensor

from benchmarks.learning.biased_sites.objectives import ACCURACY, DICE, PERPLEXITY, R_SQUARED, Objective
from benchmarks.learning.biased_sites.tasks.base import Task

DIRICHLET_ALPHA = 0.2
MIN_SITE_ROWS = 40
DEFAULT_INTERVAL = 20
DRAWN_SITES = ("equal", "shifted", "skewed", "disjoint", "unequal")
SMALL_SITE = "with a small site"
SMALL_SITE_ROW_SHARE = 0.03
SMALL_SITE_CLASS_SHARE = 0.2
OBJECTIVE_BY_KIND = {
    "classification": ACCURACY,
    "regression": R_SQUARED,
    "forecasting": R_SQUARED,
    "segmentation": DICE,
    "language model": PERPLEXITY,
    "embeddings": R_SQUARED,
    "small site": ACCURACY,
}


class Scenario(NamedTuple):
    """A row of the benchmark. The reserved ones had no part in choosing the recipe of `auto`.

    Attributes:
        sites: How the rows are divided. Unless this is `SMALL_SITE` or one of `DRAWN_SITES`, it names the task's sources.
        rounds: The number of rounds, or None for that of the task.
        seed_factor: The multiple of the usual number of seeds, for tables whose test set is small.
    """

    task: str
    optimizer: str
    sites: str
    members: int
    is_reserved: bool = False
    kind: str = "classification"
    interval: int = DEFAULT_INTERVAL
    rounds: int | None = None
    seed_factor: int = 1

    @property
    def is_classification(self) -> bool:
        """Whether this is one of the rows that compare all trainers, and that the picture shows."""
        return self.kind == "classification"

    @property
    def objective(self) -> Objective:
        return OBJECTIVE_BY_KIND[self.kind]

    @property
    def label(self) -> str:
        return f"{self.task}, {self.optimizer}, {self.members} {self.sites}"

    def __str__(self) -> str:
        return self.label if self.rounds is None else f"{self.label}, interval {self.interval}, {self.rounds} rounds"


_regression = partial(Scenario, kind="regression")
_forecasting = partial(Scenario, kind="forecasting")
_segmentation = partial(Scenario, kind="segmentation")
_language_model = partial(Scenario, kind="language model")
_embeddings = partial(Scenario, kind="embeddings")
_small_site = partial(Scenario, sites=SMALL_SITE, kind="small site")

SCENARIOS = (
    Scenario("Digits", "AdamW", "disjoint", 4),
    Scenario("Digits", "SGD", "disjoint", 4),
    Scenario("Digits", "momentum", "skewed", 10),
    Scenario("Digits", "AdamW", "disjoint", 10),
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
    _regression("Diabetes", "Adam", "equal", 3, rounds=100, seed_factor=2),
    _regression("Wages", "Adam", "regions", 4, interval=200, rounds=5),
    _regression("Houses", "Adam", "districts", 4, interval=5, rounds=100),
    _regression("Concrete", "Adam", "mixes", 3, rounds=30, seed_factor=2, is_reserved=True),
    _forecasting("Weather", "Adam", "airports", 3, rounds=12),
    _forecasting("Weather", "Adam", "airports", 3, interval=5, rounds=48),
    _forecasting("Ridership", "Adam", "stations", 2, interval=5, rounds=100, is_reserved=True),
    _segmentation("Garment masks", "Adam", "garment groups", 3, rounds=12),
    _segmentation("Garment masks", "Adam", "shifted", 2, interval=5, rounds=50),
    _segmentation("Pen strokes", "Adam", "backgrounds", 2, rounds=15, is_reserved=True),
    _language_model("Mixed text", "AdamW", "genres", 3, rounds=15),
    _language_model("Mixed text", "AdamW", "genres", 3, interval=5, rounds=60),
    _language_model("Art catalog", "AdamW", "fields", 2, interval=5, rounds=60, is_reserved=True),
    _embeddings("Movies", "Adam", "cohorts", 3, interval=5, rounds=100),
    _embeddings("Lectures", "Adam", "faculties", 3, interval=200, rounds=6, is_reserved=True),
    _small_site("Thumbnails", "Adam", members=3, rounds=100),
    _small_site("Digits", "momentum", members=3, interval=200, rounds=6),
    _small_site("Leaves", "Adam", members=3, interval=5, rounds=100, seed_factor=2, is_reserved=True),
)

LARGE_MODEL = Scenario("Whole ResNet-18", "momentum", "skewed", 3, is_reserved=True)
"""A row with 11 million parameters, which only `--codecs` runs, with one seed."""


class Split(NamedTuple):
    """The inputs as the sites see them, each site's training and validation rows, and the test rows of all sites."""

    x: Tensor
    training: list[Any]
    validation: list[Any]
    test: Any


def split_task(task: Task, scenario: Scenario, seed: int) -> Split:
    """Assign the rows to sites. Each sets aside a quarter of its rows for the test, and a tenth for validation."""
    rng = np.random.default_rng(seed)
    if scenario.sites == SMALL_SITE:
        return _split_with_small_site(task, scenario.members, rng)
    draws = (_draw_owners(task, scenario, rng) for _ in range(1000))
    owners = next(each for each in draws if np.bincount(each, minlength=scenario.members).min() >= MIN_SITE_ROWS)
    x = task.x
    if scenario.sites == "shifted":  # The first site's images are brighter, and have half the contrast.
        x = x.clone()
        x[owners == 0] = x[owners == 0] / 2 + x.max() / 2
    sites = [np.flatnonzero(owners == member) for member in range(scenario.members)]
    # In a time series, the newest rows are the test, and the oldest ones are for training.
    sites = [np.flip(rows).copy() if task.is_time_series else rng.permutation(rows) for rows in sites]
    test, validation, training = zip(
        *(np.split(rows, [len(rows) // 4, len(rows) * 7 // 20]) for rows in sites), strict=True
    )
    return Split(x, list(training), list(validation), np.concatenate(test))


def _split_with_small_site(task: Task, members: int, rng: np.random.Generator) -> Split:
    """Give the last site a few classes of its own, but only a small part of their rows.

    The test rows are drawn first, so that the small site's classes count as much as the others.
    """
    labels = task.y.numpy()
    test, rest = np.split(rng.permutation(len(labels)), [len(labels) // 4])
    classes = rng.permutation(labels.max() + 1)
    is_rare = np.isin(labels[rest], classes[: round(SMALL_SITE_CLASS_SHARE * len(classes))])
    common = rest[~is_rare]
    small_site_rows = round(len(common) * SMALL_SITE_ROW_SHARE / (1 - SMALL_SITE_ROW_SHARE))
    sites = [*np.array_split(common, members - 1), rest[is_rare][:small_site_rows]]
    # A tenth of all rows is 2/15 of those that the test leaves.
    validation, training = zip(*(np.split(rows, [len(rows) * 2 // 15]) for rows in sites), strict=True)
    return Split(task.x, list(training), list(validation), test)


def _draw_owners(task: Task, scenario: Scenario, rng: np.random.Generator) -> Any:
    if scenario.sites not in DRAWN_SITES:
        return np.unique(task.sources, return_inverse=True)[1]
    if task.y.is_floating_point():  # Without classes, drawn sites can only be equal or shifted.
        return rng.permutation(len(task.y)) % scenario.members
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
