"""The node of the consortium's first swarm, which the service runs behind its own port."""

import os
import subprocess
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial

import trio

from swarmp2p.common.ports import free_ports
from swarmp2p.control.audit.record import load_record, record_path
from swarmp2p.core.errors import SwarmError
from swarmp2p.dataplane.relay.loopback import LOOPBACK
from swarmp2p.peer.hosting.node_settings import NodeSettings
from swarmp2p.programs.project_dir import ProjectDir
from swarmp2p.programs.statistics_program import final_model_path, find_final_model
from swarmp2p.studies.chain.departure import chain_to_run
from swarmp2p.studies.chain.service import wait_for_first_swarms_chain
from swarmp2p.studies.context import ServiceContext
from swarmp2p.studies.documents import ChainChoice
from swarmp2p.studies.processes import SHUTDOWN_TIMEOUT, last_error_line, run_command, wait_until_unlocked
from swarmp2p.studies.results.run_folder import NODE_LOG_FILE, export_best_stored_model

RESTART_DELAY = 5.0
_POLL_INTERVAL = 2.0


async def run_while_chain_lasts(ctx: ServiceContext, train: Callable[[], Awaitable[None]]) -> bool:
    """Run `train` and return True, unless this site replaces or leaves the first swarm's chain, which ends that swarm."""
    site = ctx.site
    genesis = NodeSettings.load(site.home).genesis

    def is_over() -> bool:
        return bool(genesis) and ctx.me in ctx.store.by_author(ChainChoice) and str(chain_to_run(ctx.store)) != genesis

    async def watch() -> None:
        await ctx.wait_for(is_over)
        nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(watch)
        await train()
        nursery.cancel_scope.cancel()
        return True
    ctx.set_notice("first swarm", None)
    ctx.report(
        f"The first swarm, {site.first_swarm.name}, has ended here, because this site no longer runs its blockchain."
    )
    model = final_model_path(site.path, site.home)
    if not find_final_model(site.path, site.home).exists() and await trio.to_thread.run_sync(
        export_best_stored_model, site.home, site.first_swarm, model
    ):
        ctx.report(f"Saved the unfinished model to {model}.")
    return False


async def run_first_swarm(ctx: ServiceContext, announce: Sequence[str], *, sandboxed: bool, linger: float) -> None:
    """Train in the first swarm as `swarmp2p run` does, until that swarm has stopped or the node needs attention.

    A site that hosts the swarm's chain keeps it available for `linger` more seconds. After a restart, any site waits
    that long to learn whether the swarm has been reopened.
    """
    if ctx.site.has_first_swarm and ProjectDir.detect(ctx.site.path) is not None:
        await run_while_chain_lasts(ctx, partial(_keep_node_running, ctx, announce, sandboxed, linger))


async def _keep_node_running(ctx: ServiceContext, announce: Sequence[str], sandboxed: bool, linger: float) -> None:
    site = ctx.site
    log_path, name = site.home / NODE_LOG_FILE, site.first_swarm.name
    while True:
        await _wait_for_home(ctx)
        await wait_for_first_swarms_chain(ctx)
        (port,) = free_ports(1)
        arguments = ["--listen", f"{LOOPBACK}:{port}", "--log", "plain", *([] if sandboxed else ["--no-sandbox"])]
        arguments += [word for address in announce or [f"{LOOPBACK}:{port}"] for word in ("--announce", address)]
        with log_path.open("ab") as log:
            async with run_command("run", *arguments, cwd=site.path, stdout=log, stderr=subprocess.STDOUT) as node:
                ctx.network.first_swarm_port = port
                try:
                    code = await _wait_for_exit_or_stop(ctx, node, linger)
                finally:
                    ctx.network.first_swarm_port = None
        if code == 0:
            return ctx.report(f"The first swarm, {name}, has stopped.")
        if code > 0 and code != os.EX_TEMPFAIL:
            problem = last_error_line(log_path)
            return ctx.set_notice("first swarm", f"The node of the first swarm, {name}, has exited: {problem}")
        await trio.sleep(RESTART_DELAY)


async def _wait_for_home(ctx: ServiceContext) -> None:
    """Wait until no other node runs in the site's folder, and tell the operator if that takes longer than a shutdown."""
    with trio.move_on_after(SHUTDOWN_TIMEOUT):
        await wait_until_unlocked(ctx.site.home)
        return
    ctx.set_notice(
        "first swarm",
        "Another process, such as `swarmp2p run`, is running this site's node in the first swarm. Stop that process to "
        "let the service run the node.",
    )
    await wait_until_unlocked(ctx.site.home)
    ctx.set_notice("first swarm", None)


async def _wait_for_exit_or_stop(ctx: ServiceContext, node: trio.Process, linger: float) -> int:
    """Return the node's exit code, or 0 once it has had nothing to do for `linger` seconds in a stopped swarm."""
    record = record_path(ctx.site.home, ctx.site.first_swarm)
    started_at, checked = time.time(), 0.0
    while True:
        with trio.move_on_after(_POLL_INTERVAL):
            return await node.wait()
        with suppress(SwarmError, OSError):
            best_model = find_final_model(ctx.site.path, ctx.site.home)
            last_change = max(started_at, best_model.stat().st_ctime, record.stat().st_mtime)
            if last_change > checked and time.time() >= last_change + linger:
                checked = last_change
                if (await trio.to_thread.run_sync(load_record, record, ctx.site.first_swarm)).is_complete:
                    return 0
