"""The signed list of seats. interop/acceptance/embedding/accept_create.py runs the validators."""

from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from swarmp2p.common.home import SEATS_FILE
from swarmp2p.common.identity import Key
from swarmp2p.common.state_files import save_command_state
from swarmp2p.control.terms.roster_facts import Revocation, SeatOffer
from swarmp2p.control.validator.program import Genesis
from swarmp2p.core.errors import ConfigError, NotAMember
from swarmp2p.core.types import Status
from swarmp2p.peer.files.roster_file import RosterFile
from swarmp2p.peer.hosting import member_validator
from swarmp2p.peer.hosting.seats import MAX_SEATS, Seats
from swarmp2p.peer.hosting.ticket_planning import plan_ticket

FOUNDER, SOUTH, EAST, DEVICE = map(Key.from_seed, ["founder", "south", "east", "device"])
GENESIS = Genesis(FOUNDER.address, bytes(32))
HOLDERS = FOUNDER.address, SOUTH.address, EAST.address


def store_listed_seats(home):
    listed = bytes(65) + b"".join(HOLDERS)
    state = {"genesis": str(GENESIS), "seats": listed.hex(), "occupied": {FOUNDER.address.hex(): []}}
    save_command_state(home / SEATS_FILE, state)


def test_the_founder_the_roster_and_a_stored_list_give_seats(tmp_path):
    assert Seats(tmp_path, GENESIS).holders == {FOUNDER.address}
    store_listed_seats(tmp_path)
    Seats(tmp_path, GENESIS).save()
    roster = RosterFile()
    roster.sign([SeatOffer(DEVICE.address, is_taken=True)], FOUNDER)
    assert Seats(tmp_path, GENESIS, roster).holders == {*HOLDERS, DEVICE.address}


async def test_a_seat_needs_a_membership_and_lists_only_its_holders_addresses(tmp_path):
    store_listed_seats(tmp_path)
    seats = Seats(tmp_path, GENESIS)
    own, other = (f"/ip4/192.0.2.1/tcp/1/p2p/{key.peer_id}" for key in (SOUTH, DEVICE))
    recorded = {SOUTH.address: [own, other, "nonsense", f"/ip4/[/tcp/x/p2p/{SOUTH.peer_id}"]}
    members = [SimpleNamespace(address=key.address, status=Status.ACTIVE) for key in (SOUTH, DEVICE)]
    await seats.refresh(contract_with(recorded, term=1), view_of(members))
    assert Seats(tmp_path, GENESIS).occupied == {SOUTH.address: [own]}

    await seats.refresh(contract_with({}, term=0), view_of([]))  # The holder has yet to join the next experiment.
    assert seats.occupied == {SOUTH.address: [own]}
    revoked = RosterFile()
    revoked.sign([Revocation("south", SOUTH.address, "")], FOUNDER)
    await Seats(tmp_path, GENESIS, revoked).refresh(contract_with(recorded, term=1), view_of(members))
    assert Seats(tmp_path, GENESIS).occupied == {}


@pytest.mark.parametrize(("validators", "waits"), [(["founder", "south"], True), (["founder"], False)])
async def test_a_validator_stays_for_its_handover_if_only_the_founder_has_reported_its_revocation(
    tmp_path, monkeypatch, validators, waits
):
    monkeypatch.setattr(member_validator, "has_membership_ended", AsyncMock(return_value=False))
    monkeypatch.setattr(member_validator, "wait_for_handover", handover := AsyncMock(return_value=True))
    status = SimpleNamespace(validators=validators, changing=False)
    node = SimpleNamespace(status=status, account="south", url="", directory=tmp_path)
    home, routes = SimpleNamespace(path=tmp_path, key=SOUTH), SimpleNamespace(departing=frozenset())
    validator = member_validator.MemberValidator(home, node, routes, Seats(tmp_path, GENESIS))
    await validator.retire_if_removed(bytes(20))
    assert not handover.called

    with pytest.raises(NotAMember):
        await validator.watch_inquiry(AsyncMock(side_effect=NotAMember("The key is revoked.")))
    await validator.retire_if_removed(bytes(20))
    assert (handover.called, SOUTH.address in routes.departing) == (waits, waits)


def contract_with(addresses, term):
    """Return a contract at which every key outside the view has enrolled `term` times."""
    former = SimpleNamespace(term=term, status=Status.NONE)
    return SimpleNamespace(addresses=AsyncMock(return_value=addresses), member=AsyncMock(return_value=former))


def view_of(members):
    return SimpleNamespace(members=members, member={member.address: member for member in members}.get)


def test_tickets_carry_a_requested_seat_until_none_is_left():
    tickets = {}
    for number in range(MAX_SEATS - 1):
        tickets[str(number)] = plan_ticket(tickets, str(number), True, seat=True)
    assert all(ticket.seat for ticket in tickets.values())
    with pytest.raises(ConfigError, match="seats"):
        plan_ticket(tickets, "late", True, seat=True)
    with pytest.raises(ConfigError, match="`days`"):
        plan_ticket({}, "brief", True, days=1)
    assert plan_ticket(tickets, "late", True, seat=False).days == 365


def issue_tickets(**seats):
    tickets = {}
    for name, seat in seats.items():
        tickets[name] = plan_ticket(tickets, name, True, seat=seat)
    return tickets


def test_tickets_carry_a_seat_until_there_are_four_and_whenever_one_is_requested():
    tickets = issue_tickets(a=None, b=False, c=True, d=None, e=None, f=True, g=None)
    assert [name for name, issued in tickets.items() if issued.seat] == ["a", "c", "d", "f"]
    assert (plan_ticket(tickets, "a", True).seat, plan_ticket(tickets, "e", True).seat) == (True, False)


def test_a_word_is_not_taken_for_a_seat():
    with pytest.raises(ConfigError, match="Invalid value for `seat`: 'no'"):
        issue_tickets(a="no")


@pytest.mark.parametrize(
    ("change", "is_vacant"),
    [({"is_revoked": True, "used": True}, True), ({"last_day": 0}, True), ({"last_day": 0, "used": True}, False)],
)
def test_the_next_ticket_gets_a_seat_that_has_become_vacant(change, is_vacant):
    tickets = issue_tickets(a=None, b=None, c=None)
    tickets["b"] = replace(tickets["b"], **change)
    assert plan_ticket(tickets, "d", True).seat == is_vacant
