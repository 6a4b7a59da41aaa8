"""How each kind of program is reviewed, and what a member's node tells the program and its operator."""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeAlias

from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.program_bundle import TrainingScriptBundle
from swarmp2p.core.errors import ConfigError
from swarmp2p.peer.options import EvaluationDisclosureSettings
from swarmp2p.programs.project_dir import ProjectDir
from swarmp2p.programs.statistics_program import (
    is_builtin_statistics,
    is_statistics_project,
    runs_statistics,
)
from swarmp2p.project.reviews.privacy import describe_test_result_sharing, summarize_training_disclosure
from swarmp2p.project.reviews.statistics import adapt_review_to_statistics, summarize_statistics_disclosure
from swarmp2p.project.reviews.training_data import describe_small_training_groups
from swarmp2p.project.statistics_site import (
    identify_site,
    pin_format_version,
    read_small_groups,
    summarize_small_groups,
)
from swarmp2p.sandbox.dry_run import TrainingScriptRunner
from swarmp2p.statistics.analyses.plan_file import AnalysisFiles
from swarmp2p.statistics.analyses.program import require_statistics_installed

if TYPE_CHECKING:
    from swarmp2p.statistics.analyses.prediction import RegressionPredictor

Sections: TypeAlias = dict[str, list[str]]
"""The lines of a review, by heading."""


class Script:
    """A training script, including one that runs a migrated app."""

    def summarize_disclosure(
        self, terms: Manifest, sharing: EvaluationDisclosureSettings, *, has_statistics: bool
    ) -> dict[str, str]:
        """Return what a review's summary says about the information that leaves the site, by topic."""
        return summarize_training_disclosure(terms, sharing, has_statistics=has_statistics)

    def adapt_review(
        self, summary: list[str], sections: Sections, folder: ProjectDir, program: TrainingScriptBundle, terms: Manifest
    ) -> tuple[list[str], Sections]:
        """Return the summary and sections of a membership review, given those that describe arbitrary code."""
        return summary, sections

    def adapt_change_review(
        self, sections: Sections, folder: ProjectDir, program: TrainingScriptBundle, terms: Manifest
    ) -> Sections:
        """Return the sections of the review of a change to `program`, given those that describe arbitrary code."""
        return sections

    def prepare_proposal(self, folder: Path, report: Callable[[str], None]) -> None:
        """Complete the program in a project directory before it is proposed to other sites."""

    def data_notices(
        self, folder: ProjectDir, program: TrainingScriptBundle, terms: Manifest, study_sites: Sequence[str]
    ) -> list[str]:
        """Return what the operator must decide about the site's data, or raise `ConfigError` if the site refuses."""
        return describe_small_training_groups(folder, program, terms, is_study=bool(study_sites))

    def replacement_warning(self, new: TrainingScriptBundle) -> str:
        """Return a warning about the guarantees that end if `new` replaces the program, or an empty string."""
        return ""

    def site_identity(self, runner: TrainingScriptRunner, manifest: Manifest) -> dict[str, Any] | None:
        """Return what the node tells the program about its site, if anything."""
        return None

    def sharing_notice(self, sharing: EvaluationDisclosureSettings) -> str:
        """Describe the test results that the node shares, or return an empty string if there are none."""
        return describe_test_result_sharing(sharing) if sharing.level else ""

    def describe_saved_model(self, path: str, label: str) -> str:
        """Return the sentence that the `label` model, "best" or "latest", has been written to `path`."""
        return f"Saved the {label} model to {path}."

    def describe_results(self, metric_summary: str) -> str:
        """Return the sentences that follow `describe_saved_model`, with a leading space."""
        return f"{metric_summary}\nRun `swarmp2p report` for the model's performance at each site."

    def load_builtin_model(self, model: Path, name: str | None) -> "RegressionPredictor | None":
        """Return a model that predicts without the script, or None if only the script can predict."""
        if name is not None:
            raise ConfigError("Only built-in analyses have named models.", "Omit --name.")
        return None


class Statistics(Script):
    """A program that starts the built-in analyses. It may contain code of its own, so it is reviewed as a script."""

    def site_identity(self, runner: TrainingScriptRunner, manifest: Manifest) -> dict[str, Any]:
        """Identify the site among the founders."""
        return identify_site(runner, manifest)

    def prepare_proposal(self, folder: Path, report: Callable[[str], None]) -> None:
        """State the format's version."""
        pin_format_version(folder, report)

    def data_notices(
        self, folder: ProjectDir, program: TrainingScriptBundle, terms: Manifest, study_sites: Sequence[str]
    ) -> list[str]:
        """Name the analyses that small groups affect. The trial run explains a missing table."""
        files = AnalysisFiles.from_program(program.files)
        return (
            [*summarize_small_groups(read_small_groups(folder, files, terms, study_sites))] if folder.own_data else []
        )

    def sharing_notice(self, sharing: EvaluationDisclosureSettings) -> str:
        """Return nothing, because analyses have no test results."""
        return ""

    def describe_saved_model(self, path: str, label: str) -> str:
        """Do not name the file of the totals."""
        return "The analyses have ended."

    def describe_results(self, metric_summary: str) -> str:
        """Point to the report."""
        return " Run `swarmp2p report` for the results."

    def load_builtin_model(self, model: Path, name: str | None) -> "RegressionPredictor":
        """Return the regression `name`, or the only one."""
        require_statistics_installed()
        from swarmp2p.statistics.analyses.learner import read_statistics
        from swarmp2p.statistics.analyses.prediction import RegressionPredictor

        return RegressionPredictor(read_statistics(model), name)


class BuiltinStatistics(Statistics):
    """Exactly the built-in program. Only its review may state what is computed and disclosed."""

    def summarize_disclosure(
        self, terms: Manifest, sharing: EvaluationDisclosureSettings, *, has_statistics: bool
    ) -> dict[str, str]:
        """Describe sums instead of weights."""
        return summarize_statistics_disclosure(terms)

    def adapt_review(
        self, summary: list[str], sections: Sections, folder: ProjectDir, program: TrainingScriptBundle, terms: Manifest
    ) -> tuple[list[str], Sections]:
        """Describe the analyses instead of training."""
        return adapt_review_to_statistics(summary, sections, folder, program, terms)

    def adapt_change_review(
        self, sections: Sections, folder: ProjectDir, program: TrainingScriptBundle, terms: Manifest
    ) -> Sections:
        """Describe the analyses again. One changed setting can disclose much more, which a diff does not show."""
        replaced: Sections = {"Data that leaves this site": [], "Enforced and unenforced guarantees": []}
        return self.adapt_review([], replaced | sections, folder, program, terms)[1]

    def replacement_warning(self, new: TrainingScriptBundle) -> str:
        """Warn if the new program contains any code."""
        if is_builtin_statistics(new.files):
            return ""
        return (
            "**This change replaces the built-in analyses with code of the proposer.** The earlier review's "
            "description of what is computed and disclosed no longer applies, and the new code can ignore this site's "
            "disclosure settings."
        )


def kind_of(program: TrainingScriptBundle) -> Script:
    """Return the kind of a program."""
    if is_builtin_statistics(program.files):
        return BuiltinStatistics()
    return Statistics() if runs_statistics(program.files) else Script()


def kind_in(folder: Path) -> Script:
    """Return the kind of the program in a project directory. It reads too few files to vouch for a built-in program."""
    return Statistics() if is_statistics_project(folder) else Script()
