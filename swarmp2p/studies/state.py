"""The state of studies, runs and attempts, as every site derives it from the signed documents."""

import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any, Literal, TypeAlias

from swarmp2p.common.file_names import BEST_MODEL_FILE, PEER_HOME_DIR
from swarmp2p.common.state_files import read_saved_command_state
from swarmp2p.common.terminal import escape_to_single_line
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.summary import join_with_and
from swarmp2p.core.errors import ConfigError, SwarmError
from swarmp2p.studies.documents import (
    Abort,
    Approval,
    Closure,
    Completion,
    Deployment,
    Document,
    Evaluation,
    Failure,
    Join,
    PlannedRun,
    Refusal,
    Resumption,
    SiteId,
    Start,
    Study,
)
from swarmp2p.studies.site import RUNS_DIR
from swarmp2p.studies.store import DocumentStore
from swarmp2p.studies.terms import StudyTerms

MAX_CONSECUTIVE_FAILURES = 3
"""The number of consecutive failed runs that pauses a study."""
ATTEMPT_FILE = "attempt.json"
"""The file in a run's home that names the attempt, and says whether the folder has been `settled` after the run."""

StudyStatus: TypeAlias = Literal[
    "proposed", "declined", "withdrawn", "expired", "paused", "active", "finished", "refused"
]
RunStatus: TypeAlias = Literal["queued", "starting", "running", "finished", "failed", "canceled"]


@dataclass(frozen=True)
class StudyState:
    """A live view of one study. Its properties change as the store receives documents."""

    store: DocumentStore
    document: Document[Study]

    @property
    def id(self) -> str:
        return self.document.id

    @property
    def plan(self) -> Study:
        return self.document.body

    @property
    def terms(self) -> StudyTerms:
        """The swarm settings. Raises `ConfigError` if the study is refused."""
        if isinstance(terms := self.store.terms_of(self.document), StudyTerms):
            return terms
        raise ConfigError(f"This site refuses the study {self.name}. {self.rejection}", "Ask for a new proposal.")

    @property
    def rejection(self) -> str:
        """The reason why a stored proposal is unsafe or invalid, or an empty string."""
        terms = self.store.terms_of(self.document)
        return "" if isinstance(terms, StudyTerms) else escape_to_single_line(terms.args[0])

    @property
    def name(self) -> str:
        """The name of the study's directory, or the study's ID if the directory cannot be created."""
        try:
            return self.directory.name
        except (SwarmError, OSError):
            return self.id

    @property
    def proposer(self) -> SiteId:
        return self.document.author

    @cached_property
    def directory(self) -> Path:
        """The study's directory under `studies/`, whose name identifies the study in commands."""
        site = self.store.site
        directory = site.study_dir(self.id, self.plan.name, self.replaced_ids())
        if self.proposer not in self.refusals or directory.name != self.plan.name:
            return directory
        for other in list_studies(self.store):  # A correction takes the name over, whichever study is asked first.
            if other.plan.name == self.plan.name and self.id in other.replaced_ids():
                site.study_dir(other.id, other.plan.name, other.replaced_ids())
        return site.study_dir(self.id, self.plan.name)

    def replaced_ids(self) -> Iterator[str]:
        """Yield the same author's earlier proposals of this name, which it withdrew before all sites had approved."""
        for other in list_studies(self.store):
            if other.id == self.id:
                return
            is_namesake = other.proposer == self.proposer and other.plan.name == self.plan.name
            if is_namesake and other.missing_approvals and self.proposer in other.refusals:
                yield other.id

    @cached_property
    def runs(self) -> list["RunState"]:
        return [RunState(self, index) for index in range(len(self.plan.runs))]

    @property
    def missing_approvals(self) -> list[SiteId]:
        approvals = self.store.by_author(Approval, self.id)
        return [site for site in self.plan.sites if site not in approvals]

    @property
    def needs_review(self) -> bool:
        """Whether the study waits for this site's operator, also if the approval was lost with the site's disk."""
        return not self.is_approved_here and self.status in ("proposed", "active", "paused")

    @property
    def is_approved_here(self) -> bool:
        """Whether this site has signed its approval and still has the choices that the operator made with it."""
        site = self.store.site
        return site.id not in self.missing_approvals and site.approval_file(self.id).exists()

    @property
    def refusals(self) -> dict[SiteId, Refusal]:
        return self.store.by_author(Refusal, self.id)

    @property
    def is_paused(self) -> bool:
        """Whether too many runs in a row have failed since the last request to resume."""
        resumed_after = max((item.body.after_run for item in self.store.find(Resumption, self.id)), default=-1)
        latest = [run for run in self.runs[resumed_after + 1 :] if run.is_over][-MAX_CONSECUTIVE_FAILURES:]
        return len(latest) == MAX_CONSECUTIVE_FAILURES and not any(run.reported for run in latest)

    @property
    def status(self) -> StudyStatus:
        if self.rejection:
            return "refused"
        if not self.missing_approvals and all(run.status in ("finished", "failed") for run in self.runs):
            return "finished"
        if self.refusals:
            return "declined" if self.missing_approvals else "withdrawn"
        if time.time() > self.plan.expires:
            return "expired"
        if self.missing_approvals:
            return "proposed"
        return "paused" if self.is_paused else "active"


