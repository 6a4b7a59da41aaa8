"""One run of the validator program, with its log and the reason why it ended."""

import os
import re
import shutil
import subprocess
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import trio

from swarmp2p.common.child_environment import environment_without_node_secrets
from swarmp2p.common.child_process import describe_exit_code, open_child_process
from swarmp2p.common.terminal import escape_to_single_line
from swarmp2p.common.tracebacks import unwrapped
from swarmp2p.core.errors import ChainUnreachable, QuotaExceeded

LOG_FILE = "validator.log"
MIN_FREE_BYTES = 50 * 10**6
_MAX_LOG_BYTES = 10 * 10**6
_PORT_HINT = (
    "Stop the program that uses that port. Or replace the port with a free one, both in `validator_port` of the home's "
    "node.json and in `rpc` of swarm.toml."
)
_ERROR_LINE = re.compile(rb"^(?:Error: |panic: )(.{1,300})", re.MULTILINE)


def require_disk_space(directory: Path) -> None:
    """Raise `QuotaExceeded` if the node's databases are about to run out of space."""
    if (free := shutil.disk_usage(directory).free) < MIN_FREE_BYTES:
        raise QuotaExceeded(
            f"The disk of {directory} is full: {free // 10**6} MB are free, and {MIN_FREE_BYTES // 10**6} MB must be.",
            "Free up disk space. The node then catches up by itself.",
        )


@asynccontextmanager
async def run_program(command: Sequence[str], directory: Path) -> AsyncIterator[trio.Process]:
    """Run the program for the duration of the block, and cancel the block if the program asks for a restart.

    Raises:
        QuotaExceeded: If the disk is full.
        ChainUnreachable: If the program exits for any other reason.
    """

    async def watch() -> None:
        problem = await _copy_to_log(process, directory / LOG_FILE)
        if (code := await process.wait()) != os.EX_TEMPFAIL:
            require_disk_space(directory)
            problem = problem or describe_exit_code(code)
            hint = _PORT_HINT if "address already in use" in problem else f"See {directory / LOG_FILE}."
            raise ChainUnreachable(f"The program has exited: {problem}.", hint)
        nursery.cancel_scope.cancel()

    require_disk_space(directory)
    options: dict[str, Any] = {
        "stdout": subprocess.PIPE,
        "stderr": subprocess.STDOUT,
        "env": environment_without_node_secrets(),
    }
    with unwrapped():
        async with open_child_process(command, **options) as process, trio.open_nursery() as nursery:
            nursery.start_soon(watch)
            yield process
            nursery.cancel_scope.cancel()


async def _copy_to_log(process: trio.Process, log: Path) -> str:
    """Return the program's last error, which a log on a full disk would lack."""
    assert process.stdout is not None
    problem = b""
    async for output in process.stdout:
        problem = (problem, *_ERROR_LINE.findall(output))[-1]
        with suppress(OSError), log.open("ab") as file:
            file.write(output)
            if file.tell() > _MAX_LOG_BYTES:  # Another site can cause any number of messages.
                log.replace(log.with_suffix(".old"))
    return escape_to_single_line(problem.decode(errors="replace"))
