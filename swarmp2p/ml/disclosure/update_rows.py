"""The rule that no readable update comes from fewer rows than a site's minimum.

The update of a linear layer is a weighted sum of its inputs, so that of one row is the row itself. A ready-made learner
states what it knows in a `RowReport`. The peer or the simulation then does one of three things:

* If the site has enough rows but the round has drawn too few of them, it trains further batches.
* If the site has too few rows, or its training has ended after too few, the member sits out.
* If masks or differential privacy protect the update, or the site has consented, it sends the update as it is.

A learner that cannot see its data is judged by its weight. A weight of 1 also means that a swarm is unweighted, so it
counts as one row only if another member's weight is large enough to be a number of rows, or its own has been larger.
"""

from collections.abc import Iterable
from typing import NamedTuple


class RowReport(NamedTuple):
    """A learner's statement of the rows behind its next update. A count is None if the learner does not know it."""

    minimum: int
    consent_hint: str
    rows: int | None = None
    """The number of rows that the site can train on."""
    trained_rows: int | None = None
    """The number of rows that it has drawn since it loaded a model. Counting may stop at `minimum`."""
    is_unweighted: bool = False
    """Whether a weight of 1 is known not to be a number of rows."""
    encodes_updates: bool = False
    """Whether a merged model is no valid update, so that even a member that sits out must ask its learner for one."""
    has_small_classes: bool = False
    """Whether the model describes each class, and so much of the site's data is in small ones that it cannot train."""

    @property
    def max_extra_batches(self) -> int:
        """The number of batches within which `minimum` different rows occur, even across the end of an epoch."""
        return 2 * self.minimum

    @property
    def has_short_round(self) -> bool:
        """Whether the learner has trained, but on too few rows so far."""
        return self.trained_rows is not None and 0 < self.trained_rows < self.minimum

    def with_rows_of(self, earlier: "RowReport | None") -> "RowReport":
        """Return this report with the rows from before the training, if the training has used some of them up."""
        if earlier is None or earlier.rows is None or self.rows is None:
            return self
        return self._replace(rows=max(earlier.rows, self.rows))

    def depends_on_other_weights(self, weight: int) -> bool:
        """Return whether only the other members' weights can tell if `weight` is a number of rows."""
        return self.rows is None and weight == 1 and not self.is_unweighted

    def is_weighted_by_rows(self, other_weights: Iterable[int]) -> bool:
        """Return whether the other members' weights show that a weight of 1 stands for one row."""
        return any(weight >= self.minimum for weight in other_weights)

    def explain_small_site(self, weight: int = 0, *, is_weighted_by_rows: bool = False) -> str:
        """Return why the site must sit out, or "" if it may train. A `weight` of 0 means that it is not known yet."""
        if self.has_small_classes and (self.rows or 0) >= self.minimum:
            return self._explain("it has a class of")
        if self.rows is not None:
            return self._explain("it has") if 0 < self.rows < self.minimum else ""
        is_count = weight > 1 or (is_weighted_by_rows and self.depends_on_other_weights(weight))
        return self._explain("its weight stands for") if is_count and weight < self.minimum else ""

    def explain_short_round(self) -> str:
        """Return why the rows that were trained must not become an update, or "" if they may."""
        return self._explain("it has trained this round on") if self.has_short_round else ""

    def _explain(self, subject: str) -> str:
        return f"{subject} fewer than {self.minimum} rows, which its update could reveal. {self.consent_hint}"
