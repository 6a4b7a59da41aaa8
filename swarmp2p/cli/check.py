"""The `swarmp2p check` command."""

import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
import trio

from swarmp2p.cli import options
from swarmp2p.cli.history_source import HistorySource
from swarmp2p.cli.home_chain import use_chain
from swarmp2p.cli.signing import print_result
from swarmp2p.common.file_names import STUDIES_DIR
from swarmp2p.common.files import expand_user
from swarmp2p.common.home import RECORD_FOLDER
from swarmp2p.common.platform_support import describe_missing_c_extensions
from swarmp2p.core.errors import SwarmError
from swarmp2p.peer.hosting.chain_hint import add_home_hint
from swarmp2p.programs.project_dir import ProjectDir

if TYPE_CHECKING:
    from swarmp2p.control.terms.manifest import Manifest
    from swarmp2p.core.chain_view import View
    from swarmp2p.core.config import Config
    from swarmp2p.project.diagnostics.check_result import CheckResult


@click.command("check")
@options.possibly_missing_manifest_argument
@options.peer_home_option
@options.sandbox_options
@options.ranks_option
@options.launcher_option
@click.option(
    "--bundle",
    type=options.OUTPUT_FILE_TYPE,
    help="Also write versions, check results, status and recent events to a text file that you can send to your "
    "coordinator. It has no secrets, data values or output of the training script.",
)
@options.json_output_option
def check_command(manifest: Path, home: Path, bundle: Path | None, as_json: bool, **script_options: Any) -> int:
    """Check that this machine is ready to run as a member.

    The command checks disk space, the clock, the blockchain connection, your key, your balance for gas, and
    connectivity to other members. In a project folder, it also checks that the training script is the approved version,
    runs in the sandbox, reads your data and trains on one batch. It reports the GPUs that the script sees, and warns if
    this machine has others.

    After training, the blockchain and the other members need not be running.

    Each failed check is followed by a hint. The exit code is 1 if any check fails. The command changes nothing, and is
    safe to run while your peer is running.
    """
    results: list[CheckResult] = []

    def report(result: "CheckResult") -> None:
        results.append(result)
        if as_json or not result.is_routine:
            print_result(as_json, asdict(result), str(result))

    with ExitStack() as stack:
        if bundle is not None:
            from swarmp2p.cli.support_bundle import write_bundle_afterward

            stack.enter_context(write_bundle_afterward(bundle, manifest.parent, expand_user(home), results))
        _run_checks(manifest, home, report, **script_options)
    return int(any(result.mends for result in results))


def _run_checks(
    manifest: Path,
    home: Path,
    report: Callable[["CheckResult"], None],
    *,
    unconfined: bool,
    patience: float,
    ranks: int | None,
    launcher: str | None,
) -> None:
    from swarmp2p.project.diagnostics.check_result import CheckResult

    if note := describe_missing_c_extensions():
        report(CheckResult("install", note))
    folder = ProjectDir.detect(manifest.parent)
    has_ended = False
    if folder is None and (ranks, launcher) != (None, None):
        raise click.UsageError("--ranks and --launcher work only in a project folder, which has a training script.")
    if folder is None and (home / STUDIES_DIR).is_dir() and not (home / RECORD_FOLDER).is_dir():
        from swarmp2p.studies.monitoring.site_checks import check_site
        from swarmp2p.studies.site import Site

        for finding in check_site(Site.open(manifest.parent), sandboxed=not unconfined):
            report(finding)
    elif folder is None or manifest.exists():
        has_ended = _check_swarm(options.require_manifest(manifest), home, report)
    # A site with studies needs its validator after its first swarm too.
    if manifest.exists() and (not has_ended or (manifest.parent / STUDIES_DIR).is_dir()):
        _check_validator(manifest, home, report)
    if folder is not None:
        from swarmp2p.cli.run_project import make_script_runner
        from swarmp2p.project.diagnostics.program_checks import check_project_training_script
        from swarmp2p.sandbox.dry_run import load_project_swarm_settings

        if not manifest.exists():
            report(CheckResult("swarm", f"has not been created yet. {options.describe_next_setup_step(folder.path)}"))
        for finding in check_project_training_script(
            make_script_runner(folder, home, unconfined, patience, ranks=ranks, launcher=launcher),
            load_project_swarm_settings(folder),
        ):
            report(finding)


