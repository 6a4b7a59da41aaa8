"""The pytest plugin that reports a tier's CPU time by directory, beside the budgets in budgets.toml. It fails no test."""

import os
import time
import tomllib
from collections import Counter
from contextlib import suppress
from pathlib import Path

import pytest

from tests.harness.tiers import directory_of

BUDGETS = tomllib.loads(Path(__file__).with_name("budgets.toml").read_text())
COLLECTION = "imports and collection"
SLOWEST_SHOWN = 3
"""The number of files that the report names for a directory that exceeds its budget."""
MIN_SECONDS_SHOWN = 10
"""The CPU time below which directories within their budgets share one line."""


def cpu_seconds():
    """Return the CPU time of this process and its descendants. Outside Linux, only those that have exited count."""
    times = os.times()
    return time.process_time() + times.children_user + times.children_system + _of_running_children("self")


def _of_running_children(pid):
    seconds = 0.0
    for listing in Path(f"/proc/{pid}/task").glob("*/children"):
        with suppress(OSError):  # The thread or process has ended.
            for child in listing.read_text().split():
                fields = Path(f"/proc/{child}/stat").read_bytes().rpartition(b") ")[2].split()
                ticks = sum(map(int, fields[11:15]))  # User and system time, of its own and of its exited children.
                seconds += ticks / os.sysconf("SC_CLK_TCK") + _of_running_children(child)
    return seconds


def format_report(seconds_by_file, budgets):
    """Return the lines of a table by directory. A directory without a budget has a budget of zero."""
    files_by_directory = {}
    for path, seconds in seconds_by_file.items():
        directory = path if path == COLLECTION else directory_of(path)
        files_by_directory.setdefault(directory, Counter())[path] = seconds

    lines = [_format_row("", "CPU s", "budget")]
    small = []
    for directory, files in sorted(files_by_directory.items(), key=lambda pair: -pair[1].total()):
        seconds = round(files.total())
        budget = budgets.get(directory, 0)
        if seconds > budget:
            slowest = [f"{Path(path).name} {each:.0f}" for path, each in files.most_common(SLOWEST_SHOWN)]
            note = "over" if directory == COLLECTION else f"over: {', '.join(slowest)}"
            lines.append(f"{_format_row(directory, seconds, budget)}  {note}")
        elif seconds >= MIN_SECONDS_SHOWN:
            lines.append(_format_row(directory, seconds, budget))
        else:
            small.append(directory)

    def format_sum(title, directories):
        seconds = sum(files_by_directory[directory].total() for directory in directories)
        return _format_row(title, round(seconds), sum(budgets.get(directory, 0) for directory in directories))

    if small:
        lines.append(format_sum("others", small))
    return [*lines, format_sum("total", files_by_directory)]


def _format_row(title, seconds, budget):
    return f"{title:<24}{seconds:>7}{budget:>8}"


class CpuTimeReport:
    """Measures in each process that runs tests, and adds up in the one that prints. The test reports carry the times."""

    def __init__(self, tier):
        self._tier = tier
        self._measured_until = 0.0
        self._collection_seconds = 0.0
        self._seconds_by_file = Counter()

    def _take_seconds(self):
        before = self._measured_until
        self._measured_until = cpu_seconds()
        return self._measured_until - before

    def pytest_collection_finish(self):
        self._collection_seconds = self._take_seconds()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, item, call):
        report = yield
        if call.when == "teardown":
            path = item.nodeid.partition("::")[0]
            report.cpu_seconds = {path: self._take_seconds(), COLLECTION: self._collection_seconds}
            self._collection_seconds = 0.0
        return report

    def pytest_runtest_logreport(self, report):
        self._seconds_by_file.update(getattr(report, "cpu_seconds", {}))

    def pytest_terminal_summary(self, terminalreporter):
        if self._seconds_by_file:
            terminalreporter.section(f"CPU time of the tier {self._tier}")
            terminalreporter.line("\n".join(format_report(self._seconds_by_file, BUDGETS[self._tier])))


def pytest_configure(config):
    if tier := config.getoption("--tier"):
        config.pluginmanager.register(CpuTimeReport(tier))