@dataclass(frozen=True)
class RunState:
    """A live view of one run of a study."""

    study: StudyState
    index: int

    @property
    def id(self) -> str:
        return f"{self.study.id}/{self.index}"

    @property
    def plan(self) -> PlannedRun:
        return self.study.plan.runs[self.index]

    @property
    def title(self) -> str:
        """The name of the run in messages."""
        return f"{self.study.name}/{self.plan.label}"

    @property
    def directory(self) -> Path:
        """The project directory of the run's latest attempt at this site."""
        return self.study.directory / RUNS_DIR / self.plan.label

    @property
    def round_log_file(self) -> Path:
        """The `RoundLog` that the nodes of all attempts share."""
        return self.study.store.site.study_state_dir(self.study.id) / f"rounds-{self.index}.json"

    @property
    def attempts(self) -> list["Attempt"]:
        starts = sorted(self.study.store.find(Start, self.id), key=lambda start: start.sort_key)
        return [Attempt(self, start) for start in starts]

    @property
    def next_number(self) -> int:
        return 1 + max((attempt.start.number for attempt in self.attempts), default=0)

    @property
    def live_attempts(self) -> list["Attempt"]:
        """The attempts that are neither superseded nor aborted. There are two only until a conflict is resolved."""
        latest = self.next_number - 1
        return [attempt for attempt in self.attempts if attempt.start.number == latest and not attempt.is_aborted]

    @property
    def last_deployed(self) -> "Attempt | None":
        return next((attempt for attempt in reversed(self.attempts) if attempt.deployment), None)

    @property
    def reported(self) -> "Attempt | None":
        """The latest attempt that a site calls complete. This ends new attempts, but proves nothing.

        An unverified report lapses when its authors are removed from the roster, or when this site withdraws.
        """
        store = self.study.store
        believed = set() if store.site.id in self.study.refusals else store.roster.sites.keys()
        claimed = (item for item in reversed(self.attempts) if item.deployment and item.completed_by)
        return next((item for item in claimed if believed & {*item.completed_by} or item.is_verified), None)

    @property
    def finished(self) -> "Attempt | None":
        """The reported attempt, once it is verified."""
        return attempt if (attempt := self.reported) is not None and attempt.is_verified else None

    @property
    def failures(self) -> dict[SiteId, Failure]:
        return self.study.store.by_author(Failure, self.id)

    @property
    def is_over(self) -> bool:
        return bool(self.reported or self.failures)

    @property
    def evaluations(self) -> dict[SiteId, Evaluation]:
        return self.study.store.by_author(Evaluation, self.id)

    @property
    def pending_evaluations(self) -> set[SiteId]:
        return {*self.study.plan.evaluating_sites(self.index)} - self.evaluations.keys()

    @property
    def held_out_evaluation(self) -> Evaluation | None:
        return self.evaluations.get(self.plan.held_out or "")

    @property
    def source(self) -> "RunState | None":
        """The run from whose best model this one starts. Failed runs are skipped, and it may not be over yet."""
        source = None if self.plan.start_from is None else self.study.runs[self.plan.start_from]
        while source is not None and source.is_over and not source.reported:
            source = None if source.plan.start_from is None else self.study.runs[source.plan.start_from]
        return source

    @property
    def status(self) -> RunStatus:
        if self.finished:
            return "finished"
        if self.failures and not self.reported:
            return "failed"
        live = [self.reported] if self.reported else self.live_attempts
        if self.study.refusals or self.study.rejection or (not live and time.time() > self.study.plan.expires):
            return "canceled"
        return "queued" if not live else "running" if live[0].deployment else "starting"

    def describe_incidents(self, names: Mapping[SiteId, str]) -> list[str]:
        """Return a phrase for each way in which the run has deviated from its plan."""
        notes, planned = [], self.study.plan.training_sites(self.index)
        previous_sites = planned
        for attempt in (attempt for attempt in self.attempts if attempt.deployment):
            start = attempt.start
            missing = join_with_and([names[site] for site in planned if site not in start.sites])
            if start.rounds_done:
                how = f"without {missing}" if missing else "in a new swarm"
                notes.append(f"continued {how} after round {start.rounds_done}")
            elif start.sites != previous_sites:
                notes.append(f"trained without {missing}" if missing else "restarted with all sites")
            previous_sites = start.sites
        return notes + [
            f"failed at {names[site]}: {escape_to_single_line(failure.reason)}"
            for site, failure in self.failures.items()
        ]


