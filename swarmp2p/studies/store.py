"""A site's append-only store of signed documents, which decides which documents it accepts and who may read them.

Each document is one file. The service and the `study` commands add files independently, so no lock is needed.
"""

import logging
import os
import time
from collections.abc import Iterable
from typing import Any

from swarmp2p.common.files import open_atomic_write
from swarmp2p.control.validator.program import Genesis
from swarmp2p.core.errors import MessageRefused
from swarmp2p.studies.documents import (
    MAX_ROSTER_LIFETIME,
    AboutAttempt,
    AboutRun,
    AboutStudy,
    AboutValidators,
    Approval,
    Body,
    ChainChoice,
    Closure,
    Deployment,
    Document,
    Evaluation,
    Join,
    ManifestSignature,
    Refusal,
    Roster,
    RosterChange,
    SiteId,
    Start,
    Study,
    ValidatorProposal,
    parse_document,
    sign_document,
    site_id,
)
from swarmp2p.studies.quota import DocumentQuota
from swarmp2p.studies.site import Site
from swarmp2p.studies.terms import StudyTerms

_log = logging.getLogger(__name__)

DOCUMENTS_DIR = "documents"
MAX_PENDING_PROPOSALS_PER_SITE = 5
MAX_ROSTER_PROPOSALS_PER_SITE = 20
"""The number of different rosters with the same number that one site may sign, as earlier ones expire."""
MAX_ROSTER_CHANGES_PER_SITE = 256
_MTIME_RESOLUTION_NS = 3 * 10**9
"""The age below which a directory's modification time may not reflect the latest change."""


