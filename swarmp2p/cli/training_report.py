"""The part of `swarmp2p report` that applies to a trained model."""

from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

from swarmp2p.cli.console import echo
from swarmp2p.cli.history_source import EXIT_AUDIT_MISMATCH
from swarmp2p.common.files import write_file_readable_by_others
from swarmp2p.core.errors import ConfigError

if TYPE_CHECKING:
    from swarmp2p.control.audit.chain_data import SwarmStateAndHistory
    from swarmp2p.control.audit.record import Record
    from swarmp2p.control.audit.report import AuditReport
    from swarmp2p.reporting.state import DashboardState


@dataclass(frozen=True, slots=True)
class AuditedSwarm:
    """A swarm to report on, with the result of its audit, which may have failed."""

    folder: Path
    home: Path
    state: "DashboardState"
    audit: "AuditReport"
    history: "SwarmStateAndHistory"
    record: "Record | None"
    shows_full_equation: bool = False


def report_training(swarm: AuditedSwarm, out: Path) -> int:
    """Write the report to the directory `out`, and return the command's exit code."""
    from swarmp2p.project.script_change_log import TrainingScriptChangeLog
    from swarmp2p.reporting.html_report import REPORT_PAGE_FILE, render_report
    from swarmp2p.reporting.model_description import ModelDescription
    from swarmp2p.reporting.model_provenance import sites_not_in_best_model_warning
    from swarmp2p.reporting.report_evaluation import list_linked_csv_files
    from swarmp2p.studies.results.run_results import read_study_context

    home, state, audit, history = swarm.home, swarm.state, swarm.audit, swarm.history
    state.set_history(history, swarm.record)
    deviations, validation = read_study_context(swarm.folder)
    best = state.summarize().best.digest
    model = ModelDescription.read(state.manifest, home, swarm.folder, [history.view.head, state.manifest.genesis], best)
    model = replace(model, shows_full_equation=swarm.shows_full_equation)
    if model.shows_full_equation and model.is_public is False:
        raise ConfigError("The swarm's terms (public = false) forbid publishing the model.", "Omit --full-equation.")
    if model.shows_full_equation and model.coefficient_table() is None:
        raise ConfigError(
            "--full-equation needs the file of a linear best model with named columns and without trees.",
            "Omit the option, or train a linear model with `swarmp2p new --for sklearn --data FILE`.",
        )
    changes = TrainingScriptChangeLog(home).changes(state.domain)
    files = render_report(state, audit, changes, deviations, model, validation)
    out.mkdir(parents=True, exist_ok=True)
    if (page := out / REPORT_PAGE_FILE).exists():
        # An earlier report's table may have figures that this one withholds.
        for name in list_linked_csv_files(page.read_text(encoding="utf-8", errors="replace")) - files.keys():
            (out / name).unlink(missing_ok=True)
    for name in sorted(files, key=lambda name: name != REPORT_PAGE_FILE):
        write_file_readable_by_others(out / name, files[name])
    echo(f"Wrote the report to {out / REPORT_PAGE_FILE}, with its data files in the same directory.")
    for warning in filter(None, [*deviations, *model.warnings(), sites_not_in_best_model_warning(state)]):
        echo(warning)
    if not audit.passed:
        echo(f"Audit failed: {audit.finding}.", err=True)
    return 0 if audit.passed else EXIT_AUDIT_MISMATCH
