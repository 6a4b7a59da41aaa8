"""Studies with built-in analyses: their drafts, their requirements and their reviews."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any

from swarmp2p.common.file_names import DATA_DICTIONARY_FILE, DRAFT_MANIFEST_FILE
from swarmp2p.common.state_files import read_saved_command_state, save_command_state
from swarmp2p.common.toml_output import toml_value
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.program_bundle import TrainingScriptBundle
from swarmp2p.control.terms.summary import SWARM_PURPOSE_PLACEHOLDER_PREFIX
from swarmp2p.core.errors import ConfigError
from swarmp2p.programs.project_dir import ProjectDir
from swarmp2p.programs.study_run import STUDY_FILE
from swarmp2p.project.reviews.statistics import adapt_review_to_statistics
from swarmp2p.sandbox.dry_run import TrainingScriptRunner
from swarmp2p.sandbox.script_data import find_project_table
from swarmp2p.statistics.analyses.drafts import StatisticsScope, draft_statistics_program
from swarmp2p.statistics.analyses.plan_file import AnalysisFiles
from swarmp2p.statistics.analyses.program import require_statistics_installed
from swarmp2p.statistics.analyses.settings import AskForEvent
from swarmp2p.statistics.analyses.swarm_settings import require_suitable_swarm_settings
from swarmp2p.studies.documents import Study
from swarmp2p.studies.state import StudyState

POLICY_DECISION_FILE = "policy.json"
"""The file in a study's private directory with the time at which the policy `approved` it, or the `reason` why not."""

_STUDY_FILE_TEMPLATE = """\
# The plan of this study. See docs/reference/studies.md for all keys.
sites = {sites}
dataset = {dataset}
# Built-in analyses have no test results to share.
share_results = "nothing"
"""


def statistics_study_file_text(sites: Sequence[str] | str, dataset: str) -> str:
    """Return the `study.toml` of a new study with built-in analyses."""
    return _STUDY_FILE_TEMPLATE.format(sites=toml_value(sites), dataset=toml_value(dataset))


def draft_study_program(
    folder: ProjectDir,
    source: TrainingScriptBundle | None,
    scope: StatisticsScope,
    report: Callable[[str], None],
    ask: AskForEvent | None,
) -> TrainingScriptBundle:
    """Return a built-in program with the data dictionary of `source`, or with one drafted from the table in `folder`."""
    require_statistics_installed()
    from swarmp2p.tables.draft_dictionary import draft_data_dictionary_from_table

    if source is not None and DATA_DICTIONARY_FILE in source.files:
        dictionary = source.files[DATA_DICTIONARY_FILE].decode(errors="replace")
    else:
        drafted = draft_data_dictionary_from_table(find_project_table(folder), for_statistics=True)
        dictionary = drafted.text
        for note in (
            *drafted.notes,
            f"Review program/{DATA_DICTIONARY_FILE}, because the other sites will receive it.",
        ):
            report(note)
    table = None
    with suppress(ConfigError):  # A proposer may add its table later.
        table = find_project_table(folder)
    files, notes = draft_statistics_program(dictionary, scope, table, ask)
    for note in notes:
        report(note)
    return TrainingScriptBundle({name: files[name].encode() for name in sorted(files)})


def require_suitable_study(plan: Study, program: TrainingScriptBundle, terms: Manifest) -> None:
    """Raise `ConfigError` if a study runs built-in analyses with invalid files, or in a way that could expose a site."""
    AnalysisFiles.from_program(program.files)
    unsupported = {
        "`leave_one_out`": any(run.held_out for run in plan.runs),
        "`validation_sites`": bool(plan.validation_sites),
        "`min_sites`": plan.terms.keys() != {str(len(plan.sites))},
    }
    if keys := [key for key, is_used in unsupported.items() if is_used]:
        raise ConfigError(
            "Built-in analyses need all of a study's sites, because the totals of two different sets of sites reveal "
            "one site.",
            f"The proposer must remove {keys[0]} from {STUDY_FILE}.",
        )
    if plan.lend or any(run.params or run.start_from is not None for run in plan.runs):
        raise ConfigError(
            "Built-in analyses have no parameters and no local models, and always start from scratch.",
            f"The proposer must remove [grid], [[runs]], `share_local_model` and `start_from` from {STUDY_FILE}.",
        )
    require_suitable_swarm_settings(terms)
    if terms.purpose.startswith(SWARM_PURPOSE_PLACEHOLDER_PREFIX):
        raise ConfigError(
            f"The `purpose` in {DRAFT_MANIFEST_FILE} is still the placeholder text.",
            "Set `purpose` to describe what the sites analyze, with which data, and why.",
        )


def adapt_study_review(
    study: StudyState,
    summary: list[str],
    sections: Mapping[str, list[str]],
    runner: TrainingScriptRunner,
    program: TrainingScriptBundle,
) -> tuple[list[str], dict[str, list[str]]]:
    """Return the summary and the sections of the review of a study with a built-in program."""
    plan = study.plan
    terms = study.terms.full
    summary, sections = adapt_review_to_statistics(summary, sections, runner.folder, program, terms, plan.sites)
    sections["This site's data"] = sections["This site's data"][:1]  # The rest is about differential privacy.
    if len(plan.runs) == 1 and not plan.runs[0].not_before:
        last_day = f"{datetime.fromtimestamp(plan.expires, UTC):%Y-%m-%d}"
        sections["Runs"] = [f"The analyses run once, after all sites have approved and no later than {last_day}."]
    sections["What an approval means"] = [
        "* This site's service takes part without asking again, and reads whatever the dataset contains by then.",
        "* The analyses never continue without a site. If one is unreachable, the others wait for it.",
        f"* `swarmp2p study decline {study.directory.name}` withdraws this site at any time, and ends the study at all "
        f"sites. It cannot recall the sums that were already sent.",
    ]
    return summary, sections


def read_policy_decision(study: StudyState) -> dict[str, Any]:
    """Return what this site's `[statistics]` policy has decided about a study, or an empty dict if it has not."""
    return read_saved_command_state(study.store.site.study_state_dir(study.id) / POLICY_DECISION_FILE)


def save_policy_decision(study: StudyState, **decision: Any) -> None:
    """Store the decision of this site's `[statistics]` policy about a study."""
    save_command_state(study.store.site.study_state_dir(study.id) / POLICY_DECISION_FILE, decision)
