"""The queue of runs, which all sites work through in the same order without a coordinator.

Each site offers its free slots to the first runs that could start. When all of a run's sites make the same offer, one of
them starts an attempt. A site that cannot join it after all aborts it, so that no slot stays reserved for it.
"""

import logging
import math
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from functools import partial

import trio

from swarmp2p.control.terms.summary import join_with_and
from swarmp2p.core.errors import ConfigError, MessageRefused, SwarmError
from swarmp2p.dataplane.content.unixfs import hash_file
from swarmp2p.studies.context import TASK_RETRY_DELAY, ServiceContext
from swarmp2p.studies.documents import (
    MAX_ATTEMPTS,
    Abort,
    Completion,
    SiteId,
    Start,
)
from swarmp2p.studies.gate import (
    objection_to_continuing,
    objection_to_sending,
    objection_to_starting,
    objection_to_training,
)
from swarmp2p.studies.results.run_folder import RunFolder, is_settled
from swarmp2p.studies.runs.collection import settle_run
from swarmp2p.studies.runs.participation import abort_attempt, fail_run, participate
from swarmp2p.studies.runs.proposed_scripts import discard_script, fetch_script
from swarmp2p.studies.runs.script_jobs import create_first_model, staged_first_model
from swarmp2p.studies.runs.start_model import find_start_model
from swarmp2p.studies.state import MAX_CONSECUTIVE_FAILURES, Attempt, RunState, StudyState, list_studies
from swarmp2p.studies.transport.links import Offer

_log = logging.getLogger(__name__)

MAX_SWARMS_PER_RUN = 20
"""The number of swarms that a site joins for one run, each of which leaves a folder."""
MAX_DELAY_AFTER_ABORT = 60.0
IDLE_UPDATE_INTERVAL = 60.0
ABSENCE_NOTICE_DELAY = 5.0
FINISH_TIMEOUT = 60.0
"""Seconds that a node on the validators' chain has to finish after the first site, before the results are downloaded."""


