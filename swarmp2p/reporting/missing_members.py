"""The members without which a swarm cannot continue, as `status`, `check` and the dashboard show them."""

from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from swarmp2p.core.chain_view import View
from swarmp2p.core.config import Config
from swarmp2p.core.errors import SwarmError
from swarmp2p.core.round_rules import count_awaited_members
from swarmp2p.core.types import Address, Phase
from swarmp2p.peer.files.masking_partners import read_masking_partners
from swarmp2p.peer.status.status_text import describe_missing_members


@dataclass(frozen=True, slots=True)
class MissingMembers:
    """The number of members that must still join, the unused tickets in the local home, and a phrase for both."""

    count: int = 0
    tickets: tuple[str, ...] = ()
    phrase: str = ""

    @classmethod
    def read(cls, home: Path, manifest: Path, view: View, config: Config) -> "MissingMembers":
        """Find the missing members. The tickets are left out if they are unreadable, or belong to another swarm."""
        count = count_awaited_members(view, config)
        if not count:
            return cls()

        from swarmp2p.peer.files.roster_file import RosterFile
        from swarmp2p.peer.hosting.home_description import describe_home  # Slow to import.
        from swarmp2p.peer.hosting.stored_role import Role
        from swarmp2p.peer.hosting.ticket_store import unused_ticket_names

        tickets: list[str] = []
        with suppress(SwarmError, OSError):
            if describe_home(home, manifest).role is not Role.MANUAL:
                tickets = unused_ticket_names(home, view, RosterFile(home, config.founders[0]))
        return cls(count, tuple(tickets), describe_missing_members(view, config, tickets))


def find_required_sites(home: Path, contract: Address, view: View, config: Config) -> list[Address]:
    """Return the owners whose updates are missing from a masked round that cannot end without them."""
    if not config.mask_group or view.phase is not Phase.COLLECTING:
        return []

    from swarmp2p.peer.files.roster_file import RosterFile  # Slow to import.

    trainers = {member.owner for member in view.members if not member.is_observer}
    required = trainers if len(trainers) <= config.min_updates else set()
    with suppress(SwarmError, OSError):
        required |= read_masking_partners(home, contract, RosterFile(home, config.founders[0]).current)
    return sorted(required - {member.owner for member in view.members if view.submitted >> member.index & 1})
