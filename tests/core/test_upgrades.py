"""The pause while members have different protocol numbers, on both sides of each boundary."""

from dataclasses import replace

import pytest

from swarmp2p.core.actions import SendUpdate, Train
from swarmp2p.core.decisions.upgrades import UPGRADE_WAIT_LIMIT, wait_for_upgrade
from swarmp2p.core.version import PROTOCOL
from swarmp2p.core.wait_reasons import AwaitedMember, Wait, WaitReason
from tests.core.builders import CONFIG, T0, a_store, address, collecting, merging, of, own_update, stopped, wanted

OLDER = PROTOCOL - 1
NEWER = PROTOCOL + 1
END = T0 + UPGRADE_WAIT_LIMIT


def seeing(numbers, **changes):
    """Return the state of member 0, which sees these protocol numbers by index."""
    protocols = {address(index): number for index, number in numbers.items()}
    return a_store(other_protocols=protocols, other_protocol_since=dict.fromkeys(protocols, T0), **changes)


def awaited(*indexes):
    return tuple(AwaitedMember(address(index)) for index in indexes)


@pytest.mark.parametrize(
    ("numbers", "expected"),
    [
        ({}, None),
        ({1: OLDER}, Wait(WaitReason.MEMBER_UPGRADE, awaited(1), END)),
        ({1: OLDER, 2: OLDER}, Wait(WaitReason.MEMBER_UPGRADE, awaited(1, 2))),
        ({1: NEWER}, Wait(WaitReason.OWN_UPGRADE, awaited(1), END)),
        ({1: OLDER, 2: NEWER}, Wait(WaitReason.OWN_UPGRADE, awaited(2))),
        ({9: OLDER}, None),
    ],
)
def test_the_wait_names_the_side_with_the_lower_number(numbers, expected):
    assert wait_for_upgrade(collecting(), seeing(numbers), CONFIG, T0) == expected


def test_a_paused_member_neither_trains_nor_submits():
    for action, changes in ((Train, {}), (SendUpdate, {"update": own_update()})):
        assert of(action, wanted(collecting(), seeing({}, **changes)))
        assert not of(action, wanted(collecting(), seeing({1: OLDER}, **changes)))


def test_one_member_pauses_the_others_for_a_day_unless_they_need_it():
    store = seeing({1: OLDER})
    assert wait_for_upgrade(collecting(), store, CONFIG, END - 1) is not None
    assert wait_for_upgrade(collecting(), store, CONFIG, END) is None
    assert wait_for_upgrade(collecting(), store, replace(CONFIG, min_updates=3), END) is None
    assert wait_for_upgrade(collecting(), store, replace(CONFIG, min_updates=4), END).until is None


def test_a_ready_member_pauses_while_nobody_has_submitted():
    assert wait_for_upgrade(collecting(), seeing({1: OLDER}, ready_rounds={address(0): 3}), CONFIG, T0) is not None


def test_a_revoked_member_pauses_nobody():
    store = seeing({1: OLDER}, revoked=frozenset([address(1)]))
    assert wait_for_upgrade(collecting(), store, CONFIG, T0) is None


@pytest.mark.parametrize(
    ("view", "changes"),
    [
        (collecting(submitted=0b0001), {}),
        (collecting(closed=True), {}),
        (collecting(submitted=0b0010), {"ready_rounds": {address(0): 3}}),
        (merging(), {}),
        (stopped(), {}),
    ],
)
def test_a_round_that_counts_on_this_member_is_finished(view, changes):
    assert wait_for_upgrade(view, seeing({1: OLDER, 2: OLDER}, **changes), CONFIG, T0) is None