class Scheduler:
    """The part of the service that decides which runs this site takes part in, and runs one task for each job.

    Call `update` after every change, and regularly once `next_update_at` has passed. It starts the tasks that are due,
    and cancels the others.
    """

    def __init__(self, ctx: ServiceContext, nursery: trio.Nursery, slots: int) -> None:
        self._ctx, self._nursery, self._slots = ctx, nursery, slots
        self._tasks: dict[str, tuple[str, trio.CancelScope]] = {}
        """The name and scope of the running task for each subject. A run has at most one task that uses its folders."""
        self._wanted: dict[str, str] = {}
        self._settled: set[str] = set()
        """The studies and runs for which nothing is left to do."""
        self._rounds_done: dict[str, tuple[object, int]] = {}
        """For each run that is to be continued, this site's number of rounds, after the state in which it was found."""
        self._first_seen: dict[str, float] = {}
        """The time at which each run was first seen in its current state, which is part of the key."""
        self._waiting: dict[str, str] = {}
        self._active: set[str] = set()
        self.busy_runs: list[RunState] = []
        """The runs that occupy this site's slots."""
        self.next_update_at = 0.0
        """The Unix time at which `update` is due even if nothing changes."""

    def update(self) -> None:
        """Bring the tasks, offers and notices in line with the current documents and links."""
        ctx, waiting_before, wanted_before = self._ctx, self._waiting, self._wanted
        self._wanted, self._waiting = {}, {}
        runs, self._active = list[RunState](), set()
        for study in (study for study in list_studies(ctx.store) if study.id not in self._settled):
            with self._contain_errors(study):
                runs += [*self._open_runs(study)]
        due = (run.plan.not_before for run in runs if run.study.id in self._active or run.live_attempts)
        self.next_update_at = min([time.time() + IDLE_UPDATE_INTERVAL, *due])
        self._update_attempts(runs)
        offers = self._make_offers(runs)
        ctx.links.announce([offer for _, offer in offers])
        for run, offer in offers:
            if self._is_host(run, offer):
                self._want(f"start {run.id}", str(offer.number), partial(self._start_attempt, run, offer))
        for subject, (name, scope) in self._tasks.items():
            if self._wanted.get(subject) != name:
                scope.cancel()
        for subject in wanted_before.keys() - self._wanted.keys():
            ctx.set_notice(f"task {subject}", None)
        for subject in waiting_before.keys() | self._waiting.keys():
            ctx.set_notice(f"waiting {subject}", self._waiting.get(subject))

    @contextmanager
    def _contain_errors(self, study: StudyState) -> Iterator[None]:
        """Keep one study's problem from holding up the others."""
        try:
            yield
        except Exception as error:
            _log.debug("Could not update the study %s", study.id, exc_info=True)
            self._waiting[study.id] = f"This site cannot proceed with the study {study.name}: {error}"

    def _want(self, subject: str, name: str, job: Callable[[], Awaitable[None]]) -> None:
        """Keep the task `name` running. If another task for `subject` is still running, it has to end first."""

        async def run_job() -> None:
            try:
                with scope:
                    with self._ctx.contain_errors(f"task {subject}"):
                        return await job()
                    await trio.sleep(TASK_RETRY_DELAY)
                if scope.cancelled_caught:
                    self._ctx.set_notice(f"task {subject}", None)
            finally:
                del self._tasks[subject]
                self._ctx.notify_change()

        self._wanted[subject] = name
        if subject not in self._tasks:
            self._tasks[subject] = name, (scope := trio.CancelScope())
            self._nursery.start_soon(run_job)

    # Studies

    def _open_runs(self, study: StudyState) -> Iterator[RunState]:
        """Yield the runs of an approved study that have not ended, and see to the others and to the study's script."""
        ctx, status = self._ctx, study.status
        is_signed = ctx.me not in study.missing_approvals
        if status == "refused" or (status != "proposed" and not is_signed):
            if not is_signed:
                discard_script(study)
            return
        if not ctx.site.program_file(study.id).exists():
            if status in ("proposed", "active", "paused") or any(run.reported for run in study.runs):
                self._want(study.id, "script", partial(fetch_script, ctx, study))
            return
        if not is_signed:
            return
        if not study.is_approved_here:  # The site was restored from an older backup, so it only gets results.
            for run in study.runs:
                if run.reported and (run.id in self._tasks or not is_settled(run)):
                    self._want_settled(run)
            return
        if status == "active" and not objection_to_sending(study):
            self._active.add(study.id)
        if status == "paused":
            self._waiting[study.id] = (
                f"The study {study.directory.name} is paused, because {MAX_CONSECUTIVE_FAILURES} runs in a row have "
                f"failed. Fix the cause, and then run `swarmp2p study resume {study.directory.name}`."
            )
        for run in (run for run in study.runs if run.id not in self._settled):
            if not (run.is_over or run.status == "canceled") or self._own_attempt(run) is not None:
                yield run
            elif run.id in self._tasks or not is_settled(run):
                self._want_settled(run)
            elif run.finished:  # Any other run may still turn out to have finished at a site that is absent.
                self._settled.add(run.id)
        if all(run.id in self._settled for run in study.runs):
            self._settled = self._settled - {run.id for run in study.runs} | {study.id}
            self._first_seen = {key: value for key, value in self._first_seen.items() if study.id not in key}

    def _want_settled(self, run: RunState) -> None:
        """The task's name has the reported attempt, so that a download ends when that report lapses."""
        self._want(run.id, f"settle {run.reported and run.reported.id}", partial(self._settle, run))

    async def _settle(self, run: RunState) -> None:
        try:
            await settle_run(self._ctx, run)
        except SwarmError as error:
            raise SwarmError(f"{run.title}: Could not get the results yet. {error}") from None
        self._rounds_done.pop(run.id, None)

    # Attempts

    def _is_gone(self, run: RunState, site: SiteId) -> bool:
        """Return whether a site was removed, or has been absent for so long that the others continue without it."""
        is_removed = not self._ctx.network.is_in_roster(site)
        return is_removed or (self._ctx.links.absent_for(site) or 0) >= run.study.plan.continue_after

    def _own_attempt(self, run: RunState) -> Attempt | None:
        """Return the attempt that this site has joined or may join, and in which it still has something to do."""
        me, finished = self._ctx.me, run.reported
        if finished is not None:
            is_done = me in run.failures or (me in finished.completed_by and me != finished.chain_host)
            is_available = not finished.is_closed and not self._is_gone(run, finished.host)
            if finished.chain_host is None:  # The chain stays, but the other nodes, which have the models, do not.
                since = self._first_seen.setdefault(f"{run.id}/finished", trio.current_time())
                is_available = self._has_task(finished) and trio.current_time() < since + FINISH_TIMEOUT
            is_joined = me in finished.keys and finished in run.live_attempts and not RunFolder(finished).is_settled
            return (
                finished if is_joined and is_available and not is_done and not objection_to_training(finished) else None
            )
        if run.failures or run.study.refusals:
            return None
        attempts = [attempt for attempt in run.live_attempts if me in attempt.start.sites]
        return min(attempts, key=lambda item: (me not in item.keys, not self._has_task(item)), default=None)

    def _has_task(self, attempt: Attempt) -> bool:
        return self._tasks.get(attempt.run.id, ("",))[0] == attempt.id

    def _update_attempts(self, runs: list[RunState]) -> None:
        me, attempts, self.busy_runs = self._ctx.me, list[Attempt](), []
        for run in runs:
            with self._contain_errors(run.study):
                attempts += filter(None, [self._own_attempt(run)])
        for attempt in sorted(attempts, key=lambda item: me not in item.keys and not self._has_task(item)):
            with self._contain_errors(attempt.run.study):
                self._update_attempt(attempt)

    def _update_attempt(self, attempt: Attempt) -> None:
        ctx, run = self._ctx, attempt.run
        is_new = ctx.me not in attempt.keys and not self._has_task(attempt)
        if objection := objection_to_training(attempt) or (self._objection_to(attempt) if is_new else ""):
            abort_attempt(ctx, attempt, objection)
            return
        for rival in run.live_attempts:
            if rival != attempt and ctx.me in rival.start.sites:
                abort_attempt(ctx, rival, "This site has joined another attempt with the same number.")
        if ctx.me not in attempt.completed_by:
            self.busy_runs.append(run)
        # After a restart, another site must first have had the opportunity to say that the attempt is over.
        if self._has_task(attempt) or {*attempt.start.sites} & {*ctx.links.present()} or run.reported:
            self._want(run.id, attempt.id, partial(participate, ctx, attempt))

    def _objection_to(self, attempt: Attempt) -> str:
        """Return why this site does not join an attempt, or an empty string."""
        run = attempt.run
        start = attempt.start
        excluded = {*run.study.plan.training_sites(run.index)} - {*start.sites}
        if _has_too_many_attempts(run, start.number):
            return "The run has been attempted too often."
        if objection := objection_to_starting(run):
            return objection
        if len(self.busy_runs) >= self._slots:
            return "This site has no free slot."
        if not all(self._is_gone(run, site) for site in excluded):
            return "The attempt leaves out a site that has not been absent for long enough."
        if start.previous != (run.last_deployed and run.last_deployed.id):
            return "The attempt does not continue the run's latest swarm."
        if run.source is not None and run.source.id not in self._settled:
            return "This site does not have the model from which the run starts."
        return ""

    def _is_lost(self, attempt: Attempt) -> bool:
        """Return whether an attempt cannot be expected to finish, because one of its sites is gone or has aborted it."""
        if objection_to_training(attempt) or self._ctx.store.find(Abort, attempt.id):
            return True
        gone = [site for site in attempt.start.sites if self._is_gone(attempt.run, site)]
        if (
            not gone
            or attempt.deployment is None
            or (attempt.host in gone and attempt.run.study.plan.chain == "embedded")
        ):
            return bool(gone)
        if self._ctx.me not in attempt.start.sites:
            return False
        record = RunFolder(attempt).record_status()
        last_progress = attempt.deployment.time if record is None else record.st_mtime
        return time.time() - last_progress >= attempt.run.study.plan.continue_after

    # Offers

    def _make_offers(self, runs: list[RunState]) -> list[tuple[RunState, Offer]]:
        free_slots, is_prepared, offers = self._slots - len(self.busy_runs), False, []
        for run in runs:
            if run.is_over or run.study.id not in self._active or (is_prepared and run not in self.busy_runs):
                continue
            with self._contain_errors(run.study):
                if (sites := self._sites_for_next_attempt(run)) is None:
                    continue
                rounds_done = self._count_rounds_done(run)
                if rounds_done is not None and not self._may_continue(run, sites, rounds_done):
                    continue
                if run not in self.busy_runs:
                    free_slots -= 1
                    is_prepared = free_slots < 0
                if rounds_done is None:
                    continue
                offer = Offer(
                    study=run.study.id, run=run.index, number=run.next_number, sites=sites, rounds_done=rounds_done
                )
                # The host of the next run in the queue creates its first model while the current run is still training.
                is_first = self._preferred_host(run, dict.fromkeys(sites, 0)) == self._ctx.me
                if is_first and rounds_done < 0 and run.source is None and not staged_first_model(run).exists():
                    self._want(f"model {run.id}", "first model", partial(self._create_first_model, run))
                elif free_slots >= 0 or run in self.busy_runs:
                    offers.append((run, offer))
        return offers

    def _may_continue(self, run: RunState, sites: tuple[SiteId, ...], own_rounds: int) -> bool:
        """Return whether one of `sites` has a model from which this site would continue, and tell the operator if not."""
        offers = (offer for site in sites for offer in self._ctx.links.offers_of(site))
        rounds = [offer.rounds_done for offer in offers if (offer.study, offer.run) == (run.study.id, run.index)]
        if objection := objection_to_continuing(run, sites, max(0, own_rounds, *rounds)):
            self._waiting[run.study.id] = (
                f"{run.title}: {objection} The run waits for the absent sites. If they will not return, run "
                f"`swarmp2p study decline {run.study.directory.name}`, and propose a study without them."
            )
        return not objection

    def _sites_for_next_attempt(self, run: RunState) -> tuple[SiteId, ...] | None:
        """Return the sites with which a new attempt at a run could start now, or None if there should be none."""
        ctx, study, live = self._ctx, run.study.plan, run.live_attempts
        planned = study.training_sites(run.index)
        if ctx.me not in planned or time.time() < run.plan.not_before:
            return None
        if run.source is not None and run.source.id not in self._settled:
            return None
        sites = tuple(site for site in planned if not self._is_gone(run, site))
        is_complete = all(ctx.links.absent_for(site) is None for site in sites)
        if live and not all(map(self._is_lost, live)):
            self._note_absence(run, live[0].start.sites)
            return None
        if not is_complete or not study.permits(run.index, sites):
            self._note_absence(run, planned)
            return None
        if _has_too_many_attempts(run, run.next_number):
            fail_run(ctx, run, ConfigError(f"The sites could not complete the run in {len(run.attempts)} attempts."))
            return None
        aborts = sum(bool(ctx.store.find(Abort, attempt.id)) for attempt in run.attempts)
        if aborts > 1:
            since = self._first_seen.setdefault(f"{run.id}/{aborts}", trio.current_time())
            if trio.current_time() < since + min(MAX_DELAY_AFTER_ABORT, math.pow(2, min(aborts, 10) - 2)):
                return None
        return sites

    def _note_absence(self, run: RunState, sites: tuple[SiteId, ...]) -> None:
        ctx, study = self._ctx, run.study.plan
        absent = [
            site
            for site in sites
            if (ctx.links.absent_for(site) or 0) >= min(ABSENCE_NOTICE_DELAY, study.continue_after)
        ]
        if not absent or run.study.id in self._waiting:
            return
        names = join_with_and([ctx.store.names()[site] for site in absent])
        remaining = tuple(site for site in study.training_sites(run.index) if ctx.links.absent_for(site) is None)
        outlook = (
            f"If the run cannot proceed, the other sites continue it after {study.continue_after:,} seconds of absence."
            if study.permits(run.index, remaining)
            else "Too few sites remain to continue without them, so the run waits until they return."
        )
        self._waiting[run.study.id] = f"{run.title}: Cannot reach {names}. {outlook}"

    def _count_rounds_done(self, run: RunState) -> int | None:
        """Return the value for `Offer.rounds_done`, or None while it is being determined."""
        previous = run.last_deployed
        if previous is None:
            return 0 if run.source is not None or staged_first_model(run).exists() else -1
        record = RunFolder(previous).record_status()
        state = (run.next_number, record and record.st_size, staged_first_model(run).exists())

        async def count() -> None:
            history = await trio.to_thread.run_sync(RunFolder(previous).record)
            if history is not None and history.is_complete:  # The swarm was interrupted only after its last round.
                self._ctx.publish(Completion(**previous.reference))
                return
            rounds, model = await trio.to_thread.run_sync(find_start_model, run, previous)
            self._rounds_done[run.id] = state, -1 if model is None else rounds

        known_state, rounds_done = self._rounds_done.get(run.id, (None, 0))
        if known_state != state:
            self._want(f"count {run.id}", str(state), count)
        return rounds_done if known_state == state else None

    async def _create_first_model(self, run: RunState) -> None:
        try:
            await trio.to_thread.run_sync(create_first_model, run)
        except (SwarmError, OSError) as error:
            fail_run(self._ctx, run, error)

    def _preferred_host(self, run: RunState, rounds_done: dict[SiteId, int]) -> SiteId:
        """Choose the site with the newest model. Among equals, prefer the proposer and then the first in the list."""
        return max(rounds_done, key=lambda site: (rounds_done[site], site == run.study.proposer))

    def _is_host(self, run: RunState, own: Offer) -> bool:
        rounds_done = {
            site: offer.rounds_done
            for site in own.sites
            for offer in self._ctx.links.offers_of(site)
            if offer.model_copy(update={"rounds_done": own.rounds_done}) == own
        }
        is_unanimous = len(rounds_done) == len(own.sites)
        return is_unanimous and own.rounds_done >= 0 and self._preferred_host(run, rounds_done) == self._ctx.me

    async def _start_attempt(self, run: RunState, offer: Offer) -> None:
        previous = run.last_deployed
        rounds_done, model = await trio.to_thread.run_sync(find_start_model, run, previous)
        if model is None:
            fail_run(self._ctx, run, ConfigError("The model from which the run starts is missing."))
            return
        hashed = await trio.to_thread.run_sync(hash_file, model)
        await trio.lowlevel.checkpoint()
        start = Start(
            study=offer.study, run=offer.run, number=offer.number, sites=offer.sites,
            previous=None if previous is None else previous.id, rounds_done=rounds_done, model=hashed.digest.hex(),
            model_size=hashed.size,
        )  # fmt: skip
        try:
            self._ctx.publish(start)
        except MessageRefused as error:
            fail_run(self._ctx, run, error)


def _has_too_many_attempts(run: RunState, number: int) -> bool:
    return number > MAX_ATTEMPTS or sum(bool(attempt.deployment) for attempt in run.attempts) >= MAX_SWARMS_PER_RUN
