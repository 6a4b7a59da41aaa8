"""Child programs that end with this process, and the rule for restarting one that has died.

A child watches its standard input, which closes when this process ends in any way. Forked workers do not keep it open.
"""

import subprocess
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Any, NoReturn

import trio

from swarmp2p.common.locks import exclude_descriptor_from_forks
from swarmp2p.core.errors import ChainUnreachable, QuotaExceeded, SwarmError

STOP_TIMEOUT = 3.0
"""Seconds that a terminated child has to exit before it is killed."""
MAX_FAILURES = 5
"""The number of failures in a row after which a program is not started again."""
STABLE_SECONDS = 60.0
"""The time after which a running program's earlier failures no longer count."""
FIRST_RESTART_DELAY = 0.5
MAX_RESTART_DELAY = 15.0


@asynccontextmanager
async def open_child_process(
    command: Sequence[str], *, terminate: bool = True, stop_timeout: float = STOP_TIMEOUT, **options: Any
) -> AsyncIterator[trio.Process]:
    """Run a program that exits when its standard input closes, for the duration of the block.

    Args:
        command: The program and its arguments.
        terminate: Whether to also send SIGTERM at the end.
        stop_timeout: Seconds after the end at which it is killed.
        **options: The options of `subprocess.Popen`.
    """
    with trio.CancelScope(shield=True):
        # In its own session, the child does not get the terminal's Ctrl-C, so that its parent decides the order of exits.
        process = await trio.lowlevel.open_process(command, stdin=subprocess.PIPE, start_new_session=True, **options)
    try:
        assert isinstance(process.stdin, trio.lowlevel.FdStream)
        exclude_descriptor_from_forks(process.stdin.fileno())
        yield process
    finally:
        with trio.CancelScope(shield=True):
            if terminate:
                process.terminate()
            if process.stdin is not None:
                await process.stdin.aclose()
            with trio.move_on_after(stop_timeout):
                await process.wait()
            process.kill()
            await process.wait()
            for stream in filter(None, (process.stdout, process.stderr)):
                await stream.aclose()


def describe_exit_code(code: int) -> str:
    """Describe a `returncode`, as in "signal 9" or "code 1"."""
    return f"signal {-code}" if code < 0 else f"code {code}"


async def keep_running(
    name: str, run_once: Callable[[], Awaitable[None]], on_failure: Callable[[Exception], object]
) -> NoReturn:
    """Run a blockchain's program again whenever it ends, until cancelled.

    Args:
        name: The program's name at the start of a sentence.
        run_once: Runs it until it fails, or returns if it should simply start again.
        on_failure: Receives each error.

    Raises:
        ChainUnreachable: After `MAX_FAILURES` failures in a row. A full disk does not count, because it passes once
            space is freed.
    """
    failures = 0
    delay = FIRST_RESTART_DELAY
    while True:
        started_at = trio.current_time()
        try:
            await run_once()
        except (SwarmError, OSError) as error:
            if trio.current_time() - started_at >= STABLE_SECONDS:
                failures = 0
                delay = FIRST_RESTART_DELAY
            if not isinstance(error, QuotaExceeded):
                failures += 1
            if failures >= MAX_FAILURES:
                cause, hint = (error.args[0], error.hint) if isinstance(error, SwarmError) else (f"{error}.", "")
                raise ChainUnreachable(
                    f"{name} has failed {failures} times in a row. {cause}",
                    f"{hint} After fixing the cause, start this peer again to resume.".lstrip(),
                ) from None
            on_failure(error)
            await trio.sleep(delay)
            delay = min(2 * delay, MAX_RESTART_DELAY)
        else:
            await trio.lowlevel.checkpoint()
