"""The base class of a system's deployment: its processes on the hosts, their logs and their memory."""

import contextlib
import os
import re
import signal
import socket
import subprocess
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

from benchmarks.speed.compare.deployments.apps.workload import Workload
from benchmarks.support.links import Links

ROOT = Path(__file__).parents[4]
PROGRAMS = ROOT / ".tools/migration/bin"
APPS = Path(__file__).with_name("apps")
POLL_INTERVAL = 0.2
LOG_TAIL_LINES = 12


@dataclass(frozen=True)
class Scenario:
    """The conditions that all systems share."""

    members: int
    mib: float
    mbit: float
    server_mbit: float | None
    """The rate of a separate host for the coordinator. With None, the coordinator shares the first member's host."""
    rounds: int
    f: int
    """The number of colluding members that swarmp2p tolerates."""
    round_trip: float
    timeout: float
    """The longest wait for any one event, in seconds."""

    @property
    def rates(self) -> list[float]:
        return [self.mbit] * self.members + ([] if self.server_mbit is None else [self.server_mbit])

    @property
    def coordinator(self) -> int:
        return 0 if self.server_mbit is None else self.members


class DeploymentError(Exception):
    """A system did not start, did not finish in time, or computed a wrong result."""


class Deployment(ABC):
    """One system on the hosts of `links`. Member i runs on host i.

    Args:
        links: The hosts.
        scenario: The conditions. The coordinator is the system's server, or swarmp2p's blockchain.
        workload: The training to run. Its directory also holds the deployment's files.
        codec: One of `codecs`.
        durable: Whether to configure the system for a restart, even if its rounds become slower.
    """

    name: ClassVar[str]
    codecs: ClassVar[tuple[str, ...]]
    """The formats in which the system can transmit models here, starting with float32."""
    settings: ClassVar[str]
    """The settings that the benchmark gives the system, for its output."""

    def __init__(self, links: Links, scenario: Scenario, workload: Workload, codec: str, durable: bool) -> None:
        self.links = links
        self.scenario = scenario
        self.workload = workload
        self.codec = codec
        self.durable = durable
        self.coordinator = scenario.coordinator
        self.timeout = scenario.timeout
        self.directory = Path(workload.directory)
        self.address = links.address(self.coordinator)
        self.hosts = range(len(scenario.rates))
        self.peak_memory = 0
        """The highest peak resident memory of any one process so far, in bytes."""
        self.variables = {"OMP_NUM_THREADS": "1", "TMPDIR": workload.directory}
        self._processes: dict[str, tuple[int, subprocess.Popen[bytes]]] = {}

    @abstractmethod
    def configure(self) -> None:
        """Write the keys and configuration files."""

    @abstractmethod
    def start_coordinator(self) -> None:
        """Start the coordinator, or restart it with the files that it left."""

    @abstractmethod
    def start_member(self, member: int) -> None:
        """Start a member, or restart it with the files that it left."""

    @abstractmethod
    def submit(self) -> None:
        """Submit the job. If a job has left a checkpoint, the new job starts from it."""

    @abstractmethod
    def failure(self) -> str | None:
        """Wait until the coordinator answers, and return the job's status if the system has given the job up."""

    def start(self) -> None:
        self.configure()
        self.start_coordinator()
        for member in range(self.workload.members):
            self.start_member(member)
        self.submit()

    def kill_host(self, host: int) -> None:
        """Kill every process on `host` with SIGKILL."""
        own = [name for name, (location, _) in self._processes.items() if location == host]
        processes = [self._processes.pop(name)[1] for name in own]
        for process in processes:
            process.kill()
        while pids := self.links.processes(host):
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
        for process in processes:
            process.wait()

    def restart_coordinating_host(self) -> None:
        """Start the services of the coordinator's host again after `kill_host`."""
        self.start_coordinator()
        if self.coordinator < self.workload.members:
            self.start_member(self.coordinator)

    def spawn(self, name: str, host: int, *command: str | Path, **variables: str) -> None:
        """Start a service on `host`, with its output in a log file."""
        with (self.directory / f"{name}.log").open("ab") as log:
            process = subprocess.Popen(
                [*self.links.within(host), *command], stdin=subprocess.DEVNULL, stdout=log, stderr=log, cwd=self.directory,
                env=self._environment(host) | variables,
            )  # fmt: skip
        self._processes[name] = host, process

    def call(self, *command: str | Path) -> str:
        """Run an administrator's command on the bridge, and return its output."""
        try:
            done = subprocess.run(
                command, stdin=subprocess.DEVNULL, capture_output=True, text=True, cwd=self.directory,
                env=self._environment(0), timeout=self.timeout, check=False,
            )  # fmt: skip
        except subprocess.TimeoutExpired as error:
            raise self._error(str(error)) from None
        if done.returncode:
            raise self._error(f"`{' '.join(map(str, command))}` failed:\n{done.stdout}{done.stderr}")
        return done.stdout

    def wait(self, event: str, has_happened: Callable[[], object]) -> None:
        """Poll until `event` has happened, and record the processes' memory meanwhile."""
        deadline = time.monotonic() + self.timeout
        while not has_happened():
            self._record_memory()
            if ended := [name for name, (_, process) in self._processes.items() if process.poll() is not None]:
                raise self._error(f"{', '.join(ended)} exited before {event}.")
            if time.monotonic() > deadline:
                raise self._error(
                    f"The benchmark waited {self.timeout:g} s for {event}. To wait longer, raise --timeout."
                )
            time.sleep(POLL_INTERVAL)
        self._record_memory()

    def wait_for_port(self, port: int) -> None:
        """Wait until the coordinator listens on `port`."""

        def is_listening() -> bool:
            with socket.socket() as connection:
                return connection.connect_ex((self.address, port)) == 0

        self.wait("the start of the coordinator", is_listening)

    def close(self) -> None:
        for host in self.hosts:
            self.kill_host(host)

    def _environment(self, host: int) -> dict[str, str]:
        # Without cached bytecode, each new process would compile its framework again. The hosts can reach no proxy.
        inherited = {
            name: value for name, value in os.environ.items()
            if name != "PYTHONDONTWRITEBYTECODE" and not name.lower().endswith("_proxy")
        }  # fmt: skip
        return inherited | self.variables | self.workload.environment(host)

    def _record_memory(self) -> None:
        for pid in self.links.processes(*self.hosts):
            with contextlib.suppress(OSError):
                if peak := re.search(r"VmHWM:\s+(\d+)", Path(f"/proc/{pid}/status").read_text()):
                    self.peak_memory = max(self.peak_memory, int(peak[1]) * 1024)

    def _error(self, message: str) -> DeploymentError:
        for log in sorted(self.directory.glob("*.log")):
            message += "\n".join(
                ["", f"--- {log.name}", *log.read_text(errors="replace").splitlines()[-LOG_TAIL_LINES:]]
            )
        return DeploymentError(message)