def _check_swarm(manifest: Path, home: Path, report: Callable[["CheckResult"], None]) -> bool:
    """Run the checks of a founded swarm, and return whether it has ended and its blockchain is no longer running."""
    from swarmp2p.peer.files.saved_models import read_latest_merge
    from swarmp2p.peer.hosting.founder_contact import FounderOutdated
    from swarmp2p.peer.hosting.outdated_founder import outdated_error, read_missing_merge
    from swarmp2p.peer.hosting.own_history import is_on_embedded_chain
    from swarmp2p.project.diagnostics.check_result import CheckResult
    from swarmp2p.project.diagnostics.health_checks import check_ended_swarm, run_health_checks
    from swarmp2p.project.diagnostics.secrets_check import check_device_secrets

    source = HistorySource(manifest, home)
    known_merges = read_latest_merge(expand_user(home), source.manifest.contract).merges
    for warning in check_device_secrets(source.manifest, manifest.parent, home):
        report(warning)

    if read_missing_merge(expand_user(home), source.manifest.contract) is not None:
        outdated = outdated_error(home)
        report(CheckResult("backup", outdated.args[0], (outdated.hint,)))

    def check_history(view: "View", config: "Config") -> None:
        if result := _check_fit(manifest, source.manifest, home, view) or _check_wait(
            manifest, source.manifest, home, view
        ):
            report(result)
        if result := _check_colluders(source.manifest, home, view):
            report(result)
        if is_on_embedded_chain(source.manifest) and known_merges > view.merged_rounds:
            behind = FounderOutdated()
            report(CheckResult("backup", behind.args[0], (behind.hint,)))

    with ExitStack() as stack:
        if not source.is_chain_running():
            if (record := source.find_final_record()) is not None:
                check_ended_swarm(home, source.manifest, record.history.view, report)
                if result := _check_fit(manifest, source.manifest, home, record.history.view):
                    report(result)
                if result := _check_colluders(source.manifest, home, record.history.view):
                    report(result)
                return True
            try:
                stack.enter_context(use_chain(home, manifest))
            except SwarmError as error:
                report(CheckResult("chain", error.args[0], (error.hint,)))
                return False
        trio.run(
            partial(
                run_health_checks,
                source.manifest,
                home,
                report,
                on_state=check_history,
                explain_outage=partial(add_home_hint, home=home, manifest=manifest),
            )
        )
    return False


def _check_fit(manifest: Path, terms: "Manifest", home: Path, view: "View") -> "CheckResult | None":
    """Fail if a table's fit cannot finish, or waits for this site's operator."""
    from swarmp2p.cli.pending_votes import load_member_names
    from swarmp2p.project.diagnostics.check_result import CheckResult
    from swarmp2p.project.fits.progress import FitProgress

    problem = FitProgress.read(manifest.parent, expand_user(home), terms, view, load_member_names(manifest)).problem
    return CheckResult("fit", problem[0], tuple(problem[1:])) if problem else None


def _check_wait(manifest: Path, terms: "Manifest", home: Path, view: "View") -> "CheckResult | None":
    """Say what the round is waiting for. A missing member is a warning, and any other wait is normal."""
    from swarmp2p.common.member_names import names_file, read_names
    from swarmp2p.peer.files.home_summary import read_training_summary
    from swarmp2p.peer.files.roster_file import read_roster_names
    from swarmp2p.peer.status.status_file import wait_for_fresh_status
    from swarmp2p.project.diagnostics.check_result import CheckResult
    from swarmp2p.reporting.round_wait import RoundWait

    names = read_roster_names(home, terms) | read_names(names_file(manifest))
    wait = RoundWait.read(home, manifest, terms, view, names, wait_for_fresh_status(home, terms.contract))
    if wait.report is None:
        return None
    current_round = read_training_summary(home, terms, view).current_round
    sentence = ". ".join(filter(None, [wait.report.describe(current_round, time.time()), wait.report.hint]))
    subject = "joining" if wait.missing_members else "waiting" if wait.report.is_problem else "round"
    return CheckResult(subject, sentence[0].lower() + sentence[1:])


def _check_colluders(terms: "Manifest", home: Path, view: "View") -> "CheckResult | None":
    """Warn if this swarm's signed terms may have inherited the `colluders` of a smaller experiment."""
    from swarmp2p.peer.files.roster_file import RosterFile
    from swarmp2p.peer.hosting.stated_settings import find_weak_colluders
    from swarmp2p.project.diagnostics.check_result import CheckResult

    members = sum(member.status.enrolled and not member.is_observer for member in view.members)
    default = None
    with suppress(SwarmError, OSError):
        default = find_weak_colluders(terms, RosterFile(expand_user(home), terms.founders[0]).current, members)
    if default is None:
        return None
    return CheckResult(
        "colluders",
        f"this swarm has colluders={terms.f}, which it may have inherited from a smaller experiment. A swarm of its size "
        f"gets colluders={default}, so that more members verify each merge. To get that, the founder starts a new "
        "experiment with `start_from`, which derives the value again, or passes `colluders` to the new experiment.",
    )


def _check_validator(manifest: Path, home: Path, report: Callable[["CheckResult"], None]) -> None:
    from swarmp2p.control.validator.program import VALIDATOR_DIR
    from swarmp2p.peer.hosting.home_description import describe_home

    if (home / VALIDATOR_DIR).exists() or describe_home(home, manifest).settings.genesis:
        from swarmp2p.cli.run_validator import check_validator

        if result := check_validator(manifest.parent, home):
            report(result)
