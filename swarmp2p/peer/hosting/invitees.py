"""The sites that a home knows to have been invited, so that the contributions can name those that never joined."""

import logging
from pathlib import Path

from swarmp2p.control.audit.record_file import MALFORMED_DATA_ERRORS
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.core.contributions import Invitee
from swarmp2p.core.errors import SwarmError
from swarmp2p.peer.files.roster_file import RosterFile
from swarmp2p.peer.hosting.stored_role import Role, read_role

_log = logging.getLogger(__name__)


def read_invitees(home: Path, terms: Manifest) -> list[Invitee]:
    """Return the sites that the roster or the tickets in `home` allow to train, or once did.

    They are only for display, so a damaged file is ignored.
    """
    invitees: list[Invitee] = []
    try:
        roster = RosterFile(home, terms.founders[0])
        invitees += _list_admitted_sites(roster)
        # With any other role, the home's tickets lead to another swarm.
        if read_role(home, terms) in (Role.FOUNDER, Role.PARTNER):
            invitees += _read_ticket_holders(home, roster)
    except (SwarmError, OSError, *MALFORMED_DATA_ERRORS) as error:
        _log.debug("Could not read all invited sites from %s: %s", home, error)
    return invitees


def _list_admitted_sites(roster: RosterFile) -> list[Invitee]:
    return [
        Invitee(admission.name, key, is_canceled=key in roster.current.revoked)
        for key, admission in roster.current.admissions.items()
        if admission.max_weight > 0
    ]


def _read_ticket_holders(home: Path, roster: RosterFile) -> list[Invitee]:
    from swarmp2p.peer.hosting.ticket_store import TicketStore  # Slow to import.

    return [
        Invitee(issued.name, issued.address, is_canceled=issued.is_revoked or issued.declined)
        for issued in TicketStore(home, roster).all().values()
        if issued.max_weight > 0
    ]
