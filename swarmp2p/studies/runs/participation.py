"""A site's part in one attempt: joining it, hosting or reaching its chain, and running its node until training ends."""

import os
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from typing import IO

import trio

from swarmp2p.common.file_names import BUILTIN_BLOCKCHAIN_DIR
from swarmp2p.common.ports import free_ports
from swarmp2p.common.tracebacks import unwrapped
from swarmp2p.control.devchain.embedded.process import open_chain_process
from swarmp2p.core.errors import (
    ChainUnreachable,
    ContentUnavailable,
    HomeLocked,
    LearnerFailed,
    MessageRefused,
    QuotaExceeded,
    SwarmError,
)
from swarmp2p.dataplane.relay.loopback import LOOPBACK, serve_on_loopback
from swarmp2p.programs.job_status import read_job_status
from swarmp2p.programs.study_run import RoundLog
from swarmp2p.studies.chain.service import wait_for_validator
from swarmp2p.studies.context import ServiceContext
from swarmp2p.studies.documents import MAX_REASON_LENGTH, Abort, Closure, Completion, Failure
from swarmp2p.studies.gate import objection_to_training
from swarmp2p.studies.processes import (
    environment_with_proxy,
    last_error_line,
    run_command,
    wait_until_unlocked,
)
from swarmp2p.studies.results.attempt_manifest import deployed_manifest
from swarmp2p.studies.results.run_folder import NODE_LOG_FILE, RunFolder, configure_project
from swarmp2p.studies.runs.founding import found_swarm, join_attempt
from swarmp2p.studies.state import Attempt, RunState
from swarmp2p.studies.transport.tunnels import forward_to_loopback, peer_address

RETRY_DELAY = 2.0
"""Seconds before a step is repeated after a failure that may be temporary."""
MAX_NODE_FAILURES = 3
"""The number of times that a run's node may exit with an error that needs attention before the run fails."""
_TEMPORARY_ERRORS = (ChainUnreachable, ContentUnavailable, HomeLocked)


def fail_run(ctx: ServiceContext, run: RunState, error: Exception) -> None:
    """End a run at all sites. The error stays in this site's output, because it may quote local data."""
    ctx.report(f"{run.title} failed at this site: {error}")
    reason = "its training script or node failed" if isinstance(error, LearnerFailed) else "it could not set up the run"
    reason = "its disk is full" if isinstance(error, QuotaExceeded) else reason
    ctx.publish(Failure(study=run.study.id, run=run.index, reason=reason))


def abort_attempt(ctx: ServiceContext, attempt: Attempt, reason: str) -> None:
    """Refuse to join or continue an attempt, after which the run is attempted again."""
    ctx.publish(Abort(**attempt.reference, reason=reason[:MAX_REASON_LENGTH]))


async def participate(ctx: ServiceContext, attempt: Attempt) -> None:
    """Take part in an attempt from wherever an earlier call stopped, until this site is done or the run has failed."""
    try:
        while True:
            try:
                with unwrapped():
                    return await _participate(ctx, attempt)
            except _TEMPORARY_ERRORS as error:
                ctx.set_notice(attempt.id, f"{attempt.run.title}: {error.args[0]} (retrying)")
                await trio.sleep(RETRY_DELAY)
    except (SwarmError, OSError) as error:
        if isinstance(error, MessageRefused) and ctx.me not in attempt.keys:
            ctx.report(f"{attempt.run.title}: Refused to join attempt {attempt.start.number}. {error}")
            abort_attempt(ctx, attempt, error.args[0])
        else:
            fail_run(ctx, attempt.run, error)
    finally:
        ctx.set_notice(attempt.id, None)


async def _participate(ctx: ServiceContext, attempt: Attempt) -> None:
    folder = RunFolder(attempt)
    await join_attempt(ctx, attempt)
    with (folder.home / NODE_LOG_FILE).open("ab") as log:
        async with _open_chain(ctx, attempt, log) as url:
            if ctx.me not in attempt.completed_by:
                await found_swarm(ctx, attempt, url)
                ctx.set_notice(attempt.id, None)
                await _train(ctx, attempt, log)
                ctx.publish(Completion(**attempt.reference))
            if attempt.chain_host == ctx.me:  # A site that is absent now fetches the results later.
                await ctx.wait_for(lambda: {*attempt.start.sites} & {*ctx.links.present()} <= {*attempt.completed_by})
    if attempt.chain_host == ctx.me:
        ctx.publish(Closure(**attempt.reference))


