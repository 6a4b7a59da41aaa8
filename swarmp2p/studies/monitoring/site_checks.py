"""The checks of `swarmp2p check` at a site that trains only in studies."""

from collections.abc import Iterator

from swarmp2p.common.terminal import escape_to_single_line
from swarmp2p.programs.project_dir import ProjectDir
from swarmp2p.project.diagnostics.check_result import CheckResult
from swarmp2p.project.diagnostics.program_checks import check_sandbox
from swarmp2p.sandbox.dry_run import TrainingScriptRunner
from swarmp2p.studies.monitoring.overview import NEW_ADDRESS_HINT, build_overview
from swarmp2p.studies.site import Site
from swarmp2p.studies.store import DocumentStore


def check_site(site: Site, *, sandboxed: bool) -> Iterator[CheckResult]:
    """Check the sandbox, the service and its connections. A study's script and data are checked when it is approved."""
    site.settings()
    yield check_sandbox(TrainingScriptRunner(ProjectDir(site.path), site.home, sandboxed))
    overview = build_overview(DocumentStore(site))
    if not overview["serving"]:
        yield CheckResult("service", "is not running", ("Start it with `swarmp2p serve`.", *overview["notices"]))
        return
    yield CheckResult("service", "\n  ".join(["is running", *overview["notices"]]))
    for other in (other for other in overview["sites"] if other["key"] != site.id):
        state = "is connected" if other["connected"] else f"is not connected: {other['error'] or 'still connecting'}"
        hints = (
            ()
            if other["connected"]
            else ("Ask that site to run `swarmp2p serve`, and check the firewalls.", NEW_ADDRESS_HINT)
        )
        yield CheckResult("site", escape_to_single_line(f"{other['name']} {state}"), hints)
