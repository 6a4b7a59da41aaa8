"""Evaluation of models on this member's test data (docs/reference/protocol.md, section 14).

Merged models are validated in every round anyway. After the swarm has stopped, the learner also evaluates the best
model, its local model, and the local models that other members share. No failure here stops the peer, because the
swarm's model is already complete.
"""

import logging
import secrets
from collections.abc import Awaitable, Callable, Mapping
from contextlib import nullcontext
from pathlib import Path

import trio

from swarmp2p.common.files import write_atomically
from swarmp2p.common.home import LOCAL_MODEL_FILE, MODEL_TO_CROSS_EVALUATE_DIGEST_FILE
from swarmp2p.common.tracebacks import unwrapped
from swarmp2p.core.errors import SwarmError
from swarmp2p.core.gain_sums import min_secure_sum_participants
from swarmp2p.core.pacing import is_waiting_for_straggler
from swarmp2p.core.round_rules import best_model, round_of_best_model
from swarmp2p.core.types import Address, Digest, Phase, Status
from swarmp2p.dataplane.content.interface import remove_file_from_store
from swarmp2p.dataplane.content.unixfs import Hashed, cid_text, hash_file, parse_cid
from swarmp2p.ml.auto_method.model_files import add_method_tensors
from swarmp2p.ml.cases import ClassificationResults
from swarmp2p.ml.detailed_results import DetailedResults, ScoreMoments
from swarmp2p.ml.merge.apply_rules import mixes_local_weights_into_merged, parse_model_adoption_rule
from swarmp2p.ml.merge.tensors import (
    FRAMEWORK_METADATA_KEY,
    read_schema,
    read_weights,
    require_weights_match_schema,
)
from swarmp2p.ml.tied_tensors import copy_without_aliases
from swarmp2p.peer.chain.chain_watcher import verified_member_owners
from swarmp2p.peer.context import Context
from swarmp2p.peer.evaluation import masked_sums, predictions
from swarmp2p.peer.evaluation.local_results import LocalEvaluationResults
from swarmp2p.peer.evaluation.signed_results import (
    EvaluatedModel,
    ResultsTable,
    SecureSumContribution,
    Statement,
    format_address_as_hex,
    statements_of_kind,
)
from swarmp2p.peer.evaluation.statement_sync import EVALUATION_SYNC_POLL_INTERVAL, EvaluationResultsExchange
from swarmp2p.peer.extension import Swarm
from swarmp2p.peer.learner import (
    Learner,
    extract_case_scores,
    extract_shared_details,
    extract_test_predictions,
    parse_metrics,
)
from swarmp2p.peer.method_choice import take_swarm_method
from swarmp2p.peer.state.model_files import (
    ScratchFiles,
    load_into_learner,
    require_matching_learner,
    save_learner_weights,
)

_log = logging.getLogger(__name__)

MAX_ROUNDS_ALONE = 1000
"""The limit on the steps of a local model whose learner never finishes, in a swarm without an end."""
FINAL_REPORTS_TIMEOUT_AS_FRACTION_OF_LINGER = 0.25
"""How long the evaluation of the best model waits for reports on the last model. Some members may never send one."""


