"""How benchmarks start, observe and stop their subprocesses."""

import os
import subprocess
import sys
import time
from collections.abc import Iterator

import pytest

from benchmarks.support.processes import BackgroundLoad, Processes, cpu_seconds, descendants
from interop.support.cli_runner import wait_until

pytestmark = pytest.mark.integration

ECHO = """
import json, sys
print(json.dumps({"ready": 1}), flush=True)
for line in sys.stdin:
    print(json.dumps({"event": "heard", "line": line.strip()}), flush=True)
"""
COMPUTE = (
    "import time\nend = time.process_time() + 0.3\nwhile time.process_time() < end: pass\nprint(flush=True)\ninput()"
)
PARENT = "import subprocess, sys\nsubprocess.run([sys.executable, '-c', sys.argv[1]])"


@pytest.fixture
def processes() -> Iterator[Processes]:
    running = Processes()
    try:
        yield running
    finally:
        running.close()


def test_release_discards_earlier_events(processes: Processes) -> None:
    processes.start("echo", [sys.executable, "-c", ECHO])
    processes.wait_until_ready(1)
    assert processes.first("echo", ready=1)
    processes.release("check")
    processes.wait_for("echo", ["echo"], event="heard")
    assert processes.messages() == {"echo": [{"event": "heard", "line": "check"}]}


def test_early_exit_aborts_the_benchmark_and_names_the_process(processes: Processes) -> None:
    processes.start("short", [sys.executable, "-c", "raise SystemExit(3)"])
    with pytest.raises(SystemExit, match=r"before round 1: short \(exit code 3\) ended early"):
        processes.wait_until_ready(1)


def test_cpu_time_of_children_is_counted_and_is_not_background_load() -> None:
    background_load, start = BackgroundLoad(), time.monotonic()
    command = [sys.executable, "-c", PARENT, COMPUTE]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as parent:
        assert parent.stdout is not None
        parent.stdout.readline()
        assert len(descendants([parent.pid])) == 2
        assert 0.25 < cpu_seconds([parent.pid]) < 2
        assert parent.pid in descendants([os.getpid()])
        cores = len(os.sched_getaffinity(0))
        assert background_load.share() < cores - 0.2 / (time.monotonic() - start)
        parent.communicate(b"\n")


def test_close_ends_children_of_the_processes_too() -> None:
    running = Processes()
    running.start("parent", [sys.executable, "-c", PARENT, ECHO])
    running.wait_until_ready(1)
    family = descendants(running.pids)
    assert len(family) == 2
    running.close()
    wait_until(lambda: not family & descendants([1]))
