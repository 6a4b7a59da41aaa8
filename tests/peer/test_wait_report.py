"""A wait in words."""

import json
from dataclasses import replace

import pytest

from swarmp2p.core.wait_reasons import AwaitedMember, MemberState, Wait, WaitReason
from swarmp2p.peer.status.wait_report import WaitReport, report_wait
from tests.core.builders import CONFIG, address, collecting

NAMES = {address(index): name for index, name in enumerate(["north", "south", "east", *"abcde"])}


def report(wait, view=None, config=CONFIG, **options):
    return report_wait(wait, view or collecting(4, 0b11), config, name_of=NAMES.get, **options)


@pytest.mark.parametrize("reason", WaitReason)
def test_every_reason_has_a_text_that_survives_the_status_file(reason):
    each = report(Wait(reason, (AwaitedMember(address(1), MemberState.OFFLINE),), 70.0, count=2), unix_offset=30)
    assert WaitReport.from_json(json.loads(json.dumps(each.to_json())) | {"key of a later release": 1}) == each
    assert (each.until, each.is_problem) == (100, True)
    assert each.text in each.describe(3, now=40) or reason is WaitReason.MODEL


def test_members_have_their_names_and_states_and_long_lists_are_cut():
    states = [MemberState.UNAVAILABLE, MemberState.OFFLINE, MemberState.TRAINING, *[MemberState.UNKNOWN] * 4]
    members = tuple(AwaitedMember(address(index), state) for index, state in enumerate(states))
    assert report(Wait(WaitReason.UPDATES, members, count=8), me=address(0)).text == (
        "7 of 8 members: north (this member, has no new data, or cannot train), south (not connected), east (training), "
        "a, b and 2 more"
    )


def test_the_limit_is_named_until_it_has_passed():
    each = report(Wait(WaitReason.MERGE, (AwaitedMember(address(1)),), until=600))
    assert each.describe(3, now=0) == "Round 3 is waiting for the merge by south, for up to 10 min"
    assert each.describe(3, now=600) == "Round 3 is waiting for the merge by south"
    assert not each.is_problem


def test_the_first_round_says_how_to_start_without_a_member():
    joining = Wait(WaitReason.JOINING, count=1)
    each = report(joining, tickets=["east"])
    assert each.describe(1, now=0) == "The first round is waiting for 1 of 4 members to join (not joined yet: east)"
    assert "--revoke" in each.hint
    assert not report(replace(joining, until=600)).hint, "It starts by itself."
    assert not report(joining, collecting(1, 0b1)).hint, "Too few members are left."
    assert "cannot start with fewer" in report(joining, config=replace(CONFIG, min_updates=4)).hint
    assert not report(joining, tickets=["east", "west"]).hint, "Either of them is enough."


def test_a_founder_that_has_not_joined_is_named():
    config = replace(CONFIG, founders=(address(0), address(2)))
    assert report(Wait(WaitReason.JOINING, count=1), collecting(2), config).text.endswith("(not joined yet: east)")


def test_a_revoked_site_is_no_problem_unless_it_has_a_new_ticket():
    joining = Wait(WaitReason.JOINING, count=1)
    view = collecting(3, 0b111, extend_at=1)
    each = report(joining, view, revoked=["east"])
    assert (each.text, each.is_problem) == ("1 of 4 members to join (revoked: east)", False)
    assert "revoke(" not in each.hint
    assert report(joining, view, revoked=["east"], tickets=["east"]).is_problem


@pytest.mark.parametrize("is_table_fit", [True, False])
def test_a_table_fit_that_lacks_a_site_names_the_next_fit_instead_of_going_on_without_masks(is_table_fit):
    wait = Wait(WaitReason.MASKING_PARTNERS, (AwaitedMember(address(2), MemberState.OFFLINE),))
    config = replace(CONFIG, mask_group=1, min_updates=3)
    hint = report(wait, collecting(3, 0b11), config, is_table_fit=is_table_fit).hint
    assert hint.startswith("Secure aggregation needs the updates of 3 members. Start the missing ones")
    assert ("`swarmp2p open --again`" in hint) is is_table_fit
    assert ("without masks" in hint) is not is_table_fit