class Evaluator:
    """A background task that records a peer's validation metrics for each new merged model, and runs the final
    evaluation after training stops.

    `may_keep_waiting` returns whether the other members are still worth waiting for.
    """

    def __init__(
        self, context: Context, statement_sync: EvaluationResultsExchange, may_keep_waiting: Callable[[], bool]
    ) -> None:
        self._ctx, self._statement_sync, self._may_keep_waiting = context, statement_sync, may_keep_waiting
        self._table = LocalEvaluationResults(Swarm(context), context.site, statement_sync, context.training_round)
        self._final_evaluation: _FinalEvaluation | None = None

    def on_head_applied(self, round_: int, merged: Digest) -> None:
        """Record this member's validation metrics for the latest merged model (the head), which it has just loaded."""
        learner = self._ctx.site.learner
        if round_ and learner.metrics:
            tested = EvaluatedModel(model=self._ctx.cid(merged), round=round_)
            self._table.record(tested, learner.metrics, learner.cases, case_scores=learner.case_scores)

    def is_done(self) -> bool:
        """Return whether the swarm has stopped and nothing is left to evaluate or wait for."""
        return (
            self._final_evaluation is not None
            and self._final_evaluation.is_current()
            and self._final_evaluation.is_done
        )

    def close(self) -> None:
        """Stop calling the user's model (the learner) for evaluations, unless the stopped swarm resumes training."""
        if self._final_evaluation is not None:
            self._final_evaluation.is_closed = True

    async def run(self) -> None:
        """Publish this member's evaluation results during training, and run the final evaluation each time that the
        swarm stops training, until cancelled.
        """
        ctx, table = self._ctx, self._table
        await table.restore()
        while True:
            if ctx.view.phase is Phase.STOPPED and ctx.store.applied == ctx.store.loaded == ctx.view.head:
                self._final_evaluation = _FinalEvaluation(ctx, self._statement_sync, table, self._may_keep_waiting)
                await self._final_evaluation.run()
                table.results = {key: result for key, result in table.results.items() if result.trained_by is None}
                table.shares_model, table.shared_model, ctx.files.pinned_digests = (
                    ctx.site.disclosure.shares_model,
                    None,
                    frozenset(),
                )
            elif trio.current_time() >= table.due:
                await table.publish()
            await trio.sleep(EVALUATION_SYNC_POLL_INTERVAL)


