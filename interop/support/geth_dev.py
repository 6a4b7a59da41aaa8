"""A single-node chain on a current `geth --dev`, with the rules of its latest fork."""

import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trio

from interop.support.programs import GETH_DEV
from swarmp2p.common.ports import free_ports
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.devchain.processes import read_log_tail, stop_process
from swarmp2p.core.errors import ChainUnreachable

CHAIN_ID = 1337
GAS_LIMIT = 30_000_000
"""The block gas limit. geth's default of 11.5 million is too low to deploy the swarm contract."""
_START_TIMEOUT = 60.0

needs_geth_dev = pytest.mark.needs("geth-dev")


@asynccontextmanager
async def geth_dev(folder: Path, period: int = 0) -> AsyncIterator[str]:
    """Run geth and yield its URL. `period` is the block time in seconds, or 0 for one block per transaction."""
    port, peers, engine = free_ports(3)
    log = folder / "geth-dev.log"
    command = [
        str(GETH_DEV), "--dev", "--dev.period", str(period), "--dev.gaslimit", str(GAS_LIMIT), "--ipcdisable", "--nodiscover",
        "--datadir", str(folder / "geth-dev"), "--http", "--http.port", str(port), "--port", str(peers),
        "--authrpc.port", str(engine),
    ]  # fmt: skip
    with log.open("wb") as output:
        process = await trio.lowlevel.open_process(command, stdout=output, stderr=subprocess.STDOUT)
        try:
            url = f"http://127.0.0.1:{port}"
            await _wait_until_ready(url, process, log)
            yield url
        finally:
            with trio.CancelScope(shield=True):
                await stop_process(process)


async def _wait_until_ready(url: str, process: trio.Process, log: Path) -> None:
    with trio.fail_after(_START_TIMEOUT):
        async with RpcClient([url]) as rpc:
            while True:
                assert process.poll() is None, read_log_tail(log)
                try:
                    await rpc.block_number()
                except ChainUnreachable:
                    await trio.sleep(0.1)
                else:
                    return
