"""The pytest plugin that shortens a tier's quiet output to one dot for each file."""

import pytest


class ProgressByFile:
    def __init__(self):
        self._first_test_by_file = {}

    @pytest.hookimpl(tryfirst=True)
    def pytest_report_teststatus(self, report):
        if report.when != "call" or not report.passed or hasattr(report, "wasxfail"):
            return None
        first_test = self._first_test_by_file.setdefault(report.fspath, report.nodeid)
        return "passed", "." if first_test == report.nodeid else "", "PASSED"


def pytest_configure(config):
    if config.getoption("--tier") and config.get_verbosity() < 0:
        config.pluginmanager.register(ProgressByFile())
