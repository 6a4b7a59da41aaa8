"""The `swarmp2p chain` command, which runs a local blockchain."""

import os
import sys
from functools import partial
from pathlib import Path
from typing import Any

import click
import trio

from swarmp2p import timeouts
from swarmp2p.cli import options
from swarmp2p.cli.lazy_imports import LAZY_CHAIN_MODULES, install_lazy_modules
from swarmp2p.cli.signing import print_result, to_externally_reachable_url
from swarmp2p.common.extras import require_package_extra_installed
from swarmp2p.common.interrupts import run_with_safe_interrupts
from swarmp2p.common.tracebacks import unwrapped

GIL_SWITCH_INTERVAL = 0.0005
"""Seconds for which a thread of the embedded chain may hold the GIL while another thread waits for it.

Python's default of 5 ms would be added to every request that is read or answered while the chain computes.
"""


@click.command("chain")
@click.option("--host", default="127.0.0.1", help="Address to listen on.")
@options.allowed_hosts_option
@click.option(
    "--port", type=options.IntegerRange(0, 65535), default=8545, help="Port to listen on. Use 0 to pick a free port."
)
@click.option(
    "--home",
    type=options.DIRECTORY_PATH_TYPE,
    default=Path("chain"),
    help="Directory in which the blockchain's state persists across restarts.",
)
@click.option(
    "--chain-id", type=options.IntegerRange(1), default=None, help="Chain ID to use when creating a new blockchain."
)
@click.option(
    "--sites",
    type=options.IntegerRange(1),
    help="Run the validators of this many sites (for example, 4) instead of the embedded blockchain.",
)
@click.option(
    "--round-trip",
    type=options.NumberRange(0.0, 86_400),
    default=0.0,
    show_default=False,
    help="Network round-trip time to the farthest client, in seconds. Higher values lengthen the timeouts. "
    "Applies only to the embedded blockchain.",
)
@click.option("--watch-stdin", is_flag=True, hidden=True, help="Exit when standard input is closed.")
@options.json_output_option
def chain_command(
    home: Path,
    sites: int | None,
    allowed_hosts: tuple[str, ...],
    round_trip: float,
    watch_stdin: bool,
    as_json: bool,
    **server_options: Any,
) -> None:
    """Run a local Ethereum blockchain for development and testing.

    The blockchain serves JSON-RPC and keeps its state in the --home directory.

    By default, it is a single process that mines each transaction immediately and has a faucet for test ether. This is
    a single point of failure, so use a blockchain with several validators in production.

    With --sites, it is a network of the validators that `swarmp2p open --validators` uses, all on this machine. Blocks
    are final immediately, and gas is free. The nodes listen on consecutive ports of 127.0.0.1, starting at --port. This
    requires the package swarmp2p-validator.
    """
    if sites is not None:
        from swarmp2p.cli.validator_networks import serve_sites

        others = allowed_hosts, round_trip, server_options["chain_id"]
        if any(others) or server_options["host"] != "127.0.0.1":
            raise click.UsageError("--sites can be combined only with --home, --port and --json.")
        serve_sites(home, sites, server_options["port"], as_json)
        return
    with timeouts.assume_round_trip_time(round_trip):
        _serve_builtin_blockchain(home, watch_stdin, as_json, allowed_hosts=allowed_hosts, **server_options)


def _serve_builtin_blockchain(
    home: Path, watch_stdin: bool, as_json: bool, *, chain_id: int | None, **server_options: Any
) -> None:
    require_package_extra_installed("chain", "eth", "eth_bloom", "eth_keys")
    install_lazy_modules(LAZY_CHAIN_MODULES)

    from swarmp2p.control.devchain.embedded.server import DEFAULT_CHAIN_ID, serve_chain

    async def serve() -> None:
        async with trio.open_nursery() as nursery:
            run = partial(serve_chain, folder=home, chain_id=chain_id or DEFAULT_CHAIN_ID, **server_options)
            endpoint = await nursery.start(run)
            body = {"url": endpoint.url, "chain_id": endpoint.chain_id}
            external_url = to_externally_reachable_url(endpoint.url)
            print_result(
                as_json,
                body,
                f"Running chain {endpoint.chain_id} at {external_url} (data in {home}). Press Ctrl-C to stop.",
            )
            sys.stdout.flush()
            if watch_stdin:
                await trio.to_thread.run_sync(os.read, sys.stdin.fileno(), 1, abandon_on_cancel=True)
                nursery.cancel_scope.cancel()

    sys.setswitchinterval(GIL_SWITCH_INTERVAL)
    with unwrapped():
        run_with_safe_interrupts(serve)
