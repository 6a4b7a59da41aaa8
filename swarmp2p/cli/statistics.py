"""The parts of `swarmp2p new`, `simulate` and `report` that apply to built-in analyses."""

import os
import sys
from collections.abc import Sequence
from dataclasses import replace
from importlib import resources
from pathlib import Path
from typing import TYPE_CHECKING

import click
from click.core import ParameterSource

from swarmp2p.cli.console import echo
from swarmp2p.cli.history_source import EXIT_AUDIT_MISMATCH
from swarmp2p.cli.report_directory import require_report_directory
from swarmp2p.common.file_names import DATA_DICTIONARY_FILE, DRAFT_MANIFEST_FILE, TRAINING_SCRIPT_DIR
from swarmp2p.core.errors import ConfigError
from swarmp2p.programs.project_dir import DATA_DIR, SIMULATED_RESULTS_DIR, ProjectDir
from swarmp2p.programs.statistics_program import ANALYSIS_FILE, find_final_model
from swarmp2p.programs.study_run import StudyRunSettings

if TYPE_CHECKING:
    from swarmp2p.control.terms.manifest import Manifest
    from swarmp2p.core.chain_view import View
    from swarmp2p.statistics.analyses.results import StatisticsResults

EXACT_REPORT_DIR = "report-exact"

_SIMULATION_OPTIONS = ("members", "partition", "seed", "rounds", "export", "unconfined", "exact")
"""The parameters of `swarmp2p simulate` that are accepted for built-in analyses."""


exact_option = click.option(
    "--exact",
    is_flag=True,
    help=f"For built-in analyses, write a report with exact counts to {EXACT_REPORT_DIR}/. It must not be published.",
)


def refuse_exact_option(exact: bool) -> None:
    """Raise `UsageError` if `--exact` was passed for anything but built-in analyses."""
    if exact:
        raise click.UsageError("--exact applies only to built-in analyses.")


def build_statistics_project_files(
    name: str, data: Path | None, label: str | None
) -> tuple[dict[str, str], tuple[str, ...]]:
    """Return the files of a project that analyzes the table `data`, keyed by path, and notes to show to the user."""
    if data is None:
        raise click.UsageError("--for statistics requires --data. Pass your table, such as --data patients.csv.")
    from swarmp2p.statistics.analyses.program import require_statistics_installed

    require_statistics_installed()
    from swarmp2p.statistics.analyses.drafts import draft_statistics_program, statistics_draft_text
    from swarmp2p.tables.draft_dictionary import draft_data_dictionary_from_table

    drafted = draft_data_dictionary_from_table(data, label, for_statistics=True)
    program, choices = draft_statistics_program(drafted.text, "all", data, ask_for_event)
    readme = resources.files("swarmp2p.project.templates").joinpath("README_statistics.md").read_text(encoding="utf-8")
    texts = {f"{TRAINING_SCRIPT_DIR}/{file}": text for file, text in program.items()}
    texts[".gitignore"] = f"*.safetensors\n{EXACT_REPORT_DIR}/\n"  # These hold exact counts.
    return texts | {DRAFT_MANIFEST_FILE: statistics_draft_text(name), "README.md": readme.replace("my-swarm", name)}, (
        *drafted.notes,
        f"The outcome is the column {drafted.label!r}. Choose the analyses in {TRAINING_SCRIPT_DIR}/{ANALYSIS_FILE}.",
        *choices,
        f"{DATA_DIR}/{data.name} is a link to your table. Review the column definitions in "
        f"{TRAINING_SCRIPT_DIR}/{DATA_DICTIONARY_FILE}, because your partners will receive that file.",
    )


def ask_for_event(column: str, categories: Sequence[str]) -> str | None:
    """Return the category that the user names as the outcome's event, or None without a terminal."""
    if not (sys.stdin and sys.stdin.isatty() and sys.stdout.isatty()):
        return None
    options = ", ".join(f"{number} for {category!r}" for number, category in enumerate(categories, 1))
    question = f"Which value of {column!r} is the event that the regression should model? Enter {options}"
    return categories[int(click.prompt(question, type=click.IntRange(1, len(categories)))) - 1]