@asynccontextmanager
async def _open_chain(ctx: ServiceContext, attempt: Attempt, log: IO[bytes]) -> AsyncIterator[str]:
    """Host the attempt's chain or open a tunnel to its host, and yield the chain's loopback URL."""
    name, gate = f"chain/{attempt.id}", partial(objection_to_training, attempt)
    if attempt.chain_host != ctx.me:
        connect = partial(ctx.tunnels.connect, attempt.host, name)
        if attempt.chain_host is None:
            connect = partial(forward_to_loopback, int((await wait_for_validator(ctx, attempt)).rpartition(":")[2]))
        async with serve_on_loopback(partial(connect, gate=gate)) as port:
            yield f"http://{LOOPBACK}:{port}"
        return

    folder = RunFolder(attempt).home / BUILTIN_BLOCKCHAIN_DIR
    async with (
        open_chain_process(folder, 0, lambda line: log.write(f"{line}\n".encode())) as url,
        ctx.tunnels.expose_chain(name, attempt.start.sites, url, gate),
    ):
        yield url


def _is_abandoned(attempt: Attempt) -> bool:
    return RoundLog.load(attempt.run.round_log_file).abandoned_swarm == deployed_manifest(attempt).name


async def _train(ctx: ServiceContext, attempt: Attempt, log: IO[bytes]) -> None:
    """Run the attempt's node until the swarm has stopped, and restart it after a crash.

    Raises:
        LearnerFailed: If the node fails repeatedly.
    """
    folder, sites, name, failures = RunFolder(attempt), attempt.start.sites, f"peer/{attempt.id}", 0
    runner = await trio.to_thread.run_sync(configure_project, attempt.run, folder.path, attempt.start)
    gate = partial(objection_to_training, attempt)
    ctx.report(f"{attempt.run.title}: Training with {len(sites)} sites.")
    async with serve_on_loopback(partial(ctx.tunnels.proxy, name, sites, gate=gate)) as proxy_port:
        environment = environment_with_proxy(f"http://{LOOPBACK}:{proxy_port}")
        while True:
            if _is_abandoned(attempt):
                abort_attempt(ctx, attempt, "The swarm would repeat a masked round with fewer sites.")
                ctx.report(f"{attempt.run.title}: The interrupted round will be repeated in a new swarm.")
                await trio.sleep_forever()
            await wait_until_unlocked(folder.home)
            (port,) = free_ports(1)
            arguments = ["--listen", f"{LOOPBACK}:{port}", "--announce", peer_address(ctx.me), "--log", "plain"]
            arguments += [] if runner.sandboxed else ["--no-sandbox"]
            async with (
                ctx.tunnels.expose_port(name, sites, port, gate),
                run_command(
                    "run", *arguments, cwd=folder.path, env=environment, stdout=log, stderr=subprocess.STDOUT
                ) as node,
            ):
                while (code := node.poll()) is None:
                    job = read_job_status(folder.home)
                    ctx.set_notice(attempt.id, job and f"{attempt.run.title}: {job}")
                    with trio.move_on_after(RETRY_DELAY):
                        await node.wait()
                ctx.set_notice(attempt.id, None)
            if code == 0:
                return
            if _is_abandoned(attempt):  # The node has refused the round, which is no failure of this site.
                continue
            failures += code > 0 and code != os.EX_TEMPFAIL
            problem = f"signal {-code}" if code < 0 else last_error_line(folder.home / NODE_LOG_FILE)
            if failures >= MAX_NODE_FAILURES:
                raise LearnerFailed(problem, f"See {folder.home / NODE_LOG_FILE}.")
            ctx.report(f"{attempt.run.title}: The node exited and will be restarted: {problem}")
            await trio.sleep(RETRY_DELAY)