@dataclass(frozen=True)
class Attempt:
    """A live view of one attempt at a run, which is one swarm with its own keys and contract."""

    run: RunState
    document: Document[Start]

    @property
    def id(self) -> str:
        return self.document.id

    @property
    def start(self) -> Start:
        return self.document.body

    @property
    def terms(self) -> Manifest:
        """The approved settings for this attempt's number of sites."""
        return self.run.study.terms.by_site_count[len(self.start.sites)]

    @property
    def host(self) -> SiteId:
        return self.document.author

    @property
    def chain_host(self) -> SiteId | None:
        """The site that runs the attempt's chain, or None if the consortium's validators do."""
        return self.host if self.run.study.plan.chain == "embedded" else None

    @property
    def reference(self) -> dict[str, Any]:
        """The fields with which a document refers to this attempt."""
        return {"study": self.start.study, "attempt": self.id}

    @property
    def keys(self) -> dict[SiteId, SiteId]:
        """The swarm key of each site that has joined."""
        return {site: join.key for site, join in self.run.study.store.by_author(Join, self.id).items()}

    @property
    def deployment(self) -> Document[Deployment] | None:
        return next(iter(self.run.study.store.find(Deployment, self.id)), None)

    @property
    def is_aborted(self) -> bool:
        return self.deployment is None and bool(self.run.study.store.find(Abort, self.id))

    @property
    def completed_by(self) -> list[SiteId]:
        return [*self.run.study.store.by_author(Completion, self.id)]

    @property
    def is_verified(self) -> bool:
        """Whether this site has seen the swarm stop, or has audited its complete record."""
        if self.run.study.store.site.id in self.completed_by:
            return True
        note = read_attempt_note(self.run.directory)
        is_settled = note.get("attempt") == self.id and note.get("settled")
        return bool(is_settled and note.get("verified", (self.run.directory / BEST_MODEL_FILE).exists()))

    @property
    def is_closed(self) -> bool:
        return bool(self.run.study.store.find(Closure, self.id))

    @property
    def previous(self) -> "Attempt | None":
        return next((attempt for attempt in self.run.attempts if attempt.id == self.start.previous), None)


def read_attempt_note(folder: Path) -> dict[str, object]:
    """Return the `ATTEMPT_FILE` of a run's directory, or an empty dict if there is none."""
    return read_saved_command_state(folder / PEER_HOME_DIR / ATTEMPT_FILE)


def list_studies(store: DocumentStore) -> list[StudyState]:
    """Return all studies in the order in which every site queues them."""
    return [StudyState(store, study) for study in sorted(store.find(Study), key=lambda study: study.sort_key)]


def find_attempt(store: DocumentStore, attempt_id: str) -> Attempt | None:
    """Return the attempt with this ID, or None if it is unknown."""
    start = store.get(Start, attempt_id)
    study = None if start is None else store.get(Study, start.body.study)
    return (
        None if start is None or study is None else Attempt(RunState(StudyState(store, study), start.body.run), start)
    )
