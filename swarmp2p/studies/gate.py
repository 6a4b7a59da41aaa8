"""The checks that everything derived from this site's data passes before it leaves the site.

A run's node reaches other machines only through the service's tunnels, which ask the gate before each block of bytes.
Each function returns why nothing may be sent, or an empty string. Another site's document can close the gate, but only
this site's own records can open it. `RoundGate` applies the checks that only the node can make.
"""

import time
from collections.abc import Collection

from swarmp2p.common.restore_detection import mark_as_original, was_restored
from swarmp2p.programs.study_run import RoundLog
from swarmp2p.studies.documents import MAX_CLOCK_DIFFERENCE, SiteId
from swarmp2p.studies.state import Attempt, RunState, StudyState, list_studies
from swarmp2p.studies.store import DocumentStore


def objection_to_sending(study: StudyState, recipients: Collection[SiteId] = ()) -> str:
    """Check that this site's approval stands, and that it and the `recipients` are in the study and the roster."""
    store = study.store
    store.refresh()  # `swarmp2p study decline` runs in another process.
    if study.rejection:
        return study.rejection
    if not study.is_approved_here:
        return "This site has not approved the study."
    if store.site.id in study.refusals:
        return "This site has withdrawn from the study."
    if not {store.site.id, *recipients} <= store.roster.sites.keys() & study.plan.sites:
        return "One of the sites is not in the study, or is no longer in the consortium's roster."
    return ""


def objection_to_computing(study: StudyState, recipients: Collection[SiteId] = ()) -> str:
    """Check that a new result may be computed and sent, which also needs the consent of all other sites."""
    if objection := objection_to_sending(study, recipients):
        return objection
    return "Not all sites have approved the study, or one has withdrawn." * bool(
        study.missing_approvals or study.refusals
    )


def objection_to_starting(run: RunState) -> str:
    """Check that the approved dates allow this site to begin training or evaluating for a run."""
    is_due = run.plan.not_before - MAX_CLOCK_DIFFERENCE <= time.time() <= run.study.plan.expires + MAX_CLOCK_DIFFERENCE
    return "" if is_due else "The run is not due yet, or the study has expired."


def objection_to_training(attempt: Attempt) -> str:
    """Check that this site may take part in an attempt's swarm."""
    study, start = attempt.run.study, attempt.start
    if objection := objection_to_computing(study, start.sites):
        return objection
    return "All approved rounds of the run have been merged." * (start.rounds_done >= study.terms.full.max_rounds)


def objection_to_continuing(run: RunState, sites: Collection[SiteId], rounds_done: int) -> str:
    """Check that a new swarm of `sites`, which starts after `rounds_done` rounds, repeats no round unsafely."""
    log = RoundLog.load(run.round_log_file)
    if rounds_done < log.last_round - 1:
        return f"Continuing now would repeat round {log.last_round - 1}, which was already merged."
    if rounds_done < log.last_round and not {*log.mask_group} <= {*sites}:
        return f"Continuing now would repeat round {log.last_round} with fewer sites, which could reveal an update."
    return ""


def suspend_approvals_after_restore(store: DocumentStore) -> str:
    """Close the gate of all unfinished studies if the site's records are from a backup, and return a notice if so."""
    site, names = store.site, list[str]()
    for study in list_studies(store) if was_restored(site.state_dir) else ():
        if study.is_approved_here and study.status in ("proposed", "active", "paused"):
            site.suspend_approval(study.id)
            names.append(study.name)
    mark_as_original(site.state_dir)
    return bool(names) * (
        f"This site's folder was restored or copied, so it may lack later rounds, spent privacy budget and withdrawals. "
        f"It sends nothing for {', '.join(names)} until you run `swarmp2p study approve` again."
    )
