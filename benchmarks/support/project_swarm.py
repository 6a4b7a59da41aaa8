"""A swarm of two real project folders, made with `new`, `open`, `accept` and `run`, whose rounds are started one by one."""

import os
import re
import stat
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from benchmarks.support.processes import WAIT_TIMEOUT, descendants
from swarmp2p.common.ports import free_ports

SAMPLE_INTERVAL = 0.05
"""Seconds between two measurements of disk and memory use."""
SCRIPT = """
import time
from pathlib import Path

import numpy as np
from swarmp2p.adapters.numpy import SwarmCallback

elements, layer, rng = int({mib} * 2**18), 2 * 2**20, np.random.default_rng()
sizes = [min(layer, elements - start) for start in range(0, elements, layer)]
weights = {{f"layer{{index:03d}}": rng.standard_normal(size, dtype=np.float32) for index, size in enumerate(sizes)}}
gate, number = Path("data/last_round"), 0
evaluated = set()


def evaluate():
    if (model := weights["layer000"][:64].tobytes()) not in evaluated:  # The best model is sometimes evaluated again.
        evaluated.add(model)
        print("loaded", number, time.monotonic(), flush=True)
    return 1.0  # The first model stays the best one, so each member must keep it as well as the latest one.


with SwarmCallback(weights=weights, weight=1, evaluate=evaluate) as swarm:
    while not swarm.stopped:
        number += 1
        for values in weights.values():
            values += np.float32(rng.standard_normal())
        print("ready", number, time.monotonic(), flush=True)
        while gate.exists() and int(gate.read_text()) < number:
            time.sleep(0.01)
        print("started", number, time.monotonic(), flush=True)
        swarm.on_batch_end()
"""
DRAFT = """
name = "benchmark"
purpose = "Measuring rounds without training."
rounds = {{ sync_interval = 1, max_rounds = {rounds} }}
timing = {{ interval = 200, grace = 600 }}
metric = {{ name = "accuracy", direction = "maximize", report = "votes" }}
"""


@dataclass(frozen=True)
class Usage:
    """The resources that processes have used. `written` counts the bytes of `write` calls, including those to peers."""

    cpu_seconds: float
    written: int

    def __sub__(self, other: "Usage") -> "Usage":
        return Usage(self.cpu_seconds - other.cpu_seconds, self.written - other.written)


def _read_proc_number(pid: int, file: str, key: str) -> int:
    with suppress(OSError):
        if match := re.search(rf"(?m)^{key}:\s+(\d+)", Path(f"/proc/{pid}/{file}").read_text()):
            return int(match[1])
    return 0


def measure_usage(pids: set[int]) -> Usage:
    """Return the summed usage of exactly these processes."""
    ticks = 0
    for pid in pids:
        with suppress(OSError):
            ticks += sum(map(int, Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13]))
    return Usage(ticks / os.sysconf("SC_CLK_TCK"), sum(_read_proc_number(pid, "io", "wchar") for pid in pids))


def list_files(folder: Path) -> list[tuple[Path, os.stat_result]]:
    """Return the regular files below `folder`, with one name for each inode, that all existed at the same time."""
    files = {}
    for parent, _, names in os.walk(folder):
        for name in names:
            with suppress(OSError):
                if stat.S_ISREG((status := os.lstat(path := Path(parent, name))).st_mode):
                    files[status.st_ino] = path, status
    return [(path, status) for path, status in files.values() if os.path.lexists(path)]


