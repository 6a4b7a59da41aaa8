"""The warning that too few members validate for the swarm to choose its best model or to stop early."""

import logging

from swarmp2p.core.types import Phase
from swarmp2p.peer.context import Context

MAX_UNJUDGED_MODELS = 2
"""The number of models in a row that may go unjudged without a warning, once the swarm has a best model."""

_log = logging.getLogger(__name__)


class JudgmentMonitor:
    """A background task that warns once, unless nobody validates and no stop rule needs it."""

    def __init__(self, context: Context) -> None:
        self._ctx = context
        self._is_expected = bool(context.config.patience) or context.manifest.metric.target is not None
        self._has_warned = False

    async def run(self) -> None:
        ctx = self._ctx
        unjudged: list[int] = []
        while not self._has_warned:
            view = ctx.view
            self._is_expected |= view.reports > 0
            are_reports_closed = view.phase is Phase.MERGING or (view.phase is Phase.COLLECTING and view.closed)
            if are_reports_closed and view.head_round not in unjudged:
                unjudged = [*unjudged[-MAX_UNJUDGED_MODELS:], view.head_round]
                unjudged = [each for each in unjudged if view.judged_round < each <= view.head_round]
                summary = ctx.summarize()
                tolerated = MAX_UNJUDGED_MODELS if summary.is_best_judged else 0
                if len(unjudged) > tolerated:
                    effect = "the best model stays as it is" if tolerated else "the latest model stands in for the best"
                    self._warn(
                        f"Too few members validated the model of round {summary.latest.round or summary.rounds}. As long "
                        f"as that is so, {effect}, and `patience` and `target` have no effect. At least half of the "
                        "members, and at least two, must by default return the metric from `evaluate`."
                    )
            await ctx.wait_for_new_view()

    def check_final_model(self) -> None:
        """Warn if the swarm has ended without judging its last model."""
        if explanation := self._ctx.summarize().explain_missing_judgment():
            self._warn(explanation)

    def _warn(self, text: str) -> None:
        ctx = self._ctx
        selects_elsewhere = ctx.extensions.owns_weights or ctx.site.learner.capabilities.manages_rounds
        if self._is_expected and ctx.view.merged_rounds and not (self._has_warned or selects_elsewhere):
            self._has_warned = True
            _log.warning("%s See docs/concepts/best-model.md", text)
