"""The limits that the recipe puts on the momentum.

**Short rounds.** An optimizer's own momentum lasts about ten batches. If it outlasts a round, training keeps pushing in an
outdated direction, and the two momenta compound until the model oscillates. So the gain is limited by the interval, unless
the members report that their optimizers have no momentum.

**Small data.** Memorizing the training rows is as steady a direction as learning from them, so the models' geometry cannot
tell the two apart. But the fewer rows a swarm has, the sooner it starts to memorize. The momentum therefore has a *budget*,
which is the swarm's number of rows. Each extrapolation uses up some rows: for the batches of training that it stands in
for, or for the distance that it covers, whichever costs more. The first measure suits wide or pretrained networks, which
memorize without moving far, and the second suits high learning rates. Rounds that keep their direction cost less, because
the models of biased sites take a straighter path than one that fits noise.

For example, a gain of 10 on rounds of 20 batches stands in for 180 batches. They cost 120 rows, or 72 at a cosine of 0.5
between the rounds. A swarm with 720 rows has ten such rounds, and one with 72,000 rows has a thousand. After that, members
continue without momentum.
"""

import math
from typing import NamedTuple

import numpy as np

INTERVALS = (5, 20)
MAX_GAINS = (2.0, 10.0)
"""The largest gain for rounds of up to 5 and of at least 20 batches. It rises evenly in between."""
ROWS_PER_BATCH = 2 / 3
ROWS_PER_MODEL_NORM = 1600
"""The cost of moving the model by as much as its own norm."""
STEADY_DISCOUNT = 0.8
"""The share of the cost that is waived if training has exactly the direction of the previous change."""
MIN_ROWS = 300
"""The smallest budget. It also serves members whose weights are not row counts, such as 1."""
MAX_ROWS = 2**20
"""The largest budget, which is the largest change of an integer that secure aggregation can transmit."""


class MomentumBudget(NamedTuple):
    """The most rows that the swarm has had, how many of them its momentum has used up, and whether it is the only one."""

    rows: int
    used: int
    is_only_momentum: int = 0

    def with_rows(self, rows: int) -> "MomentumBudget":
        """Return a valid budget for a swarm that now has `rows`. The present values may come from a dishonest member."""
        rows = min(max(self.rows, rows, MIN_ROWS), MAX_ROWS)
        return MomentumBudget(rows, min(max(self.used, 0), rows), int(self.is_only_momentum > 0))

    def spend(
        self, momentum: float, interval: int, relative_change: float, cosine: float | None
    ) -> tuple[float, "MomentumBudget"]:
        """Return as much of `momentum` as the limits allow, and the budget after its use.

        Args:
            momentum: The coefficient before these limits. It must be positive.
            interval: The batches per round.
            relative_change: The norm of the change that is extrapolated, divided by that of the model.
            cosine: The similarity of the round's training to the previous change, or None if there is none.
        """
        price = 1 - STEADY_DISCOUNT * (1 if cosine is None else max(0, cosine))
        cost_per_gain = price * ROWS_PER_BATCH * interval
        cost_per_momentum = price * ROWS_PER_MODEL_NORM * relative_change
        left = self.rows - self.used
        interval_gain = MAX_GAINS[-1] if self.is_only_momentum else float(np.interp(interval, INTERVALS, MAX_GAINS))
        max_gain = min(interval_gain, 1 + left / cost_per_gain)
        momentum = min(momentum, 1 - 1 / max_gain, left / cost_per_momentum)
        cost = max(cost_per_gain * momentum / (1 - momentum), cost_per_momentum * momentum)
        return momentum, self._replace(used=self.used + min(left, math.ceil(cost)))
