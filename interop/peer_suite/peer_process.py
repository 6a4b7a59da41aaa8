"""The program under test, as a process group that can be killed and started again."""

import os
import signal
import subprocess
from contextlib import suppress
from pathlib import Path

import trio

from interop.peer_suite.task import Share
from swarmp2p.common.terminal import escape_to_single_line

SHOWN_OUTPUT_LINES = 20
SHOWN_OUTPUT_BYTES = 4000
WATCHDOG_SCRIPT = """
exec 3<&0 </dev/null
( (read -r _ <&3; kill -s KILL 0) & )
exec /bin/sh -c "$0" 3<&-
"""
"""A shell script that runs its argument, and kills its process group once its standard input is closed.

The suite holds the other end of that pipe, so the peer ends with the suite, even if the suite gets SIGKILL.
"""


class PeerProcess:
    """A tester's peer or light device."""

    def __init__(self, command: str, folder: Path, share: Share) -> None:
        self.home = folder / "peer"
        self.share = share
        self._command = command
        self._log = folder / "peer.log"
        self._process: trio.Process | None = None
        self.home.mkdir(mode=0o700)
        self._log.touch()

    @property
    def exit_code(self) -> int | None:
        """The code with which the peer has exited by itself, or None."""
        return None if self._process is None else self._process.returncode

    async def start(self, ticket: str, **variables: str) -> None:
        environment = os.environ | {
            "INTEROP_TICKET": ticket,
            "INTEROP_HOME": str(self.home),
            "INTEROP_TARGET": str(self.share.target),
            "INTEROP_WEIGHT": str(self.share.weight),
            **variables,
        }
        with self._log.open("ab") as log:
            self._process = await trio.lowlevel.open_process(
                ["/bin/sh", "-c", WATCHDOG_SCRIPT, self._command], env=environment, start_new_session=True,
                stdin=subprocess.PIPE, stdout=log, stderr=log,
            )  # fmt: skip

    async def wait(self) -> int | None:
        """Return the exit code once the process has ended, or None if it has been killed before this call."""
        return None if self._process is None else await self._process.wait()

    async def kill(self) -> None:
        """Send SIGKILL to the peer and its children, and wait for the peer's end."""
        process = self._process
        if process is None:
            return
        self._process = None
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        with trio.CancelScope(shield=True):
            await process.wait()
            assert process.stdin is not None
            await process.stdin.aclose()

    def describe_output(self) -> str:
        with self._log.open("rb") as log:
            log.seek(max(0, self._log.stat().st_size - SHOWN_OUTPUT_BYTES))
            lines = log.read().decode(errors="replace").splitlines()[-SHOWN_OUTPUT_LINES:]
        if not lines:
            return "The command printed nothing."
        return "\n  ".join([f"The end of the command's output in {self._log}:", *map(escape_to_single_line, lines)])
