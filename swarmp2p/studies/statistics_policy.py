"""The approval of cohort tables without a person, within the `[statistics]` policy of `site.toml`."""

import hashlib
import logging
import textwrap
import time
from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING

import trio

from swarmp2p.common.file_names import DATA_DICTIONARY_FILE, DRAFT_MANIFEST_FILE, TRAINING_SCRIPT_DIR
from swarmp2p.common.terminal import SCRIPT_OUTPUT_PREFIX, escape_to_single_line, format_escaped_traceback
from swarmp2p.common.toml_output import toml_value
from swarmp2p.control.terms.manifest import SECONDS_PER_DAY, Manifest
from swarmp2p.control.terms.manifest_file import parse_manifest
from swarmp2p.control.terms.program_bundle import TrainingScriptBundle
from swarmp2p.control.terms.summary import join_with_and
from swarmp2p.core.errors import ConfigError, SwarmError
from swarmp2p.programs.project_dir import DATA_DIR, ProjectDir
from swarmp2p.programs.statistics_program import MIN_SITES_FOR_SECURE_AGGREGATION
from swarmp2p.project.reviews.approval import ApprovalPrompter
from swarmp2p.project.reviews.markdown import code_span
from swarmp2p.statistics.analyses.drafts import statistics_draft_text
from swarmp2p.statistics.analyses.plan_file import AnalysisFiles
from swarmp2p.statistics.analyses.settings import CohortSettings
from swarmp2p.studies.chain.choice import chain_of
from swarmp2p.studies.commands import approve_study
from swarmp2p.studies.documents import SiteId
from swarmp2p.studies.proposals.program_kinds import kind_of
from swarmp2p.studies.proposals.statistics_study import (
    read_policy_decision,
    require_suitable_study,
    save_policy_decision,
)
from swarmp2p.studies.proposals.study_file import DEFAULT_DAYS_AFTER_LAST_START, proposed_terms_text
from swarmp2p.studies.site import DEFAULT_DATASET, SITE_SETTINGS_FILE, Site, StatisticsPolicy
from swarmp2p.studies.state import StudyState, list_studies
from swarmp2p.studies.store import DocumentStore

if TYPE_CHECKING:
    from swarmp2p.studies.context import ServiceContext

_log = logging.getLogger(__name__)

DAYS_PER_MONTH = 30
DRAFTED_MONTHLY_LIMIT = 4
MAX_MODEL_SIZE = 10**9
"""The largest limit on a model's size, in bytes, that a pre-approved study may state."""


async def approve_by_policy(ctx: "ServiceContext", policy: StatisticsPolicy, sandboxed: bool) -> None:
    """Approve each proposal that `policy` covers, and leave the others for the operator, until cancelled."""
    seen: set[str] = set()

    def next_proposal() -> StudyState | None:
        unseen = (study for study in list_studies(ctx.store) if study.id not in seen)
        return next((item for item in unseen if item.needs_review and ctx.site.program_file(item.id).exists()), None)

    while True:
        study = await ctx.wait_for(next_proposal)
        seen.add(study.id)
        try:
            reason = await trio.to_thread.run_sync(
                apply_policy, ctx.site, study.id, policy, sandboxed, abandon_on_cancel=True
            )
        except Exception:  # One study's problem must not stop the service.
            _log.error(
                "Could not apply the [statistics] policy to the study %s\n%s", study.name, format_escaped_traceback()
            )
            continue
        ctx.report(
            f"The study {study.directory.name} needs your review. It is not pre-approved, because {reason}."
            if reason
            else f"Approved the study {study.directory.name} under the [statistics] policy in {SITE_SETTINGS_FILE}."
        )


