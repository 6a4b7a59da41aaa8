"""What an operator does with studies: creating, proposing, approving, declining and resuming them."""

import os
import re
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from swarmp2p.common.file_names import (
    ACCEPTED_MEMBERSHIP_OFFER_FILE,
    DRAFT_MANIFEST_FILE,
    PEER_HOME_DIR,
    STUDIES_DIR,
    TRAINING_SCRIPT_DIR,
)
from swarmp2p.common.files import read_text, write_file_readable_by_others
from swarmp2p.common.locks import locked
from swarmp2p.common.state_files import save_command_state
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.program_bundle import TrainingScriptBundle
from swarmp2p.control.terms.script_source_display import reject_deceptive_source_files
from swarmp2p.control.terms.summary import join_with_and
from swarmp2p.core.errors import ConfigError, MessageRefused, QuotaExceeded
from swarmp2p.ml.merge.registry import require_current_rule
from swarmp2p.programs.project_dir import COMPLIANCE_REVIEW_FILE, DATA_DIR, ProjectDir
from swarmp2p.programs.study_run import DATASETS_DIR, STUDY_FILE
from swarmp2p.project.diagnostics.program_checks import require_runnable_script
from swarmp2p.project.reviews import program_kinds
from swarmp2p.project.reviews.approval import ApprovalPrompter, ReviewDocument, ReviewDocumentHistory
from swarmp2p.sandbox.dry_run import (
    PACKAGE_CACHE_DIR,
    TrainingScriptRunner,
)
from swarmp2p.sandbox.file_trees import remove_tree
from swarmp2p.sandbox.requirements import ensure_script_packages_installed
from swarmp2p.sandbox.table_codes import find_undecided_codes
from swarmp2p.sandbox.table_migration import migrate_tables
from swarmp2p.statistics.analyses.drafts import StatisticsScope, statistics_draft_text
from swarmp2p.statistics.analyses.settings import AskForEvent
from swarmp2p.studies.chain.choice import begin_chain_if_needed, chain_for_study
from swarmp2p.studies.documents import (
    MAX_CLOCK_DIFFERENCE,
    MAX_REASON_LENGTH,
    NAME_PATTERN,
    Approval,
    Refusal,
    Resumption,
    Study,
    is_reserved_study_name,
    parse_document,
)
from swarmp2p.studies.gate import suspend_approvals_after_restore
from swarmp2p.studies.monitoring.overview import summarize_study
from swarmp2p.studies.privacy_budget import carry_over_spending, choose_ledger, require_allowed_epsilon
from swarmp2p.studies.proposals.program_kinds import kind_of
from swarmp2p.studies.proposals.review import build_study_review
from swarmp2p.studies.proposals.statistics_study import (
    draft_study_program,
    statistics_study_file_text,
)
from swarmp2p.studies.proposals.study_file import (
    ALL_SITES,
    build_study,
    copied_study_file_text,
    find_sites,
    read_study_file,
    received_study_file_text,
    resolve_sites,
    short_draft_text,
)
from swarmp2p.studies.results.run_folder import is_settled
from swarmp2p.studies.site import DEFAULT_DATASET, LocalApproval, Site
from swarmp2p.studies.state import RunState, StudyState, list_studies
from swarmp2p.studies.status import read_service_status
from swarmp2p.studies.store import DocumentStore
from swarmp2p.studies.terms import StudyTerms, planned_terms

PROPOSAL_ARRIVAL_TIMEOUT = 10.0
_POLL_INTERVAL = 0.5
_REVIEW_SUBJECT = "study"


