"""The fixture of `--peer-command`, and the tables of its results and those of `--device-command`."""

from functools import partial

import pytest

from interop.peer_suite.sections import Violation
from interop.peer_suite.swarm import PeerUnderTest, open_staged_swarm

DEFAULT_PEER_TIMEOUT = 60.0
HAS_FAILED_TO_JOIN = pytest.StashKey[bool]()


@pytest.fixture
def open_swarm(request, tmp_path):
    """Return a function that opens the scenario's swarm."""
    config = request.config
    if config.stash.get(HAS_FAILED_TO_JOIN, False):
        pytest.skip("The peer failed to join, which every other scenario needs.")
    subject = PeerUnderTest(
        command=config.getoption("--peer-command"),
        merges=config.getoption("--peer-role") != "train",
        timeout=config.getoption("--peer-timeout") or DEFAULT_PEER_TIMEOUT,
    )
    return partial(open_staged_swarm, subject, tmp_path)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item):
    """Report a violation by its message alone, because its traceback says nothing about the peer."""
    try:
        return (yield)
    except BaseExceptionGroup as group:  # pytest-trio runs each test in a nursery.
        if group.subgroup(KeyboardInterrupt):  # pytest would take the group for a failure, and start the next scenario.
            raise KeyboardInterrupt from None
        violation, *others = group.exceptions
        if others or not isinstance(violation, Violation):
            raise
    item.config.stash[HAS_FAILED_TO_JOIN] = item.name == "test_joining"
    item.user_properties.append(("section", str(violation.section)))
    pytest.fail("\n".join([str(violation), *violation.__notes__]), pytrace=False)


def pytest_terminal_summary(terminalreporter):
    for subject in ("peer", "device"):
        _print_results(terminalreporter, subject)


def _print_results(terminalreporter, subject):
    reports = [
        report
        for outcome in ("passed", "failed", "error", "skipped")
        for report in terminalreporter.stats.get(outcome, ())
        if f"external/test_{subject}.py::" in report.nodeid
    ]
    if not reports:
        return
    terminalreporter.section(f"results of your {subject}")
    terminalreporter.line(f"{'Scenario':28}{'Result':9}{'Seconds':>7}  Section of the specification")
    for report in sorted(reports, key=lambda report: report.location[1]):
        scenario = report.nodeid.rpartition("::test_")[2]
        section = dict(report.user_properties).get("section", "")
        terminalreporter.line(f"{scenario:28}{report.outcome:9}{report.duration:7.1f}  {section}".rstrip())
