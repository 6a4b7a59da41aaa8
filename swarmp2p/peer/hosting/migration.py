"""The step that brings a founder's home from before the roster, which came with release 0.4.0, to today's format.

Such a home has its members in the tickets' files, and its orders in `orders.json`. The step only adds facts to the roster,
which is replaced atomically, and a fact that is added twice counts once. The tickets stay as they are, and `orders.json` is
deleted last. The next start therefore completes an interrupted migration, and a restored backup is migrated again.
"""

from collections.abc import Collection, Iterable
from dataclasses import replace
from pathlib import Path

from swarmp2p.common.state_files import read_saved_command_state
from swarmp2p.control.terms.roster_facts import Renewal, Revocation
from swarmp2p.core.types import Address
from swarmp2p.peer.hosting.founder_records import FounderRecords, build_admission
from swarmp2p.peer.hosting.ticket_store import IssuedInvitationTicket

OLD_ORDERS_FILE = "orders.json"


def migrate_home(home: Path, records: FounderRecords, contract: Address) -> None:
    """Move the used tickets and the orders for the swarm `contract` into the roster. This call blocks."""
    if records.roster.refresh().rule.cofounders:  # Only sole founders had orders and admitted members alone.
        return
    admitted = records.roster.current.used_tickets
    tickets = [issued for issued in records.tickets.all().values() if issued.address]
    _admit(records, (issued for issued in tickets if issued.used and issued.digest not in admitted))
    if not (orders := read_saved_command_state(home / OLD_ORDERS_FILE)):
        return
    ticket_by_holder = {issued.holder: issued for issued in tickets}
    for key in orders["revoked"]:
        issued = ticket_by_holder.get(key)
        name, digest = (f"0x{key}", "") if issued is None else (issued.name, issued.digest)
        records.sign(Revocation(name, bytes.fromhex(key), digest))
    records.sign(*(Renewal(bytes.fromhex(key), orders["members_until"]) for key in orders["extended"]))
    if orders["stop"]:
        records.stop(contract)
    (home / OLD_ORDERS_FILE).unlink(missing_ok=True)


def adopt_late_members(records: FounderRecords, enrolled: Collection[Address]) -> None:
    """Record the members that got their invitation before the migration, but have enrolled only since."""
    if records.roster.current.rule.cofounders:
        return
    unknown = {*enrolled} - records.roster.current.admissions.keys()
    _admit(records, (issued for issued in records.tickets.all().values() if issued.address in unknown))


def _admit(records: FounderRecords, tickets: Iterable[IssuedInvitationTicket]) -> None:
    """Only the chain knows when these memberships expire."""
    records.sign(*(replace(build_admission(issued, 0), expires=0) for issued in tickets))