def simulate_statistics(
    export: Path | None, *, members: int | None, partition: str | None, seed: int, rounds: int | None, exact: bool
) -> None:
    """Run the current project's analyses on parts of its table, print the results and write their report."""
    context = click.get_current_context()
    given = [
        item
        for item in context.command.params
        if context.get_parameter_source(item.name or "") is ParameterSource.COMMANDLINE
    ]
    if unsupported := [item.opts[0] for item in given if item.name not in _SIMULATION_OPTIONS]:
        raise click.UsageError(
            f"{unsupported[0]} does not apply to built-in analyses. Choose them in {TRAINING_SCRIPT_DIR}/{ANALYSIS_FILE}."
        )
    if export is not None and not exact:
        raise click.UsageError(
            "--export would write exact counts, which must not be published. Add --exact to confirm."
        )
    from swarmp2p.statistics.analyses.program import describe_site_differences, require_statistics_installed

    require_statistics_installed()
    from swarmp2p.sandbox.dry_run import load_project_swarm_settings
    from swarmp2p.statistics.analyses.accepted_models import find_accepted_models
    from swarmp2p.statistics.analyses.learner import read_statistics
    from swarmp2p.statistics.analyses.simulation import create_simulated_sites, simulate_sites

    folder = ProjectDir.require(Path())
    out = folder / SIMULATED_RESULTS_DIR / (EXACT_REPORT_DIR if exact else "report")
    require_report_directory(out, "Move that directory away.")
    terms, learners = load_project_swarm_settings(folder), create_simulated_sites(folder, members, partition, seed)
    history = simulate_sites(learners, rounds or terms.max_rounds)
    echo(f"Simulated {len(learners)} site{'s' * (len(learners) > 1)} for {len(history.rounds)} rounds.\n")
    results = replace(read_statistics(history.final), title=f"{terms.name} (simulated)", purpose=terms.purpose)
    _show_results(results, out, exact)
    for name, learner in learners.items():
        for warning in describe_site_differences(learner):
            echo(f"Warning for {name}: {warning}", err=True)
    if any(learner.list_withheld_models() for learner in learners.values()):
        sites = [learner.site for learner in learners.values()]
        lines = [line for model in find_accepted_models(results.plan, sites) for line in model.describe()]
        echo("\n".join(["The simulated sites have only a part of your table each.", *lines]), err=True)
    if small := [name for name, learner in learners.items() if learner.has_small_groups()]:
        echo(
            f"These simulated sites have small groups: {', '.join(small)}. A real site sends those only with its "
            "operator's consent. To analyze your table without this protection, pass --members 1.",
            err=True,
        )
    if export is not None:
        history.save(export)
    context.exit(1 if results.errors else 0)


def find_statistics_run(directory: Path) -> Path:
    """Return the folder of a study's latest run with results. Raise `ConfigError` if there is none."""
    from swarmp2p.studies.commands import find_study
    from swarmp2p.studies.monitoring.overview import summarize_study
    from swarmp2p.studies.results.run_folder import RunFolder
    from swarmp2p.studies.site import Site
    from swarmp2p.studies.store import DocumentStore

    study = find_study(DocumentStore(Site.open(directory)), directory.name)
    folders = [RunFolder(run.finished) for run in study.runs if run.finished is not None]
    if not (settled := [folder.path for folder in folders if folder.is_settled]):
        raise ConfigError(
            f"The study {directory.name} has no results at this site: {summarize_study(study, None)}.",
            f"If the study has not ended, wait for it with `swarmp2p study wait {directory.name}`.",
        )
    return settled[-1]


def report_statistics(
    folder: Path, home: Path, manifest: "Manifest", view: "View", out: Path, *, exact: bool = False
) -> int:
    """Print the results of a swarm's analyses and write their report, and return the command's exit code.

    Args:
        folder: The project directory or the folder of a study's run.
        home: Its home directory.
        manifest: The swarm's manifest.
        view: The audited state of the swarm, against which the stored model is verified.
        out: The directory for the report.
        exact: Whether to show exact counts, which must not be published.
    """
    from swarmp2p.statistics.analyses.program import require_statistics_installed

    require_statistics_installed()
    from swarmp2p.project.statistics_site import read_site_warnings
    from swarmp2p.statistics.analyses.learner import read_statistics
    from swarmp2p.studies.results.run_folder import has_digest

    if not (model := find_final_model(folder, home)).exists():
        raise ConfigError("The analyses have not ended at this site.", "Keep its node running until the swarm stops.")
    if not has_digest(model, view.best):
        echo(f"Audit failed: {model} is not the model that the swarm has recorded. No report was written.", err=True)
        return EXIT_AUDIT_MISMATCH
    title = manifest.name if StudyRunSettings.load(folder) is None else folder.resolve().parents[1].name
    results = replace(read_statistics(model), title=title, purpose=manifest.purpose)
    _show_results(results, out, exact)
    if warnings := read_site_warnings(folder):
        echo("\n".join(["Warnings for this site:", *warnings]), err=True)
    return 1 if results.errors else 0


def _show_results(results: "StatisticsResults", out: Path, exact: bool) -> None:
    from swarmp2p.statistics.report.report import write_report
    from swarmp2p.statistics.report.text import format_results

    echo(format_results(results, exact=exact))
    out.mkdir(parents=True, exist_ok=True)
    page = write_report(results, out, exact=exact)
    echo(f"\nWrote the report to {os.path.relpath(page)}, with its CSV and SVG files in the same directory.")
