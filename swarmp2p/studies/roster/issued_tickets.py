"""The consortium tickets that this site has issued."""

from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Self

from swarmp2p.peer.hosting.invitation_ticket import InvitationTicket
from swarmp2p.peer.hosting.issued_tickets import TICKETS_DIR, IssuedTicket, read_issued_tickets, save_issued_ticket
from swarmp2p.studies.documents import SiteId
from swarmp2p.studies.site import Site


@dataclass(frozen=True, slots=True)
class IssuedConsortiumTicket(IssuedTicket):
    """The inviter's record of a consortium ticket."""

    replaces: SiteId | None
    holder: SiteId | None = None
    expires: int | None = None
    """The Unix time at which the proposal to admit the holder expires."""

    @classmethod
    def load_all(cls, site: Site) -> dict[str, Self]:
        """Return a site's tickets by the name of the invited site."""
        return {item.name: item for item in read_issued_tickets(site.state_dir / TICKETS_DIR, cls).values()}

    def for_consortium(self, site: Site, endpoints: Sequence[tuple[str, int]]) -> InvitationTicket:
        """Build the ticket to send."""
        return replace(
            self.ticket(site.first_swarm.name, site.key, endpoints, site.home), consortium=site.first_swarm.digest
        )

    def path(self, site: Site) -> Path:
        return site.state_dir / TICKETS_DIR / f"{self.name.casefold()}.json"

    def save(self, site: Site) -> None:
        save_issued_ticket(self.path(site), asdict(self), is_update=self.holder is not None)
