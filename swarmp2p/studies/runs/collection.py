"""What a site does after a run: completing its copy of the results, evaluating its model, and cleaning up."""

import logging
from contextlib import suppress
from functools import partial

import trio

from swarmp2p.common.file_names import BEST_MODEL_FILE
from swarmp2p.control.audit.record import Record, load_record
from swarmp2p.control.terms.signed_json import canonical_json
from swarmp2p.core.errors import ContentUnavailable, QuotaExceeded, SwarmError
from swarmp2p.dataplane.content.unixfs import cid_text
from swarmp2p.dataplane.network.messages import MAX_SIGNED_EVALUATION_REPORT_BYTES
from swarmp2p.peer.evaluation.redaction import redact_result
from swarmp2p.peer.evaluation.signed_results import (
    EvaluationResult,
    EvaluationStatementStore,
    parse_and_verify_signed_statement,
    select_reportable_metrics,
)
from swarmp2p.peer.learner import extract_case_scores, extract_shared_details, extract_test_predictions, parse_metrics
from swarmp2p.project.statistics_site import read_site_warnings
from swarmp2p.studies.context import ServiceContext
from swarmp2p.studies.documents import MAX_DOCUMENT_BYTES, Closure, Completion, Evaluation, SiteId
from swarmp2p.studies.gate import objection_to_computing, objection_to_starting
from swarmp2p.studies.results.attempt_manifest import deployed_manifest
from swarmp2p.studies.results.run_folder import RunFolder, export_best_stored_model, has_digest, has_results
from swarmp2p.studies.runs.script_jobs import evaluate_model, staged_first_model
from swarmp2p.studies.state import Attempt, RunState
from swarmp2p.studies.transport.file_transfer import max_record_size

_log = logging.getLogger(__name__)

UNFINISHED_MODEL_FILE = "unfinished_model.safetensors"
_DOWNLOAD_FILE = "download"
_MAX_RESULT_BYTES = MAX_DOCUMENT_BYTES - 1024


async def settle_run(ctx: ServiceContext, run: RunState) -> None:
    """Obtain and verify the results of a run that has ended, and delete what is no longer needed.

    Raises:
        SwarmError: If the results cannot be obtained at the moment.
    """
    if (finished := run.reported) is not None and not has_results(run):
        if finished.chain_host == ctx.me:  # The chain has ended with this site's part in the run, even after a failure.
            ctx.publish(Closure(**finished.reference))
        record = await _collect_results(ctx, finished)
        if ctx.me in run.pending_evaluations:
            await _evaluate_best_model(ctx, run, record)
        if ctx.me in finished.start.sites:
            ctx.publish(Completion(**finished.reference))
        ctx.report(f"{run.title}: Finished after {finished.start.rounds_done + len(record.lineage) - 1} rounds.")
        for warning in read_site_warnings(run.directory):
            ctx.report(f"{run.title}: {warning}")
    if finished is None and run.study.plan.chain == "validators" and run.attempts:
        await _keep_unfinished_model(ctx, run.attempts[-1])
    staged_first_model(run).unlink(missing_ok=True)
    for attempt in run.attempts:
        await trio.to_thread.run_sync(partial(RunFolder(attempt).settle, verified=attempt == finished))


async def _keep_unfinished_model(ctx: ServiceContext, attempt: Attempt) -> None:
    """Export the best model of a canceled run, because declining a study is the only way to end it on a lost chain."""
    folder = RunFolder(attempt)
    path = folder.path / UNFINISHED_MODEL_FILE
    with suppress(SwarmError):
        if (
            attempt.deployment
            and folder.exists
            and await trio.to_thread.run_sync(export_best_stored_model, folder.home, deployed_manifest(attempt), path)
        ):
            ctx.report(f"{attempt.run.title}: Saved the unfinished model to {path}.")


async def _collect_results(ctx: ServiceContext, attempt: Attempt) -> Record:
    folder, manifest = RunFolder(attempt), deployed_manifest(attempt)
    await trio.to_thread.run_sync(folder.create)
    folder.write_manifest(manifest, ctx.store.names())
    error: SwarmError = ContentUnavailable("None of the sites that have the run's results is connected.")
    sources = sorted({*attempt.completed_by} & {*ctx.links.present()}, key=lambda site: site != attempt.host)
    for source in (None, *sources):
        try:
            return await _collect_from(ctx, attempt, source)
        except QuotaExceeded:
            raise
        except SwarmError as failure:
            error = error if source is None else failure
        finally:
            (folder.home / _DOWNLOAD_FILE).unlink(missing_ok=True)
    raise error


