"""Network namespaces that act as separate hosts. Each lasts as long as the process that holds it."""

import os
import shlex
import subprocess
from pathlib import Path
from types import TracebackType

ROOT = Path(__file__).parents[2]


def require_tools() -> None:
    """Install the networking tools, if possible."""
    subprocess.run([ROOT / "tools/system-packages", "network"], check=True)


class Namespace:
    """A host that has no network but its loopback's, until `cable` gives it one. Use as a context manager."""

    def __init__(self) -> None:
        command = ["unshare", "--net", "sh", "-c", "echo; exec cat"]  # Exits when its stdin closes.
        self._holder = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert self._holder.stdout is not None
        assert self._holder.stdout.readline(), "no network namespaces here"
        self._processes: list[subprocess.Popen[bytes]] = []
        self("ip link set lo up")

    def __enter__(self) -> "Namespace":
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        for process in [*self._processes, self._holder]:
            process.kill()
            process.communicate()

    def __call__(self, command: str, given: str = "") -> str:
        """Run a command in the namespace and return its stdout."""
        done = subprocess.run(self._within(command), input=given, capture_output=True, text=True, check=False)
        assert done.returncode == 0, f"{command}: {done.stderr}"
        return done.stdout

    def start(self, command: str, folder: Path, log: str, **variables: str) -> "subprocess.Popen[bytes]":
        """Start a process that runs and logs in `folder`, and is killed when the namespace closes."""
        environment = os.environ | {"PYTHONPATH": str(ROOT)} | variables
        with (folder / log).open("wb") as output:
            process = subprocess.Popen(
                self._within(command), stdout=output, stderr=subprocess.STDOUT, env=environment, cwd=folder
            )
        self._processes.append(process)
        return process

    @property
    def within(self) -> list[str]:
        """The command prefix that enters this namespace."""
        return ["nsenter", f"--net=/proc/{self._holder.pid}/ns/net"]

    def _within(self, command: str) -> list[str]:
        return [*self.within, *shlex.split(command)]

    def cable(self, name: str, other: "Namespace", others_name: str) -> None:
        """Connect this host to another with a new veth pair."""
        self(f"ip link add {name} type veth peer name {others_name} netns {other._holder.pid}")
        self(f"ip link set {name} up")
        other(f"ip link set {others_name} up")
