"""The chain that each site has agreed to run, and the operator's ways to agree to one."""

import os
from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from swarmp2p.control.terms.summary import join_with_and
from swarmp2p.control.validator.program import Genesis, require_program
from swarmp2p.core.errors import ConfigError
from swarmp2p.programs.project_dir import COMPLIANCE_REVIEW_FILE, ProjectDir
from swarmp2p.project.reviews.approval import ApprovalPrompter, ReviewDocument, ReviewDocumentHistory
from swarmp2p.project.reviews.document import render_document
from swarmp2p.project.reviews.markdown import join_paragraphs
from swarmp2p.project.reviews.validators import describe_validators
from swarmp2p.studies.documents import MAX_CHAINS, ChainChoice, ChainDeparture, SiteId, Study, site_id
from swarmp2p.studies.state import list_studies
from swarmp2p.studies.store import DocumentStore

VALIDATORS_DIR = "validators"
RETIRED_FILE = "retired"
"""The mark in a node's directory that a chain which this site has left no longer needs the node."""


@dataclass(frozen=True)
class Chain:
    """A live view of a chain that at least one site has chosen."""

    store: DocumentStore
    choice: ChainChoice

    @property
    def genesis(self) -> Genesis:
        return Genesis.parse(self.choice.genesis)

    @property
    def founder(self) -> str:
        """The name of the site that began the chain."""
        return self.store.names()[site_id(self.genesis.founder)]

    @property
    def sites(self) -> list[SiteId]:
        """The sites in the roster that have chosen the chain."""
        chosen = {site: chain_of(self.store, site) for site in self.store.roster.sites}
        return [site for site, chain in chosen.items() if chain and chain.choice.genesis == self.choice.genesis]

    @property
    def needs_review(self) -> bool:
        return self.store.site.id not in self.sites

    @property
    def was_left(self) -> bool:
        return departed_chain(self.store, self.store.site.id) == self.genesis

    @property
    def summary(self) -> str:
        """A phrase that says what the chain is waiting for."""
        if self.needs_review:
            return "this site has left it" if self.was_left else "needs your review"
        missing = sorted(map(self.store.names().__getitem__, self.store.roster.sites.keys() - self.sites))
        return f"set up, but not approved by {join_with_and(missing)}" if missing else "set up"

    def describe(self) -> list[str]:
        """Return the paragraphs of a review."""
        return describe_validators(self.genesis, self.founder, len(self.store.roster.sites))

    def join(self) -> None:
        """Sign this site's choice of the chain, which the operator has approved."""
        self.store.publish(self.choice)
        if self.was_left:
            self.store.publish(ChainDeparture(genesis=None))
        (self.genesis.directory(self.store.site.home) / RETIRED_FILE).unlink(missing_ok=True)

    def to_json(self) -> dict[str, Any]:
        return {
            "id": self.genesis.id,
            "proposer": self.founder,
            "sites": [*map(self.store.names().__getitem__, self.sites)],
            "established": not self.needs_review,
            "needs_review": self.needs_review and not self.was_left,
            "summary": self.summary,
        }


def chain_of(store: DocumentStore, site: SiteId) -> Chain | None:
    """Return the chain that a site in the roster has chosen, if any."""
    choice = store.by_author(ChainChoice).get(site)
    return Chain(store, choice) if choice and site in store.roster.sites and not departed_chain(store, site) else None


def departed_chain(store: DocumentStore, site: SiteId) -> Genesis | None:
    """Return the chain that a site in the roster chose last, if it has left that chain."""
    departure = store.by_author(ChainDeparture).get(site)
    choice = store.by_author(ChainChoice).get(site) if departure and site in store.roster.sites else None
    return Genesis.parse(choice.genesis) if departure and choice and departure.genesis == choice.genesis else None


def offered_chain(store: DocumentStore) -> Chain | None:
    """Return the most widely chosen other chain that is not older than this site's own, if there is one."""
    own = chain_of(store, store.site.id)
    chains = filter(None, (chain_of(store, site) for site in store.roster.sites))
    offered = [
        item for item in chains if item.needs_review and (own is None or item.choice.number >= own.choice.number)
    ]
    return max(offered, key=lambda item: (len(item.sites), item.choice.number, item.choice.genesis), default=None)


def list_chains(store: DocumentStore) -> list[Chain]:
    """Return this site's chain and the offered one, as far as they exist."""
    return [*filter(None, (chain_of(store, store.site.id), offered_chain(store)))]


# Studies


