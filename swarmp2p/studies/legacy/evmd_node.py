"""A site's deprecated `evmd` validator, a process on loopback that reaches the others through the services' tunnels."""

import os
import subprocess
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from pathlib import Path

import trio

from swarmp2p.common.child_environment import environment_without_node_secrets
from swarmp2p.common.locks import open_locked
from swarmp2p.common.ports import free_ports
from swarmp2p.common.retries import Backoff
from swarmp2p.common.tracebacks import unwrapped
from swarmp2p.control.chain.json_rpc import JsonRpcResponseError
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.devchain.legacy.cometbft import build_start_command
from swarmp2p.control.devchain.processes import stop_process
from swarmp2p.core.errors import ChainUnreachable, HomeLocked, SwarmError
from swarmp2p.dataplane.relay.loopback import LOOPBACK, serve_on_loopback
from swarmp2p.studies.chain.choice import chain_of, departed_chain
from swarmp2p.studies.chain.evmd_state import ValidatorSet, established_validators, pending_validators
from swarmp2p.studies.context import ServiceContext
from swarmp2p.studies.documents import SiteId, ValidatorGenesis
from swarmp2p.studies.legacy.evmd_genesis import (
    derive_genesis,
    find_site_evmd,
    require_agreed_genesis,
    require_signing_state,
)
from swarmp2p.studies.processes import last_error_line

MIN_RETRY_DELAY, MAX_RETRY_DELAY = 2.0, 60.0
STALL_TIMEOUT = 120.0
"""Seconds without a block, while enough sites are connected, after which evmd is restarted.

CometBFT dials a lost peer less and less often and finally gives up, but it dials all peers when it starts.
"""
_POLL_INTERVAL = 1.0
_STALL_NOTICE_DELAY = 30.0
_LOG_FILE, _LOCK_FILE = "evmd.log", "evmd.lock"
_EXIT_WITH_PARENT = 'exec 3<&0; (read -r line <&3; kill -s KILL 0) & exec "$@" </dev/null 3<&-'
"""A shell script that runs a command, and kills its own process group as soon as its standard input is closed."""


async def run_validator(ctx: ServiceContext) -> None:
    """Set up the validators that all sites have approved, and run this site's validator, until cancelled."""

    def awaiting_genesis() -> ValidatorSet | None:
        pending = pending_validators(ctx.store)
        is_due = pending and pending.is_approved and ctx.me in pending.sites and ctx.me not in pending.genesis_digests
        return pending if is_due else None

    def awaiting_review() -> ValidatorSet | None:
        pending = pending_validators(ctx.store)
        return pending if pending and pending.needs_review else None

    def established() -> ValidatorSet | None:
        validators = established_validators(ctx.store)
        has_moved = chain_of(ctx.store, ctx.me) or departed_chain(ctx.store, ctx.me)
        return validators if validators and ctx.me in validators.sites and not has_moved else None

    async with trio.open_nursery() as nursery:
        nursery.start_soon(_keep_running, ctx, "validator review", awaiting_review, _announce_proposal)
        nursery.start_soon(_keep_running, ctx, "validator genesis", awaiting_genesis, _publish_genesis)
        nursery.start_soon(_keep_running, ctx, "validator", established, _serve_chain)


async def _keep_running(
    ctx: ServiceContext,
    subject: str,
    select: Callable[[], ValidatorSet | None],
    job: Callable[[ServiceContext, ValidatorSet], Awaitable[None]],
) -> None:
    """Run `job` for the validators that `select` returns. Retry it after errors, and cancel it when they change."""

    async def retry(validators: ValidatorSet) -> None:
        backoff = Backoff(MIN_RETRY_DELAY, MAX_RETRY_DELAY)
        while True:
            try:
                with unwrapped():
                    return await job(ctx, validators)
            except (SwarmError, OSError) as error:
                ctx.set_notice(subject, f"This site's validator is not running: {error} (retrying)")
            await trio.sleep(backoff.next_delay())

    def differs_from(validators: ValidatorSet) -> bool:
        return select() != validators

    while True:
        selected = await ctx.wait_for(select)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(retry, selected)
            await ctx.wait_for(partial(differs_from, selected))
            nursery.cancel_scope.cancel()
        ctx.set_notice(subject, None)


async def _announce_proposal(ctx: ServiceContext, validators: ValidatorSet) -> None:
    proposer = ctx.store.names()[validators.document.author]
    ctx.report(f"{proposer} proposes validators. Review them with `swarmp2p study validators approve`.")


async def _publish_genesis(ctx: ServiceContext, validators: ValidatorSet) -> None:
    require_signing_state(validators)
    binary, _ = await find_site_evmd(ctx.site, validators.document.body.evmd_version)
    ctx.publish(ValidatorGenesis(proposal=validators.id, sha256=await derive_genesis(validators, binary)))


