"""Context managers that run the embedded chain, or another server command, in a subprocess."""

import json
import os
import subprocess
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from pathlib import Path
from typing import Any

import trio

from swarmp2p.common.child_environment import swarmp2p_command, with_import_path
from swarmp2p.common.child_process import STOP_TIMEOUT, describe_exit_code, open_child_process
from swarmp2p.common.extras import require_package_extra_installed
from swarmp2p.common.locks import exclude_descriptor_from_forks, open_locked
from swarmp2p.common.tracebacks import unwrapped
from swarmp2p.core.errors import ChainUnreachable, SwarmError


def require_chain_extra() -> None:
    """Raise `ConfigError` if a package that the embedded chain needs is missing."""
    require_package_extra_installed("chain", "eth", "eth_bloom", "eth_keys")


@contextmanager
def run_cli_server_subprocess(*arguments: str, startup_error: SwarmError, **options: Any) -> Iterator[str]:
    """Run a `swarmp2p` server command for the duration of the `with` block, and yield its URL.

    `startup_error` is raised if the server does not start. `options` are passed to `subprocess.Popen`.
    """
    command = swarmp2p_command(*arguments, "--json")
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=with_import_path(), **options) as process:
        try:
            if process.stdin is not None:
                exclude_descriptor_from_forks(process.stdin.fileno())
            assert process.stdout is not None
            line = process.stdout.readline()
            if not line:
                raise startup_error
            yield str(json.loads(line)["url"])
        finally:
            process.terminate()
            with suppress(subprocess.TimeoutExpired):
                process.wait(STOP_TIMEOUT)
            process.kill()


def _chain_arguments(folder: Path, port: int) -> list[str]:
    require_chain_extra()
    return ["chain", "--port", str(port), "--home", str(folder), "--watch-stdin"]


@contextmanager
def chain_process(folder: Path, port: int = 0) -> Iterator[str]:
    """Run the library's built-in development blockchain in a subprocess for the duration of the `with` block.

    The chain also stops if this process is killed.

    Args:
        folder: The directory in which the chain is stored.
        port: The port to listen on, or 0 for a free one.

    Yields:
        The chain's JSON-RPC URL.

    Raises:
        ConfigError: If a package of the `chain` extra is missing.
        ChainUnreachable: If the chain does not start.

    Example:
        ```python
        with chain_process(Path("chain")) as url:
            print(url)
        ```
    """
    startup_error = ChainUnreachable("The embedded chain did not start.", "See its error output above.")
    arguments = _chain_arguments(folder, port)
    # A chain on a fixed port may be used by others, so it runs in its own session. It then stops after the peer rather
    # than on the same Ctrl-C.
    with run_cli_server_subprocess(
        *arguments, startup_error=startup_error, stdin=subprocess.PIPE, start_new_session=bool(port)
    ) as url:
        yield url


@asynccontextmanager
async def open_chain_process(folder: Path, port: int, log: Callable[[str], object]) -> AsyncIterator[str]:
    """Run the embedded chain like `chain_process`, but under trio, and pass each line of its error output to `log`.

    Raises:
        ChainUnreachable: If the chain does not start, or exits during the block.
    """

    async def watch() -> None:
        assert process.stderr is not None
        problem = last_line = ""
        async for output in process.stderr:
            for line in output.decode(errors="replace").splitlines():
                if line.startswith("Error: "):
                    problem = line.removeprefix("Error: ")
                elif line.strip():
                    log(line)
                    last_line = line
        code = await process.wait()
        if code > 0:
            problem = problem or last_line  # The last line of a traceback names its exception.
        problem = problem.rstrip(".") or describe_exit_code(code)
        raise ChainUnreachable(f"The embedded blockchain's process has exited: {problem}.")

    command = swarmp2p_command(*_chain_arguments(folder, port), "--json")
    with unwrapped():
        async with (
            open_child_process(
                command, env=with_import_path(), stdout=subprocess.PIPE, stderr=subprocess.PIPE
            ) as process,
            trio.open_nursery() as nursery,
        ):
            nursery.start_soon(watch)
            assert process.stdout is not None
            announcement = b""
            while not announcement.endswith(b"\n"):
                if not (output := await process.stdout.receive_some()):
                    await trio.sleep_forever()  # `watch` raises the error.
                announcement += output
            yield str(json.loads(announcement)["url"])
            nursery.cancel_scope.cancel()


def is_chain_running(folder: Path) -> bool:
    """Return whether a process has the chain in `folder` open."""
    try:
        os.close(open_locked(folder / "lock", wait=False, shared=True))
    except BlockingIOError:
        return True
    except OSError:
        return False
    return False
