"""Test runs in forked processes, which inherit the slow imports of other projects but import swarmp2p themselves."""

import gc
import importlib
import multiprocessing
import os
import resource
import signal
import sys
import time
import warnings
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Literal

import pytest
from hypothesis import HealthCheck, Phase, settings

LOG_FILE = "pytest.log"
WALL_CLOCK_LIMIT = 240
"""The seconds after which a run is undecided. It ends before the tests' own watchdog could report a failure."""
MEMORY_LIMIT = 4 << 30
"""The bytes that a run may allocate. A mutated loop could otherwise exhaust the machine's memory."""
PYTEST_OPTIONS = (
    *("--exitfirst", "--quiet", "--assert=plain", "--tb=native", "--basetemp=.pytest-tmp"),
    *("--disable-plugin-autoload", "-p", "pytest_trio.plugin", "-m", "not long and not integration"),
)


@dataclass(frozen=True)
class Trial:
    """The result of one test run."""

    outcome: Literal["passed", "failed", "endless", "undecided"]
    cpu_seconds: float = 0.0
    dependencies: tuple[str, ...] = ()
    """The modules of other projects that the run has imported."""


class _Plugin:
    def pytest_sessionstart(self) -> None:
        # Shrinking a failure takes long, and the health checks can fail on a busy machine.
        phases = (Phase.explicit, Phase.generate)
        settings.register_profile("mutations", settings(), phases=phases, suppress_health_check=list(HealthCheck))
        settings.load_profile("mutations")

    def pytest_collection_modifyitems(self, items: list[pytest.Function]) -> None:
        items.sort(key=lambda item: hasattr(item.function, "hypothesis"))  # Property tests are the slow ones.


def run_tests(copy: Path, files: Sequence[str], cpu_limit: float) -> Trial:
    """Run the quick tests in `files`. Only CPU time marks a run as endless, because waiting for a core uses none."""
    context = multiprocessing.get_context("fork")
    receiver, sender = context.Pipe(duplex=False)
    process = context.Process(target=_run_in_child, args=(copy, files, cpu_limit, sender))
    gc.freeze()
    process.start()
    sender.close()
    trial = Trial("undecided")
    try:
        with receiver, suppress(EOFError):
            if receiver.poll(WALL_CLOCK_LIMIT):
                trial = receiver.recv()
    finally:
        process.kill()
        process.join()
    return Trial("endless") if process.exitcode == -signal.SIGPROF else trial


def _run_in_child(copy: Path, files: Sequence[str], cpu_limit: float, sender: Connection) -> None:
    os.chdir(copy)
    sys.path[0] = str(copy)
    with open(LOG_FILE, "w") as log:
        os.dup2(log.fileno(), sys.stdout.fileno())
        os.dup2(log.fileno(), sys.stderr.fileno())
    resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_LIMIT, MEMORY_LIMIT))
    signal.setitimer(signal.ITIMER_PROF, cpu_limit)
    inherited = set(sys.modules)
    status = pytest.main([*PYTEST_OPTIONS, *files], plugins=[_Plugin()])
    sys.stdout.flush()
    if status != pytest.ExitCode.OK:  # A mutant can also break an import, even one in conftest.py.
        sender.send(Trial("failed"))
        return
    if not Path(sys.modules["swarmp2p"].__path__[0]).is_relative_to(copy):
        raise RuntimeError("The tests have imported swarmp2p from outside the mutated copy.")
    own = {path.stem for path in copy.iterdir()}
    dependencies = tuple(name for name in sys.modules if name not in inherited and name.split(".")[0] not in own)
    sender.send(Trial("passed", time.process_time(), dependencies))


def preload(modules: Sequence[str]) -> None:
    """Import modules, so that later runs inherit them. A run imports those itself that cannot be imported by name."""
    for name in modules:
        with suppress(Exception), warnings.catch_warnings(action="ignore"):
            importlib.import_module(name)
