"""The features that are combined, the pairs that have no meaning, and the generated cases."""

from functools import cache
from itertools import product
from random import Random
from typing import NamedTuple

import covertable

MEAN_RULES = ["weighted_mean", "fedavgm", "fedadam", "fedyogi", "flower_fedadam", "flower_fedyogi"]
ROBUST_RULES = ["coordinate_median", "trimmed_mean", "geometric_median", "krum", "multi_krum", "norm_clipping"]
LOSSY_CODECS = ["bf16", "f16", "int8", "int4", "topk", "sparse"]
FEATURES = {
    "rule": MEAN_RULES + ROBUST_RULES,
    "codec": ["plain", *LOSSY_CODECS],
    "masking": ["unmasked", "masked"],
    "privacy": ["no_budget", "budget", "short_budget"],
    "method": ["fedavg", "auto", "fedprox", "scaffold", "ditto", "fedbn"],
    "pacing": ["waiting", "paced", "endless", "paced_endless"],
    "size": [2, 3, 5],
    "sites": ["similar", "large_site", "unscaled"],
    "event": ["restart", "late_join", "revocation", "replacement", "rollback", "more_rounds", "new_experiment"],
    "scores": ["improving", "flat"],
}


class Case(NamedTuple):
    """One value of each feature. The defaults go with every other value.

    Attributes:
        privacy: With "short_budget", one site's budget ends before the last round.
        size: The number of sites. One that joins late or is revoked is extra.
        sites: A large site has ten times the rows, and takes longer than `grace` for a round.
            Unscaled data makes all updates 15 times as large.
        scores: With flat scores, the best model is an early one, which changes how a swarm continues.
        seed: Selects the keys, the order of tasks, the noise, and details of the event.
    """

    rule: str = "weighted_mean"
    codec: str = "plain"
    masking: str = "unmasked"
    privacy: str = "no_budget"
    method: str = "fedavg"
    pacing: str = "waiting"
    size: int = 5
    sites: str = "similar"
    event: str = "restart"
    scores: str = "improving"
    seed: int = 0

    def __str__(self):
        return "-".join(map(str, self))

    @classmethod
    def parse(cls, text):
        case = cls(*(int(value) if value.isdigit() else value for value in text.split("-")))
        for feature, values in FEATURES.items():
            if getattr(case, feature) not in values:
                raise ValueError(f"The {feature} of the case {text} is none of {values}.")
        return case

    @property
    def is_masked(self):
        return self.masking == "masked"

    @property
    def is_private(self):
        return self.privacy != "no_budget"

    @property
    def is_endless(self):
        return self.pacing.endswith("endless")


class Conflict(NamedTuple):
    """Values of two features that have no meaning together, and the patterns by which their refusal must name them."""

    values: dict[str, list]
    names: list[str]

    def applies_to(self, row):
        return all(row[feature] in values for feature, values in self.values.items())

    def list_cases(self):
        return [Case(**dict(zip(self.values, pair, strict=True))) for pair in product(*self.values.values())]


CONFLICTS = [
    # Masked values look random, so they can be neither compressed nor compared.
    Conflict({"masking": ["masked"], "codec": LOSSY_CODECS}, ["masked", "{codec}"]),
    Conflict({"masking": ["masked"], "rule": ROBUST_RULES}, ["masked|[Ss]ecure aggregation", "{rule}"]),
    # These rules would discard nearly every change of a sparse update. Released programs may still use `sparse`.
    Conflict({"rule": ["coordinate_median", "trimmed_mean"], "codec": ["topk"]}, ["{rule}", "{codec}"]),
    # Too few updates cannot hide or outvote each other.
    Conflict({"masking": ["masked"], "size": [2]}, ["masked|[Ss]ecure aggregation", "min_updates"]),
    Conflict({"rule": ["trimmed_mean", "krum", "multi_krum"], "size": [2, 3]}, ["{rule}", "min_updates"]),
    # DP-SGD allows neither two steps on one batch, nor a layer that mixes examples.
    Conflict({"privacy": ["budget", "short_budget"], "method": ["ditto"]}, ["privacy", "ditto"]),
    Conflict({"privacy": ["budget", "short_budget"], "method": ["fedbn"]}, ["privacy", "BatchNorm"]),
]


def find_conflict(case):
    return next((conflict for conflict in CONFLICTS if conflict.applies_to(case._asdict())), None)


def list_refused_cases():
    return [case for conflict in CONFLICTS for case in conflict.list_cases()]


@cache
def list_pairwise_cases():
    """Return cases with every meaningful pair. None has a conflict, which would leave its other pairs untested."""
    constraints = [
        {"operator": "fn", "requires": [*each.values], "evaluate": lambda row, each=each: not each.applies_to(row)}
        for each in CONFLICTS
    ]
    return [Case(**row, seed=seed) for seed, row in enumerate(covertable.make(FEATURES, constraints=constraints))]


def draw_case(seed):
    """Return a random case without a conflict. A quarter are masked, which their many conflicts would make rare."""
    rng = Random(seed)
    features = FEATURES | {"masking": ["masked" if rng.random() < 0.25 else "unmasked"]}
    features["size"] = [2, 2, 3, 3, 5]  # A case's time grows with its size.
    while True:
        case = Case(**{feature: rng.choice(values) for feature, values in features.items()}, seed=seed)
        if not find_conflict(case):
            return case
