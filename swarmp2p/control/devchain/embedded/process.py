"""Context managers that run the embedded chain, or another server command, in a subprocess."""

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from swarmp2p.common.extras import require_package_extra_installed
from swarmp2p.core.errors import ChainUnreachable, SwarmError


def require_chain_extra() -> None:
    """Raise `ConfigError` if a package that the embedded chain needs is missing."""
    require_package_extra_installed("chain", "eth", "eth_bloom", "eth_keys")


@contextmanager
def run_cli_server_subprocess(*arguments: str, startup_error: SwarmError, **options: Any) -> Iterator[str]:
    """Run a `swarmp2p` server command for the duration of the `with` block, and yield its URL.

    `startup_error` is raised if the server does not start. `options` are passed to `subprocess.Popen`.
    """
    command = [sys.executable, "-P", "-m", "swarmp2p", *arguments, "--json"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, **options) as process:
        try:
            assert process.stdout is not None
            line = process.stdout.readline()
            if not line:
                raise startup_error
            yield str(json.loads(line)["url"])
        finally:
            process.terminate()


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
    require_chain_extra()
    startup_error = ChainUnreachable("The embedded chain did not start.", "See its error output above.")
    arguments = "chain", "--port", str(port), "--home", str(folder), "--watch-stdin"
    # A chain on a fixed port may be used by others, so it runs in its own session. It then stops after the peer rather
    # than on the same Ctrl-C.
    with run_cli_server_subprocess(
        *arguments, startup_error=startup_error, stdin=subprocess.PIPE, start_new_session=bool(port)
    ) as url:
        yield url
