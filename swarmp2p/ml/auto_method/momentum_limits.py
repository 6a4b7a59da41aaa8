"""The limits that version 2 of the recipe puts on the momentum.

**Short rounds.** An optimizer's own momentum lasts about ten batches. If it outlasts a round, training keeps pushing in an
outdated direction, and the two momenta compound until the model oscillates. So the gain is limited by the interval.

**Small data.** Memorizing the training rows is as steady a direction as learning from them, so the models' geometry cannot
tell the two apart. But the fewer rows a swarm has, the sooner it starts to memorize. The momentum therefore has a *budget*,
which is the swarm's number of rows. Each extrapolation uses up some rows: for the batches of training that it stands in
for, or for the distance that it covers, whichever costs more. The first measure suits wide or pretrained networks, which
memorize without moving far, and the second suits high learning rates.

For example, a gain of 10 on rounds of 20 batches stands in for 180 batches, which cost 60 rows. A swarm with 600 rows has
ten such rounds, and one with 60,000 rows has a thousand. After that, members go on without momentum.
"""

import math
from typing import NamedTuple

GAIN_PER_BATCH = 0.5
"""The largest gain for each batch of the interval."""
SHORT_INTERVAL_GAIN = 3.0
"""The gain that any interval allows."""
BATCHES_PER_ROW = 3
ROWS_PER_MODEL_NORM = 800
"""The cost of moving the model by as much as its own norm."""
MIN_ROWS = 300
"""The smallest budget. It also serves members whose weights are not row counts, such as 1."""
MAX_ROWS = 2**20
"""The largest budget, which is the largest change of an integer that secure aggregation can transmit."""


class MomentumBudget(NamedTuple):
    """The most rows that the swarm has had, and how many of them its momentum has used up."""

    rows: int
    used: int

    def with_rows(self, rows: int) -> "MomentumBudget":
        """Return a valid budget for a swarm that now has `rows`. The present values may come from a dishonest member."""
        rows = min(max(self.rows, rows, MIN_ROWS), MAX_ROWS)
        return MomentumBudget(rows, min(max(self.used, 0), rows))

    def spend(self, momentum: float, interval: int, relative_change: float) -> tuple[float, "MomentumBudget"]:
        """Return as much of `momentum` as the limits allow, and the budget after its use.

        Args:
            momentum: The coefficient that version 1 of the recipe would use. It must be positive.
            interval: The batches per round.
            relative_change: The norm of the change that is extrapolated, divided by that of the model.
        """
        left = self.rows - self.used
        max_gain = min(max(SHORT_INTERVAL_GAIN, GAIN_PER_BATCH * interval), 1 + left * BATCHES_PER_ROW / interval)
        momentum = min(momentum, 1 - 1 / max_gain, left / ROWS_PER_MODEL_NORM / relative_change)
        batches = interval * momentum / (1 - momentum)
        cost = max(batches / BATCHES_PER_ROW, momentum * relative_change * ROWS_PER_MODEL_NORM)
        return momentum, self._replace(used=self.used + min(left, math.ceil(cost)))
