"""The pytest plugin that lets the workers of the quick tier collect from opposite ends.

In a fresh clone, half of the collection is spent compiling. Each worker then finds the bytecode that another has written.
"""

import pytest


def _find_worker_number(config):
    """Return the number of this worker of the quick tier, or None in any other process."""
    if config.getoption("--tier") != "quick" or not hasattr(config, "workerinput"):
        return None
    return int(config.workerinput["workerid"].removeprefix("gw"))


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    report = yield
    if isinstance(collector, pytest.Directory) and (_find_worker_number(collector.config) or 0) % 2:
        report.result.reverse()
    return report


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config, items):
    if _find_worker_number(config) is not None:
        items.sort(key=lambda item: item.path)  # xdist needs the same order at every worker.
