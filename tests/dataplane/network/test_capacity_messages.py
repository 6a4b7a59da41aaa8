"""The announcement of a member's capacity."""

import pytest

from swarmp2p.core.capacity import Capacity, CapacityAnnouncement
from swarmp2p.core.errors import MessageRefused
from swarmp2p.dataplane.network.messages import (
    decode_capacity_announcement,
    encode_capacity_announcement,
    encode_cbor_list,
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
