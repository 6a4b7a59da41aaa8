"""The warning that too few members validate for the swarm to choose its best model or to stop early."""

import logging
from collections.abc import Callable

from swarmp2p.core.chain_view import View
from swarmp2p.core.training_summary import TrainingSummary
from swarmp2p.core.types import Phase

MAX_UNJUDGED_MODELS = 2
"""The number of models in a row that may go unjudged without a warning, once the swarm has a best model."""

_log = logging.getLogger(__name__)


class JudgmentMonitor:
    """An observer that warns once, unless nobody validates and no stop rule needs it.

    Args:
        summarize: Returns the account of the whole training.
        has_stop_rule: Whether the terms have a `patience` or a `target`.
        selects_elsewhere: Returns whether the best model is chosen by other means than the members' votes.
    """

    def __init__(
        self, summarize: Callable[[], TrainingSummary], *, has_stop_rule: bool, selects_elsewhere: Callable[[], bool]
    ) -> None:
        self._summarize = summarize
        self._selects_elsewhere = selects_elsewhere
        self._is_expected = has_stop_rule
        self._has_warned = False
        self._checked_round = 0
        self._unjudged: list[int] = []

    def check(self, view: View) -> None:
        """Warn if the reports on too many models in a row have closed without a verdict."""
        self._is_expected |= view.reports > 0
        are_reports_closed = view.phase is Phase.MERGING or (view.phase is Phase.COLLECTING and view.closed)
        if not are_reports_closed or view.round == self._checked_round or view.head_round in self._unjudged:
            return
        self._checked_round = view.round
        recent = [*self._unjudged[-MAX_UNJUDGED_MODELS:], view.head_round]
        self._unjudged = [each for each in recent if view.judged_round < each <= view.head_round]
        summary = self._summarize()
        tolerated = MAX_UNJUDGED_MODELS if summary.is_best_judged else 0
        if len(self._unjudged) > tolerated:
            effect = "the best model stays as it is" if tolerated else "the latest model stands in for the best"
            self._warn(
                view,
                f"Too few members validated the model of round {summary.latest.round or summary.rounds}. As long "
                f"as that is so, {effect}, and `patience` and `target` have no effect. At least half of the "
                "members, and at least two, must by default return the metric from `evaluate`.",
            )

    def check_final_model(self) -> None:
        """Warn if the swarm has ended without judging its last model."""
        summary = self._summarize()
        if explanation := summary.explain_missing_judgment():
            self._warn(summary.view, explanation)

    def _warn(self, view: View, text: str) -> None:
        if self._is_expected and view.merged_rounds and not (self._has_warned or self._selects_elsewhere()):
            self._has_warned = True
            _log.warning("%s See docs/concepts/best-model.md", text)
