"""This member's evaluation results, and the signed table in which it discloses them."""

import logging
import math
from collections.abc import Callable, Mapping, Sequence

import trio

from swarmp2p import timeouts
from swarmp2p.core.config import large_swarm_extra_peer_delay_factor
from swarmp2p.core.errors import SwarmError
from swarmp2p.core.types import Digest, Phase
from swarmp2p.dataplane.content.unixfs import cid_text
from swarmp2p.ml.cases import ClassificationResults
from swarmp2p.ml.detailed_results import DetailedResults, ScoreMoments
from swarmp2p.ml.result_redaction import MAX_ROUNDING_ERROR
from swarmp2p.peer.evaluation.redaction import redact_result
from swarmp2p.peer.evaluation.signed_results import (
    RECENT_ROUNDS_IN_RESULTS_TABLE,
    EvaluatedModel,
    EvaluationResult,
    ResultsTable,
    SecureSumContribution,
    select_reportable_metrics,
    statements_of_kind,
)
from swarmp2p.peer.evaluation.statement_sync import EvaluationResultsExchange
from swarmp2p.peer.extension import Swarm
from swarmp2p.peer.learner import imported_package_versions
from swarmp2p.peer.state.site import Site

_log = logging.getLogger(__name__)

RESULTS_TABLE_SIGNING_INTERVAL = 10.0
"""Seconds between two signed tables while a small swarm is training."""


