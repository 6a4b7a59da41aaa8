"""Helpers that `test_site_results.py` shares with other tests."""

from swarmp2p.control.audit.report import AuditDiscrepancy, AuditReport
from swarmp2p.reporting.state import DashboardState
from tests.reporting.told_swarm import ToldSwarm

SWARM = ToldSwarm(4, 5, stops=True)


def report_of(board: DashboardState, finding: AuditDiscrepancy | None = None) -> dict[str, str]:
    from swarmp2p.reporting.html_report import render_report  # matplotlib takes a second

    manifest = board.manifest
    audit = AuditReport(
        1, manifest.contract, manifest.digest, manifest.genesis, board.view.head, manifest.size, manifest.size
    )
    audit.finding = finding
    return render_report(board, audit)