def find_study(store: DocumentStore, name: str) -> StudyState:
    """Return the study with this ID or directory name. Raise `ConfigError` unless there is exactly one."""
    if (document := store.get(Study, name)) is not None:
        return StudyState(store, document)
    studies = list_studies(store)
    matches = [study for study in studies if study.name == name]
    if len(matches) > 1:
        choices = ", ".join(f"{study.id} ({study.status})" for study in matches)
        raise ConfigError(f"Several studies are named {name!r}.", f"Pass one of their IDs instead: {choices}.")
    if not matches:
        names = ", ".join(study.name for study in studies)
        hint = f"Choose from: {names}." if studies else "Proposals arrive while `swarmp2p serve` is running."
        raise ConfigError(f"No study named {name!r} has been proposed.", hint)
    return matches[0]


def wait_for_proposal(store: DocumentStore, name: str) -> StudyState:
    """Return a study, after giving a running service some seconds to receive a proposal that was just sent."""
    deadline = time.monotonic() + PROPOSAL_ARRIVAL_TIMEOUT
    while time.monotonic() < deadline and read_service_status(store.site) is not None:
        if any(
            name in (study.id, study.name) and store.site.program_file(study.id).exists()
            for study in list_studies(store)
        ):
            break
        time.sleep(_POLL_INTERVAL)
        store.refresh()
    return find_study(store, name)


def wait_for_results(study: StudyState, report: Callable[[str], None] = lambda progress: None) -> None:
    """Block until no run of a study can start any more, and this site has stored the results of the finished ones.

    Raises:
        ConfigError: If the service is not running, so that the wait would never end.
    """

    def is_pending(run: RunState) -> bool:
        if run.status == "queued" or (run.status == "canceled" and (run.reported or study.rejection)):
            return False
        return run.status in ("starting", "running") or not is_settled(run)

    shown = ""
    while study.status in ("proposed", "active") or any(map(is_pending, study.runs)):
        if (service := read_service_status(study.store.site)) is None:
            raise ConfigError("This site's service is not running.", "Start it with `swarmp2p serve`.")
        progress = "collecting the results" if study.status == "finished" else summarize_study(study, service)
        if progress != shown:
            report(shown := progress)
        time.sleep(_POLL_INTERVAL)
        study.store.refresh()
    _wait_for_evaluations(study, report)


def _wait_for_evaluations(study: StudyState, report: Callable[[str], None]) -> None:
    """Wait for the connected sites that only evaluate, but no longer than a run waits for an absent site."""
    deadline, shown = time.monotonic() + study.plan.continue_after, set[str]()
    while time.monotonic() < deadline and not study.refusals and (service := read_service_status(study.store.site)):
        pending = {site for run in study.runs if run.finished for site in run.pending_evaluations} & {*service.present}
        if not pending:
            return
        if shown != (shown := pending):
            names = study.store.names()
            report(f"waiting for the evaluation at {join_with_and(sorted(names[site] for site in pending))}")
        time.sleep(_POLL_INTERVAL)
        study.store.refresh()


def _require_valid_name(kind: str, name: str) -> None:
    if not re.fullmatch(NAME_PATTERN, name):
        raise ConfigError(
            f"{name!r} is not a valid name for a {kind}.",
            "Use up to 80 letters, digits, dots, hyphens and underscores, beginning with a letter or digit.",
        )


def _link_dataset(site: Site, folder: Path, name: str) -> None:
    """Make the local dataset `name` the `data/` directory of a study."""
    _require_valid_name("dataset", name)
    dataset, link = site.dataset_path(name), folder / DATA_DIR
    if not dataset.is_dir():
        raise ConfigError(
            f"This site has no dataset named {name!r}.",
            f"Put the data into {os.path.relpath(dataset)}/ (which can be a symbolic link), or choose another "
            f"dataset with --dataset.",
        )
    if link.exists() and not link.is_symlink():
        raise ConfigError(
            f"{link} must be a link to a dataset, but it is a directory.",
            f"Move the directory into {site.path / DATASETS_DIR}/, and set `dataset` in {STUDY_FILE} to its name.",
        )
    link.unlink(missing_ok=True)
    link.symlink_to(os.path.relpath(dataset, folder))