def apply_policy(site: Site, study_id: str, policy: StatisticsPolicy, sandboxed: bool) -> str:
    """Approve a study if the policy covers it, and otherwise return the reason why not. This call blocks.

    A study that was left for the operator stays there, even if the policy would cover it later.
    """
    # The service's own store belongs to its event loop. It reads the approval from disk, like that of a command.
    study = next(study for study in list_studies(DocumentStore(site)) if study.id == study_id)
    if reason := str(read_policy_decision(study).get("reason", "")):
        return reason
    messages: list[str] = []
    try:
        if not (reason := next(_find_objections(study, policy), "")):
            save_policy_decision(study, approved=time.time())  # It counts toward the limit even after a crash.
            prompter = ApprovalPrompter(messages.append, lambda question: None, unattended=True)
            approve_study(study, prompter, dataset=study.plan.dataset, sandboxed=sandboxed, by_policy=True)
            return ""
    except SwarmError as error:
        # The program is the built-in one by the time it runs, so its output is this library's own message.
        failures = "\n".join(message for message in messages if message.startswith("FAIL")).splitlines()
        quoted = [
            line.partition(SCRIPT_OUTPUT_PREFIX)[2]
            for line in failures
            if line.strip().startswith(SCRIPT_OUTPUT_PREFIX)
        ]
        problem = " ".join([*quoted, *failures, error.args[0]][0].removeprefix("FAIL").split())
        reason = f"a check failed: {escape_to_single_line(problem).rstrip('.')}"
    save_policy_decision(study, reason=reason)
    return reason


def _find_objections(study: StudyState, policy: StatisticsPolicy) -> Iterator[str]:
    """Yield the reasons why a policy does not cover a study. Each check relies on the earlier ones having passed."""
    store, plan = study.store, study.plan
    program = store.site.load_program(study.id, plan.program)
    yield from kind_of(program).policy_objections
    if study.proposer not in _find_sites(store, policy.proposers):
        yield "the policy does not list its proposer"
    if plan.dataset not in policy.datasets:
        yield "the policy does not list its dataset"
    if {*plan.sites} != _find_sites(store, policy.sites) or len(plan.sites) < MIN_SITES_FOR_SECURE_AGGREGATION:
        yield "it has another set of sites than the policy"
    if _dictionary_digest(program) != policy.dictionary:
        yield f"its {DATA_DICTIONARY_FILE} is not the approved data dictionary"
    files = AnalysisFiles.from_program(program.files)
    cohort = files.settings.cohort
    if cohort is None or files.sections != ["cohort"] or cohort != CohortSettings(columns=cohort.columns):
        yield "it asks for more than the standard cohort table"
    if files.settings.complete_cases or files.settings.exact_counts:
        yield "it sets `complete_cases` or `exact_counts`"
    if files.settings.outcome not in (None, files.dictionary.label):
        yield "its outcome is not the label of the data dictionary"
    label = next((column for column in files.dictionary.fields if column.name == files.dictionary.label), None)
    if files.settings.positive and (label is None or len(label.allowed_values) > 2):
        yield "it uses `positive` to single out categories of the outcome"
    if len(plan.runs) > 1 or plan.runs[0].not_before:
        yield "it is not a single, immediate run"
    # Otherwise a proposer could collect approvals for years and use them all at once. One day allows for clock errors.
    if plan.expires > time.time() + (DEFAULT_DAYS_AFTER_LAST_START + 1) * SECONDS_PER_DAY:
        yield f"it does not expire within {DEFAULT_DAYS_AFTER_LAST_START} days"
    require_suitable_study(plan, program, study.terms.full)
    terms = study.terms.full
    if plan.chain != "embedded" and not chain_of(store, store.site.id):
        yield "it would start a validator at this site"
    is_standard = plan.tell is None and plan.max_model_size <= MAX_MODEL_SIZE
    if not is_standard or terms != _standard_terms(program, terms):
        yield "its draft.toml or study.toml differs from the standard settings"
    since = time.time() - DAYS_PER_MONTH * SECONDS_PER_DAY
    others = (other for other in list_studies(store) if other.id != study.id)
    if sum(read_policy_decision(other).get("approved", 0) > since for other in others) >= policy.monthly_limit:
        yield f"the policy's limit of {policy.monthly_limit} in {DAYS_PER_MONTH} days has been reached"


def _find_sites(store: DocumentStore, entries: Collection[str]) -> set[str]:
    """Convert names to site IDs. Any other entry is kept, so that a mistake never makes the policy cover more."""
    names = {site: name.casefold() for site, name in store.names().items() if site in store.roster.sites}
    uses = Counter(names.values())
    # A site must not be able to take another's place by using that site's name or key address as its own name.
    by_name = {name: site for site, name in names.items() if uses[name] == 1 and not name.startswith("0x")}
    return {by_name.get(entry.casefold(), entry.casefold()) for entry in entries}


def _dictionary_digest(program: TrainingScriptBundle) -> str:
    return hashlib.sha256(program.files[DATA_DICTIONARY_FILE]).hexdigest()