async def _serve_chain(ctx: ServiceContext, validators: ValidatorSet) -> None:
    """Open the tunnels and run evmd. Its JSON-RPC address stays the same across restarts, because runs use it."""
    name, log = f"validator/{validators.id}", validators.state_dir / _LOG_FILE
    backoff = Backoff(MIN_RETRY_DELAY, MAX_RETRY_DELAY)

    async def connect(site: SiteId, local: trio.SocketStream) -> None:
        if site in ctx.links.present():
            await ctx.tunnels.connect(site, name, local)

    binary, _ = await find_site_evmd(ctx.site, validators.document.body.evmd_version)
    async with AsyncExitStack() as stack:
        stack.callback(setattr, ctx, "validator_url", None)
        peers, ports = [], list[int]()
        for site in (site for site in validators.sites if site != ctx.me):
            port = await stack.enter_async_context(serve_on_loopback(partial(connect, site)))
            peers.append(f"{validators.keys[site].node_id}@{LOOPBACK}:{port}")
        while True:
            ports = [*(ports[:1] if ctx.validator_url else ()), *free_ports(4)][:4]
            command, started_at = (
                build_start_command(binary, validators.home, LOOPBACK, ports, peers),
                trio.current_time(),
            )
            try:
                require_signing_state(validators)
                require_agreed_genesis(validators)
                with unwrapped():
                    async with (
                        run_exclusively(command, validators.home / _LOCK_FILE, log) as process,
                        ctx.tunnels.expose_port(name, validators.sites, ports[1]),
                    ):
                        await _watch_blocks(ctx, validators, process, f"http://{LOOPBACK}:{ports[0]}", log)
            except (SwarmError, OSError) as error:
                ctx.set_notice("validator", f"This site's validator is not running: {error} (retrying)")
            if trio.current_time() > started_at + MAX_RETRY_DELAY:
                backoff.reset()
            await trio.sleep(backoff.next_delay())


@asynccontextmanager
async def run_exclusively(command: Sequence[str], lock_file: Path, log: Path) -> AsyncIterator[trio.Process]:
    """Run a command that ends with the block or with this process, even if this process is killed.

    The child inherits the lock on `lock_file`, so a second one cannot start before the first one has exited.

    Raises:
        HomeLocked: If an earlier child is still running.
    """
    try:
        lock = open_locked(lock_file, wait=False)
    except BlockingIOError:
        raise HomeLocked(f"Another process is still using {lock_file.parent}.") from None
    try:
        with log.open("ab") as output:
            process = await trio.lowlevel.open_process(
                ["/bin/sh", "-c", _EXIT_WITH_PARENT, "sh", *command], stdin=subprocess.PIPE, stdout=output,
                stderr=subprocess.STDOUT, start_new_session=True, env=environment_without_node_secrets(), pass_fds=[lock],
            )  # fmt: skip
    finally:
        os.close(lock)
    try:
        yield process
    finally:
        with trio.CancelScope(shield=True):
            await stop_process(process)
            assert process.stdin is not None
            await process.stdin.aclose()


async def _watch_blocks(
    ctx: ServiceContext, validators: ValidatorSet, process: trio.Process, url: str, log: Path
) -> None:
    """Make a validator available to runs once it has caught up. Raise `ChainUnreachable` when it needs a restart."""
    height, is_current, count = 0, False, len(validators.sites)
    last_block_at = waiting_since = trio.current_time()
    async with RpcClient([url]) as rpc:
        while process.poll() is None:
            previous, now = height, trio.current_time()
            connected = len({ctx.me, *ctx.links.present()} & {*validators.sites})
            try:
                with trio.move_on_after(_STALL_NOTICE_DELAY), suppress(JsonRpcResponseError):  # It has no block yet.
                    height = await rpc.block_number()
                    if not is_current and height > previous > 0 and not await rpc.call("eth_syncing"):
                        is_current, ctx.validator_url = True, url
                        ctx.report(f"This site's validator is running, and has reached block {height:,}.")
                        ctx.notify_change()
            except ChainUnreachable:  # Opening a large database can take longer than `STALL_TIMEOUT`.
                waiting_since = waiting_since if height else now
            if height > previous or 3 * connected <= 2 * count:
                waiting_since = now
            if height > previous:
                last_block_at = now
                ctx.set_notice("validator", None)
            elif now > waiting_since + STALL_TIMEOUT:
                raise ChainUnreachable(
                    f"The validator has received no block for {STALL_TIMEOUT:.0f} seconds.", f"See {log}."
                )
            elif now > last_block_at + _STALL_NOTICE_DELAY:
                ctx.set_notice(
                    "validator",
                    f"This site's validator is receiving no blocks. A block needs {2 * count // 3 + 1} of the {count} "
                    f"validators, and the services of {connected} are connected.",
                )
            await trio.sleep(_POLL_INTERVAL)
    code = await process.wait()
    problem = f"was killed by signal {-code}" if code < 0 else f"has exited: {last_error_line(log).rstrip('.')}"
    raise ChainUnreachable(f"evmd {problem}.", f"See {log}.")