def _find_source(store: DocumentStore, name: str | None) -> ProjectDir | None:
    """Return the directory that a new study copies, or None if it copies the first swarm."""
    site = store.site
    if name is None:
        is_project = not site.has_first_swarm and (site.path / DRAFT_MANIFEST_FILE).exists()
        return ProjectDir(site.path) if is_project else None
    _require_valid_name("study", name)
    if not (site.path / STUDIES_DIR / name / STUDY_FILE).exists():
        write_received_study(find_study(store, name))
    return ProjectDir(site.path / STUDIES_DIR / name)


def create_study(
    store: DocumentStore,
    name: str,
    *,
    sites: Sequence[str] | str | None,
    dataset: str | None,
    source: str | None,
    validation_sites: Sequence[str] = (),
    statistics: StatisticsScope | None = None,
    ask: AskForEvent | None = None,
    report: Callable[[str], None] = lambda note: None,
) -> Path:
    """Create the working directory of a new study, and return it.

    Args:
        store: The site's documents.
        name: The study's name.
        sites: The names of its sites, or "all". The default is the source's sites, or all.
        dataset: The name of its dataset. The default is the source's, or the first swarm's `data/`.
        source: The study whose script and settings are copied. The default is the first swarm.
        validation_sites: The names of the sites that only evaluate the model. The default is the source's, or none.
        statistics: The built-in analyses to draft instead of copying the script. Only its data dictionary is then kept.
        ask: The question for the event of a drafted regression.
        report: Prints a note about a data dictionary that was drafted from the dataset.
    """
    site, folder = store.site, store.site.path / STUDIES_DIR / name
    _require_valid_name("study", name)
    if is_reserved_study_name(name):
        raise ConfigError(
            f"The name {name} is reserved for changes of the roster and for the IDs of studies.",
            "Choose another name.",
        )
    if folder.exists():
        raise ConfigError(
            f"The directory {os.path.relpath(folder)} already exists.", "Choose another name for the study."
        )
    origin, source_plan = _find_source(store, source), None
    program = TrainingScriptBundle.read(origin / TRAINING_SCRIPT_DIR) if origin else site.first_program()
    if origin and source:
        settings, _ = read_study_file(origin)
        sites, dataset = sites or settings.sites, dataset or settings.dataset
        source_plan = read_text(origin / STUDY_FILE)
    if statistics is not None:
        # The first swarm's data dictionary need not suit another dataset.
        program = None if source is None and dataset not in (None, DEFAULT_DATASET) else program
    elif program is None:
        raise ConfigError(
            "A new study copies the training script of the consortium's first swarm by default, but this site "
            "does not have that script.",
            "Pass --from NAME to copy an existing study instead, or --statistics.",
        )
    sites, dataset = sites or ALL_SITES, dataset or DEFAULT_DATASET
    resolve_sites(store, sites)
    find_sites(store, validation_sites)
    unfinished = folder.with_name(f".{name}.part")
    remove_tree(unfinished)
    unfinished.mkdir(parents=True)
    try:
        _link_dataset(site, unfinished, dataset)
        if statistics is not None:
            program = draft_study_program(ProjectDir(unfinished), program, statistics, report, ask)
            draft = statistics_draft_text(name)
            plan = statistics_study_file_text(sites, dataset)
        else:
            assert program is not None
            kind = kind_of(program)
            draft = (
                kind.copied_draft_text(name, program, origin)
                if origin
                else kind.draft_text(name, program, site.first_swarm)
            )
            plan = kind.study_file_text(sites, dataset)
            if source_plan is not None or validation_sites:
                plan = copied_study_file_text(source_plan or plan, sites, dataset, validation_sites)
        program.write(unfinished / TRAINING_SCRIPT_DIR)
        write_file_readable_by_others(unfinished / DRAFT_MANIFEST_FILE, draft)
        write_file_readable_by_others(unfinished / STUDY_FILE, plan)
        unfinished.rename(folder)
    finally:
        remove_tree(unfinished)
    return folder