class Node:
    """A member's running command, with the peaks of its memory and of its folder's size."""

    def __init__(self, folder: Path, arguments: list[str], model_bytes: float) -> None:
        self.folder = folder
        self._model_bytes = model_bytes
        self.peak_memory = self.peak_disk = 0
        """The largest anonymous memory, and the largest disk space of all files together, in bytes."""
        self.files_at_peak: list[str] = []
        self._output = ""
        self._has_ended = False
        self._changed = threading.Condition()
        self._process = subprocess.Popen(
            [sys.executable, "-m", "swarmp2p", *arguments, "--log", "plain"],
            cwd=folder, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
        )  # fmt: skip
        self.pid = self._process.pid
        self._closed = threading.Event()
        self._threads = [threading.Thread(target=target, daemon=True) for target in (self._read, self._sample)]
        for thread in self._threads:
            thread.start()

    def _read(self) -> None:
        assert self._process.stdout is not None
        for line in self._process.stdout:
            with self._changed:
                self._output += line
                self._changed.notify_all()
        with self._changed:
            self._has_ended = True
            self._changed.notify_all()

    def _sample(self) -> None:
        while not self._closed.wait(SAMPLE_INTERVAL):
            self.peak_memory = max(self.peak_memory, _read_proc_number(self._process.pid, "status", "RssAnon") << 10)
            files = list_files(self.folder)
            if (total := sum(status.st_blocks * 512 for _, status in files)) > self.peak_disk:
                models = {path: status.st_blocks * 512 for path, status in files if self._is_model(path, status)}
                self.peak_disk = total
                self.files_at_peak = [
                    *sorted(f"{path.relative_to(self.folder)}: {size:,} bytes" for path, size in models.items()),
                    f"all other files: {total - sum(models.values()):,} bytes",
                ]

    def _is_model(self, path: Path, status: os.stat_result) -> bool:
        """Return whether a file is a model or an update, even if only its beginning has been written."""
        is_growing = path.is_relative_to(self.folder / "me/content") or path.suffix in (".safetensors", ".part")
        return status.st_size >= (2**20 if is_growing else self._model_bytes / 2)

    def wait_for(self, pattern: str) -> str:
        """Wait until the command has printed `pattern`, and return the pattern's last group or else the whole match."""
        with self._changed:
            self._changed.wait_for(lambda: self._has_ended or re.search(pattern, self._output), WAIT_TIMEOUT)
            if (match := re.search(pattern, self._output)) is None:
                raise SystemExit(f"error: the node in {self.folder} has not printed {pattern!r}:\n{self._output}")
            return match[match.lastindex or 0]

    def time_of(self, step: str, number: int) -> float:
        """Wait until the script has reached `step` in round `number`, and return the monotonic time of that moment."""
        return float(self.wait_for(rf"\[script\] {step} {number} ([\d.]+)\n"))

    def allow_rounds(self, last: int) -> None:
        """Let the script submit its updates up to round `last`."""
        (new := self.folder / "data/last_round.new").write_text(str(last))
        new.replace(new.with_suffix(""))

    def usage(self) -> tuple[Usage, Usage]:
        """Return the usage of the node, including any blockchain that it hosts, and that of the sandbox."""
        pids = descendants([self._process.pid])
        sandbox = set()
        for pid in pids:
            with suppress(OSError):
                sandbox |= {pid} if b"sandbox.runner" in Path(f"/proc/{pid}/cmdline").read_bytes() else set()
        return measure_usage(pids - sandbox), measure_usage(sandbox)

    def close(self) -> None:
        """Stop the command and the measurements."""
        self._closed.set()
        self._process.terminate()
        try:
            self._process.wait(60)
        except subprocess.TimeoutExpired:
            self._process.kill()
        for thread in self._threads:
            thread.join()
        with self._process:
            pass


def _run_command(*arguments: object) -> str:
    done = subprocess.run(
        [sys.executable, "-m", "swarmp2p", *map(str, arguments)], capture_output=True, text=True, check=False
    )
    if done.returncode:
        raise SystemExit(f"error: `swarmp2p {arguments[0]}` has failed:\n{done.stdout}{done.stderr}")
    return done.stdout


@contextmanager
def running_folders(parent: Path, mib: float, rounds: int) -> Iterator[tuple[list[Node], int]]:
    """Yield the founder's and the partner's nodes, and the bytes of disk space that `accept` has asked for."""
    founder = parent / "founder"
    partner = parent / "partner"
    _run_command("new", founder, "--for", "numpy")
    (founder / "program/train.py").write_text(SCRIPT.format(mib=mib))
    (founder / "draft.toml").write_text(DRAFT.format(rounds=rounds))
    with ExitStack() as stack:
        nodes = [Node(founder, ["open", "partner", "--listen", f"127.0.0.1:{free_ports(1)[0]}"], mib * 2**20)]
        stack.callback(nodes[0].close)
        ticket = nodes[0].wait_for(r"accept (\S{30,})\s")
        nodes[0].allow_rounds(0)  # Until now, the gate would have blocked the test run of `open`.
        needed = re.search(r"about ([\d,]+) MB needed", _run_command("accept", ticket, "--yes", "--folder", partner))
        assert needed is not None, "`accept` reports the disk space that it needs"
        (partner / "data/last_round").write_text("0")
        nodes.append(Node(partner, ["run", "--listen", "127.0.0.1:0"], mib * 2**20))
        stack.callback(nodes[1].close)
        yield nodes, int(needed[1].replace(",", "")) * 10**6
