"""Measures the memory, processes and output of a running sandbox from outside, and finds the limit that it exceeds.

Resource limits of the kernel cannot do this: CUDA reserves far more address space than it uses, root is exempt from the limit
on processes, and control groups need privileges that a node does not have.
"""

import os
import shutil
import stat
from collections import defaultdict
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from swarmp2p.sandbox.file_trees import walk_tree
from swarmp2p.sandbox.limits import EffectiveResourceLimits

_PAGE_SIZE = os.sysconf("SC_PAGE_SIZE")
_DISK_BLOCK_BYTES = 512
FREE_DISK_TO_OUTPUT_QUOTA_RATIO = 3
"""The divisor that limits new output to a third of the free disk space, because `results/` gets a copy of it."""


@dataclass(frozen=True, slots=True)
class _ProcessResourceUsage:
    pid: int
    threads: int
    resident: int


class ResourceLimitWatchdog:
    """A monitor of the resources that one run of a script uses.

    Create it before the script starts, so that only new output counts.

    Args:
        limits: The limits to enforce.
        results: The directory that the script sees as `results/`.
        others: The other directories on disk that the script can write to.
        has_tmp_in_memory: Whether the script's `/tmp` is a file system of its own, and not one of `others`.
    """

    def __init__(
        self, limits: EffectiveResourceLimits, results: Path, others: Collection[Path], has_tmp_in_memory: bool = True
    ) -> None:
        self._in_memory_paths = ({"tmp": "/tmp"} if has_tmp_in_memory else {}) | {"sharedMemory": "/dev/shm"}
        directories = {results, *others}
        self._limits, self._results, self._directories = limits, results, directories
        self._devices = {path.stat().st_dev for path in directories}
        self._disk_quota = min(shutil.disk_usage(path).free for path in directories) // FREE_DISK_TO_OUTPUT_QUOTA_RATIO
        self._initial_size, self._initial_count = self._measure_output()
        self._deleted_bytes = 0

    def check_processes(self, root: int) -> tuple[str, str] | None:
        """Return an error message and a hint if the descendants of the process `root` exceed a resource limit, such as
        that on memory.
        """
        limits, processes = self._limits, _descendant_processes(root)
        if sum(process.threads for process in processes) > limits["processes"]:
            return limits.exceeded_message("processes")
        in_memory, self._deleted_bytes = self._unnamed_files(processes)
        # Resident sizes count shared pages once per worker, so the exact and slower measure decides.
        if in_memory + sum(process.resident for process in processes) > limits["memory"] and (
            max(in_memory, sum(map(_proportional_memory_bytes, processes))) > limits["memory"]
        ):
            return limits.exceeded_message("memory")
        for key, path in self._in_memory_paths.items() if len(processes) > 1 else ():
            with suppress(OSError):
                inside = f"/proc/{processes[1].pid}/root{path}"
                if os.stat(inside).st_dev != os.stat(path).st_dev and shutil.disk_usage(inside).used > limits[key]:
                    return limits.exceeded_message(key)
        return None

    def check_output(self) -> tuple[str, str] | None:
        """Return an error message and a hint if the files that the training script has written exceed a size or count
        limit.
        """
        size, count = self._measure_output()
        size += self._deleted_bytes - self._initial_size
        if count - self._initial_count > self._limits["outputFiles"]:
            return self._limits.exceeded_message("outputFiles")
        if size > self._limits["output"]:
            return self._limits.exceeded_message("output")
        if size > self._disk_quota:
            problem = "The training script reached the sandbox limit on new output (a third of the free disk space)."
            return problem, "Free some space on the disk that holds the project directory."
        return None

    def _measure_output(self) -> tuple[int, int]:
        size = count = 0
        for directory in self._directories:
            with suppress(OSError):
                for _, _, _, status in walk_tree(directory):
                    # Sparse results count in full, because their copies are not sparse.
                    size += max(status.st_size * (directory == self._results), status.st_blocks * _DISK_BLOCK_BYTES)
                    count += 1
        return size, count

    def _unnamed_files(self, processes: Collection[_ProcessResourceUsage]) -> tuple[int, int]:
        """Return the bytes in open files that have no name: those in memory, and deleted ones on disk."""
        in_memory, on_disk = {}, {}
        for process in processes:
            with suppress(OSError):
                for descriptor in os.listdir(f"/proc/{process.pid}/fd"):
                    with suppress(OSError):
                        status = os.stat(path := f"/proc/{process.pid}/fd/{descriptor}")
                        if not stat.S_ISREG(status.st_mode) or status.st_nlink:
                            continue
                        if status.st_dev in self._devices:
                            on_disk[status.st_ino] = status.st_blocks * _DISK_BLOCK_BYTES
                        elif os.readlink(path).startswith("/memfd:"):
                            in_memory[status.st_ino] = status.st_blocks * _DISK_BLOCK_BYTES
        return sum(in_memory.values()), sum(on_disk.values())


def _descendant_processes(root: int) -> list[_ProcessResourceUsage]:
    """Return all descendants of `root`, parents first. Orphans stay among them, because the sandbox has its own init."""
    children = defaultdict(list)
    for name in filter(str.isdigit, os.listdir("/proc")):
        with suppress(OSError, IndexError), open(f"/proc/{name}/stat", "rb") as file:
            fields = file.read().rpartition(b")")[2].split()
            children[int(fields[1])].append(
                _ProcessResourceUsage(int(name), int(fields[17]), int(fields[21]) * _PAGE_SIZE)
            )
    processes = children.pop(root, [])
    for process in processes:
        processes += children.pop(process.pid, [])  # The list is the queue of a breadth-first search.
    return processes


def _proportional_memory_bytes(process: _ProcessResourceUsage) -> int:
    """Return the process's share of the memory that the kernel cannot reclaim. Mapped data files do not count."""
    try:
        lines = Path(f"/proc/{process.pid}/smaps_rollup").read_text().splitlines()[1:]
    except OSError:
        return process.resident if os.path.exists(f"/proc/{process.pid}") else 0
    sizes = {line.split()[0]: int(line.split()[1]) << 10 for line in lines}
    return sizes["Pss_Anon:"] + sizes["Pss_Shmem:"] if "Pss_Anon:" in sizes else sizes.get("Pss:", 0)
