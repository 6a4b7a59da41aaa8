"""How a study is drafted, checked and reviewed for each kind of program."""

import re
from collections.abc import Sequence

from swarmp2p.common.file_names import DRAFT_MANIFEST_FILE
from swarmp2p.common.files import read_text
from swarmp2p.control.terms.manifest import Manifest, secure_aggregation_group_size
from swarmp2p.control.terms.program_bundle import TrainingScriptBundle
from swarmp2p.core.errors import ConfigError
from swarmp2p.programs.project_dir import ProjectDir
from swarmp2p.programs.statistics_program import is_builtin_statistics, runs_statistics
from swarmp2p.project.reviews.program_kinds import Sections
from swarmp2p.sandbox.dry_run import (
    TrainingScriptRunner,
    load_draft_for_unknown_founders,
)
from swarmp2p.statistics.analyses.drafts import statistics_draft_text
from swarmp2p.studies.documents import Study
from swarmp2p.studies.proposals.statistics_study import (
    adapt_study_review,
    require_suitable_study,
    statistics_study_file_text,
)
from swarmp2p.studies.proposals.study_file import new_study_file_text, short_draft_text
from swarmp2p.studies.state import StudyState


class Script:
    """A training script, including one that runs a migrated app."""

    policy_objections: tuple[str, ...] = ("its program is not exactly the built-in one",)
    """The reasons why no policy may approve such a study without a person."""
    has_own_report = False
    """Whether the study's result is one report, instead of a comparison of its runs."""

    def draft_text(self, name: str, program: TrainingScriptBundle, source: Manifest) -> str:
        """Return the `draft.toml` of a study that copies `program` from a swarm with the settings `source`."""
        return short_draft_text(source, name)

    def copied_draft_text(self, name: str, program: TrainingScriptBundle, source: ProjectDir) -> str:
        """Copy a draft as it is written, because a value that is the default for some sites is not for others."""
        text = read_text(source / DRAFT_MANIFEST_FILE)
        top, separator, tables = text.partition("\n[")
        return re.sub(r'(?m)^name = "[^"\n]*"$', f'name = "{name:.64}"', top, count=1) + separator + tables

    def study_file_text(self, sites: Sequence[str] | str, dataset: str) -> str:
        """Return the `study.toml` of a new study."""
        return new_study_file_text(sites, dataset)

    def require_suitable_study(self, plan: Study, program: TrainingScriptBundle, terms: Manifest) -> None:
        """Raise `ConfigError` if a study has a setting that this kind cannot honor."""
        if 1 < secure_aggregation_group_size(terms.rule) <= terms.initial_members // 2:
            raise ConfigError(
                "A study cannot use secure aggregation in several groups. An interrupted round would be repeated in "
                "other groups, and comparing their sums could reveal one site's update.",
                'The proposer must mask all sites together, with `rule = "weighted_mean;codec=masked"` in draft.toml.',
            )

    def adapt_review(
        self,
        study: StudyState,
        summary: list[str],
        sections: Sections,
        runner: TrainingScriptRunner,
        program: TrainingScriptBundle,
    ) -> tuple[list[str], Sections]:
        """Return the summary and sections of a study's review, given those that describe arbitrary code."""
        return summary, sections


class Statistics(Script):
    """A program that starts the built-in analyses. It may contain code of its own, so it is reviewed as a script."""

    has_own_report = True

    def require_suitable_study(self, plan: Study, program: TrainingScriptBundle, terms: Manifest) -> None:
        """Refuse invalid files, and settings that could expose a site."""
        super().require_suitable_study(plan, program, terms)
        require_suitable_study(plan, program, terms)


class BuiltinStatistics(Statistics):
    """Exactly the built-in program, in which no code of the proposer runs."""

    policy_objections = ()

    def draft_text(self, name: str, program: TrainingScriptBundle, source: Manifest) -> str:
        """Copy only the purpose and the number of rounds."""
        return statistics_draft_text(name, source.purpose, source.max_rounds)

    def copied_draft_text(self, name: str, program: TrainingScriptBundle, source: ProjectDir) -> str:
        """Leave the other settings to the analyses, which choose them by the number of sites."""
        return self.draft_text(name, program, load_draft_for_unknown_founders(source))

    def study_file_text(self, sites: Sequence[str] | str, dataset: str) -> str:
        """Leave out the settings for training."""
        return statistics_study_file_text(sites, dataset)

    def adapt_review(
        self,
        study: StudyState,
        summary: list[str],
        sections: Sections,
        runner: TrainingScriptRunner,
        program: TrainingScriptBundle,
    ) -> tuple[list[str], Sections]:
        """Describe the analyses instead of training."""
        return adapt_study_review(study, summary, sections, runner, program)


def kind_of(program: TrainingScriptBundle) -> Script:
    """Return the kind of a program."""
    if is_builtin_statistics(program.files):
        return BuiltinStatistics()
    return Statistics() if runs_statistics(program.files) else Script()
