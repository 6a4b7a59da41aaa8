"""The invitation tickets that a member of one swarm has issued, as stored in its home."""

from dataclasses import KW_ONLY, asdict, dataclass, replace
from pathlib import Path
from typing import Self

from swarmp2p.common.locks import locked
from swarmp2p.control.terms.manifest import SECONDS_PER_DAY
from swarmp2p.control.terms.roster import Roster
from swarmp2p.control.terms.roster_facts import Admission
from swarmp2p.core.chain_view import View
from swarmp2p.core.errors import ConfigError
from swarmp2p.core.types import Address
from swarmp2p.peer.files.roster_file import RosterFile
from swarmp2p.peer.hosting.issued_tickets import TICKETS_DIR, IssuedTicket, read_issued_tickets, save_issued_ticket
from swarmp2p.peer.hosting.ticket_messages import FILE_DOWNLOAD_CHUNK_BYTES as FILE_DOWNLOAD_CHUNK_BYTES
from swarmp2p.peer.hosting.ticket_messages import MEMBER_NAME_PATTERN


def require_valid_member_name(name: str) -> str:
    """Return `name`, or raise `ConfigError` if it is not a valid member name."""
    if not isinstance(name, str) or not MEMBER_NAME_PATTERN.fullmatch(name):
        raise ConfigError(
            f"Invalid member name: {name!r}.",
            "Use 1 to 40 letters, digits, underscores, dots or dashes, and do not start with a dot or a dash.",
        )
    return name


@dataclass(frozen=True, slots=True)
class IssuedInvitationTicket(IssuedTicket):
    """The inviter's record of one invitation ticket.

    Its holder may become a swarm member for `days` days, with an aggregation weight of at most `max_weight`.
    """

    days: float
    max_weight: int
    _: KW_ONLY
    holder: str = ""
    """The hexadecimal address of the first key that presented the ticket, or an empty string."""
    agreement: tuple[str, str] | None = None
    """The CID of the terms that the holder has signed as a founder, and its signature."""
    used: bool = False
    """Whether the holder has become a member."""
    declined: bool = False
    """Whether its holder has said that it will not take part. A later approval withdraws that."""
    seat: bool = False
    """Whether its holder runs a validator, in a swarm whose founder chooses them."""
    has_own_days: bool = False
    """Whether the inviter has stated `days`, which rules out automatic renewal."""
    is_limit_ordered: bool = False
    """Whether `max_weight` is from an order, so that a larger weight counts as that limit instead of being refused."""
    is_revoked: bool = False
    """Whether the roster refuses the ticket and its holder. This is not stored."""

    @classmethod
    def of(cls, admission: Admission) -> Self:
        """Return the limits and the holder of a used ticket, with a new secret."""
        days = admission.duration / SECONDS_PER_DAY
        return cls(
            admission.name, days, admission.max_weight, holder=admission.key.hex(), used=True, seat=admission.seat,
            has_own_days=not admission.is_renewable,
        )  # fmt: skip

    @property
    def address(self) -> Address | None:
        """The Ethereum address of the invitation ticket's holder, or None if no key has presented the ticket yet."""
        return bytes.fromhex(self.holder) or None


class TicketStore:
    """The invitation tickets that a member has issued, stored as one file each in its home directory.

    A sole founder passes its `roster`, which then decides what has become of each ticket.
    """

    def __init__(self, home: Path, roster: RosterFile | None = None) -> None:
        self._folder = home / TICKETS_DIR
        self._roster = roster or RosterFile()

    def all(self) -> dict[str, IssuedInvitationTicket]:
        """Return all issued invitation tickets, keyed by the invitee's name."""
        roster = self._roster.refresh()
        stored = read_issued_tickets(self._folder, IssuedInvitationTicket)
        return {name: _apply_roster(issued, roster) for name, issued in stored.items()}

    def put(self, issued: IssuedInvitationTicket, *, is_update: bool = False) -> IssuedInvitationTicket:
        """Store an invitation ticket, and return it. See `save_issued_ticket` for `is_update`."""
        record = asdict(issued)
        del record["is_revoked"]
        path = self._folder / f"{require_valid_member_name(issued.name)}.json"
        save_issued_ticket(path, record, is_update=is_update)
        return issued

    def remove(self, name: str) -> None:
        """Revoke the invitation ticket of the invitee `name`, if there is one."""
        if self._folder.is_dir():
            with locked(self._folder):
                (self._folder / f"{name}.json").unlink(missing_ok=True)


def _apply_roster(issued: IssuedInvitationTicket, roster: Roster) -> IssuedInvitationTicket:
    if (admission := roster.used_tickets.get(issued.digest)) is not None:
        issued = replace(issued, holder=admission.key.hex(), used=True)
    if issued.digest in roster.revoked_tickets or issued.address in roster.revoked:
        return replace(issued, used=True, is_revoked=True)
    return replace(issued, last_day=0) if issued.digest in roster.withdrawn_tickets and not issued.used else issued


def unused_ticket_names(home: Path, view: View, roster: RosterFile | None = None) -> list[str]:
    """Return the names on the tickets in `home` whose holders have not joined the swarm that `view` shows."""
    owners = {member.owner for member in view.members}
    admitted = set() if roster is None else {admission.key for admission in roster.current.current_admissions}
    tickets = TicketStore(home, roster).all().values()
    awaited = (issued for issued in tickets if not issued.used or issued.address in admitted)
    return sorted(issued.name for issued in awaited if issued.address not in owners)
