"""Today's geth as a chain of one node: `geth --dev`, with the rules of the newest fork that it has."""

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
"""For a block. geth's own, 11.5 million, is too low to deploy a swarm's contract."""
_START_TIMEOUT = 60.0

needs_geth_dev = pytest.mark.needs("geth-dev")


@asynccontextmanager
async def geth_dev(folder: Path, period: int = 0) -> AsyncIterator[str]:
    """Run it; gives its URL.

    Args:
        period: seconds between blocks; 0: there is one for each transaction, and no other.
    """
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
            await _answers(url, process, log)
            yield url
        finally:
            with trio.CancelScope(shield=True):
                await stop_process(process)


async def _answers(url: str, process: trio.Process, log: Path) -> None:
    """Return when it does."""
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