def propose_study(store: DocumentStore, path: Path, report: Callable[[str], None], *, sandboxed: bool) -> StudyState:
    """Test the study in the working directory `path`, and then sign its proposal and this site's approval.

    A proposal from the same directory that not all sites have approved yet is withdrawn.
    """
    site, folder = store.site, ProjectDir(path.resolve())
    if folder.path.parent != site.path / STUDIES_DIR or not (folder / STUDY_FILE).exists():
        raise ConfigError(
            f"{folder.path} is not the directory of a study.",
            "Pass the study's name, or create one with `swarmp2p study new NAME`.",
        )
    earlier = next((study for study in list_studies(store) if study.name == folder.path.name), None)
    if earlier is not None and (earlier.proposer != site.id or not earlier.missing_approvals):
        raise ConfigError(
            f"The study {folder.path.name} has already been {'approved' if earlier.proposer == site.id else 'proposed'}, "
            f"and cannot be changed.",
            f"Create a copy with `swarmp2p study new NEW_NAME --from {folder.path.name}`, and propose the copy.",
        )
    program_kinds.kind_in(folder.path).prepare_proposal(folder.path, report)
    program = TrainingScriptBundle.read(folder / TRAINING_SCRIPT_DIR)
    reject_deceptive_source_files(program.files)
    draft = build_study(store, folder, program, model_size=0)  # Report invalid settings before the slow trial.
    begin_chain_if_needed(store, draft)
    chain_for_study(store, draft, site.id)
    kind_of(program).require_suitable_study(draft, program, planned_terms(draft, len(draft.training_sites(0))))
    terms = StudyTerms.parse(draft).full
    require_current_rule(terms.rule)
    _link_dataset(site, folder.path, draft.dataset)
    runner = TrainingScriptRunner(folder, folder / PEER_HOME_DIR, sandboxed)
    plan = build_study(store, folder, program, _try_study(store, draft, terms, runner, program, report))
    queued = [study.time + 1 for study in store.find(Study) if study.time < time.time() + MAX_CLOCK_DIFFERENCE]
    data = store.sign(plan, max([int(time.time()), *queued]))
    study_id = parse_document(data, site.consortium).id
    if earlier is not None:
        store.publish(Refusal(study=earlier.id, reason="The proposer has replaced it with a new proposal."))
        site.set_study_dir(earlier.id, site.unused_study_name(earlier.id, earlier.plan.name))
    site.save_program(study_id, program)
    site.set_study_dir(study_id, folder.path.name)
    try:
        store.add(data)
    except MessageRefused:
        remove_tree(site.study_state_dir(study_id))
        raise
    study = find_study(store, study_id)
    _record_approval(study, runner, build_study_review(study, runner, program, _ledger_name(site, runner)))
    return study


def write_received_study(study: StudyState) -> TrainingScriptBundle:
    """Write a proposal's script and settings to its directory unless they are there, and return the proposed script."""
    site, plan, folder = study.store.site, study.plan, study.directory
    terms = study.terms.full
    if not site.program_file(study.id).exists():
        if study.status in ("declined", "expired"):
            raise ConfigError(
                f"This site has not kept the training script of the study {folder.name}, which is {study.status}.",
                "Ask its proposer for a new proposal.",
            )
        raise ConfigError(
            f"The training script of the study {folder.name} has not been downloaded yet.",
            "Keep `swarmp2p serve` running, and try again in a moment.",
        )
    program = site.load_program(study.id, plan.program)
    with locked(folder):  # The service and a command may both get here.
        if not (folder / TRAINING_SCRIPT_DIR).exists():
            if (
                site.approval(study.id) is None
            ):  # Until the approval, `simulate` and `run --local-only` treat the script as a trial.
                save_command_state(folder / PEER_HOME_DIR / ACCEPTED_MEMBERSHIP_OFFER_FILE, {"joined": False})
            remove_tree(unfinished := folder / f".{TRAINING_SCRIPT_DIR}.part")
            program.write(unfinished)
            unfinished.rename(folder / TRAINING_SCRIPT_DIR)
    if not (folder / STUDY_FILE).exists():
        write_file_readable_by_others(folder / DRAFT_MANIFEST_FILE, short_draft_text(terms, plan.name))
        write_file_readable_by_others(folder / STUDY_FILE, received_study_file_text(plan, study.store.names()))
    return program


