"""The service's child processes, which end with the service because they watch their standard input."""

import json
import os
import subprocess
import sys
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from typing import IO, Any

import trio

from swarmp2p.common.extras import require_package_extra_installed
from swarmp2p.common.home import Home
from swarmp2p.core.errors import ChainUnreachable, HomeLocked

SHUTDOWN_TIMEOUT = 15.0
"""Seconds that a child process has to exit before it is killed."""
_LOCK_POLL_INTERVAL = 0.25
_MAX_LOG_TAIL_BYTES = 4096


@asynccontextmanager
async def run_command(*arguments: str, **options: Any) -> AsyncIterator[trio.Process]:
    """Run a `swarmp2p` command that supports `--watch-stdin` for the duration of the block."""
    command = [sys.executable, "-P", "-m", "swarmp2p", *arguments, "--watch-stdin"]
    # In its own session, the child does not get the terminal's Ctrl-C, so that the service decides the order of exits.
    process = await trio.lowlevel.open_process(command, stdin=subprocess.PIPE, start_new_session=True, **options)
    try:
        yield process
    finally:
        with trio.CancelScope(shield=True):
            assert process.stdin is not None
            await process.stdin.aclose()
            with trio.move_on_after(SHUTDOWN_TIMEOUT):
                await process.wait()
            process.kill()
            await process.wait()
            if process.stdout is not None:
                await process.stdout.aclose()


@asynccontextmanager
async def run_chain(folder: Path, log: IO[bytes]) -> AsyncIterator[tuple[str, trio.Process]]:
    """Run an embedded chain on a free loopback port, and yield its URL and its process.

    Raises:
        ChainUnreachable: If the chain does not start, for example because a killed service's chain is still exiting.
    """
    require_package_extra_installed("chain", "eth", "eth_bloom", "eth_keys")
    arguments = "chain", "--port", "0", "--home", str(folder), "--json"
    async with run_command(*arguments, stdout=subprocess.PIPE, stderr=log) as process:
        line = b""
        assert process.stdout is not None
        while not line.endswith(b"\n"):
            if not (data := await process.stdout.receive_some()):
                raise ChainUnreachable(
                    f"The run's embedded blockchain did not start: {last_error_line(Path(log.name))}"
                )
            line += data
        yield json.loads(line)["url"], process


async def wait_until_unlocked(home: Path) -> None:
    """Wait until no other process, such as the child of a killed service, uses a home directory."""
    while True:
        try:
            return await trio.to_thread.run_sync(lambda: Home.open(home, create=False).close())
        except HomeLocked:
            await trio.sleep(_LOCK_POLL_INTERVAL)


def environment_with_proxy(proxy: str) -> Mapping[str, str]:
    """Return the environment for a run's node, in which `proxy` replaces the site's own proxy and chain settings."""
    inherited = {
        name: value
        for name, value in os.environ.items()
        if not name.lower().endswith("_proxy") and name not in ("SWARMP2P_RPC", "SWARMP2P_HOME")
    }
    return inherited | {"HTTPS_PROXY": proxy}


def last_error_line(log: Path) -> str:
    """Return the last error message in a child's log, or else its last line."""
    with log.open("rb") as file:
        file.seek(max(0, log.stat().st_size - _MAX_LOG_TAIL_BYTES))
        lines = file.read().decode(errors="replace").strip().splitlines() or ["it printed no error"]
    return next((line for line in reversed(lines) if line.startswith("Error: ")), lines[-1]).removeprefix("Error: ")
