"""The document that a site reads before it approves a study."""

import json
from dataclasses import replace
from datetime import UTC, datetime

from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.program_bundle import TrainingScriptBundle
from swarmp2p.control.terms.script_source_display import reject_deceptive_source_files, render_source_lines_for_review
from swarmp2p.peer.hosting.node_settings import NodeSettings
from swarmp2p.peer.options import resolve_evaluation_disclosure
from swarmp2p.programs.default_masks import MIN_SITES_FOR_MASKS
from swarmp2p.programs.project_dir import DATA_DIR
from swarmp2p.programs.study_run import max_repeated_rounds
from swarmp2p.project.reviews import program_kinds
from swarmp2p.project.reviews.approval import ReviewDocument
from swarmp2p.project.reviews.document import approval_section, join_lines, render_document, source_code_appendix
from swarmp2p.project.reviews.markdown import code_block, code_span, escape_plain_text, format_table, join_paragraphs
from swarmp2p.project.reviews.model_choice import describe_model_choice
from swarmp2p.project.reviews.privacy import (
    data_disclosure_section,
    describe_boosting_disclosure,
    describe_plain_updates,
    privacy_guarantees_section,
)
from swarmp2p.project.reviews.sandbox import data_symlink_section, sandbox_section
from swarmp2p.project.reviews.script import (
    model_download_notice,
    script_file_list_section,
    script_files_by_review_path,
    script_requires_packages,
)
from swarmp2p.project.reviews.summary import summary_section
from swarmp2p.project.reviews.training_data import small_training_groups_section
from swarmp2p.sandbox.dry_run import TrainingScriptRunner
from swarmp2p.studies.chain.choice import chain_for_study
from swarmp2p.studies.documents import Study
from swarmp2p.studies.privacy_budget import describe_budget
from swarmp2p.studies.proposals.program_kinds import kind_of
from swarmp2p.studies.proposals.study_file import explain_plain_study, terms_text
from swarmp2p.studies.proposals.validation_review import (
    VALIDATION_GUARANTEES,
    summarize_validation_disclosure,
    validation_disclosure_section,
)
from swarmp2p.studies.state import StudyState, list_studies

PEAK_DISK_USE_IN_MODELS = 10
"""The disk space that a run may use while it trains, as a multiple of the model's size."""
_RECIPIENTS = "Only the study's sites receive anything, and only while they are in the consortium."
_RECIPIENTS_WITH_VALIDATORS = (
    "Only the study's sites receive anything other than the blockchain's entries, which every site of the consortium "
    "can read."
)
STUDY_GUARANTEES = (
    (
        "Every run uses the swarm settings in this document.",
        "This site derives each run's settings itself, and takes no local setting from another site.",
    ),
    (
        "No run has more rounds than this document states.",
        "This site counts its own updates, also when a run continues in a new swarm.",
    ),
    (
        _RECIPIENTS,
        "The service checks its roster before it sends. The node stops if a run gets another member.",
    ),
    (
        "After a withdrawal, this site sends no update, model or result.",
        "The service checks this site's own records before it sends. No other site can prevent a withdrawal.",
    ),
)
"""The statements that the service enforces in every study, with their explanations."""


def format_time(timestamp: int) -> str:
    """Format a Unix time for reviews and messages."""
    return f"{datetime.fromtimestamp(timestamp, UTC):%Y-%m-%d %H:%M} UTC"


