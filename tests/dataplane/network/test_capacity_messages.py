"""The announcement of a member's capacity."""

import pytest

from swarmp2p.core.capacity import Capacity, CapacityAnnouncement, PlanAdvice
from swarmp2p.core.errors import MessageRefused
from swarmp2p.dataplane.network.messages import (
    decode_capacity_announcement,
    decode_plan_advice,
    encode_capacity_announcement,
    encode_cbor_list,
    encode_plan_advice,
)


def test_announcement_has_the_specified_encoding():
    announcement = CapacityAnnouncement(7, Capacity(), Capacity(19, 4, 2, merges=False))
    data = encode_cbor_list(["capacity", 7, [0, 0, 0, 1], [20, 4, 2, 0]])
    assert encode_capacity_announcement(announcement) == data
    assert decode_capacity_announcement(data) == announcement


@pytest.mark.parametrize(
    "fields", [[42, 0, 0, 1], [0, 256, 0, 1], [0, 0, -1, 1], [0, 0, 0, 2], [0, 0, 0], "abcd", b"abcd"]
)
def test_invalid_capacity_is_refused(fields):
    with pytest.raises(MessageRefused):
        decode_capacity_announcement(encode_cbor_list(["capacity", 7, [0, 0, 0, 1], fields]))


@pytest.mark.parametrize(("hub", "field"), [(None, 0), (0, 1), (255, 256)])
def test_advice_has_the_documented_form(hub, field):
    advice = PlanAdvice(7, 0x1FF, 0, hub, serial=9)
    data = encode_cbor_list(["plan", 7, b"\x01\xff", b"", field, 9])
    assert encode_plan_advice(advice) == data
    assert decode_plan_advice(data) == advice


@pytest.mark.parametrize("fields", [[b"", b"", 257, 0], [b"", b"", "1", 0], [1, b"", 0, 0], [b"", b"", 0]])
def test_invalid_advice_is_refused(fields):
    with pytest.raises(MessageRefused):
        decode_plan_advice(encode_cbor_list(["plan", 7, *fields]))
