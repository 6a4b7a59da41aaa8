"""The state of the consortium's deprecated evmd validators, as every site derives it from the signed documents."""

from dataclasses import dataclass
from pathlib import Path
from typing import Any

from swarmp2p.control.terms.summary import join_with_and
from swarmp2p.core.errors import ConfigError
from swarmp2p.studies.documents import Document, SiteId, Study, ValidatorGenesis, ValidatorKeys, ValidatorProposal
from swarmp2p.studies.store import DocumentStore

VALIDATORS_DIR = "validators"


@dataclass(frozen=True)
class ValidatorSet:
    """A live view of one proposal of validators."""

    store: DocumentStore
    document: Document[ValidatorProposal]

    @property
    def id(self) -> str:
        return self.document.id

    @property
    def sites(self) -> tuple[SiteId, ...]:
        return self.document.body.sites

    @property
    def state_dir(self) -> Path:
        """The private directory with this site's review history and the home directory of its validator."""
        return self.store.site.state_dir / VALIDATORS_DIR / self.id

    @property
    def home(self) -> Path:
        """The directory with the validator's keys, signing state and blocks."""
        return self.state_dir / "node"

    @property
    def keys(self) -> dict[SiteId, ValidatorKeys]:
        """The public keys of the sites that have approved."""
        return self.store.by_author(ValidatorKeys, self.id)

    @property
    def genesis_digests(self) -> dict[SiteId, str]:
        return {site: body.sha256 for site, body in self.store.by_author(ValidatorGenesis, self.id).items()}

    @property
    def is_approved(self) -> bool:
        return len(self.keys) == len(self.sites)

    @property
    def is_established(self) -> bool:
        """Whether all sites have approved and have derived the same genesis file."""
        digests = self.genesis_digests
        return self.is_approved and len(digests) == len(self.sites) and len({*digests.values()}) == 1

    @property
    def needs_review(self) -> bool:
        return self.store.site.id in self.sites and self.store.site.id not in self.keys

    @property
    def summary(self) -> str:
        """A phrase that says what the proposal is waiting for."""
        names, digests = self.store.names(), self.genesis_digests
        if self.needs_review:
            return "needs your review"
        if missing := [names[site] for site in self.sites if site not in self.keys]:
            return f"waiting for {join_with_and(missing)} to approve"
        if len({*digests.values()}) > 1:
            return "failed, because the sites derived different genesis files (use one evmd build, and propose again)"
        if missing := [names[site] for site in self.sites if site not in digests]:
            return f"waiting for {join_with_and(missing)} to derive the genesis file"
        return "set up"


def list_validator_sets(store: DocumentStore) -> list[ValidatorSet]:
    """Return all proposals of validators, with the newest last."""
    proposals = sorted(store.find(ValidatorProposal), key=lambda item: (item.body.number, item.id))
    return [ValidatorSet(store, proposal) for proposal in proposals]


def established_validators(store: DocumentStore) -> ValidatorSet | None:
    """Return the validators whose chain the consortium uses, or None if it has none."""
    return next((item for item in reversed(list_validator_sets(store)) if item.is_established), None)


def pending_validators(store: DocumentStore) -> ValidatorSet | None:
    """Return the newest proposal, or None if there is none or it has been set up."""
    return next((item for item in list_validator_sets(store)[-1:] if not item.is_established), None)


def describe_validators(store: DocumentStore) -> list[dict[str, Any]]:
    """Describe the established validators and the pending proposal as JSON, as far as they exist."""
    names = store.names()
    return [
        {
            "id": item.id,
            "proposer": names[item.document.author],
            "sites": [names[site] for site in item.sites],
            "evmd_version": item.document.body.evmd_version,
            "established": item.is_established,
            "needs_review": item.needs_review,
            "summary": item.summary,
        }
        for item in (established_validators(store), pending_validators(store))
        if item is not None
    ]


def require_validators_for(store: DocumentStore, study: Study) -> None:
    """Raise `ConfigError` if a study uses the validators' chain, but one of its sites runs no validator."""
    validators = established_validators(store)
    missing = [store.names()[site] for site in study.sites if validators is None or site not in validators.sites]
    if study.chain == "validators" and missing:
        raise ConfigError(
            f'The study has `chain = "validators"`, but no validator has been set up at {join_with_and(missing)}.',
            'Set up validators with `swarmp2p study validators propose`, or propose the study with `chain = "embedded"`.',
        )
