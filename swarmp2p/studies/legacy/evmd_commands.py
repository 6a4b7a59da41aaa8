"""What an operator does with the deprecated evmd validators: proposing them, and reviewing and approving a proposal."""

import os
from contextlib import suppress
from pathlib import Path

import trio

from swarmp2p.common.project_dir import COMPLIANCE_REVIEW_FILE, ProjectDir
from swarmp2p.control.devchain.legacy.cometbft import find_evmd
from swarmp2p.control.validator.program import MIN_VALIDATORS, find_program
from swarmp2p.core.errors import ConfigError
from swarmp2p.project.reviews.approval import ApprovalPrompter, ReviewDocument, ReviewDocumentHistory
from swarmp2p.project.reviews.document import render_document
from swarmp2p.project.reviews.markdown import escape_plain_text, format_table, join_paragraphs
from swarmp2p.studies.chain.choice import require_unused_chain
from swarmp2p.studies.chain.evmd_state import VALIDATORS_DIR, ValidatorSet, list_validator_sets, pending_validators
from swarmp2p.studies.documents import ValidatorProposal
from swarmp2p.studies.legacy.evmd_genesis import create_validator_keys, find_site_evmd
from swarmp2p.studies.store import DocumentStore


def propose_validators(store: DocumentStore) -> ValidatorSet:
    """Propose that every site in the roster runs a validator with this site's version of evmd."""
    sites = tuple(sorted(store.roster.sites))
    if len(sites) < MIN_VALIDATORS:
        raise ConfigError(
            f"At least {MIN_VALIDATORS} sites are required to run blockchain validators, because a chain with "
            f"only {len(sites)} validators stops if one validator fails.",
            "Keep using the default embedded blockchain, which runs at one site and moves to another site after a failure.",
        )
    require_unused_chain(store)
    _, version = trio.run(find_site_evmd, store.site)
    number = 1 + max((item.document.body.number for item in list_validator_sets(store)), default=0)
    return ValidatorSet(store, store.publish(ValidatorProposal(number=number, sites=sites, evmd_version=version)))


def prefers_evmd(store: DocumentStore) -> bool:
    """Return whether a new proposal is for evmd, because `site.toml` names it or no other validator is installed."""
    if store.site.settings().evmd:
        return True
    with suppress(ConfigError):
        return find_program() is None and bool(find_evmd())
    return False


def build_validator_review(validators: ValidatorSet) -> ReviewDocument:
    """Build the document that a site reads before it runs a validator."""
    names, count = validators.store.names(), len(validators.sites)
    summary = join_paragraphs(
        f"The site “{escape_plain_text(names[validators.document.author])}” proposes that each of the {count} sites runs "
        f"a *validator*, which is a node of a shared blockchain. Studies can then record their runs on that blockchain, "
        f"so that no single site controls the order of transactions, and a run continues when its host fails. The "
        f"blockchain needs {2 * count // 3 + 1} running validators.",
        f"The proposal's ID is `{validators.id}`. Nothing starts until all sites have approved. The new blockchain then "
        f"replaces that of any earlier validators.",
    )
    sections = {
        "Sites": format_table(
            ["Name", "Site key"], [(escape_plain_text(names[site]), f"`{site}`") for site in validators.sites]
        ),
        "Costs and risks": [
            "* **Every site can read the members' keys, sample counts and reported metrics of every study on this "
            "blockchain, even if it is not in that study.**",
            f"* This site's service runs evmd {validators.document.body.evmd_version} at all times, outside the "
            f"sandbox. Your organization must build and maintain that program. Its authors no longer publish security "
            f"fixes for the 0.3 versions.",
            "* The validator needs about 200 MB of memory and up to 2 GB of disk space per day, even while no study runs.",
            "* Transactions are free, so any site, and any user of a site's machine, can fill the blockchain with data.",
            "* Never restore the validator's directory from a backup or run a copy of it. The validator could sign "
            "conflicting blocks, for which the others exclude it permanently.",
        ],
        "Network access": join_paragraphs(
            "The validator opens no port to other machines. It listens only on 127.0.0.1, and reaches the other "
            "validators through the sites' services."
        ),
        "Approval": join_paragraphs(
            "The review code in the first line is a hash of this document. To approve exactly this document, run "
            "`swarmp2p study validators approve --yes CODE`. This creates the validator's keys under `me/`, and sends "
            "their public parts to the other sites. To refuse, do not approve."
        ),
    }
    return ReviewDocument(render_document("Review of the proposed validators", summary, sections))


def _review_history(validators: ValidatorSet) -> ReviewDocumentHistory:
    folder = validators.store.site.path / VALIDATORS_DIR
    folder.mkdir(exist_ok=True)
    validators.state_dir.mkdir(parents=True, exist_ok=True, mode=0o700)
    return ReviewDocumentHistory(ProjectDir(folder), validators.state_dir, VALIDATORS_DIR)


def present_validator_review(validators: ValidatorSet, prompter: ApprovalPrompter) -> tuple[ReviewDocument, Path]:
    """Write a proposal's review, and return it with its path."""
    review = build_validator_review(validators)
    return review, _review_history(validators).present(review, COMPLIANCE_REVIEW_FILE, prompter)


def approve_validators(store: DocumentStore, prompter: ApprovalPrompter) -> ValidatorSet:
    """Ask for the operator's consent to the newest proposal, then create the validator's keys, and only then sign."""
    validators = pending_validators(store)
    if validators is None or not validators.needs_review:
        raise ConfigError(
            "No proposal to set up blockchain validators is waiting for this site's approval.",
            "Check with `swarmp2p study`, and keep `swarmp2p serve` running to receive proposals.",
        )
    require_unused_chain(store)
    review, path = present_validator_review(validators, prompter)
    prompter.say(f"The review is in {os.path.relpath(path)}.")
    prompter.ask(f"Approve the review with the code {review.code}?")
    binary, _ = trio.run(find_site_evmd, store.site, validators.document.body.evmd_version)
    keys = trio.run(create_validator_keys, validators, binary)
    _review_history(validators).approve(review, COMPLIANCE_REVIEW_FILE)
    store.publish(keys)
    return validators