def present_review(
    study: StudyState, prompter: ApprovalPrompter, *, dataset: str | None = None, sandboxed: bool = True
) -> tuple[ReviewDocument, Path, TrainingScriptRunner]:
    """Write a study's review for this site's choices, and return it with its path and the runner that it describes.

    Raises:
        ConfigError: If the study's files were edited, or the review is not the one that was shown or named before.
    """
    site, folder = study.store.site, ProjectDir(study.directory)
    program = write_received_study(study)
    if TrainingScriptBundle.read(folder / TRAINING_SCRIPT_DIR, program.digest).digest != program.digest:
        raise ConfigError(
            f"{os.path.relpath(folder / TRAINING_SCRIPT_DIR)} has been edited, so it is not the proposed training script.",
            "Delete or move that directory, and run this command again to restore it.",
        )
    if dataset is not None or not (folder / DATA_DIR).is_dir():
        _link_dataset(site, folder.path, dataset or study.plan.dataset)
    runner = TrainingScriptRunner(folder, folder / PEER_HOME_DIR, sandboxed)
    migrate_tables(folder, runner.home)
    _check_privacy_budget(study.store, runner, study.terms.full)
    review = build_study_review(study, runner, program, _ledger_name(site, runner))
    return review, _review_history(study).present(review, COMPLIANCE_REVIEW_FILE, prompter), runner


def approve_study(
    study: StudyState, prompter: ApprovalPrompter, *, dataset: str | None, sandboxed: bool, by_policy: bool = False
) -> None:
    """Ask for the operator's consent, then install the script's packages and try one batch, and only then sign.

    Nobody reads the warnings of an approval `by_policy`, so an undecided code or a small group prevents it.
    """
    site, terms = study.store.site, study.terms.full
    if notice := suspend_approvals_after_restore(study.store):
        prompter.say(notice)
    if not study.needs_review:
        state = "already approved by this site" if study.status in ("proposed", "active") else study.status
        later = [other.name for other in list_studies(study.store) if study.id in other.replaced_ids()]
        hint = f"Its proposer has replaced it. Run `swarmp2p study approve {later[-1]}`." if later else ""
        raise ConfigError(f"The study {study.directory.name} is {state}, so there is nothing to approve.", hint)
    chain = chain_for_study(study.store, study.plan, study.proposer)
    review, path, runner = present_review(study, prompter, dataset=dataset, sandboxed=sandboxed)
    prompter.say(f"The review is in {os.path.relpath(path)}.")
    for file, suspicion in find_undecided_codes(runner.folder):  # A run may start right after the approval.
        if by_policy:
            raise ConfigError(f"The column {suspicion.column!r} has a value that may be a missing-value code.")
        prompter.say(f"Before you approve, check the column {suspicion.describe(file.resolve())}")
    program = site.load_program(study.id, study.plan.program)
    notices = []
    if site.id not in study.plan.validation_sites:  # Such a site sends no sums.
        notices = program_kinds.kind_of(program).data_notices(runner.folder, program, terms, study.plan.sites)
    if notices and by_policy:
        raise ConfigError("This site has small groups or a consent to them, about which only a person can decide.")
    for notice in notices:
        prompter.say(notice)
    prompter.ask(f"Approve the review with the code {review.code}?")
    _try_study(
        study.store, study.plan, terms, runner, program, lambda line: None if line in notices else prompter.say(line)
    )
    if chain is not None:
        chain.join()
    _record_approval(study, runner, review)