def _standard_terms(program: TrainingScriptBundle, proposed: Manifest) -> Manifest:
    """Return the swarm settings that this site would propose with the name, purpose and sites of `proposed`."""
    with TemporaryDirectory() as directory:
        folder = ProjectDir(Path(directory))
        program.write(folder / TRAINING_SCRIPT_DIR)
        draft = statistics_draft_text(proposed.name, proposed.purpose)
        (folder / DRAFT_MANIFEST_FILE).write_text(draft, encoding="utf-8")
        return parse_manifest(proposed_terms_text(folder, len(proposed.founders)))


def draft_policy_text(store: DocumentStore, study: StudyState | None) -> str:
    """Return a `[statistics]` table with the sites, dataset and data dictionary of a study, or of the first swarm.

    Raises:
        ConfigError: If this site has not approved the study, or it has no data dictionary or too few sites.
    """
    site, names = store.site, store.names()
    if study is None:
        program, sites, dataset = site.first_program(), tuple(site.first_roster.sites), DEFAULT_DATASET
    elif (approval := site.approval(study.id)) is None:
        raise ConfigError(
            f"This site has not approved the study {study.directory.name}.",
            f"Review its {DATA_DICTIONARY_FILE} and approve the study first.",
        )
    else:
        program, sites, dataset = site.load_program(study.id, study.plan.program), study.plan.sites, study.plan.dataset
        if Path(approval.dataset) != site.dataset_path(dataset).resolve():
            raise ConfigError(
                f"This site approved the study with another dataset than its {dataset!r}, but a policy cannot rename one.",
                f"Make {site.dataset_path(dataset)} a link to the directory that {study.directory / DATA_DIR} links to.",
            )
    if program is None or DATA_DICTIONARY_FILE not in program.files or len(sites) < MIN_SITES_FOR_SECURE_AGGREGATION:
        raise ConfigError(
            f"A policy needs a {DATA_DICTIONARY_FILE} and at least {MIN_SITES_FOR_SECURE_AGGREGATION} sites.",
            "Pass the name of an approved study that has both.",
        )

    def listed(ids: Collection[SiteId]) -> str:
        return "[\n" + "".join(f'  "{key}",  # {escape_to_single_line(names[key])}\n' for key in ids) + "]"

    return (
        "\n# The service approves cohort tables within these limits without asking. See SERVICE.md.\n"
        f"[statistics]\ndatasets = {toml_value([dataset])}\n"
        f"proposers = {listed([key for key in sites if key != site.id])}\nsites = {listed(sites)}\n"
        f'# The SHA-256 digest of the approved {DATA_DICTIONARY_FILE}.\ndictionary = "{_dictionary_digest(program)}"\n'
        f"monthly_limit = {DRAFTED_MONTHLY_LIMIT}\n"
    )


def describe_policy(policy: StatisticsPolicy | None, names: Mapping[SiteId, str]) -> str:
    """Return the paragraphs of `SERVICE.md` about approvals without a person."""
    if policy is None:
        return (
            f"None. Every study needs a person's approval, because `{SITE_SETTINGS_FILE}` has no `[statistics]` policy."
        )

    def listed(entries: Collection[str]) -> str:
        return join_with_and([code_span(names.get(entry.casefold(), entry)) for entry in entries])

    paragraphs = [
        f"Under `[statistics]` in `{SITE_SETTINGS_FILE}`, the service approves up to {policy.monthly_limit} cohort "
        f"table{'s' * (policy.monthly_limit > 1)} in any {DAYS_PER_MONTH} days without asking. The allowed proposers are "
        f"{listed(policy.proposers)}, and the allowed datasets are {listed(policy.datasets)}. The totals must be over "
        f"exactly {listed(policy.sites)}, with secure aggregation and the `{DATA_DICTIONARY_FILE}` whose SHA-256 digest "
        f"is `{policy.dictionary}`. No code of the proposer runs. Every other study waits for a person.",
        "**All of these sites get the exact totals, before small counts are redacted.** The totals include fine "
        "histograms of each numeric column by outcome. If few rows change between two cohort tables, the difference "
        "between their totals reveals those rows. If a dataset's `own.toml` sets `share_site_statistics`, these tables "
        "also describe this site on its own. Each study's `REVIEW.md` lists what it disclosed.",
    ]
    return "\n\n".join(textwrap.fill(text, 120, break_long_words=False, break_on_hyphens=False) for text in paragraphs)
