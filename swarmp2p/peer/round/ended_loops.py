"""What a swarm does when a site's training loop runs out of batches before the last round.

With equal epochs, the smallest site finishes first. Rounds without it can erase its classes from the model, but stopping
at once would waste the training of sites whose data resemble its own. The finished site therefore keeps validating the
merged models. It ends the training once two in a row are worse on its data than both of the last two models for which it
trained a whole interval. The choice of the best model then discards the worse ones. Single scores are not compared, because
momentum and small validation sets make them vary.

A site that cannot validate ends the training at once, because even one round with only a part of its interval can erase
much of what it has taught.
"""

from collections import deque

from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.core.config import UNLIMITED_ROUNDS
from swarmp2p.ml.merge.registry import rule_from_draft

COMPARED_MODELS = 2


def has_end(terms: Manifest) -> bool:
    """Return whether a swarm works toward one final model. In any other, it is normal that members come and go."""
    can_stop_early = terms.patience > 0 or terms.metric.target is not None
    return not terms.every and (terms.max_rounds != UNLIMITED_ROUNDS or can_stop_early)


def count_sites_that_end_training(terms: Manifest) -> int | None:
    """Return how many finished sites must ask to end the training, or None if they cannot.

    One member can ruin a mean anyway. A robust rule must withstand the tolerated number of colluders.
    """
    if not has_end(terms):
        return None
    return 1 if rule_from_draft(terms.rule).OF_THE_MEAN else terms.f + 1


class ForgettingCheck:
    """A site's check of the merged models, which it passes to `record` before it sends each update."""

    def __init__(self, *, maximize: bool) -> None:
        self._sign = 1 if maximize else -1
        self._with_site: deque[float] = deque(maxlen=COMPARED_MODELS)
        self._without_site: deque[float] = deque(maxlen=COMPARED_MODELS)
        self._last_round: int | None = None
        self._had_ended = False
        self.must_end_training = False
        """Whether no further round may be merged without the site."""

    def record(self, round_: int, score: float | None, *, has_ended_loop: bool) -> None:
        """Take the site's `score` of the model from which `round_` starts, and whether its loop has ended by now."""
        if not has_ended_loop:
            self._without_site.clear()
            self._had_ended = self.must_end_training = False
        if score is None:
            self.must_end_training |= has_ended_loop
        elif round_ != self._last_round:
            (self._without_site if self._had_ended else self._with_site).append(self._sign * score)
            if self._with_site and len(self._without_site) == COMPARED_MODELS:
                self.must_end_training |= max(self._without_site) < min(self._with_site)
        self._last_round = round_
        self._had_ended = has_ended_loop