class _FinalEvaluation:
    """The evaluation of the best merged model and of members' local models after the swarm stops training. A swarm that
    resumes and stops again, or whose best model changes, gets a new one.
    """

    def __init__(
        self,
        context: Context,
        statement_sync: EvaluationResultsExchange,
        table: LocalEvaluationResults,
        may_keep_waiting: Callable[[], bool],
    ) -> None:
        self._ctx, self._statement_sync, self._table, self._may_keep_waiting = (
            context,
            statement_sync,
            table,
            may_keep_waiting,
        )
        self._view, self._disclosure_level = context.view, context.site.disclosure.level
        self._best: EvaluatedModel | None = None
        """The best model, once the reports on the last model have had time to decide which one that is."""
        self._best_cases: ClassificationResults | None = None
        """The best model's predictions for this member's cases."""
        self._is_analysis = False
        """Whether the learner merges sums and has no test results. To it, one site's sums are not a model."""
        self._requested_from: set[Address] = set()
        """The members whose shared models have been requested."""
        self._pending_shared_models = 0
        self.is_done = self.is_closed = False

    def is_current(self) -> bool:
        """Return whether the swarm has remained stopped since this evaluation began, and has kept its best model.

        A closed evaluation cannot be repeated, so it remains current if late reports change the best model.
        """
        view = self._ctx.view
        if (view.phase, view.round, view.head) != (Phase.STOPPED, self._view.round, self._view.head):
            return False
        return self.is_closed or self._best is None or self._best.round == self._best_round()

    def _best_round(self) -> int:
        return round_of_best_model(self._ctx.view, self._ctx.config.contracts)

    async def run(self) -> None:
        """Evaluate models on this member's data and publish the results, until the stopped swarm resumes training."""
        async with trio.open_nursery() as nursery:
            local_done = trio.Event()
            nursery.start_soon(self._evaluate_best_and_local, local_done)
            while self.is_current():
                if not self.is_closed:
                    is_waiting = self._start_shared_evaluations(nursery, local_done) or not local_done.is_set()
                    is_waiting = is_waiting or (
                        bool(self._disclosure_level)
                        and not self._statement_sync.has_all_tables()
                        and self._may_keep_waiting()
                    )
                    is_waiting = is_waiting or (self._disclosure_level == "sums" and await self._contribute_to_sum())
                    self.is_done &= not is_waiting
                    await self._table.publish(final=not is_waiting)
                    self.is_done = not is_waiting
                await trio.sleep(EVALUATION_SYNC_POLL_INTERVAL)
            nursery.cancel_scope.cancel()

    def _other_tables(self) -> list[Statement[ResultsTable]]:
        return [
            statement
            for statement in statements_of_kind(self._statement_sync.statements, ResultsTable)
            if statement.member != self._ctx.store.me
        ]

    # The best model and the local model

    async def _evaluate_best_and_local(self, local_done: trio.Event) -> None:
        """Evaluate the best model and the local model. The latter is shared first, so others can fetch it meanwhile."""
        ctx, table = self._ctx, self._table
        local_model = ctx.site.disclosure.local_model or self._statement_sync.statement_store.folder / LOCAL_MODEL_FILE
        with ScratchFiles(ctx.content.scratch) as scratch:
            copy, prepared = scratch.new_path(), list[tuple[EvaluatedModel, Path]]()

            # The last update of a learner that takes one step per merge is the swarm's model.
            trains_alone = ctx.site.learner.capabilities.manages_rounds and self._disclosure_level in (
                "numbers",
                "table",
            )

            async def prepare_local() -> None:
                source = local_model
                if trains_alone and not await self._has_usable_local_model():
                    await self._train_alone(source := scratch.new_path())
                if trains_alone and table.shares_model and await _must_stay_private(source):
                    table.shares_model = False
                    _log.warning(
                        "This site's local model is not shared, because it is unfinished or describes a few patients. "
                        "See docs/guides/training/boosting.md."
                    )
                prepared.append(await self._prepare_local_model(source, copy))

            if table.shares_model and ctx.manifest.masked and not trains_alone and not ctx.site.disclosure.local_model:
                table.shares_model = False  # With one update known, the others could be derived from the sum.
                _log.warning(
                    "This member's last update is not shared for cross-site evaluation, because secure aggregation "
                    "hides it. Train a model to share with `swarmp2p run --local-only`, or pass `local_model=`"
                )
            if trains_alone or (self._disclosure_level != "sums" and local_model.exists()):
                await _run_and_log_failure(f"Could not evaluate the local model {local_model}", prepare_local)
            elif table.shares_model:
                _log.warning(
                    "This member has no local model to share for cross-site evaluation. Train one with "
                    "`swarmp2p run --local-only`, or pass `local_model=`"
                )
            table.shares_model = table.shares_model and bool(prepared)
            table.shared_model = prepared[0][0] if table.shares_model else None
            await _run_and_log_failure("Could not evaluate the swarm's best model", self._evaluate_best)
            if prepared:
                await _run_and_log_failure(
                    f"Could not evaluate the local model {local_model}", lambda: self._evaluate(*prepared[0])
                )
        local_done.set()

    async def _has_usable_local_model(self) -> bool:
        """Return whether the member has named a local model with the swarm's tensors, and not with those of another
        version of the learner.
        """
        file, schema = self._ctx.site.disclosure.local_model, await self._ctx.models.weights_schema()
        if file is None or read_schema(file).by_name().keys() != schema.by_name().keys():
            return False
        return not (self._table.shares_model and await _must_stay_private(file))

    async def _train_alone(self, output: Path) -> None:
        """Train from the initial model as the only member, and then restore the learner's weights."""
        from swarmp2p.ml.boosting.slots import has_training_site  # Most peers train no table.

        ctx, schema = self._ctx, await self._ctx.models.weights_schema()
        forget_model = ctx.site.learner.capabilities.forget_model
        if forget_model is None:
            await ctx.stored_models.wait_for(ctx.config.genesis)

        plan = ctx.site.learner.plan_training() if ctx.site.learner.plan_training else None
        if plan is not None and plan.exposure is not None:
            plan = plan._replace(
                exposure=plan.exposure._replace(kind="lent" if self._table.shares_model else "private")
            )

        def train_in_thread(learner: Learner) -> None:
            with ScratchFiles(ctx.content.scratch) as scratch:

                def load(model: Path) -> None:
                    load_into_learner(ctx.site.learner, learner, model, schema, scratch)

                try:
                    if forget_model is None:
                        load(ctx.content.path(ctx.config.genesis))
                    else:
                        forget_model()
                    if (use_plan := ctx.site.learner.capabilities.use_training_plan) and plan is not None:
                        use_plan(plan)
                    for _ in range(min(ctx.manifest.max_rounds, MAX_ROUNDS_ALONE)):
                        learner.train(ctx.manifest.sync_interval)
                        save_learner_weights(learner, output, schema)
                        load(output)
                        if ctx.site.learner.capabilities.has_finished() or not self.is_current():
                            break
                finally:
                    load(ctx.content.path(self._view.head))

        await ctx.site.learner.call(train_in_thread)
        headers = (await trio.to_thread.run_sync(read_weights, output)).get("sums.slots")
        if headers is not None and not has_training_site(headers):
            raise SwarmError("This site has too few patients to train a model, so there is none to compare with.")

    async def _prepare_local_model(self, local_model: Path, copy: Path) -> tuple[EvaluatedModel, Path]:
        """Copy this member's own model to a file with the same safetensors header as the swarm's models. If it is
        shared for evaluation, add it to the store from which other members fetch files.
        """
        ctx, schema = self._ctx, await self._ctx.models.weights_schema()

        def write() -> Hashed:
            self._statement_sync.statement_store.folder.mkdir(parents=True, exist_ok=True, mode=0o700)
            # A simulation does not write the names of columns and classes.
            is_described = read_schema(local_model).metadata.keys() - {FRAMEWORK_METADATA_KEY}
            source = add_method_tensors(local_model, schema, copy)
            if is_described:
                require_weights_match_schema(schema, source)
            copy_without_aliases(source, copy, schema)
            return hash_file(copy)

        def add_to_store() -> Path:
            write_atomically(self._statement_sync.statement_store.folder / MODEL_TO_CROSS_EVALUATE_DIGEST_FILE, digest)
            ctx.content.put_unflushed(copy, hashed)
            ctx.content.flush(digest)
            return ctx.content.path(digest)

        hashed = await trio.to_thread.run_sync(write)
        digest, path = hashed.digest, copy
        if self._table.shares_model:
            ctx.files.pinned_digests |= {digest}
            path = await trio.to_thread.run_sync(add_to_store)
        model = cid_text(digest, schema.size)
        alone = ctx.site.disclosure.local_model is not None or ctx.site.learner.capabilities.manages_rounds
        return EvaluatedModel(
            model=model, round=self._view.round, trained_by=format_address_as_hex(ctx.store.me), alone=alone
        ), path

    async def _wait_for_final_reports(self) -> None:
        """Wait until the contract has judged the last model, or until no more reports on it are expected.

        Members report on the last model only after the swarm has stopped, and their reports can make it the best one.
        """
        ctx = self._ctx
        while is_waiting_for_straggler(ctx.view, ctx.store, ctx.monotonic_time()):
            await ctx.wait_for_change()
        with trio.move_on_after(ctx.settings.linger * FINAL_REPORTS_TIMEOUT_AS_FRACTION_OF_LINGER):
            while ctx.view.judged_round != ctx.view.head_round and any(
                member.status is Status.ACTIVE and not ctx.view.reported >> member.index & 1
                for member in ctx.view.members
            ):
                await ctx.wait_for_new_view()

    async def _evaluate_best(self) -> None:
        ctx = self._ctx
        await self._wait_for_final_reports()
        digest = best_model(ctx.view, ctx.config.contracts)
        self._best = EvaluatedModel(model=ctx.cid(digest), round=self._best_round())
        await ctx.stored_models.wait_for(digest)
        self._best_cases = await self._evaluate(self._best, ctx.content.path(digest), digest)
        has_metrics = self._best.round in self._table.results
        if has_metrics and self._best_cases is None and self._disclosure_level == "sums":
            _log.warning(
                "This member shares no test results, because secure aggregation and privacy budgets allow only the "
                "sums of a classifier's results. For a classifier, return a `ClassificationResults` object from "
                'evaluate(). For another model, pass share_results="nothing" (--share-results nothing).'
            )

    async def _evaluate(
        self, tested: EvaluatedModel, model: Path, merged: Digest | None = None
    ) -> ClassificationResults | None:
        """Evaluate a model file, record the result, and restore the learner's previous weights.

        A model with the digest `merged` is evaluated with the personal layers with which it was scored.
        """
        if self._is_analysis:
            return None
        ctx, schema = self._ctx, await self._ctx.models.weights_schema()
        await take_swarm_method(ctx.site.learner, schema)

        def evaluate_in_thread(
            learner: Learner,
        ) -> tuple[Mapping[str, float], ClassificationResults | None, DetailedResults | None, tuple[ScoreMoments, ...]]:
            if not self.is_current():
                return {}, None, None, ()
            with ScratchFiles(ctx.content.scratch) as scratch:
                require_matching_learner(ctx.site.learner, schema)
                previous_weights = ctx.content.path(ctx.site.learner.state.final_model or self._view.head)
                if mixes_local_weights_into_merged(parse_model_adoption_rule(ctx.manifest.apply)):
                    save_learner_weights(learner, previous_weights := scratch.new_path(), schema)
                ctx.site.learner.state.on_residual_share_gone()
                try:
                    load_into_learner(ctx.site.learner, learner, model, schema, scratch)
                    with (
                        nullcontext()
                        if merged is None
                        else ctx.scored_personal_weights.loaded(merged, ctx.site.learner.capabilities, scratch.new_path)
                    ):
                        returned = learner.evaluate()
                finally:
                    load_into_learner(ctx.site.learner, learner, previous_weights, schema, scratch)
            return (
                parse_metrics(returned, ctx.manifest.metric.name, ctx.site.learner.warn),
                extract_test_predictions(returned),
                extract_shared_details(returned) if tested.trained_by is None else None,
                extract_case_scores(returned),
            )

        numbers, cases, details, case_scores = await ctx.site.learner.call(evaluate_in_thread)
        if merged is not None:  # The best model comes before all local ones.
            self._is_analysis = ctx.site.learner.capabilities.shares_statistics and not numbers
        if numbers:
            best_cases = self._best_cases if tested.trained_by else None
            self._table.record(tested, numbers, cases, best_cases, details, case_scores)
        if cases is not None and not ctx.site.disclosure.sums_only and not self._table.keeps_shared_results:
            await trio.to_thread.run_sync(
                predictions.save_predictions, self._statement_sync.statement_store, tested, cases
            )
        return cases

    # Other members' models

    def _start_shared_evaluations(self, nursery: trio.Nursery, local_done: trio.Event) -> bool:
        """Start evaluating the local models that other members have newly shared, one per member. Return whether any
        such evaluations are running or expected.
        """
        if self._disclosure_level not in ("numbers", "table"):
            return False
        more_expected, disclosing = False, self._statement_sync.disclosing_members()
        for statement in self._other_tables():
            shared_model = statement.says.loan
            if (
                not statement.says.lends
                or statement.member in self._requested_from
                or statement.member not in disclosing
            ):
                continue
            if shared_model is None or shared_model.round != self._view.round:
                more_expected = True
            elif shared_model.trained_by == format_address_as_hex(statement.member) and not self._is_already_evaluated(
                shared_model
            ):
                self._requested_from.add(statement.member)
                self._pending_shared_models += 1
                nursery.start_soon(self._evaluate_shared_model, shared_model, statement.member, local_done)
        return bool(self._pending_shared_models) or (more_expected and self._may_keep_waiting())

    def _is_already_evaluated(self, shared_model: EvaluatedModel) -> bool:
        """Return whether an earlier run of this peer already evaluated another member's shared model, and recorded all
        the results that this member is now set to disclose.
        """
        result = self._table.results.get(shared_model.trained_by or "")
        wants_scores = self._disclosure_level == "table" and self._best_cases is not None
        return (
            result is not None
            and result.model == shared_model.model
            and (result.scores is not None or not wants_scores)
        )

    async def _evaluate_shared_model(
        self, shared_model: EvaluatedModel, owner: Address, local_done: trio.Event
    ) -> None:
        """Fetch and evaluate another member's model, and then delete it from the store."""
        ctx = self._ctx

        async def fetch_and_evaluate() -> None:
            size = (await ctx.models.weights_schema()).size
            digest = parse_cid(shared_model.model, size)
            is_new = digest not in ctx.files.pinned_digests and not ctx.content.has(digest)
            ctx.files.pinned_digests |= {digest}
            try:
                await ctx.stored_models.wait_for(digest, size=size, prefer=[owner])
                await local_done.wait()
                await trio.to_thread.run_sync(
                    require_weights_match_schema, await ctx.models.weights_schema(), ctx.content.path(digest)
                )
                await self._evaluate(shared_model, ctx.content.path(digest))
            finally:
                ctx.files.pinned_digests -= {digest} if is_new else set()
            if is_new and self.is_current():
                async with ctx.files.own_update_lock:
                    await ctx.run_in_thread(
                        lambda: remove_file_from_store(ctx.content, digest, ctx.files.pinned_digests)
                    )

        await _run_and_log_failure(
            f"Could not evaluate the model shared by member {shared_model.trained_by}", fetch_and_evaluate
        )
        self._pending_shared_models -= 1

    # Masked sums

    async def _contribute_to_sum(self) -> bool:
        """Take part in the secure sum of all sites' test results for the best model: announce that this member has
        prediction counts, and publish them under pairwise masks once the others are ready.

        Returns:
            Whether this member is still waiting for others.
        """
        ctx, table, cases, best = self._ctx, self._table, self._best_cases, self._best
        if cases is None or best is None:
            return False
        if table.share is None or table.share.model != best.model:
            table.share = SecureSumContribution(
                model=best.model, round=best.round, classes=cases.classes, nonce=secrets.token_hex(16)
            )
        if table.share.roster:
            return False
        others, is_complete = self._masking_partners(table.share)
        if not is_complete and self._may_keep_waiting():
            return True
        if len(others) + 1 >= min_secure_sum_participants(ctx.config.f) and await self._has_enough_owners(
            [statement.member for statement in others]
        ):
            table.share = await trio.to_thread.run_sync(
                masked_sums.mask_site_metric_counts, table.share, cases, ctx.site.key, others
            )
        elif not self.is_done:
            _log.warning(
                "This member's test results were left out of the securely aggregated metrics. Secure "
                "aggregation needs at least %d members to share results at the same time, all with the same class labels",
                min_secure_sum_participants(ctx.config.f),
            )
        return False

    def _masking_partners(self, own_share: SecureSumContribution) -> tuple[list[Statement[ResultsTable]], bool]:
        """Return the signed results tables of the members with which this one shares pairwise masks for the secure sum
        of test results, and whether no more members are expected.

        Once any member has masked its results, the group is fixed.
        """
        ctx, me = self._ctx, format_address_as_hex(self._ctx.store.me)
        # A member that has never trained may have no cases, and then hides no one else's.
        sites = {entry.address: entry for entry in ctx.view.members if entry.status.enrolled and entry.last_round}
        silent = self._statement_sync.partners() - self._statement_sync.disclosing_members()
        active = {address for address, entry in sites.items() if entry.status is Status.ACTIVE} - silent
        ready, more_expected, fixed_roster = [], False, None
        for entry in self._other_tables():
            share = entry.says.share
            if share is None or share.model != own_share.model:
                more_expected |= (
                    entry.says.tells == "sums" and entry.member in active and entry.says.final != ctx.cid(ctx.view.head)
                )
            elif (
                entry.member in sites
                and share.classes == own_share.classes
                and (not share.roster or me in share.roster)
            ):
                ready.append(entry)
                fixed_roster = fixed_roster or share.roster
        if not fixed_roster:
            return ready, not more_expected
        ready = [entry for entry in ready if format_address_as_hex(entry.member) in fixed_roster]
        return ready, len(ready) + 1 == len(fixed_roster)

    async def _has_enough_owners(self, others: list[Address]) -> bool:
        """Return whether the participants in the secure sum of test results belong to enough distinct invited accounts
        (owners), since one owner may control many keys.
        """
        ctx = self._ctx
        try:
            owners = await verified_member_owners(ctx, others)
        except SwarmError:
            return False
        me = owners.get(ctx.store.me, ctx.store.me)
        return len(
            {me, *(owners[account_address] for account_address in others if account_address in owners)}
        ) >= min_secure_sum_participants(ctx.config.f)


async def _must_stay_private(model: Path) -> bool:
    from swarmp2p.ml.boosting.omissions import must_stay_private

    return must_stay_private(await trio.to_thread.run_sync(read_weights, model))


async def _run_and_log_failure(failure_message: str, work: Callable[[], Awaitable[object]]) -> None:
    try:
        with unwrapped():
            await work()
    except (SwarmError, OSError) as error:
        _log.warning("%s: %s", failure_message, error)