def build_study_review(
    study: StudyState, runner: TrainingScriptRunner, program: TrainingScriptBundle, ledger: str
) -> ReviewDocument:
    """Build a study's `REVIEW.md`, whose code covers the proposal and this site's dataset, ledger and sandbox.

    Raises:
        ConfigError: If the script cannot be reviewed, or the dataset's settings are invalid.
    """
    plan = study.plan
    reject_deceptive_source_files(program.files)
    terms = replace(study.terms.weakest, initial_members=study.terms.full.initial_members)
    chain = chain_for_study(study.store, plan, study.proposer)
    data_links = join_lines(data_symlink_section(runner))
    disclosure, sent, guarantees = _describe_disclosure(study, terms, program, runner.sandboxed)
    names = study.store.names()
    parties = [names[site] for site in plan.sites]
    only_validates = study.store.site.id in plan.validation_sites
    sections = {
        "Summary": summary_section(
            terms,
            parties,
            _describe_scope(plan),
            disclosure,
            sandboxed=runner.sandboxed,
            runs_validator=chain is not None,
        ),
        "Purpose": [
            *join_paragraphs("The proposer states this purpose:"),
            *(f"> {escape_plain_text(line)}".rstrip() for line in terms.purpose.splitlines()),
        ],
        "Sites": _sites_section(study),
        "This site's data": _dataset_section(study, runner, ledger),
        "Runs": _runs_section(study, terms),
        "What an approval means": _consequences_section(study),
        "Data that leaves this site in each run": sent,
        **({} if only_validates else small_training_groups_section(runner.folder, program, terms, is_study=True)),
        "Enforced and unenforced guarantees": guarantees,
        "Network access": _network_section(plan, program),
        **({"The blockchain": chain.describe()} if chain else {}),
        "Approval": approval_section(f"swarmp2p study approve {study.directory.name}"),
    }
    appendix = {
        "What the training script can access": [
            *join_paragraphs("Each run has these paths in its own directory under `runs/`."),
            join_lines(sandbox_section(runner, program)) + data_links.removesuffix("\n"),
        ],
        "The training script": [*script_file_list_section(program), "", *_difference_section(study, program)],
        "The swarm settings": _settings_appendix(study.terms.full),
        "The source code": source_code_appendix(program),
    }
    summary = join_paragraphs(
        f"The site “{escape_plain_text(names[study.proposer])}” proposes a federated learning study. In "
        f"each of its runs, the sites train one model together without sharing their data. If this site approves, its "
        f"service takes part in all of these runs without asking again.",
        f"The study's ID is `{study.id}`. It is a hash of the whole proposal, so any change makes a new study. This "
        f"site's swarmp2p installation generated this document. Names, quotations and code come from the proposer.",
    )
    kind = kind_of(program)
    kind.require_suitable_study(plan, program, study.terms.full)
    summary, sections = kind.adapt_review(study, summary, sections, runner, program)
    reworded = {_RECIPIENTS: _RECIPIENTS_WITH_VALIDATORS} if plan.chain == "validators" else {}
    rows = [
        (reworded.get(statement, statement), "Enforced", explanation) for statement, explanation in STUDY_GUARANTEES
    ]
    sections["What an approval means"] += [
        f"* A run has at most {terms.max_rounds:,} rounds. A round that is interrupted before its merge is repeated, "
        f"at most {max_repeated_rounds(terms.max_rounds):,} times in the whole run.",
        "* A backup lacks the later rounds, so a restored site asks for this approval again before it sends anything. "
        "After a disk snapshot is rolled back, it does so only if its operator deletes `me/studies/original`.",
        "",
        *format_table(["Guarantee", "Status", "Explanation"], rows),
    ]
    body = render_document(f"Review of the study “{escape_plain_text(plan.name)}”", summary, sections, appendix)
    return ReviewDocument(body, script_files_by_review_path(program), data_links)


def _describe_disclosure(
    study: StudyState, terms: Manifest, program: TrainingScriptBundle, sandboxed: bool
) -> tuple[dict[str, str], list[str], list[str]]:
    """Return the summary of what this site sends in its role, the section about it, and the section of guarantees."""
    plan = study.plan
    if study.store.site.id in plan.validation_sites:
        return summarize_validation_disclosure(plan), validation_disclosure_section(plan), VALIDATION_GUARANTEES
    sharing, largest = (
        resolve_evaluation_disclosure(terms, plan.tell, plan.lend),
        replace(terms, size=plan.max_model_size),
    )
    trees_topic, trees_lines = describe_boosting_disclosure(program, terms)
    choice_topic, choice_lines = describe_model_choice(terms, min(study.terms.by_site_count))
    topics = program_kinds.kind_of(program).summarize_disclosure(terms, sharing, has_statistics=True)
    topics |= describe_plain_updates(program, study.terms.full, _explain_plain_study(study))
    lines = data_disclosure_section(largest, sharing, has_statistics=True, is_founder=True, in_study=True)
    return (
        topics | choice_topic | trees_topic,
        lines + choice_lines + trees_lines,
        privacy_guarantees_section(terms, sandboxed=sandboxed, max_weight=NodeSettings().max_weight, in_study=True),
    )


def _explain_plain_study(study: StudyState) -> str:
    plan, counts = study.plan, study.terms.by_site_count
    reason = explain_plain_study(holds_out_sites=bool(plan.runs[0].held_out), shares_local_models=plan.lend)
    if not reason and min(counts) < MIN_SITES_FOR_MASKS <= max(counts):
        return "The proposed settings turn them off, so that a run can continue with two sites."
    return reason


def _describe_scope(plan: Study) -> str:
    runs = f"{len(plan.runs)} run{'s' * (len(plan.runs) > 1)}"
    return f"{runs} on the dataset {code_span(plan.dataset)}, starting no later than {format_time(plan.expires)}."


def _sites_section(study: StudyState) -> list[str]:
    names, me = study.store.names(), study.store.site.id

    def role(site: str) -> str:
        roles = {
            "proposer": site == study.proposer,
            "validation only": site in study.plan.validation_sites,
            "**this site**": site == me,
        }
        return ", ".join(text for text, applies in roles.items() if applies) or "participant"

    rows = [(escape_plain_text(names[site]), role(site), f"`{site}`") for site in study.plan.sites]
    thresholds = [
        (str(count), str(terms.f), str(terms.min_updates)) for count, terms in study.terms.by_site_count.items()
    ]
    return [
        *format_table(["Name", "Role", "Site key"], rows),
        *format_table(["Sites in a run", "Tolerated colluding sites", "Minimum updates per round"], thresholds),
    ]


