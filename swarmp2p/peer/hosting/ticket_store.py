"""The invitation tickets that a member of one swarm has issued, as stored in its home."""

from dataclasses import KW_ONLY, asdict, dataclass
from pathlib import Path

from swarmp2p.common.locks import locked
from swarmp2p.core.chain_view import View
from swarmp2p.core.errors import ConfigError
from swarmp2p.core.types import Address
from swarmp2p.peer.hosting.issued_tickets import (
    TICKETS_DIR,
    IssuedTicket,
    read_issued_tickets,
    save_issued_ticket,
)
from swarmp2p.peer.hosting.ticket_messages import (
    FILE_DOWNLOAD_CHUNK_BYTES as FILE_DOWNLOAD_CHUNK_BYTES,
)
from swarmp2p.peer.hosting.ticket_messages import (
    MEMBER_NAME_PATTERN,
)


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

    @property
    def address(self) -> Address | None:
        """The Ethereum address of the invitation ticket's holder, or None if no key has presented the ticket yet."""
        return bytes.fromhex(self.holder) or None


class TicketStore:
    """The invitation tickets that a member has issued to prospective members, stored as one file each in its home
    directory.
    """

    def __init__(self, home: Path) -> None:
        self._folder = home / TICKETS_DIR

    def all(self) -> dict[str, IssuedInvitationTicket]:
        """Return all issued invitation tickets, keyed by the invitee's name."""
        return read_issued_tickets(self._folder, IssuedInvitationTicket)

    def put(self, issued: IssuedInvitationTicket, *, is_update: bool = False) -> IssuedInvitationTicket:
        """Store an invitation ticket, and return it. See `save_issued_ticket` for `is_update`."""
        record = asdict(issued)
        if not issued.seat:  # Earlier releases refuse this key, which they should do only if it matters.
            del record["seat"]
        path = self._folder / f"{require_valid_member_name(issued.name)}.json"
        save_issued_ticket(path, record, is_update=is_update)
        return issued

    def remove(self, name: str) -> None:
        """Revoke the invitation ticket of the invitee `name`, if there is one."""
        if self._folder.is_dir():
            with locked(self._folder):
                (self._folder / f"{name}.json").unlink(missing_ok=True)


def unused_ticket_names(home: Path, view: View) -> list[str]:
    """Return the names on the tickets in `home` whose holders have not joined the swarm that `view` shows."""
    owners = {member.owner for member in view.members}
    tickets = TicketStore(home).all().values()
    return sorted(issued.name for issued in tickets if not issued.used and issued.address not in owners)
