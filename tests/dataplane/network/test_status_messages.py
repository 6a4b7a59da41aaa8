"""The encoding of a member's status."""

import pytest

from swarmp2p.core.capacity import Capacity, CapacityAnnouncement, PlanAdvice
from swarmp2p.core.contributions import RoleNotice
from swarmp2p.core.errors import MessageRefused
from swarmp2p.core.member_status import CapacityReport, MemberStatus, UpdateSize
from swarmp2p.core.progress import BUSY_PHASES, Progress, WorkPhase
from swarmp2p.dataplane.network.messages import decode_status, encode_cbor_list, encode_status

DIGEST = bytes(range(32))
CAPACITY = CapacityAnnouncement(7, Capacity(), Capacity(19, 4, 2, merges=False))
WORK = Progress(7, WorkPhase.TRAINING, 50, dict(zip(BUSY_PHASES, (3, 4, 5), strict=True)))


@pytest.mark.parametrize(
    ("fields", "part"),
    [
        ({"is_ready": True}, ["ready"]),
        ({"work": WORK}, ["work", 2, 50, 3, 4, 5]),
        ({"is_finished": True}, ["finished"]),
        ({"end_request": 0}, ["end", 0]),
        ({"final_model": DIGEST}, ["final", DIGEST]),
        ({"role": RoleNotice("limited", 2, 7, 240)}, ["role", "limited", 2, 7, 240]),
        ({"size": UpdateSize(DIGEST, None)}, ["size", DIGEST, 0]),
        ({"size": UpdateSize(DIGEST, (0, 0))}, ["size", DIGEST, 0, 0, 0]),
        ({"size": UpdateSize(DIGEST, (255, 7), is_question=True)}, ["size", DIGEST, 1, 255, 7]),
        ({"capacity": CAPACITY}, ["capacity", 7, [0, 0, 0, 1], [20, 4, 2, 0]]),
        ({"report": CapacityReport(3, CAPACITY, 1)}, ["report", 3, 1, 7, [0, 0, 0, 1], [20, 4, 2, 0]]),
        ({"advice": PlanAdvice(7, 0x1FF, 0)}, ["plan", 7, b"\x01\xff", b"", 0]),
        ({"advice": PlanAdvice(7, 0, 2, hub=0)}, ["plan", 7, b"", b"\x02", 1]),
        ({"advice": PlanAdvice(7, 0, 0, hub=255)}, ["plan", 7, b"", b"", 256]),
    ],
)
def test_each_part_has_the_specified_encoding(fields, part):
    status = MemberStatus(7, run=99, serial=4, **fields)
    data = encode_cbor_list(["status", 99, 4, 7, part])
    assert encode_status(status) == data
    assert decode_status(data) == status


BAD_CAPACITIES = [[42, 0, 0, 1], [0, 256, 0, 1], [0, 0, -1, 1], [0, 0, 0, 2], [0, 0, 0], "abcd", b"abcd"]


@pytest.mark.parametrize(
    "part",
    [
        *("ready", [], ["unknown"], ["ready", 1], ["finished"], ["end", -1], ["final", bytes(31)]),
        *(["work", *fields] for fields in ([6, 50, 0, 0, 0], [2, -1, 0, 0, 0], [2, 50, 0, 0], [2, 50, 0, "a", 0])),
        *(["role", *fields, 0] for fields in (["left", 1, 7], [[], 1, 7], ["finished", 8, 7], ["finished", 0, 7])),
        *(["size", DIGEST, *fields] for fields in ([2], [0, 1], [0, 256, 0])),
        *(["capacity", 7, [0, 0, 0, 1], fields] for fields in BAD_CAPACITIES),
        ["report", 256, 0, 7, [0, 0, 0, 1], [0, 0, 0, 1]],
        *(["plan", 7, *fields] for fields in ([b"", b"", 257], [b"", b"", "1"], [1, b"", 0], [b"", b""])),
    ],
)
def test_an_invalid_or_repeated_part_is_refused(part):
    with pytest.raises(MessageRefused):
        decode_status(encode_cbor_list(["status", 99, 4, 7, ["finished"], part]))
