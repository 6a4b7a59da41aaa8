"""The limits on the disk space that another site's documents and scripts may take at this site."""

from collections import Counter, defaultdict
from collections.abc import Callable

from swarmp2p.core.errors import MessageRefused
from swarmp2p.studies.documents import (
    AboutStudy,
    Approval,
    Body,
    Document,
    Refusal,
    Roster,
    RosterChange,
    SiteId,
    Study,
)

DOCUMENT_QUOTA_BYTES = 16 << 20
"""The space for one author's documents about each study that this site has approved, and for all its others together."""
DOCUMENT_QUOTA_BYTES_PER_RUN = 1 << 18
"""The additional space for each run of an approved study."""
SCRIPT_QUOTA_BYTES = 512 << 20
"""The space for the scripts and reviews of one proposer's studies that this site has not approved."""
MIN_PROPOSAL_BYTES = 1 << 16
"""The space that even the smallest proposal counts for, because each one gets directories and a line in the inbox."""
_BLOCK_BYTES = 4096


class DocumentQuota:
    """The disk space that each author's documents take.

    Args:
        approved_runs: Returns the number of runs in the study with an ID, or 0 unless this site has approved it.
    """

    def __init__(self, approved_runs: Callable[[str], int]) -> None:
        self._approved_runs = approved_runs
        self._used: defaultdict[SiteId, Counter[str]] = defaultdict(Counter)

    def add(self, document: Document[Body]) -> None:
        self._used[document.author][_study_of(document)] += _disk_use(document)

    def remove(self, document: Document[Body]) -> None:
        self._used[document.author][_study_of(document)] -= _disk_use(document)

    def require_room(self, document: Document[Body], extra_bytes: Callable[[], int]) -> None:
        """Raise `MessageRefused` if a document does not fit. Decisions and roster changes have other limits."""
        if isinstance(document.body, Approval | Refusal | Roster | RosterChange):
            return
        by_study, runs = self._used[document.author], self._approved_runs(_study_of(document))
        studies = [_study_of(document)] if runs else [study for study in by_study if not self._approved_runs(study)]
        limit = DOCUMENT_QUOTA_BYTES + runs * DOCUMENT_QUOTA_BYTES_PER_RUN
        excess = sum(by_study[study] for study in studies) + _disk_use(document) - limit
        if excess > 0 and excess > extra_bytes():
            raise MessageRefused(
                "The author has used up its storage quota at the receiving site.",
                "That site can raise `extra_quota_mb` in its site.toml.",
            )


def _study_of(document: Document[Body]) -> str:
    body = document.body
    return body.study if isinstance(body, AboutStudy) else document.id if isinstance(body, Study) else ""


def _disk_use(document: Document[Body]) -> int:
    return max(-(-document.size // _BLOCK_BYTES) * _BLOCK_BYTES, MIN_PROPOSAL_BYTES * isinstance(document.body, Study))
