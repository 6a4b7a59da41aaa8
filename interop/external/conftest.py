"""The fixture and the table of results of `--peer-command`."""

from contextlib import asynccontextmanager

import pytest

from interop.peer_suite.sections import Violation
from interop.peer_suite.swarm import PeerUnderTest, open_staged_swarm

DEFAULT_PEER_TIMEOUT = 60.0
HAS_FAILED_TO_JOIN = pytest.StashKey[bool]()


@pytest.fixture
def open_swarm(request, tmp_path, record_property):
    """Return a function that opens the scenario's swarm, and turns a violation into the test's failure."""
    config = request.config
    if config.stash.get(HAS_FAILED_TO_JOIN, False):
        pytest.skip("The peer failed to join, which every other scenario needs.")
    subject = PeerUnderTest(
        command=config.getoption("--peer-command"),
        merges=config.getoption("--peer-role") != "train",
        timeout=config.getoption("--peer-timeout") or DEFAULT_PEER_TIMEOUT,
    )

    @asynccontextmanager
    async def open_(**options):
        try:
            async with open_staged_swarm(subject, tmp_path, **options) as swarm:
                yield swarm
        except Violation as violation:
            config.stash[HAS_FAILED_TO_JOIN] = request.node.name == "test_joining"
            record_property("section", str(violation.section))
            raise pytest.fail.Exception("\n".join([str(violation), *violation.__notes__]), pytrace=False) from None

    return open_


def pytest_terminal_summary(terminalreporter):
    reports = [
        report
        for outcome in ("passed", "failed", "error", "skipped")
        for report in terminalreporter.stats.get(outcome, ())
        if "external/test_peer.py::" in report.nodeid
    ]
    if not reports:
        return
    terminalreporter.section("results of your peer")
    terminalreporter.line(f"{'Scenario':20}{'Result':9}{'Seconds':>7}  Section of the specification")
    for report in sorted(reports, key=lambda report: report.location[1]):
        scenario = report.nodeid.rpartition("::test_")[2]
        section = dict(report.user_properties).get("section", "")
        terminalreporter.line(f"{scenario:20}{report.outcome:9}{report.duration:7.1f}  {section}".rstrip())