class LocalEvaluationResults:
    """The results of evaluating models on this peer's own data, which it can publish to the other members as a signed
    table. A peer that discloses nothing signs no table.

    `number_round` turns one of the contract's rounds into the number that people read.
    """

    def __init__(
        self, swarm: Swarm, site: Site, statement_sync: EvaluationResultsExchange, number_round: Callable[[int], int]
    ) -> None:
        self._swarm = swarm
        self._site = site
        self._statement_sync = statement_sync
        self._number_round = number_round
        self.results: dict[str | int, EvaluationResult] = {}
        """The results for merged models by round, and for members' local models by account."""
        self.shares_model = site.disclosure.shares_model
        """Whether this member will share its local model for evaluation."""
        self.shared_model: EvaluatedModel | None = None
        """The local model that this member shares, once it can be fetched."""
        self.share: SecureSumContribution | None = None
        """This member's contribution to the masked sum over all sites, if it has one."""
        self._shared_earlier: dict[str | int, EvaluationResult] = {}
        """The results that this member had shared before its restart."""
        self._contradicted_head: Digest | None = None
        """The latest model at the time at which one of those results could not be repeated."""
        self._published_table: ResultsTable | None = None
        self._published_inputs: tuple[object, ...] = ()
        """The values from which the published table was last built."""
        self._retry_at = self.due = -math.inf
        """The time before which no table is signed after a failure. `due` is the next regular time during training."""

    async def restore(self) -> None:
        """Restore this peer's evaluation results after a restart, from the signed results table that it stored earlier."""
        await self._statement_sync.refresh()
        for table in statements_of_kind(self._statement_sync.statements, ResultsTable):
            if table.member == self._swarm.address:
                self.share = table.says.share
                self._shared_earlier = {result.trained_by or result.round: result for result in table.says.results}
        recorded = self.results
        self.results = self._shared_earlier | recorded
        for result in recorded.values():
            self._compare_with_shared(result)

    @property
    def keeps_shared_results(self) -> bool:
        """Whether new results are dropped, because a project's script no longer gives those of its finished swarm.

        Its table may have changed, so that it now tests on rows that it has trained on. A program with its own learner
        decides for itself when its test data changes.
        """
        view = self._swarm.view
        is_finished = view.phase is Phase.STOPPED and view.head == self._contradicted_head
        return is_finished and self._site.learner.capabilities.is_subprocess

    def _compare_with_shared(self, result: EvaluationResult) -> None:
        """Warn once if a merged model's result contradicts the one that this member has shared, and restore that one if
        `keeps_shared_results`.
        """
        swarm, shared = self._swarm, self._shared_earlier.get(result.round)
        if result.trained_by or shared is None or shared.model != result.model:
            return
        if self._contradicted_head == swarm.view.head or not _are_different(shared, result, swarm.terms.metric.name):
            return
        self._contradicted_head = swarm.view.head
        if self.keeps_shared_results:
            self.results = dict(self._shared_earlier)
        _log.warning(
            "The model of round %d no longer gives the test results that this member has shared, as happens when the "
            "data has changed. %s",
            self._number_round(result.round or 0),
            "The shared results stay as they were. To test the model on new patients, use `swarmp2p predict`."
            if self.keeps_shared_results
            else "The new results replace them. Check that no training samples have become test samples.",
        )

    def record(
        self,
        tested: EvaluatedModel,
        numbers: Mapping[str, float],
        cases: ClassificationResults | None,
        best: ClassificationResults | None = None,
        details: DetailedResults | None = None,
        case_scores: Sequence[ScoreMoments] = (),
    ) -> None:
        """Record the result of evaluating a model, without its small counts unless the member shares exact ones.

        Args:
            tested: The model that was evaluated.
            numbers: Its metrics by name.
            cases: Its predictions for each case, if they are available.
            best: The best merged model's predictions for the same cases, from which correlations are computed.
            details: Its detailed results. If they are omitted, those that were recorded for the same model are kept.
            case_scores: The per-case scores whose means are among `numbers`.
        """
        if self.keeps_shared_results:
            return
        result = EvaluationResult(
            **tested.model_dump(),
            numbers=select_reportable_metrics(numbers),
            scores=None if cases is None else cases.scores,
            correlations={} if cases is None or best is None else best.correlations(cases),
            details=details,
        )
        if not self._site.disclosure.is_exact:
            result = redact_result(result, self._swarm.terms.metric.name, case_scores)
        earlier = self.results.get(tested.trained_by or tested.round)
        if details is None and earlier is not None and earlier.model == tested.model and not result.is_redacted:
            result = result.model_copy(update={"details": earlier.details})
        self.results[tested.trained_by or tested.round] = result
        self._compare_with_shared(result)
        for round_ in sorted(key for key in self.results if isinstance(key, int))[:-RECENT_ROUNDS_IN_RESULTS_TABLE]:
            if round_ != self._swarm.view.best_round:
                del self.results[round_]

    async def publish(self, *, final: bool = False) -> None:
        """Sign and store the table of the evaluation results that this member discloses to the others, if it has
        changed.

        The first table is empty and signals that results will follow.
        """
        swarm, level = self._swarm, self._site.disclosure.level
        if level is None:
            return
        head = swarm.view.head if final else None
        inputs = (*self.results.values(), self.shares_model, self.shared_model, self.share, head)
        if inputs == self._published_inputs or trio.current_time() < self._retry_at:
            return
        results = [] if level == "sums" else [*self.results.values()]
        if level == "numbers":
            results = [
                result.model_copy(update={"scores": None, "correlations": {}, "details": None}) for result in results
            ]
        try:
            table = ResultsTable(
                tells=level, results=tuple(results), lends=self.shares_model, loan=self.shared_model, share=self.share,
                final=None if head is None else cid_text(head, swarm.config.size), packages=self._packages(),
            )  # fmt: skip
            if table != self._published_table:
                self.due = (
                    trio.current_time()
                    + timeouts.scale_for_latency(RESULTS_TABLE_SIGNING_INTERVAL)
                    * large_swarm_extra_peer_delay_factor(len(swarm.view.members)) ** 2
                )
                await trio.to_thread.run_sync(self._statement_sync.statement_store.sign_and_add, table, self._site.key)
                self._published_table = table
                await self._statement_sync.refresh()
            self._published_inputs = inputs
        except (SwarmError, OSError) as error:
            self._retry_at = trio.current_time() + RESULTS_TABLE_SIGNING_INTERVAL
            _log.warning("Could not publish this member's evaluation results: %s", error)

    def _packages(self) -> dict[str, str]:
        published = getattr(self._published_table, "packages", None)
        proxy = self._site.learner.capabilities.streaming
        return published or dict(imported_package_versions() if proxy is None else proxy.packages_in_use())


def _are_different(shared: EvaluationResult, new: EvaluationResult, metric: str) -> bool:
    """Return whether two results for one model differ in their cases, or by more than a rounding error in `metric`."""
    if shared.scores is not None and new.scores is not None and shared.scores.cases != new.scores.cases:
        return True
    if shared.is_redacted and new.is_redacted:
        return shared.numbers != new.numbers
    values = [result.numbers[metric] for result in (shared, new) if metric in result.numbers]
    rounding_error = MAX_ROUNDING_ERROR if shared.is_redacted or new.is_redacted else 0
    return len(values) == 2 and not math.isclose(values[0], values[1], rel_tol=1e-4, abs_tol=rounding_error)