class DocumentStore:
    """The documents that a site has accepted.

    Attributes:
        site: The site that owns the store.
        documents: All current documents by ID.
        rosters: The rosters that have taken effect, beginning with roster 0.
        roster_revision: A number that grows with each vote for a roster and each proposed change.
        revision: A number that grows with each document.
    """

    def __init__(self, site: Site) -> None:
        self.site = site
        self.documents: dict[str, Document[Body]] = {}
        self.rosters = [site.first_roster]
        self.roster_revision = self.revision = 0
        self._terms: dict[str, StudyTerms | MessageRefused] = {}
        self._quota = DocumentQuota(self._count_approved_runs)
        self._superseded_rosters: list[Roster] = []
        self._folder = site.state_dir / DOCUMENTS_DIR
        self._index: dict[tuple[type[Body], str], list[Document[Any]]] = {}
        self._ignored: set[str] = set()
        self._scanned_mtime = -1
        self.refresh()

    # Reading

    @property
    def roster(self) -> Roster:
        """The roster that is in effect."""
        return self.rosters[-1]

    @property
    def roster_quorum(self) -> int:
        """The number of the current sites that must sign the next roster: a majority, and more than could collude."""
        return self._quorum_of(self.roster)

    def _quorum_of(self, roster: Roster) -> int:
        count = len(roster.sites)
        return min(count, max(count // 2 + 1, self.site.first_swarm.f + 1))

    def signers_of(self, roster: Roster) -> set[SiteId]:
        """Return the sites that have voted for a roster."""
        return {document.author for document in self.find(Roster) if document.body == roster}

    def find[BodyT: Body](self, body_type: type[BodyT], subject: str = "") -> list[Document[BodyT]]:
        """Return the documents of one kind about `subject`."""
        return [*self._index.get((body_type, subject), ())]

    def by_author[BodyT: Body](self, body_type: type[BodyT], subject: str = "") -> dict[SiteId, BodyT]:
        """Return what each site has signed about `subject`, for kinds of which a site signs only one."""
        return {document.author: document.body for document in self.find(body_type, subject)}

    def get[BodyT: Body](self, body_type: type[BodyT], document_id: str) -> Document[BodyT] | None:
        """Return the document with this ID, or None if there is none of this kind."""
        document: Document[Any] | None = self.documents.get(document_id)
        return document if document is not None and isinstance(document.body, body_type) else None

    def terms_of(self, study: Document[Study]) -> StudyTerms | MessageRefused:
        """Return a stored proposal's settings, or the reason why this release would not have accepted the proposal."""
        if study.id not in self._terms:
            try:
                self._terms[study.id] = StudyTerms.parse(study.body)
            except MessageRefused as refusal:
                self._terms[study.id] = refusal.with_traceback(None)
        return self._terms[study.id]

    def _count_approved_runs(self, study_id: str) -> int:
        study = self.get(Study, study_id)
        return len(study.body.runs) if study and self.site.id in self.by_author(Approval, study_id) else 0

    def read_bytes(self, document_id: str) -> bytes:
        """Return a document as it was signed."""
        return (self._folder / f"{document_id}.json").read_bytes()

    def names(self) -> dict[SiteId, str]:
        """Return a display name for every site that has ever been in the roster. Locally stored names take precedence."""
        rosters = (*self._superseded_rosters, *self.rosters)
        names = {site: name or site[:10] for roster in rosters for site, name in roster.sites.items()}
        return names | {site: name for site, name in self.site.local_names().items() if site in names}

    def is_visible_to(self, document: Document[Body], site: SiteId) -> bool:
        """Return whether `site` may receive a document. Only a study's own sites learn anything about it."""
        body = document.body
        if isinstance(body, AboutStudy):
            body = self.documents[body.study].body
        return not isinstance(body, Study) or site in body.sites

    # Writing

    def refresh(self) -> bool:
        """Load the documents that other processes have added, and return whether there were any."""
        try:
            mtime = self._folder.stat().st_mtime_ns
        except FileNotFoundError:
            return False
        if mtime == self._scanned_mtime:
            return False
        self._scanned_mtime = mtime if time.time_ns() - mtime > _MTIME_RESOLUTION_NS else -1
        stored = {name.removesuffix(".json") for name in os.listdir(self._folder) if name.endswith(".json")}
        return self._load(stored - self.documents.keys() - self._ignored)

    def _load(self, document_ids: Iterable[str]) -> bool:
        def ignore(document_id: str, error: Exception) -> None:
            self._ignored.add(document_id)
            _log.warning("Ignoring the stored document %s: %s", self._folder / f"{document_id}.json", error)

        documents, count = [], len(self.documents)
        for document_id in document_ids:
            try:
                documents.append(parse_document(self.read_bytes(document_id), self.site.consortium))
            except FileNotFoundError:  # Another process has replaced it.
                continue
            except MessageRefused as error:
                ignore(document_id, error)
        for document in sorted(documents, key=lambda item: item.sort_key):
            try:
                if self._is_acceptable(document):
                    self._insert(document)
                else:
                    self._ignored.add(document.id)
            except MessageRefused as error:
                ignore(document.id, error)
        return bool(documents) or len(self.documents) != count

    def publish[BodyT: Body](self, body: BodyT) -> Document[BodyT]:
        """Sign and store a document. If this site has already signed a final one for the same purpose, return that.

        Raises:
            MessageRefused: If the other sites would refuse the document.
        """
        self.refresh()
        earlier = self._occupant(body, self.site.id)
        if earlier is not None and (earlier.body == body or not body.REPLACEABLE):
            return earlier
        data = self.sign(body, max(int(time.time()), 0 if earlier is None else earlier.time + 1))
        self.add(data)
        published = self._occupant(body, self.site.id)
        assert published is not None
        return published

    def sign(self, body: Body, signed_at: int) -> bytes:
        """Sign a document with the site key, without storing it."""
        return sign_document(body, self.site.key, self.site.consortium, signed_at)

    def add(self, data: bytes) -> Document[Body]:
        """Verify an untrusted document and store it, unless it is already known or has been replaced.

        Raises:
            MessageRefused: If the document is invalid, or its author may not write it. Nothing is stored then.
        """
        document = parse_document(data, self.site.consortium)
        body = document.body
        if isinstance(body, Roster) and body.number < self.roster.number and body not in self.rosters:
            return document  # A roster that has a successor is final, so votes for its rivals are dropped.
        if document.id not in self.documents and self._is_acceptable(document):
            if isinstance(body, Study):
                self._check_new_proposal(document.author, body)
            if document.author != self.site.id:
                self._check_on_arrival(document)
            terms = {document.id: StudyTerms.parse(body)} if isinstance(body, Study) else {}
            self._folder.mkdir(parents=True, exist_ok=True, mode=0o700)
            with open_atomic_write(self._folder / f"{document.id}.json") as file:
                file.write(data)
            self._terms |= terms
            self._insert(document)
        return document

    def _occupant[BodyT: Body](self, body: BodyT, author: SiteId) -> Document[BodyT] | None:
        siblings = self.find(type(body), body.subject)
        return next((item for item in siblings if item.author == author and item.body.variant == body.variant), None)

    def _insert(self, document: Document[Body]) -> None:
        body = document.body
        siblings = self._index.setdefault((type(body), body.subject), [])
        if (replaced := self._occupant(body, document.author)) is not None:
            siblings.remove(self.documents.pop(replaced.id))
            self._quota.remove(replaced)
            (self._folder / f"{replaced.id}.json").unlink(missing_ok=True)
        siblings.append(document)
        self.documents[document.id] = document
        self._quota.add(document)
        self.revision += 1
        self.roster_revision += isinstance(body, Roster | RosterChange)
        if isinstance(body, Roster):
            self._count_votes(body)

    def _count_votes(self, body: Roster) -> None:
        """Put a roster into effect if enough sites have signed it.

        A site may sign a second roster once the first has expired, without knowing that an absent site has completed
        the first one's quorum. Every site then chooses the one that expires later, in whichever order votes arrive.
        """
        if len(self.signers_of(body)) < self._quorum_of(self.rosters[body.number - 1]):
            return
        if self._outranks_current_roster(body):
            self._superseded_rosters.append(self.rosters.pop())
        if body.previous == self.roster.digest:
            self.rosters.append(body)

    def _outranks_current_roster(self, body: Roster) -> bool:
        current = self.roster
        return body.number == current.number and (body.expires, body.digest) > (current.expires, current.digest)

    # Validation

    def _is_acceptable(self, document: Document[Body]) -> bool:
        """Return whether a document is newer than the one that it would replace. Raise `MessageRefused` if it is invalid."""
        body, author = document.body, document.author
        known_sites = {site for roster in self.rosters for site in roster.sites}
        if author not in known_sites:
            raise MessageRefused(f"The author {author} is not in the consortium's roster.")
        if isinstance(body, Roster):
            self._check_roster(author, body)
        elif isinstance(body, RosterChange):
            count = sum(item.author == author for item in self.find(RosterChange))
            if count >= MAX_ROSTER_CHANGES_PER_SITE and self._occupant(body, author) is None:
                raise MessageRefused(
                    f"The author has already proposed {count} changes of the roster (the consortium's list of "
                    f"sites), which is the limit."
                )
        elif isinstance(body, Study):
            if unknown := [site for site in body.sites if site not in known_sites]:
                raise MessageRefused(f"The study includes {unknown[0]}, which is not in the consortium's roster.")
            if author not in body.sites or self.site.id not in body.sites:
                raise MessageRefused(
                    "A proposed study must list both the proposing site and the receiving site as participants."
                )
        elif isinstance(body, ChainChoice) and site_id(Genesis.parse(body.genesis).founder) not in known_sites:
            raise MessageRefused("The blockchain was not begun by one of the consortium's sites.")
        elif isinstance(body, ValidatorProposal | AboutValidators):
            self._check_validator_document(author, body)
        elif isinstance(body, AboutStudy):
            self._check_study_document(author, body)
        earlier = self._occupant(body, author)
        if earlier is not None and not body.REPLACEABLE:
            raise MessageRefused(
                f"The author {author} has already signed a different document for the same purpose, and that "
                f"document cannot be replaced."
            )
        return earlier is None or (earlier.time, earlier.id) < (document.time, document.id)

    def _check_roster(self, author: SiteId, body: Roster) -> None:
        previous = self.rosters[body.number - 1] if 1 <= body.number <= len(self.rosters) else None
        if previous is None or previous.digest != body.previous or author not in previous.sites:
            raise MessageRefused(
                f"Version {body.number} of the roster (the list of sites) must follow a known previous version, "
                f"and must be signed by a site listed in that previous version."
            )
        signed = [item for item in self.find(Roster) if (item.author, item.body.number) == (author, body.number)]
        if len(signed) >= MAX_ROSTER_PROPOSALS_PER_SITE:
            raise MessageRefused(
                f"The author has already signed {len(signed)} proposals for version {body.number} of the roster "
                f"(the consortium's list of sites), which is the limit."
            )

    def _check_validator_document(self, author: SiteId, body: ValidatorProposal | AboutValidators) -> None:
        if isinstance(body, AboutValidators):
            proposal = self.get(ValidatorProposal, body.proposal)
            if proposal is None or author not in proposal.body.sites:
                raise MessageRefused(
                    "The document refers to an unknown proposal to set up blockchain validators, or the "
                    "document's author is not one of the proposed validator sites."
                )
        elif author not in body.sites or [*body.sites] not in (sorted(roster.sites) for roster in self.rosters):
            raise MessageRefused(
                "A proposal to set up blockchain validators must list exactly the consortium's sites (from a "
                "current or earlier roster), and must come from one of those sites."
            )

    def _check_study_document(self, author: SiteId, body: AboutStudy) -> None:
        study = self.get(Study, body.study)
        if study is None or author not in study.body.sites:
            raise MessageRefused(
                "The document refers to a study that is unknown here, or the document's author does not take "
                "part in that study."
            )
        if isinstance(body, AboutRun) and body.run >= len(study.body.runs):
            raise MessageRefused("The document refers to a run that the study does not have.")
        if isinstance(body, Start) and (author not in body.sites or not study.body.permits(body.run, body.sites)):
            raise MessageRefused("The study does not permit a run with these sites.")
        if isinstance(body, Start) and body.model_size > study.body.max_model_size:
            raise MessageRefused("The run's model is larger than the study's `max_model_mb` permits.")
        if isinstance(body, Evaluation) and author not in study.body.evaluating_sites(body.run):
            raise MessageRefused("Only a run's held-out site or a validation site may report its evaluation.")
        if isinstance(body, AboutAttempt):
            start = self.get(Start, body.attempt)
            if start is None or start.body.study != body.study or author not in start.body.sites:
                raise MessageRefused(
                    "The document refers to a run that is unknown here, or the document's author does not take "
                    "part in that run."
                )
            if isinstance(body, Deployment | Closure) and author != start.author:
                raise MessageRefused("Only the site that hosts a run may deploy the run's contract or close the run.")

    # The checks that depend on the moment of arrival, and that a stored document need not pass again

    def _check_on_arrival(self, document: Document[Body]) -> None:
        body = document.body
        if self._occupant(body, document.author) is None:
            self._quota.require_room(document, lambda: self.site.settings().extra_quota_mb * 10**6)
        if isinstance(body, Roster | RosterChange):
            self._check_roster_proposal(body)
        if isinstance(body, Roster) and self._outranks_current_roster(body):
            self._check_rival_roster(document.author, body)
        if isinstance(body, AboutRun | AboutAttempt) and not self._count_approved_runs(body.study):
            raise MessageRefused("The document is about a run of a study that the receiving site has not approved.")
        if isinstance(body, Deployment) and (start := self.get(Start, body.attempt)) is not None:
            signers = self.by_author(Join, start.id).keys() & self.by_author(ManifestSignature, start.id)
            if signers != {*start.body.sites}:
                raise MessageRefused("The run's contract was deployed before all of its sites had joined and signed.")

    def _check_roster_proposal(self, body: Roster | RosterChange) -> None:
        if body.expires > time.time() + MAX_ROSTER_LIFETIME:
            raise MessageRefused("The change of the roster expires too late.", "Check the clocks of both sites.")
        if not all(name.isprintable() for name in (body.sites.values() if isinstance(body, Roster) else [body.name])):
            raise MessageRefused("The change of the roster has a name with unprintable characters.")

    def _check_rival_roster(self, author: SiteId, body: Roster) -> None:
        """Keep a removal that has taken effect here from being undone by another roster with the same number."""
        removed = self.rosters[-2].sites.keys() - self.roster.sites.keys()
        signers, quorum = self.signers_of(body) | {author}, self._quorum_of(self.rosters[-2])
        if len(signers) >= quorum and (len(signers - removed) < quorum or removed & body.sites.keys()):
            raise MessageRefused(f"Roster {body.number} has removed a key that this rival roster lists or relies on.")

    def _check_new_proposal(self, author: SiteId, body: Study) -> None:
        if author != self.site.id and {author, self.names()[author]} & {*self.site.settings().blocked}:
            raise MessageRefused(
                "This site does not accept proposals from the proposer, which is listed under `blocked` in site.toml."
            )
        pending = [
            study
            for study in self.find(Study)
            if study.author == author
            and study.body.expires > time.time()
            and not self.find(Refusal, study.id)
            and isinstance(self.terms_of(study), StudyTerms)
            and len(self.find(Approval, study.id)) < len(study.body.sites)
        ]
        if len(pending) >= MAX_PENDING_PROPOSALS_PER_SITE:
            raise MessageRefused(
                f"The proposer already has {len(pending)} proposals that are waiting for approval, which is the limit.",
                "Withdraw one of them with `swarmp2p study decline NAME`.",
            )
