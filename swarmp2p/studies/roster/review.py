"""The review and approval of a change of the roster by a site's operator."""

import os
import re
import time
from pathlib import Path

import trio

from swarmp2p.control.validator.health import read_chain_health
from swarmp2p.core.errors import ConfigError
from swarmp2p.programs.project_dir import COMPLIANCE_REVIEW_FILE, ProjectDir
from swarmp2p.project.reviews.approval import ApprovalPrompter, ReviewDocument, ReviewDocumentHistory
from swarmp2p.project.reviews.document import render_document
from swarmp2p.project.reviews.markdown import escape_plain_text, format_table, join_paragraphs
from swarmp2p.studies.chain.choice import chain_of
from swarmp2p.studies.chain.departure import chain_to_run, give_up_seat
from swarmp2p.studies.documents import ROSTER_ITEM_PATTERN
from swarmp2p.studies.proposals.review import format_time
from swarmp2p.studies.roster.changes import (
    PendingRoster,
    key_fingerprint,
    pending_rosters,
    require_signable,
    sign_roster,
)
from swarmp2p.studies.status import read_service_status
from swarmp2p.studies.store import DocumentStore

ROSTER_DIR = "roster"
ARRIVAL_TIMEOUT = 10.0
_POLL_INTERVAL = 0.5


def find_pending_roster(store: DocumentStore, name: str) -> PendingRoster | None:
    """Return the candidate with this name, or None if a roster with that name has already taken effect.

    A running service gets some seconds to receive a proposal that was just sent.
    """
    deadline, parts = time.monotonic() + ARRIVAL_TIMEOUT, re.fullmatch(ROSTER_ITEM_PATTERN, name)
    assert parts is not None
    while True:
        if any(item.number == int(parts[1]) and item.digest.startswith(parts[2] or "") for item in store.rosters[1:]):
            return None
        matches = [item for item in pending_rosters(store) if name in (item.short_name, item.full_name)]
        if len(matches) == 1:
            return matches[0]
        if matches:
            raise ConfigError(
                f"Several changes to the list of sites have been proposed under the name {name}.",
                f"Choose from: {', '.join(item.full_name for item in matches)}.",
            )
        if time.monotonic() > deadline or read_service_status(store.site) is None:
            raise ConfigError(
                f"No proposal named {name} to change the consortium's list of sites is waiting for approval.",
                "Check with `swarmp2p study`, and keep `swarmp2p serve` running to receive proposals.",
            )
        time.sleep(_POLL_INTERVAL)
        store.refresh()


def build_roster_review(pending: PendingRoster) -> ReviewDocument:
    """Build the document that a site reads before it signs a roster."""
    store, body, added, removed = pending.store, pending.body, pending.added, pending.removed
    names = store.names() | added
    rows = [
        (
            escape_plain_text(names[site]),
            "added" if site in added else "removed" if site in removed else "unchanged",
            key_fingerprint(site),
            f"`{site}`",
        )
        for site in sorted({*body.sites, *removed})
    ]
    summary = join_paragraphs(
        f"The *roster* is the list of the consortium's sites and their keys. The site "
        f"“{escape_plain_text(names[pending.proposer])}” proposes to {escape_plain_text(pending.description)}.",
        f"The change takes effect when {store.roster_quorum} of the current {len(store.roster.sites)} sites have "
        f"approved it. It can be approved until {format_time(body.expires)}. The new roster's ID is `{body.digest}`.",
    )
    consequences = [
        "* **Call each new site, and compare its fingerprint with the one that `swarmp2p accept` printed there.** If "
        "they differ, somebody else has used the ticket, and you must not approve.",
        "* A new site can connect to this site's service, propose studies, and approve later changes of the roster. It "
        "gets no access to the first swarm or to earlier studies, even if it replaces the key of one of their sites.",
    ] * bool(added) + [
        "* A removed key can no longer connect to any site, and can never be added again. Its studies continue without "
        "it if enough sites remain. It keeps the results that it has, and its membership of the first swarm.",
    ] * bool(removed)
    if chain_of(store, store.site.id):
        consequences += [
            "* The consortium's blockchain follows this change. A new site can read all of it. With four or more nodes, "
            "every site validates, and otherwise one does. **If a single validator leaves, it must approve this change "
            "first,** which hands over its role. Otherwise the blockchain stops for good."
        ]
    sections = {
        "Sites": format_table(["Name", "Change", "Fingerprint", "Site key"], rows),
        "Consequences": consequences,
        "Approval": join_paragraphs(
            f"The review code in the first line is a hash of this document. To approve exactly this document, run "
            f"`swarmp2p study approve {pending.full_name} --yes CODE`. This site then cannot approve another change "
            f"until one has taken effect or this one has expired. To refuse, do not approve."
        ),
    }
    return ReviewDocument(render_document(f"Review of roster {body.number}", summary, sections))


def _review_history(pending: PendingRoster) -> ReviewDocumentHistory:
    site = pending.store.site
    (folder := site.path / ROSTER_DIR / pending.full_name).mkdir(parents=True, exist_ok=True)
    return ReviewDocumentHistory(ProjectDir(folder), site.state_dir, pending.full_name)


def present_roster_review(pending: PendingRoster, prompter: ApprovalPrompter) -> tuple[ReviewDocument, Path]:
    """Write a candidate's review, and return it with its path."""
    review = build_roster_review(pending)
    return review, _review_history(pending).present(review, COMPLIANCE_REVIEW_FILE, prompter)


def approve_roster(pending: PendingRoster, prompter: ApprovalPrompter) -> None:
    """Ask for the operator's consent to a candidate, and then sign it."""
    require_signable(pending.store, pending.body)
    review, path = present_roster_review(pending, prompter)
    prompter.say(f"The proposal is to {pending.description}. The review is in {os.path.relpath(path)}.")
    store = pending.store
    health = read_chain_health(store.site.home)
    for site, name in pending.removed.items():
        if health and health.depends_on(site) and site != store.site.id:
            prompter.say(
                f"The blockchain would stop without {name}. Let that site approve first, which hands over its seat."
            )
    prompter.ask(f"Approve the review with the code {review.code}?")
    if store.site.id in pending.removed and chain_to_run(store):
        health = read_chain_health(store.site.home)
        if not (health and health.validators) or health.depends_on(store.site.id):
            trio.run(give_up_seat, store)  # Once this site is removed, no other site listens to it.
    _review_history(pending).approve(review, COMPLIANCE_REVIEW_FILE)
    sign_roster(pending.store, pending.body)