def _try_study(
    store: DocumentStore,
    plan: Study,
    terms: Manifest,
    runner: TrainingScriptRunner,
    program: TrainingScriptBundle,
    report: Callable[[str], None],
) -> int:
    """Install the script's packages, train on one batch with the first run's parameters, and return the model's size."""
    site = store.site
    _check_privacy_budget(store, runner, terms)
    ensure_script_packages_installed(
        program, site.home / PACKAGE_CACHE_DIR, report, for_jobs=bool(runner.launcher_command)
    )
    runner.home.mkdir(exist_ok=True, mode=0o700)
    model = runner.home / "trial.safetensors"
    if terms.epsilon is not None and not _ledger_name(site, runner):
        raise ConfigError(
            "The study uses differential privacy, but this site has not named a privacy ledger (the record of "
            "the privacy budget spent on data/). Without a fixed ledger, the training script could bypass the budget.",
            'Add `privacy_ledger = "NAME"` to data/own.toml. If you have trained on these data before, use the '
            "same ledger name.",
        )
    try:
        options = {
            "planned_runs": len(plan.runs),
            "ledger": _ledger_name(site, runner),
            "params": plan.params_at(site.id, 0),
        }
        require_runnable_script(runner, program, terms, None, report, model, study_sites=plan.sites, **options)
        return model.stat().st_size
    finally:
        model.unlink(missing_ok=True)


def _ledger_name(site: Site, runner: TrainingScriptRunner) -> str:
    """Return the privacy ledger for a study's dataset. The site names it, so a new script cannot get a new budget."""
    return choose_ledger(site, (runner.folder / DATA_DIR).resolve(), runner.ledger_name)


def _check_privacy_budget(store: DocumentStore, runner: TrainingScriptRunner, terms: Manifest) -> None:
    dataset, ledger = (runner.folder / DATA_DIR).resolve(), _ledger_name(store.site, runner)
    require_allowed_epsilon(store, dataset, ledger, terms.epsilon)
    carry_over_spending(store.site, dataset, ledger)


def _review_history(study: StudyState) -> ReviewDocumentHistory:
    return ReviewDocumentHistory(
        ProjectDir(study.directory), study.store.site.study_state_dir(study.id), _REVIEW_SUBJECT
    )


def _record_approval(study: StudyState, runner: TrainingScriptRunner, review: ReviewDocument) -> None:
    site, dataset = study.store.site, (runner.folder / DATA_DIR).resolve()
    _review_history(study).approve(review, COMPLIANCE_REVIEW_FILE)
    site.save_approval(study.id, LocalApproval(review.code, str(dataset), _ledger_name(site, runner), runner.sandboxed))
    (runner.home / ACCEPTED_MEMBERSHIP_OFFER_FILE).unlink(missing_ok=True)
    study.store.publish(Approval(study=study.id))


def decline_study(study: StudyState, reason: str) -> None:
    """Refuse a study, or withdraw from it, whatever its status is. Either ends the study at all sites."""
    if len(reason) > MAX_REASON_LENGTH:
        raise ConfigError("The reason is too long.", f"Use at most {MAX_REASON_LENGTH:,} characters.")
    try:
        study.store.publish(Refusal(study=study.id, reason=reason))
    except QuotaExceeded as error:
        study.store.site.suspend_approval(study.id)
        raise QuotaExceeded(
            f"This site sends nothing more for the study, but could not tell the other sites. {error.args[0]}",
            "Free up disk space, and run this command again.",
        ) from None


def resume_study(study: StudyState) -> None:
    """Continue a paused study with its next run."""
    if study.status != "paused":
        raise ConfigError(f"The study {study.directory.name} is not paused: its status is {study.status}.")
    study.store.publish(Resumption(study=study.id, after_run=max(run.index for run in study.runs if run.is_over)))
