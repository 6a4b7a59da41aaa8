"""A launcher for anvil, Foundry's Ethereum node, as a chain for development and tests. Its state is not persisted."""

import os
import shutil
import subprocess
import tempfile
from pathlib import Path

import trio
from trio import TaskStatus  # type: ignore[attr-defined,unused-ignore]

from swarmp2p.common.child_environment import environment_without_node_secrets
from swarmp2p.common.event_loops import require_trio
from swarmp2p.common.ports import free_ports, require_free_ports
from swarmp2p.control.devchain.embedded.endpoint import ChainEndpoint
from swarmp2p.control.devchain.processes import read_log_tail, stop_process, wait_until_responsive
from swarmp2p.core.errors import ChainUnreachable, ConfigError

ANVIL_CHAIN_ID = 31337
DEFAULT_BLOCK_TIME = 0.25
"""Seconds between anvil's blocks.

Mining only on each transaction stalls under bursts until another block is produced (Foundry issue 10122). An additional
interval keeps such stalls short.
"""
_NPM_ANVIL_GLOB = "contracts/node_modules/@foundry-rs/anvil-*/bin/anvil"


def find_anvil(binary: str | os.PathLike[str] | None = None) -> Path:
    """Locate the anvil binary: `binary` if given, otherwise on the `PATH` or in this checkout's
    `contracts/node_modules`.

    Raises:
        ConfigError: If no executable is found.
    """
    packaged = Path(__file__).parents[3].glob(_NPM_ANVIL_GLOB)
    candidates: list[str | os.PathLike[str]] = ["anvil", *sorted(packaged)] if binary is None else [binary]
    for candidate in candidates:
        if (path := shutil.which(candidate)) is not None:
            return Path(path)
    if binary is not None:
        raise ConfigError(
            f"{os.fspath(binary)} does not exist or is not executable.", "Specify the path of an anvil executable."
        )
    raise ConfigError("Could not find the anvil executable.", "Run `npm ci` in contracts/, or put anvil on the PATH.")


async def run_anvil(
    port: int = 0,
    *,
    host: str = "127.0.0.1",
    chain_id: int = ANVIL_CHAIN_ID,
    block_time: float | None = DEFAULT_BLOCK_TIME,
    free_gas: bool = False,
    binary: str | os.PathLike[str] | None = None,
    task_status: TaskStatus[ChainEndpoint] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Run anvil until canceled, with the London rules. Use `fund` to give accounts money for gas.

    Args:
        port: The port to listen on, or 0 for a free one.
        host: The address to listen on.
        chain_id: The ID of the chain.
        block_time: Seconds between blocks. A transaction also produces a block immediately. With `None`, there are no
            empty blocks.
        free_gas: Whether gas is free, so that accounts need no funds.
        binary: The path of anvil. By default it is searched for.
        task_status: Receives a `ChainEndpoint` once anvil responds.

    Raises:
        PortInUse: If the port is taken.
        ConfigError: If anvil cannot be found.
        ChainUnreachable: If anvil does not start, or exits by itself.

    Example:
        ```python
        async with trio.open_nursery() as nursery:
            endpoint = await nursery.start(run_anvil)
            print(endpoint.url)
            nursery.cancel_scope.cancel()
        ```
    """
    require_trio("run_anvil")
    port = port or free_ports(1, host)[0]
    require_free_ports([port], host)
    command = [
        str(find_anvil(binary)), "--host", host, "--port", str(port), "--chain-id", str(chain_id),
        "--hardfork", "london", "--accounts", "1", "--order", "fifo", "--quiet",
    ]  # fmt: skip
    if block_time is not None:
        command += ["--mixed-mining", "--block-time", str(block_time)]
    if free_gas:
        command += ["--block-base-fee-per-gas", "0", "--gas-price", "0"]
    endpoint = ChainEndpoint(f"http://{host}:{port}", chain_id)
    with tempfile.NamedTemporaryFile(prefix="anvil-") as log:
        process = await trio.lowlevel.open_process(
            command, stdout=log, stderr=subprocess.STDOUT, env=environment_without_node_secrets()
        )
        try:
            if not await wait_until_responsive(process, endpoint.url, chain_id):
                raise ChainUnreachable(
                    f"anvil failed to start: {read_log_tail(Path(log.name))}",
                    "Run anvil manually to see the full error.",
                )
            task_status.started(endpoint)
            await process.wait()
            raise ChainUnreachable(
                "anvil exited unexpectedly.",
                "Restart it. The chain's state is lost, because anvil keeps it only in memory.",
            )
        finally:
            with trio.CancelScope(shield=True):
                await stop_process(process)
