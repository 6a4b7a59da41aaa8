"""The choice of a sparse swarm's sessions, and the notices from which it follows."""

import cbor2
import pytest

from swarmp2p import timeouts
from swarmp2p.core.errors import MessageRefused
from swarmp2p.dataplane.network.neighbor_notices import decode_notice, encode_notice
from swarmp2p.dataplane.network.neighborhood import (
    LOST_HUB_MEMORY,
    NEEDS_ALL_SESSIONS,
    REQUESTED_SESSION_SECONDS,
    SEARCH_STEP,
    Links,
    Neighborhood,
    Notice,
)

MEMBERS = [bytes([number]) * 20 for number in range(255)]
HUB = MEMBERS[0]
WITH_HUB = Links({HUB: 2}, dialable=[HUB])


@pytest.fixture(autouse=True)
def unloaded_machine(monkeypatch):
    monkeypatch.setattr(timeouts, "load_factor", lambda: 1.0)


def fifth_member(size=32, offline=(), older=(), links=WITH_HUB, forwards_calls=True):
    neighborhood = Neighborhood(MEMBERS[5])
    neighborhood.order = MEMBERS[:size]
    sessions = {MEMBERS[i]: NEEDS_ALL_SESSIONS if i in older else 2 for i in range(1, size) if i not in offline}
    neighborhood.notices[HUB] = Notice(is_hub=True, forwards_calls=forwards_calls, sessions=sessions)
    neighborhood.update(links, 0.0)
    return neighborhood


def wanted(neighborhood):
    return [member[0] for member in neighborhood.order if neighborhood.wants(member) and member != MEMBERS[5]]


@pytest.mark.parametrize("size", [8, 32, 255])
def test_three_sessions_show_every_member_at_any_size(size):
    neighborhood = fifth_member(size)
    assert wanted(neighborhood) == [0, 4, 6]
    assert len(neighborhood.listed) == size - 2


def test_ring_closes_around_offline_members_and_keeps_dialing_only_the_adjacent_ones():
    assert wanted(fifth_member(offline=range(3, 20))) == [0, 2, 4, 6, 20]


def test_older_clients_partners_and_requested_members_get_sessions():
    neighborhood = fifth_member(older=[9])
    neighborhood.partners = lambda: [MEMBERS[12]]
    neighborhood.request(MEMBERS[20], 0.0)
    neighborhood.update(WITH_HUB, 1.0)
    assert wanted(neighborhood) == [0, 4, 6, 9, 12, 20]
    neighborhood.update(WITH_HUB, REQUESTED_SESSION_SECONDS)
    assert wanted(neighborhood) == [0, 4, 6, 9, 12]


@pytest.mark.parametrize(("links", "forwards_calls"), [(Links(), True), (Links({HUB: 2}), True), (WITH_HUB, False)])
def test_member_that_nobody_could_reach_through_the_hub_widens_its_search_to_everybody(links, forwards_calls):
    neighborhood = fifth_member(links=links, forwards_calls=forwards_calls)
    counts = []
    for step in range(4):
        neighborhood.update(links, step * SEARCH_STEP)
        counts.append(len(wanted(neighborhood)))
    assert counts == [1, 2, 4, 31]


@pytest.mark.parametrize("links", [WITH_HUB, Links(handshaking=[HUB])])
def test_overloaded_hub_causes_no_further_dials_but_a_silent_one_is_passed_over(links):
    neighborhood = fifth_member(links=Links())
    for now in range(1, 30):
        neighborhood.update(links, now)
        assert wanted(neighborhood) == [0]
    neighborhood.update(links, 31)
    assert wanted(neighborhood) == [0, 1]


def test_members_of_a_lost_hub_stay_online_for_a_while():
    neighborhood = fifth_member()
    only_ring = Links({MEMBERS[4]: 3})
    neighborhood.update(only_ring, 1.0)
    assert MEMBERS[20] in neighborhood.listed
    assert HUB not in neighborhood.listed
    neighborhood.update(only_ring, 1.0 + LOST_HUB_MEMORY)
    assert not neighborhood.listed


def test_members_stay_online_while_a_restarted_hub_lists_few_of_them():
    neighborhood = fifth_member()
    reconnected = Links({HUB: 9}, dialable=[HUB])
    neighborhood.update(reconnected, 1.0)
    neighborhood.notices[HUB] = Notice(is_hub=True)
    neighborhood.update(reconnected, 2.0)
    assert MEMBERS[20] in neighborhood.listed


def test_a_notice_cannot_add_a_stranger():
    neighborhood = fifth_member(8)
    neighborhood.notices[HUB] = Notice(is_hub=True, sessions={MEMBERS[7]: 2, MEMBERS[99]: 2})
    neighborhood.update(WITH_HUB, 1.0)
    assert neighborhood.listed == {MEMBERS[7]}


def test_a_frame_holds_only_the_changes():
    before = dict.fromkeys(MEMBERS, 2)
    notice = Notice(True, False, True, {**dict.fromkeys(MEMBERS[2:], 2), MEMBERS[1]: 7})
    frame = encode_notice(notice, before)
    assert cbor2.loads(frame) == [1, 0, 1, [[MEMBERS[0], 0], [MEMBERS[1], 7]]]
    assert decode_notice(frame, before) == notice


@pytest.mark.parametrize(
    "changes", [[[b"short", 2]], [[HUB, -1]], [[HUB]], [7], b"", [[number.to_bytes(20), 2] for number in range(600)]]
)
def test_invalid_notice_is_refused(changes):
    with pytest.raises(MessageRefused):
        decode_notice(cbor2.dumps([0, 0, 0, changes]), {})
