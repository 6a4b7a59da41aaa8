"""Pytest configuration shared by tests/ and interop/."""

import os
import signal
import sys
from contextlib import nullcontext

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

from interop.support.fork_server.popen import ForkServer, forking

pytest_plugins = [
    "tests.harness.clocks",
    "tests.harness.tiers",
    "tests.harness.cpu_time",
    "tests.harness.progress",
    "tests.harness.opposite_ends",
]

# Every property test is seeded. The duration of an example depends on the machine's load, so it fails no test.
settings.register_profile(
    "swarmp2p", derandomize=True, database=None, deadline=None, suppress_health_check=[HealthCheck.too_slow]
)
settings.load_profile("swarmp2p")
# Hypothesis also draws the constants of all imported modules, so a test's examples would depend on the tests before it.
# It has no setting for that.
providers._get_local_constants = lambda: providers._local_constants

# A script's background job starts with SIGINT ignored, which every process that a test starts would inherit.
signal.signal(signal.SIGINT, signal.default_int_handler)

# Tests run in parallel. PyTorch threads that compete for cores take ten times as long as a single thread.
os.environ.setdefault("OMP_NUM_THREADS", "1")

FORK_SERVER = pytest.StashKey[ForkServer]()


def pytest_addoption(parser):
    parser.addoption("--skip-missing", action="store_true", help="Skip the tests whose programs are not available.")
    parser.addoption(
        "--real-starts", action="store_true", help="Start new interpreters instead of using the fork server."
    )


def pytest_sessionstart(session):
    session.stash[FORK_SERVER] = ForkServer(os.environ, os.getpgrp())


def pytest_sessionfinish(session):
    session.stash[FORK_SERVER].close()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item):
    """Fork the Python programs that an integration or interop test starts, including those of its fixtures.

    Unit tests start too few programs to make up for the server's own start. Acceptance runs start them as users do.
    """
    uses_real_starts = (
        item.config.getoption("--real-starts")
        or sys.platform != "linux"
        or not (item.get_closest_marker("integration") or item.nodeid.startswith("interop/"))
        or item.nodeid.startswith(("interop/acceptance/", "interop/external/test_peer.py", "tests/sandbox/"))
        or any(item.get_closest_marker(name) for name in ("real_start", "long"))
    )
    with nullcontext() if uses_real_starts else forking(item.session.stash[FORK_SERVER]):
        return (yield)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item):
    for marker in item.iter_markers("needs"):
        from interop.support.programs import describe_missing  # Most test runs do not need this slow import.

        for problem in filter(None, map(describe_missing, marker.args)):
            if item.config.getoption("--skip-missing"):
                pytest.skip(problem)
            pytest.fail(f"{problem}\nTo skip such tests instead, pass --skip-missing.", pytrace=False)