def share_a_chain(store: DocumentStore, sites: Collection[SiteId]) -> bool:
    """Return whether all of `sites` already run this site's chain."""
    chain = chain_of(store, store.site.id)
    return chain is not None and {*sites} <= {*chain.sites}


def begin_chain_if_needed(store: DocumentStore, plan: Study) -> None:
    """Begin a chain for this site's own proposal, if the study needs validators and the consortium has none."""
    if plan.chain == "validators" and not chain_of(store, store.site.id):
        if offered := offered_chain(store):
            raise ConfigError(
                f"{offered.founder} has already begun a blockchain for the consortium.",
                "Approve it with `swarmp2p study validators approve`, and then propose the study.",
            )
        propose_chain(store)


def chain_for_study(store: DocumentStore, plan: Study, proposer: SiteId) -> Chain | None:
    """Return the chain that this site agrees to run by approving a study, or None if the study uses another kind.

    Raises:
        ConfigError: If this site cannot run the study's chain.
    """
    own, proposed = chain_of(store, store.site.id), chain_of(store, proposer)
    if plan.chain == "embedded":
        return None
    if not (own or proposed):
        raise ConfigError(
            'The study has `chain = "validators"`, but neither this site nor its proposer runs a validator.',
            "Run `swarmp2p study validators propose` at one site, and `swarmp2p study validators approve` at the others.",
        )
    if own and proposer in store.roster.sites and (not proposed or proposed.needs_review):
        raise ConfigError(
            f"This site runs another blockchain than {store.names()[proposer]}, which proposes the study.",
            "Agree on one with `swarmp2p study validators approve`.",
        )
    require_program()
    return own or proposed


# The commands `swarmp2p study validators`


def require_unused_chain(store: DocumentStore) -> None:
    """Raise `ConfigError` if a study that this site has approved still needs the current validators."""
    for study in list_studies(store):
        is_training = any(run.status in ("starting", "running") for run in study.runs)
        is_open = is_training or study.status in ("proposed", "active", "paused")
        if study.plan.chain == "validators" and study.is_approved_here and is_open:
            raise ConfigError(
                f"The validators cannot be replaced or left while the study {study.name} uses their chain.",
                f"Wait until it has finished, or end it with `swarmp2p study decline {study.name}`.",
            )


def propose_chain(store: DocumentStore) -> Chain:
    """Begin a new chain with this site as its first validator, in place of any that it has run so far."""
    require_unused_chain(store)
    number = min(MAX_CHAINS, 1 + max((item.body.number for item in store.find(ChainChoice)), default=0))
    genesis = Genesis.create(store.site.home, store.site.key.address)
    chain = Chain(store, ChainChoice(number=number, genesis=str(genesis)))
    _record_choice(chain, _build_review(chain))
    return chain


def present_chain_review(chain: Chain, prompter: ApprovalPrompter) -> tuple[ReviewDocument, Path]:
    """Write a chain's review, and return it with its path."""
    review = _build_review(chain)
    return review, _review_history(chain).present(review, COMPLIANCE_REVIEW_FILE, prompter)


def approve_chain(chain: Chain, prompter: ApprovalPrompter) -> None:
    """Ask for the operator's consent to run a chain, and then sign that choice."""
    require_program()
    require_unused_chain(chain.store)
    review, path = present_chain_review(chain, prompter)
    prompter.say(f"The review is in {os.path.relpath(path)}.")
    prompter.ask(f"Approve the review with the code {review.code}?")
    _record_choice(chain, review)


def _build_review(chain: Chain) -> ReviewDocument:
    own = chain_of(chain.store, chain.store.site.id)
    summary = join_paragraphs(
        "The consortium's studies can record their runs on a blockchain that the sites run together.",
        f"**This site would stop running the blockchain `{own.genesis.id}`, and any swarm on it.**" if own else "",
    )
    approval = join_paragraphs(
        "The review code in the first line is a hash of this document. To approve exactly this document, run "
        "`swarmp2p study validators approve --yes CODE`. To refuse, do not approve."
    )
    sections = {"The blockchain": chain.describe(), "Approval": approval}
    return ReviewDocument(render_document("Review of the consortium's blockchain", summary, sections))


def _review_history(chain: Chain) -> ReviewDocumentHistory:
    site = chain.store.site
    (site.path / VALIDATORS_DIR).mkdir(exist_ok=True)
    return ReviewDocumentHistory(ProjectDir(site.path / VALIDATORS_DIR), site.state_dir, VALIDATORS_DIR)


def _record_choice(chain: Chain, review: ReviewDocument) -> None:
    _review_history(chain).approve(review, COMPLIANCE_REVIEW_FILE)
    chain.join()
