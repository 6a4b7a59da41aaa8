"""The contributions list the invited sites that never joined, and warn only if promised members are missing."""

from dataclasses import astuple

import pytest

from swarmp2p.core.contributions import Invitee, describe_shortfall, list_contributions
from swarmp2p.core.merge_tally import MemberTally, MergeTally

NORTH = b"n" * 20
SOUTH = b"s" * 20
EAST = b"e" * 20
OTHER = b"o" * 20
NAMES = {NORTH: "north", SOUTH: "south"}
EAST_TICKET = Invitee("east", None)


def build_tally(merges=4):
    """Return a tally in which north and south took part in every merge."""
    tally = MergeTally(merges=merges, head_round=merges)
    for owner in (NORTH, SOUTH):
        tally.members[owner.hex()] = MemberTally(owner.hex(), weight=100, merges=merges, possible_merges=merges)
    return tally


def list_rows(*invitees, promised=3, tally=None, names=NAMES, is_paced=False):
    tally = tally or build_tally()
    return list_contributions(
        tally, {}, names, rule="weighted_mean/1", is_paced=is_paced, initial_members=promised, invitees=invitees
    )


def find_absent(*invitees, **options):
    """Return the name of each absent site, and whether it causes a warning."""
    rows = list_rows(*invitees, **options)
    return [(row.name, bool(describe_shortfall(row))) for row in rows if row.role == "absent"]


def test_an_absent_site_has_no_merges_and_no_shares_and_changes_no_other_row():
    east, *members = list_rows(EAST_TICKET)
    assert astuple(east) == ("east", "", 0, 4, 0.0, None, "absent", None, True, None, True)
    assert str(east) == "east: in 0 of 4 merges, never joined"
    assert "east has never joined" in describe_shortfall(east)
    assert members == [*list_rows(promised=2)]


@pytest.mark.parametrize(
    ("promised", "is_paced", "warns"), [(3, False, True), (2, False, False), (1, False, False), (3, True, False)]
)
def test_only_a_missing_initial_member_of_an_unpaced_swarm_causes_a_warning(promised, is_paced, warns):
    assert find_absent(EAST_TICKET, promised=promised, is_paced=is_paced) == [("east", warns)]


@pytest.mark.parametrize(("merges", "expected"), [(0, []), (1, [("east", True)])])
def test_nobody_is_absent_before_the_first_merge(merges, expected):
    assert find_absent(EAST_TICKET, tally=build_tally(merges)) == expected


def test_unnamed_rows_fill_the_gap_that_the_invitees_leave():
    assert find_absent(promised=2) == []
    assert find_absent(promised=3) == [("unknown site 1", True)]
    assert find_absent(promised=4) == [("unknown site 1", True), ("unknown site 2", True)]
    assert find_absent(EAST_TICKET, promised=4) == [("east", True), ("unknown site 1", True)]


@pytest.mark.parametrize(("promised", "expected"), [(3, [("east", True)]), (2, [])])
def test_a_canceled_ticket_is_listed_only_if_members_are_missing(promised, expected):
    assert find_absent(Invitee("east", None, is_canceled=True), promised=promised) == expected


@pytest.mark.parametrize(
    ("third", "expected"),
    [
        (MemberTally(OTHER.hex()), []),
        (MemberTally(OTHER.hex(), has_left=True), []),
        (MemberTally(OTHER.hex(), is_observer=True, weight=100), []),
        (MemberTally(OTHER.hex(), is_observer=True), [("unknown site 1", True)]),
    ],
    ids=["silent member", "former member", "observer that has trained", "observer"],
)
def test_every_site_that_was_ever_a_training_member_counts_as_present(third, expected):
    tally = build_tally()
    tally.members[OTHER.hex()] = third
    assert find_absent(tally=tally) == expected


def test_a_member_is_recognized_by_its_owner_and_by_its_node_key():
    tally = build_tally()
    tally.owners[OTHER.hex()] = SOUTH.hex()
    assert find_absent(Invitee("", NORTH), Invitee("node", OTHER), tally=tally, promised=2) == []


@pytest.mark.parametrize("names", [NAMES, NAMES | {SOUTH: "a local name"}])
def test_the_unused_ticket_of_a_replacement_is_not_another_site(names):
    invitees = [Invitee("south", SOUTH, is_canceled=True), Invitee("south", None)]
    assert find_absent(*invitees, names=names, promised=2) == []


def test_a_replacement_does_not_hide_a_missing_member():
    tally = build_tally()
    tally.members[SOUTH.hex()].has_left = True
    tally.members[OTHER.hex()] = MemberTally(OTHER.hex(), weight=100)
    assert find_absent(tally=tally, names=NAMES | {OTHER: "south"}) == [("unknown site 1", True)]


@pytest.mark.parametrize("promised", [2, 3])
def test_an_absent_site_with_several_records_has_one_row(promised):
    invitees = [Invitee("", EAST), Invitee("east", OTHER, is_canceled=True), Invitee("east", EAST)]
    rows = [row for row in list_rows(*invitees, promised=promised) if row.role == "absent"]
    assert [(row.name, row.address) for row in rows] == [("east", f"0x{EAST.hex()}")]


def test_absent_founders_have_their_local_names_or_else_their_addresses():
    absent = find_absent(Invitee("", EAST), Invitee("", OTHER), names=NAMES | {EAST: "east"}, promised=4)
    assert absent == [(f"0x{OTHER.hex()}", True), ("east", True)]
