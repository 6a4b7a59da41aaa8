"""The pytest plugin that makes tests independent of the machine's speed: their clocks, and one watchdog."""

from contextlib import nullcontext
from functools import partial
from inspect import iscoroutinefunction

import pytest
import trio
import trio.testing

from swarmp2p.cpu_load import ignore_load

WATCHDOG_SECONDS = 600
"""The time after which a test counts as hung. The slowest ones need a minute or two on an idle machine."""
MOCK_CLOCK_FIXTURES = {"autojump_clock", "mock_clock"}


def run_trio(function, *arguments, clock=None, instruments=()):
    """Call `trio.run` with a clock that follows real time until `open_quick_swarm` makes it virtual."""
    return trio.run(function, *arguments, clock=clock or trio.testing.MockClock(rate=1), instruments=instruments)


def _run_with_fixture(item, function, *, clock, instruments):
    from tests.peer.virtual_clock import run_on_exact_time  # It imports the whole peer.

    return run_on_exact_time(function, item.funcargs["virtual_time"])


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items):
    for item in items:
        if iscoroutinefunction(item.obj):
            runner = partial(_run_with_fixture, item) if "virtual_time" in item.fixturenames else run_trio
            item.add_marker(pytest.mark.trio(run=runner), append=False)
        may_take_long = item.get_closest_marker("long") or item.nodeid.startswith(
            ("interop/acceptance/", "interop/external/")
        )
        if not may_take_long and item.config.pluginmanager.hasplugin("timeout"):
            item.add_marker(pytest.mark.timeout(WATCHDOG_SECONDS))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item):
    """Let timeouts grow with the load, as they do in production, except in tests that control time or compare it."""
    needs_exact_timeouts = item.get_closest_marker("exact_timeouts") or MOCK_CLOCK_FIXTURES & {*item.fixturenames}
    with ignore_load() if needs_exact_timeouts else nullcontext():
        return (yield)
