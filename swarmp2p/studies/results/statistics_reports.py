"""The reports of finished studies with built-in analyses, as the dashboard serves them."""

from dataclasses import replace
from functools import lru_cache
from pathlib import Path

from swarmp2p.programs.statistics_program import find_final_model
from swarmp2p.statistics.analyses.program import require_statistics_installed
from swarmp2p.studies.results.run_folder import RunFolder, has_digest
from swarmp2p.studies.results.run_results import RunResultReader
from swarmp2p.studies.state import StudyState


def find_verified_model(study: StudyState, reader: RunResultReader) -> tuple[Path, str] | None:
    """Return the path and digest of the latest finished run's model, if it is the one that the run's record names."""
    if not (finished := [run.finished for run in study.runs if run.finished and RunFolder(run.finished).is_settled]):
        return None
    folder = RunFolder(finished[-1])
    model = find_final_model(folder.path, folder.home)
    digest = reader.read(finished[-1].run, study.store.names()).best_model
    return (model, digest) if digest and has_digest(model, bytes.fromhex(digest)) else None


def render_study_report(study: StudyState, reader: RunResultReader) -> dict[str, str]:
    """Return the files of a study's publishable report by name, or none if it has no verified result."""
    found = find_verified_model(study, reader)
    return _render(*found, study.name, study.terms.full.purpose) if found else {}


@lru_cache(maxsize=4)
def _render(model: Path, _digest: str, title: str, purpose: str) -> dict[str, str]:
    require_statistics_installed()
    from swarmp2p.statistics.analyses.learner import read_statistics
    from swarmp2p.statistics.report.report import render_report

    return render_report(replace(read_statistics(model), title=title, purpose=purpose))
