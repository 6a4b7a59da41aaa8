"""What `swarmp2p new`, `simulate` and `report` do for each kind of program."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any, TypeAlias

from swarmp2p.cli.console import echo
from swarmp2p.cli.history_source import EXIT_AUDIT_MISMATCH
from swarmp2p.cli.migration import NewProjectOptions, build_migrated_project
from swarmp2p.cli.simulation import SimulationOptions, simulate_script
from swarmp2p.cli.statistics import (
    build_statistics_project_files,
    find_statistics_run,
    refuse_exact_option,
    report_statistics,
    simulate_statistics,
)
from swarmp2p.cli.training_report import AuditedSwarm, report_training
from swarmp2p.common.file_names import TRAINING_SCRIPT_DIR
from swarmp2p.programs.statistics_program import is_builtin_statistics, is_statistics_project
from swarmp2p.project.script_drafts import build_script_project_files

Draft: TypeAlias = tuple[Mapping[str, str | bytes], tuple[str, ...]]
"""The contents of a new project's files by path, and notes for the user."""


class Script:
    """A training script."""

    json_report_refusal = "--json applies only to a study. For one swarm, use `swarmp2p rounds --json`."

    def draft(self, request: NewProjectOptions) -> Draft:
        """Return a new project without writing it."""
        assert request.framework is not None
        return build_script_project_files(
            request.folder.absolute().name, request.framework, request.data, request.label
        )

    def simulate(self, request: SimulationOptions) -> None:
        """Simulate the project in the current directory, and output the results."""
        refuse_exact_option(request.exact)
        simulate_script(request)

    def find_run_to_report(self, study: Path) -> Path | None:
        """Return the folder of the run whose report stands for a study, or None if its runs are compared."""
        return None

    def report(self, swarm: AuditedSwarm, out: Path, *, exact: bool = False) -> int:
        """Write a swarm's report to the directory `out`, and return the command's exit code."""
        refuse_exact_option(exact)
        return report_training(swarm, out)


class MigratedApp(Script):
    """A Flower app or an NVIDIA FLARE job. Once it is drafted, it is an ordinary script."""

    def draft(self, request: NewProjectOptions) -> Draft:
        """Copy the app, and add a script that runs it."""
        project = build_migrated_project(request)
        return project.files, project.notes


class Statistics(Script):
    """A program that starts the built-in analyses. It may also contain code of its own."""

    json_report_refusal = "--json does not apply to built-in analyses. Their report includes CSV files."

    def draft(self, request: NewProjectOptions) -> Draft:
        """Draft the analyses that suit the user's table."""
        return build_statistics_project_files(request.folder.absolute().name, request.data, request.label)

    def simulate(self, request: SimulationOptions) -> None:
        """Compute the exact built-in program in this process, and run any other as a script."""
        from swarmp2p.control.terms.program_bundle import TrainingScriptBundle

        if is_builtin_statistics(TrainingScriptBundle.read(Path(TRAINING_SCRIPT_DIR)).files):
            settings: dict[str, Any] = {
                name: request.settings.get(name) for name in ("members", "partition", "seed", "rounds")
            }
            simulate_statistics(request.export or request.export_best, exact=request.exact, **settings)
        else:
            super().simulate(request)

    def find_run_to_report(self, study: Path) -> Path:
        """Return the latest run with results."""
        return find_statistics_run(study)

    def report(self, swarm: AuditedSwarm, out: Path, *, exact: bool = False) -> int:
        """Print and write the results, but only if the audit has passed."""
        if not swarm.audit.passed:
            echo(f"Audit failed: {swarm.audit.finding}. No report was written.", err=True)
            return EXIT_AUDIT_MISMATCH
        return report_statistics(swarm.folder, swarm.home, swarm.state.manifest, swarm.history.view, out, exact=exact)


def kind_to_draft(request: NewProjectOptions) -> Script:
    """Return the kind of program that the options of `swarmp2p new` ask for."""
    if request.framework is None:
        return MigratedApp()
    return Statistics() if request.framework == "statistics" else Script()


def kind_in(folder: Path) -> Script:
    """Return the kind of the program in a project directory."""
    return Statistics() if is_statistics_project(folder) else Script()