def _dataset_section(study: StudyState, runner: TrainingScriptRunner, ledger: str) -> list[str]:
    return join_paragraphs(
        f"The study asks for the dataset {code_span(study.plan.dataset)}. At this site, the training script reads "
        f"{code_span(str((runner.folder / DATA_DIR).resolve()))}, and no other dataset.",
        f"Training with differential privacy is charged to the privacy ledger {code_span(ledger)}."
        if ledger
        else "The training script chooses the ledger to which it charges any differential privacy budget. To "
        "prevent that, set `privacy_ledger` in the dataset's `own.toml`.",
        describe_budget(study.store, (runner.folder / DATA_DIR).resolve(), ledger, study.terms.full.epsilon),
    )


def _runs_section(study: StudyState, terms: Manifest) -> list[str]:
    plan, names = study.plan, study.store.names()
    size_mb, count = -(-plan.max_model_size // 10**6), len(plan.runs)
    rows = [
        (
            code_span(run.label),
            code_span(json.dumps(run.params)) if run.params else "none",
            "none" if run.held_out is None else escape_plain_text(names[run.held_out]),
            format_time(run.not_before) if run.not_before else "after approval",
            "a new model"
            if run.start_from is None
            else f"the best model of {code_span(plan.runs[run.start_from].label)}",
        )
        for run in plan.runs
    ]
    return [
        *join_paragraphs(
            f"The study has {count} run{'s' * (count > 1)}, with at most {count * terms.max_rounds:,} rounds in total. No "
            f"run starts after {format_time(plan.expires)}.",
            f"A model may have at most {size_mb:,} MB. A run needs up to {PEAK_DISK_USE_IN_MODELS * size_mb:,} MB of "
            f"disk space while it trains. The best models of all runs need up to {count * size_mb:,} MB, in addition to "
            f"the files that the training script writes.",
            "A held-out site does not train. It receives the run's best model, and sends the other sites the value of "
            "the metric on its own test data." * any(run.held_out for run in plan.runs),
            "A site that only validates receives each run's best model, its history and the training sites' shared test "
            "results." * bool(plan.validation_sites),
        ),
        *format_table(["Run", "Parameters", "Held-out site", "Earliest start", "Starts from"], rows),
    ]


def _consequences_section(study: StudyState) -> list[str]:
    plan = study.plan
    return [
        "* Each run reads whatever the dataset contains at the time of the run.",
        f"* If a site is unreachable for {plan.continue_after:,} seconds or is removed from the consortium, runs may"
        f" start or continue without it, with "
        f"as few as {min(study.terms.by_site_count)} sites. Every site in the study may download every run's best model.",
        f"* `swarmp2p study decline {study.directory.name}` withdraws this site at any time, and ends the study at all "
        f"sites. It cannot recall the model updates that were already sent.",
    ]


def _network_section(plan: Study, program: TrainingScriptBundle) -> list[str]:
    chain = (
        "Each run is recorded on its own embedded blockchain, which only the run's sites can read. The proposer hosts "
        "it, or another of the run's sites if the proposer is absent or held out. The host can delay or omit transactions."
        if plan.chain == "embedded"
        else "Each run is recorded on the blockchain of the consortium's validators. **Every site that runs a validator "
        "can read each run's keys, sample counts and reported metrics, even if it is not in this study.**"
    )
    return join_paragraphs(
        "The study opens no further port to other machines. All traffic passes through the sites' services, as "
        "`SERVICE.md` in this site's folder describes. Any site with an open port may relay it. A relay sees how many "
        "bytes two sites exchange, but no names or content.",
        chain,
        "On approval, the script's packages are installed from the package index that pip or uv uses on this machine."
        * script_requires_packages(program),
        model_download_notice(program),
    )


def _difference_section(study: StudyState, program: TrainingScriptBundle) -> list[str]:
    store, site = study.store, study.store.site
    earlier = [
        other
        for other in list_studies(store)
        if other.document.sort_key < study.document.sort_key and other.is_approved_here
    ]
    if earlier:
        title = f"the study {code_span(earlier[-1].directory.name)}"
        before = site.load_program(earlier[-1].id, earlier[-1].plan.program)
    elif (first := site.first_program()) is not None:
        title, before = "the consortium's first swarm", first
    else:
        return []
    if before.digest == program.digest:
        return join_paragraphs(f"This is the same training script that this site approved for {title}.")
    return [
        *join_paragraphs(f"The script differs as follows from the one that this site approved for {title}:"),
        *code_block(program.diff(before).split("\n"), "diff"),
    ]


def _settings_appendix(terms: Manifest) -> list[str]:
    return [
        *join_paragraphs(
            "The sites' keys replace the placeholders under `founders`. A run with fewer sites differs only in the "
            "settings that count members, as the section “Sites” shows."
        ),
        *code_block(render_source_lines_for_review(terms_text(terms).strip()), "toml"),
    ]
