"""The parts of `swarmp2p report` and `swarmp2p dashboard` that apply to the studies of a consortium site."""

from collections.abc import Callable
from dataclasses import asdict
from functools import wraps
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

import click
from click.core import ParameterSource

from swarmp2p.cli.console import echo
from swarmp2p.cli.history_source import EXIT_AUDIT_MISMATCH
from swarmp2p.cli.options import require_manifest
from swarmp2p.cli.program_kinds import kind_in
from swarmp2p.cli.signing import print_result
from swarmp2p.cli.statistics import EXACT_REPORT_DIR, refuse_exact_option
from swarmp2p.common.file_names import MANIFEST_FILE, PEER_HOME_DIR, STUDIES_DIR
from swarmp2p.common.files import write_file_readable_by_others
from swarmp2p.core.errors import ConfigError, SwarmError
from swarmp2p.programs.study_run import find_study_site

if TYPE_CHECKING:
    from swarmp2p.studies.monitoring.site_page import SitePage


def compare_runs_if_study[CommandT: Callable[..., Any]](command: CommandT) -> CommandT:
    """Make `report` compare a study's runs if it is run in a study's directory, or MANIFEST is a study's name."""

    @wraps(command)
    def wrapper(*, manifest: Path, as_json: bool, **arguments: Any) -> Any:
        directory = _find_study_directory(manifest)
        is_default = click.get_current_context().get_parameter_source("out") is ParameterSource.DEFAULT
        if is_default and arguments["exact"]:
            arguments["out"] = Path(EXACT_REPORT_DIR)
        if directory is not None and (run := kind_in(directory).find_run_to_report(directory)) is not None:
            arguments["out"] = directory / arguments["out"] if is_default else arguments["out"]
            manifest, arguments["home"] = run / MANIFEST_FILE, run / PEER_HOME_DIR
            # Otherwise the home directory of the current folder would replace that of the run.
            click.get_current_context().set_parameter_source("home", ParameterSource.COMMANDLINE)
        elif directory is not None:
            refuse_exact_option(arguments["exact"])
            if arguments["full_equation"]:
                raise click.UsageError("--full-equation applies to one model. Use it in the folder of a run.")
            return _report_on_study(directory, None if is_default else arguments["out"], as_json)
        require_manifest(manifest)
        if as_json:
            raise click.UsageError(kind_in(manifest.parent).json_report_refusal)
        return command(manifest=manifest, **arguments)

    return cast("CommandT", wrapper)


def _find_study_directory(manifest: Path) -> Path | None:
    if manifest.exists():
        return None
    directory = (manifest.parent if manifest.name == MANIFEST_FILE else STUDIES_DIR / manifest).resolve()
    is_study = directory.is_dir() and directory.parent.name == STUDIES_DIR and find_study_site(directory) is not None
    return directory if is_study else None


def _report_on_study(directory: Path, out: Path | None, as_json: bool) -> int:
    from swarmp2p.studies.results.comparison import compare_runs
    from swarmp2p.studies.results.comparison_output import (
        COMPARISON_PAGE_FILE,
        render_comparison_files,
        settings_table,
        validation_tables,
    )
    from swarmp2p.studies.site import Site
    from swarmp2p.studies.state import list_studies
    from swarmp2p.studies.store import DocumentStore

    if out is not None and out.is_dir() and any(out.iterdir()) and not (out / COMPARISON_PAGE_FILE).exists():
        raise ConfigError(
            f"The output directory {out} is not empty and does not contain an earlier comparison.",
            "Choose a new or empty directory with --out.",
        )
    studies = list_studies(DocumentStore(Site.open(directory)))
    study = next((study for study in studies if study.directory.resolve() == directory), None)
    if study is None:
        raise ConfigError(
            f"The study {directory.name} has no runs to compare, because it has not been proposed.",
            "Run `swarmp2p study propose` in its directory.",
        )
    comparison = compare_runs(study)
    tables = [settings_table(comparison), *validation_tables(comparison)]
    print_result(as_json, asdict(comparison), "\n\n".join("\n".join(table.lines()) for table in tables))
    if out is not None:
        out.mkdir(parents=True, exist_ok=True)
        for name, text in render_comparison_files(comparison).items():
            write_file_readable_by_others(out / name, text)
        echo(f"Wrote the comparison to {out / COMPARISON_PAGE_FILE}, with its CSV files next to it.", err=as_json)
    altered = [run.label for run in comparison.runs if run.is_altered]
    for label in altered:
        echo(
            f"Audit failed: the record of the run {label} is damaged or was altered. The comparison omits that run.",
            err=True,
        )
    return EXIT_AUDIT_MISMATCH if altered else 0


def find_site_page(manifest: Path, home: Path) -> "SitePage | None":
    """Return the renderer of the dashboard's page about a site's studies, or None if `manifest` is not a site's."""
    folder = manifest.resolve().parent
    is_site = manifest.name == MANIFEST_FILE and home.resolve() == (folder / PEER_HOME_DIR).resolve()
    if not is_site or not (home / STUDIES_DIR).is_dir():
        return None
    from swarmp2p.studies.monitoring.site_page import SitePage
    from swarmp2p.studies.site import Site

    try:
        return SitePage(Site.open(folder))
    except SwarmError as error:
        echo(f"Warning: The dashboard cannot show this site's studies. {error}", err=True)
        return None
