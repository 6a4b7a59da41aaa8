"""A site's inbox, queue and runs as JSON, which `swarmp2p study` and the dashboard display."""

import shutil
from collections import Counter
from typing import Any

from swarmp2p.common.terminal import escape_to_single_line
from swarmp2p.control.terms.summary import join_with_and
from swarmp2p.studies.chain.choice import list_chains
from swarmp2p.studies.documents import SiteAddress
from swarmp2p.studies.proposals.statistics_study import read_policy_decision
from swarmp2p.studies.roster.changes import describe_roster_changes
from swarmp2p.studies.state import StudyState, list_studies
from swarmp2p.studies.status import ServiceStatus, read_service_status
from swarmp2p.studies.store import DocumentStore

NEW_ADDRESS_HINT = (
    'If a site has a new address, add "/dns4/HOST/tcp/PORT/p2p/PEER_ID" to `bootstrap` under [network] in swarm.toml, and '
    "restart. `swarmp2p key show` at that site prints its peer ID."
)
_MIN_FREE_BYTES = 1 << 20


def build_overview(store: DocumentStore) -> dict[str, Any]:
    """Describe the consortium's sites and all studies that this site knows. The service need not be running."""
    status, names, addresses = read_service_status(store.site), store.names(), store.by_author(SiteAddress)
    return {
        "consortium": store.site.first_swarm.name,
        "site": names.get(store.site.id, store.site.id),
        "serving": status is not None,
        "notices": [*_check_disk(store), *([] if status is None else status.notices)],
        "sites": [
            {
                "name": names[site],
                "key": site,
                "open_port": site in addresses and bool(addresses[site].endpoints),
                "connected": status is not None and site in (store.site.id, *status.present),
                "error": None if status is None else status.errors.get(site),
            }
            for site in store.roster.sites
        ],
        "roster_changes": describe_roster_changes(store),
        "validators": [chain.to_json() for chain in list_chains(store)],
        "studies": [_describe_study(study, status) for study in list_studies(store)],
    }


def _check_disk(store: DocumentStore) -> list[str]:
    """Return a notice if the disk is full, in which case the service cannot write its own notices."""
    folder = store.site.home
    if not folder.exists() or shutil.disk_usage(folder).free >= _MIN_FREE_BYTES:
        return []
    return [
        f"The disk that holds {folder} is full, so this site cannot store proposals or results. Free up disk space."
    ]


def _describe_study(study: StudyState, status: ServiceStatus | None) -> dict[str, Any]:
    names = study.store.names()
    try:
        state, needs_review, summary = str(study.status), study.needs_review, summarize_study(study, status)
        runs = [
            {
                "label": run.plan.label,
                "params": run.plan.params,
                "status": run.status,
                "notes": run.describe_incidents(names),
            }
            for run in study.runs
        ]
    except Exception as error:  # One study's problem must not hide the others.
        state, needs_review, runs = "unknown", False, []
        summary = f"cannot be read at this site: {escape_to_single_line(str(error))}"
    return {
        "name": study.name,
        "id": study.id,
        "proposer": names[study.proposer],
        "sites": [names[site] for site in study.plan.sites],
        "dataset": study.plan.dataset,
        "status": state,
        "needs_review": needs_review,
        "summary": summary,
        "runs": runs,
    }


def summarize_study(study: StudyState, status: ServiceStatus | None) -> str:
    """Return a phrase that says how far a study is, or what it is waiting for."""
    names, counts = study.store.names(), Counter(run.status for run in study.runs)
    progress = ", ".join(f"{count} {name}" for name, count in counts.items())
    match study.status:
        case "refused":
            return f"refused by this site: {study.rejection}"
        case "declined" | "withdrawn":
            site, refusal = next(iter(study.refusals.items()))
            reason = refusal.reason and f": {escape_to_single_line(refusal.reason)}"
            return f"{study.status} by {names[site]}{reason}"
        case _ if study.needs_review:
            reason = read_policy_decision(study).get("reason", "")
            return "needs your review" + (f" (not pre-approved, because {reason})" if reason else "")
        case "proposed":
            if refusals := {} if status is None else status.refusals.get(study.id):
                return "; ".join(f"refused by the service of {names[site]}: {why}" for site, why in refusals.items())
            return f"waiting for {join_with_and([names[site] for site in study.missing_approvals])} to approve"
        case "expired" | "paused":
            return f"{study.status} ({progress})"
        case _:
            return progress
