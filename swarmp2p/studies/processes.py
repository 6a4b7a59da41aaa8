"""The service's child processes, which end with the service because they watch their standard input."""

import os
from collections.abc import Mapping
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Any

import trio

from swarmp2p.common.child_environment import swarmp2p_command, with_import_path
from swarmp2p.common.child_process import open_child_process
from swarmp2p.common.home import Home
from swarmp2p.core.errors import HomeLocked

SHUTDOWN_TIMEOUT = 15.0
"""Seconds that a child process has to exit before it is killed."""
_LOCK_POLL_INTERVAL = 0.25
_MAX_LOG_TAIL_BYTES = 4096


def run_command(
    *arguments: str, env: Mapping[str, str] | None = None, **options: Any
) -> AbstractAsyncContextManager[trio.Process]:
    """Run a `swarmp2p` command that supports `--watch-stdin` for the duration of the block."""
    command = swarmp2p_command(*arguments, "--watch-stdin")
    return open_child_process(
        command, terminate=False, stop_timeout=SHUTDOWN_TIMEOUT, env=with_import_path(env), **options
    )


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