async def _collect_from(ctx: ServiceContext, attempt: Attempt, source: SiteId | None) -> Record:
    """Verify the local results, after downloading what is missing from `source` if that is not None."""
    folder, manifest = RunFolder(attempt), deployed_manifest(attempt)
    download = folder.home / _DOWNLOAD_FILE

    async def fetch(file: str, max_bytes: int, name: str = "") -> None:
        if source is None:
            raise ContentUnavailable(f"This site does not have the {file} of the training run.")
        await ctx.files.fetch(source, download, max_bytes, **attempt.reference, file=file, name=name)

    record = await trio.to_thread.run_sync(folder.record)
    missed_the_end = ctx.me not in attempt.completed_by
    if record is None or not record.is_complete or missed_the_end:
        await fetch("record", max_record_size(attempt))
        own, record = record, await trio.to_thread.run_sync(load_record, download, manifest)
        if not record.is_complete or (own is not None and record.lineage[: len(own.lineage)] != own.lineage):
            raise ContentUnavailable(
                "The downloaded record of the run's history is incomplete or contradicts this site's own record."
            )
        folder.record_file.parent.mkdir(exist_ok=True, mode=0o700)
        download.replace(folder.record_file)
    model = await trio.to_thread.run_sync(folder.find_model, record.best)
    if model is None:
        await fetch("best model", manifest.size)
        if not await trio.to_thread.run_sync(has_digest, model := download, record.best):
            raise ContentUnavailable(
                "The downloaded model does not match the hash of the best model in the run's recorded history."
            )
    await trio.to_thread.run_sync(folder.keep_best_model, model, manifest)
    download.unlink(missing_ok=True)
    statements = EvaluationStatementStore(folder.home, manifest)
    for key in attempt.keys.values() if missed_the_end and attempt.run.study.plan.tell else ():
        with suppress(SwarmError):  # A site may have left before it signed a table.
            await fetch("evaluation table", MAX_SIGNED_EVALUATION_REPORT_BYTES, key)
            statement = parse_and_verify_signed_statement(data := download.read_bytes(), manifest)
            if f"0x{statement.member.hex()}" == key:
                statements.add(data, statement)
    return record


async def _evaluate_best_model(ctx: ServiceContext, run: RunState, record: Record) -> None:
    evaluation = withheld = Evaluation(study=run.study.id, run=run.index, model=record.best.hex(), metric=None)
    if objection := objection_to_starting(run):
        ctx.report(f"{run.title}: This site does not evaluate the model. {objection}")
    elif not objection_to_computing(run.study):
        try:
            evaluation = await trio.to_thread.run_sync(_measure, run, withheld, abandon_on_cancel=True)
        except (SwarmError, OSError, ValueError) as error:
            ctx.report(f"{run.title}: Could not evaluate the model on this site's data: {error}")
    if objection_to_computing(run.study):  # The operator may have withdrawn during the evaluation.
        evaluation = withheld
    ctx.publish(evaluation)


def _measure(run: RunState, blank: Evaluation) -> Evaluation:
    """Evaluate a run's best model, and fill in the results that the study discloses."""
    plan, name, model = run.study.plan, run.study.terms.full.metric.name, run.directory / BEST_MODEL_FILE
    returned = evaluate_model(run, model)
    if not (numbers := parse_metrics(returned, name)):
        return blank
    cases = extract_test_predictions(returned)
    result = EvaluationResult(
        model=cid_text(bytes.fromhex(blank.model), model.stat().st_size),
        numbers=select_reportable_metrics(numbers),
        scores=None if cases is None else cases.scores,
        details=extract_shared_details(returned),
    )
    metric = numbers.get(name)
    if plan.tell != "exact":
        result = redact_result(result, name, extract_case_scores(returned))
        metric = result.numbers.get(name) if result.is_redacted else metric
    if not plan.validation_sites:
        return blank.model_copy(update={"metric": metric})
    if plan.tell == "numbers":
        result = result.model_copy(update={"scores": None, "details": None})
    for key in ("details", "scores"):
        if len(canonical_json(result.model_dump(mode="json"))) > _MAX_RESULT_BYTES:
            _log.warning("%s: The validation results are too large, so their %s are not sent", run.title, key)
            result = result.model_copy(update={key: None})
    return blank.model_copy(update={"metric": metric, "result": result})
