"""The local validator network behind `swarmp2p chain --sites`."""

import signal
import sys
from pathlib import Path

import trio
from trio import TaskStatus  # type: ignore[attr-defined,unused-ignore]

from swarmp2p.cli.signing import print_result
from swarmp2p.common.interrupts import run_with_safe_interrupts
from swarmp2p.common.tracebacks import unwrapped
from swarmp2p.control.devchain.validators import ValidatorNetwork, run_validators


def serve_sites(home: Path, sites: int, port: int, as_json: bool) -> None:
    """Run a local network of swarmp2p's validators and print its endpoints, until the process is stopped."""

    async def serve() -> None:
        async with trio.open_nursery() as nursery:
            await nursery.start(_cancel_on_signal, nursery.cancel_scope)
            network: ValidatorNetwork = await nursery.start(run_validators, home, sites, port)
            print_result(
                as_json,
                {"url": network.urls[0], "urls": network.urls, "chain_id": network.chain_id},
                f"Running chain {network.chain_id} with {sites} sites (data in {home}). Press Ctrl-C to stop.",
                *(f"  {node.url}  {network.names[site]}" for site, node in network.nodes.items()),
            )
            sys.stdout.flush()

    with unwrapped():
        run_with_safe_interrupts(serve)


async def _cancel_on_signal(
    scope: trio.CancelScope, *, task_status: TaskStatus[None] = trio.TASK_STATUS_IGNORED
) -> None:
    """Cancel `scope` on SIGTERM or SIGHUP. By default, these signals would kill only this process and orphan the nodes."""
    signal_numbers = [signal.SIGTERM]
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:  # Under nohup, SIGHUP stays ignored.
        signal_numbers.append(signal.SIGHUP)
    with trio.open_signal_receiver(*signal_numbers) as signals:
        task_status.started()
        async for _ in signals:
            scope.cancel()
