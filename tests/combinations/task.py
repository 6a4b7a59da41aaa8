"""The learning task, which the peers and the reference both solve.

Each site pulls the weights toward its own target, with the loss |weights - target|² / 2 and SGD with momentum. The model
is so small that even sparse updates stay near the exact ones within a few rounds.
"""

from dataclasses import dataclass

import numpy as np

INITIAL_WEIGHTS = np.array([1.0, -0.5, 0.75, 1.25])
LEARNING_RATE = 0.05
MOMENTUM = 0.5
BATCHES_PER_ROUND = 2
ROUNDS_BEFORE_EVENT = 2
ROUNDS_AFTER_EVENT = 2
LONG_ROUND_SECONDS = 75
NOISE_MULTIPLIER = 2.0
DELTA = 1e-6
FOUNDER = "founder"

_OFFSETS = (-0.3, 1.0, 0.0, -1.0, 0.15, 0.6, -0.75)
"""The sites' places on a line. They are uneven, so that rounding does not decide which updates Krum selects."""


@dataclass(frozen=True)
class Site:
    """A site's data and speed. `affordable_steps` is the size of its privacy budget, if it has one."""

    name: str
    rows: int
    target: np.ndarray
    seconds_per_round: float
    is_large: bool
    max_grad_norm: float
    affordable_steps: int | None


def scale_of(case):
    """Unscaled first updates exceed a norm of 10, but their gradients still fit the largest possible `range` of masks."""
    return 15 if case.sites == "unscaled" else 1


def list_sites(case):
    names = [FOUNDER, "north", "south", "east", "west"][: case.size]
    if case.privacy == "short_budget":
        # It stops masking when it has finished, so that three others must remain.
        names = [*names, "frugal"] if case.is_masked and case.size == 3 else [*names[:-1], "frugal"]
    if case.event in ("late_join", "revocation"):
        names.append("guest")
    sites = []
    for index, name in enumerate(names):
        is_large = case.sites == "large_site" and index == 1
        # The other budgets have just enough for a round that is rolled back, and for one that is interrupted.
        rounds = ROUNDS_BEFORE_EVENT + (1 if name == "frugal" else ROUNDS_AFTER_EVENT + 2)
        sites.append(
            Site(
                name=name,
                rows=4000 if is_large else 400 + 100 * index,
                target=scale_of(case) * (np.array([5, -5, 6, -4]) + _OFFSETS[index] * np.array([2, 2, -2, -1.5])),
                seconds_per_round=0.5 + 0.1 * index,
                is_large=is_large,
                max_grad_norm=8 * scale_of(case),
                affordable_steps=rounds * BATCHES_PER_ROUND if case.is_private else None,
            )
        )
    return sites
