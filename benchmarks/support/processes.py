"""Child processes that report their progress as JSON lines, and wait for a line of input before each round."""

import contextlib
import json
import os
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

WAIT_TIMEOUT = 600
"""The longest wait for any one event, in seconds."""


class Processes:
    """Named child processes, and the messages that they have printed since the last call of `release`."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._ready: dict[str, int] = {}
        self._messages: dict[str, list[dict[str, Any]]] = {}
        self._dead: list[str] = []
        self._processes: dict[str, subprocess.Popen[str]] = {}
        self._readers: list[threading.Thread] = []

    def start(self, name: str, command: list[str]) -> None:
        """Start `command`. Its standard output must be JSON lines, and its standard error is inherited."""
        process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self._ready[name] = 0
        self._messages[name] = []
        self._processes[name] = process
        reader = threading.Thread(target=self._read, args=(name, process), daemon=True)
        self._readers.append(reader)
        reader.start()

    @property
    def pids(self) -> list[int]:
        return [process.pid for process in self._processes.values()]

    def _read(self, name: str, process: "subprocess.Popen[str]") -> None:
        assert process.stdout is not None
        for line in process.stdout:
            message = json.loads(line)
            with self._changed:
                self._ready[name] = message.get("ready", self._ready[name])
                self._messages[name].append(message)
                self._changed.notify_all()
        with self._changed:
            self._dead.append(f"{name} (exit code {process.wait()})")
            self._changed.notify_all()

    def wait(self, description: str, done: Callable[[], bool]) -> None:
        """Wait until `done` returns True. Exit with an error if a process exits or `WAIT_TIMEOUT` passes."""
        with self._changed:
            if not self._changed.wait_for(lambda: done() or bool(self._dead), timeout=WAIT_TIMEOUT) or self._dead:
                problem = f"{', '.join(self._dead)} ended early" if self._dead else f"timed out after {WAIT_TIMEOUT} s"
                raise SystemExit(f"{description}: {problem}")

    def wait_until_ready(self, number: int) -> None:
        """Wait until every process is ready for round `number`, counting from 1."""
        self.wait(f"before round {number}", lambda: all(ready >= number for ready in self._ready.values()))

    def wait_for(self, description: str, names: Iterable[str], **fields: Any) -> None:
        """Wait until each process in `names` has printed a message that contains `fields`."""
        names = list(names)
        self.wait(description, lambda: all(self.first(name, **fields) is not None for name in names))

    def first(self, name: str, **fields: Any) -> dict[str, Any] | None:
        """Return the first message of process `name` that contains `fields`, if any."""
        with self._changed:
            for message in self._messages[name]:
                if fields.items() <= message.items():
                    return message
        return None

    def last(self, name: str) -> dict[str, Any]:
        """Return the latest message of process `name`, or an empty dictionary."""
        with self._changed:
            return self._messages[name][-1] if self._messages[name] else {}

    def has_messages(self, name: str) -> bool:
        return bool(self.messages()[name])

    def messages(self) -> Mapping[str, list[dict[str, Any]]]:
        """Return a copy of the messages, by process name."""
        with self._changed:
            return {name: list(messages) for name, messages in self._messages.items()}

    def release(self, line: str = "") -> float:
        """Discard the messages, send `line` to every process, and return the monotonic time just before sending."""
        with self._changed:
            for messages in self._messages.values():
                messages.clear()
        start = time.monotonic()
        for name in self._processes:
            self.send(name, line)
        return start

    def send(self, name: str, line: str) -> None:
        print(line, file=self._processes[name].stdin, flush=True)

    def end_input(self) -> None:
        """Close the standard input of every process."""
        for process in self._processes.values():
            assert process.stdin is not None
            process.stdin.close()

    def wait_for_end(self, timeout: float) -> None:
        """Wait until all processes exit. Raise `subprocess.TimeoutExpired` after `timeout` seconds."""
        end = time.monotonic() + timeout
        for process in self._processes.values():
            process.wait(max(0.0, end - time.monotonic()))

    def close(self) -> None:
        """Kill the processes and their descendants."""
        for pid in descendants(self.pids) - set(self.pids):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        for process in self._processes.values():
            process.kill()
        for reader in self._readers:
            reader.join()
        for process in self._processes.values():
            with process:
                pass  # Leaving the block closes the pipes.


def descendants(pids: Iterable[int]) -> set[int]:
    """Return `pids` together with the IDs of all their descendants."""
    parents = {pid: parent for pid, (parent, _) in _read_process_table().items()}
    found = set(pids)
    while more := {pid for pid, parent in parents.items() if parent in found} - found:
        found |= more
    return found


def cpu_seconds(pids: Iterable[int]) -> float:
    """Return the CPU time of `pids` and their descendants, including children that have exited and been reaped."""
    table = _read_process_table()
    return sum(table[pid][1] for pid in descendants(pids) if pid in table)


class BackgroundLoad:
    """The CPU use of unrelated programs since this object was created. A high load makes timings unreliable."""

    def __init__(self) -> None:
        self._start = time.monotonic()
        self._before = self._seconds()

    def share(self) -> float:
        """Return the mean number of cores used. Reap exited descendants before calling this."""
        return max(0.0, self._seconds() - self._before) / (time.monotonic() - self._start)

    def _seconds(self) -> float:
        user, nice, system, _, _, irq, softirq, stolen = map(int, Path("/proc/stat").read_text().split()[1:9])
        return (user + nice + system + irq + softirq + stolen) / os.sysconf("SC_CLK_TCK") - cpu_seconds([os.getpid()])


def wait_until_quiet(pids: Iterable[int], share: float = 0.2, timeout: float = 10.0) -> None:
    """Wait until `pids` use less than `share` of a core for a quarter of a second, or for `timeout` seconds."""
    pids = list(pids)
    end = time.monotonic() + timeout
    previous_cpu = cpu_seconds(pids)
    previous_time = time.monotonic()
    while time.monotonic() < end:
        time.sleep(0.25)
        cpu = cpu_seconds(pids)
        sampled_at = time.monotonic()
        if cpu - previous_cpu < share * (sampled_at - previous_time):
            return
        previous_cpu = cpu
        previous_time = sampled_at


def _read_process_table() -> dict[int, tuple[int, float]]:
    """Return the parent ID and CPU seconds of every process, by process ID."""
    tick = os.sysconf("SC_CLK_TCK")
    found = {}
    for folder in Path("/proc").iterdir():
        if folder.name.isdigit():
            try:
                fields = (folder / "stat").read_text().rpartition(")")[2].split()
            except OSError:
                continue  # The process has exited.
            found[int(folder.name)] = (int(fields[1]), sum(map(int, fields[11:15])) / tick)
    return found
