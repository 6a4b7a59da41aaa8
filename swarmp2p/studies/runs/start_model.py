"""The model from which an attempt starts: the host's choice of it, and the other sites' verification of that choice."""

from pathlib import Path

import trio

from swarmp2p.common.file_names import INITIAL_MODEL_FILE
from swarmp2p.control.audit.record import load_record
from swarmp2p.core.errors import MessageRefused, SwarmError
from swarmp2p.studies.context import ServiceContext
from swarmp2p.studies.results.attempt_manifest import deployed_manifest
from swarmp2p.studies.results.run_folder import RunFolder, has_digest, replace_with_copy
from swarmp2p.studies.runs.script_jobs import staged_first_model
from swarmp2p.studies.state import Attempt, RunState
from swarmp2p.studies.transport.file_transfer import max_record_size


def find_start_model(run: RunState, previous: Attempt | None) -> tuple[int, Path | None]:
    """Return the number of rounds done and the file of the best starting point that this site has. This call blocks.

    That is the newest model of the attempt `previous` or of one before it, or else the best model of the run's source,
    or else the staged first model. The file is None if a first model has yet to be created.
    """
    while previous is not None:
        rounds, model = RunFolder(previous).newest_model()
        if model is not None:
            return rounds, model
        previous = previous.previous
    if (source := run.source) is not None and source.finished is not None:
        folder = RunFolder(source.finished)
        return 0, None if (record := folder.record()) is None else folder.find_model(record.best)
    return 0, staged if (staged := staged_first_model(run)).exists() else None


async def obtain_start_model(ctx: ServiceContext, attempt: Attempt) -> None:
    """Verify the model that the host has chosen, and put it into the attempt's folder.

    Raises:
        MessageRefused: If the attempt must not start from that model.
        ContentUnavailable: If a download failed.
    """
    start, destination = attempt.start, RunFolder(attempt).path / INITIAL_MODEL_FILE
    digest = bytes.fromhex(start.model)
    own_rounds, local_model = await trio.to_thread.run_sync(find_start_model, attempt.run, attempt.previous)
    if start.rounds_done < own_rounds:  # With secure aggregation, repeating a round could reveal one site's update.
        raise MessageRefused(
            f"Restarting the training run as proposed would repeat rounds that were already merged, up to round {own_rounds}."
        )
    has_model = local_model is not None and await trio.to_thread.run_sync(has_digest, local_model, digest)
    if local_model is not None and has_model and start.rounds_done == own_rounds:
        await trio.to_thread.run_sync(replace_with_copy, local_model, destination)
        return
    if attempt.host == ctx.me or (not start.rounds_done and attempt.run.source is not None):
        raise MessageRefused(
            "The site that hosts the training run chose a starting model that differs from the expected model."
        )
    await ctx.wait_for(lambda: attempt.host in attempt.keys)
    if start.rounds_done:
        await _verify_progress(ctx, attempt)
    await ctx.files.fetch(attempt.host, destination, start.model_size, **attempt.reference, file="first model")
    if not await trio.to_thread.run_sync(has_digest, destination, digest):
        destination.unlink()
        raise MessageRefused("The host sent a different model than the one that it had announced.")


async def _verify_progress(ctx: ServiceContext, attempt: Attempt) -> None:
    """Require an audited record which shows that the start model was merged after the claimed number of rounds."""
    start, previous = attempt.start, attempt.previous
    while previous is not None and previous.start.rounds_done >= start.rounds_done:
        previous = previous.previous
    if previous is None or previous.deployment is None:
        raise MessageRefused(
            "The hosting site wants to resume the run from a round that no earlier attempt has reached."
        )
    copy = RunFolder(attempt).home / "previous_record.jsonl"
    await ctx.files.fetch(attempt.host, copy, max_record_size(previous), **previous.reference, file="record")
    try:
        record = await trio.to_thread.run_sync(load_record, copy, deployed_manifest(previous))
    except SwarmError as error:
        raise MessageRefused("The host's record of the earlier attempt is invalid.", error.args[0]) from None
    finally:
        copy.unlink()
    position = start.rounds_done - previous.start.rounds_done
    if record.lineage[position : position + 1] != (bytes.fromhex(start.model),):
        raise MessageRefused(
            "Cannot resume the run: the model that the hosting site chose is not in the audited history of the "
            "earlier attempt."
        )
