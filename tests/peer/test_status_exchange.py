"""When a member sends its status, and to whom."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from swarmp2p.core.capacity import Capacity, CapacityAnnouncement, PlanAdvice
from swarmp2p.core.contributions import RoleNotice
from swarmp2p.core.member_status import MAX_ROUNDS_APART, CapacityReport, MemberStatus, UpdateSize
from swarmp2p.core.progress import Progress, WorkPhase
from swarmp2p.dataplane.network.activity import Activity
from swarmp2p.dataplane.network.messages import decode_status, encode_status
from swarmp2p.peer.notices.size_exchange import SizeExchange
from swarmp2p.peer.notices.status_exchange import StatusExchange
from tests.core.builders import CONFIG, HEAD, MERGED, a_store, address, collecting, merging

CAPACITY = CapacityAnnouncement(3, Capacity(20), Capacity(20))
WORK = Progress(3, WorkPhase.TRAINING, 33)
SMALL, SPARSE, LARGE = 4, 12, 20

pytestmark = pytest.mark.exact_timeouts


class Member:
    """A peer and its message delivery. `sent` has the time, the recipients and the status of each message."""

    config = CONFIG

    def __init__(self, size=SMALL, **parts):
        self.view = collecting(size)
        self.store = a_store(max_submission_delay=60)
        self.activity = Activity()
        self.status = MemberStatus(3, **parts)
        self.now = 0
        self.sent = []
        self.exchange = StatusExchange(self, self, self.activity, lambda: self.status, lambda: None)

    def monotonic_time(self):
        return self.now

    def notify_change(self):
        pass

    def send(self, topic, data, recipients=None):
        self.sent.append((self.now, recipients, decode_status(data)))

    send_direct = send

    def hear(self, index, status):
        data = encode_status(status)
        if is_valid := self.exchange._is_valid(address(index), data):
            self.exchange._on_status(address(index), data)
        return is_valid

    def run(self, seconds):
        """Return the times of the messages in the next seconds."""
        earlier = len(self.sent)
        for _ in range(seconds):
            self.exchange.refresh()
            self.now += 1
        return [at for at, _, _ in self.sent[earlier:]]


@pytest.mark.parametrize(
    ("size", "parts", "times"),
    [
        (SMALL, {}, []),
        (SMALL, {"is_ready": True}, [0]),
        (SMALL, {"capacity": CAPACITY}, [0]),
        (SMALL, {"work": WORK}, [0, 10, 20, 30, 40]),
        (SMALL, {"is_finished": True}, [0, 1, 3, 7, 15, 31]),
        (LARGE, {"is_finished": True}, [0, 15, 45]),
    ],
)
def test_a_status_is_sent_for_news_before_it_expires_and_while_it_awaits_a_reaction(size, parts, times):
    assert Member(size, **parts).run(50) == times


def test_a_held_update_is_repeated_but_not_while_the_member_sleeps():
    member = Member(is_ready=True)
    member.store.submission = SimpleNamespace(hold="any")
    assert member.run(5) == [0, 1, 3]
    assert len({status.serial for _, _, status in member.sent}) == 1
    member.activity.is_idle = True
    assert member.run(1000) == []


def test_a_new_round_without_a_statement_is_no_news():
    member = Member(is_ready=True)
    member.run(1)
    member.view, member.status = collecting(round=4), MemberStatus(4)
    assert member.run(100) == []


def test_a_capacity_is_sent_again_at_the_seal():
    member = Member(capacity=CAPACITY)
    member.run(5)
    member.view = merging()
    assert member.run(5) == [5]


@pytest.mark.parametrize("has_restarted", [False, True])
@pytest.mark.parametrize(
    ("size", "parts", "times"),
    [
        (SMALL, {}, []),
        (SPARSE, {"is_ready": True}, []),
        (SMALL, {"work": WORK}, [2]),
        (LARGE, {"work": WORK}, []),
        (LARGE, {"role": RoleNotice("evaluates", 1, 3)}, [15]),
    ],
)
def test_a_member_that_connects_or_restarts_gets_the_status_if_it_needs_it(size, parts, times, has_restarted):
    member = Member(size, **parts)
    member.hear(1, MemberStatus(3, run=1))
    member.run(2)
    if has_restarted:
        member.hear(1, MemberStatus(3, run=2))
    else:
        member.store.seen = frozenset({address(1)})
    assert member.run(7 if "work" in parts else 30) == times


def test_a_report_goes_only_to_the_coordinator():
    member = Member(SPARSE, report=CapacityReport(5, CAPACITY))
    member.run(50)
    assert [recipients for _, recipients, _ in member.sent] == [[address(5)]]


def test_a_report_stays_in_the_status_only_while_it_could_be_overtaken():
    member = Member(SPARSE, work=WORK, report=CapacityReport(5, CAPACITY))
    member.run(30)
    assert [(at, status.report is not None) for at, _, status in member.sent] == [(0, True), (10, True), (20, False)]


def test_a_member_that_repeats_its_report_gets_the_advice_directly():
    coordinator = Member(SPARSE, advice=PlanAdvice(3, 0xFFF, 0, hub=0))
    coordinator.run(1)
    report = CapacityReport(0, CAPACITY)
    coordinator.hear(5, MemberStatus(3, report=report, serial=1))
    coordinator.hear(5, MemberStatus(3, report=report, is_ready=True, serial=2))
    assert len(coordinator.sent) == 1
    coordinator.hear(5, MemberStatus(3, report=report._replace(attempt=1), serial=3))
    assert coordinator.sent[1:] == [(1, [address(5)], replace(coordinator.sent[0][2], serial=2))]


@pytest.mark.parametrize(("parts", "wakes"), [({"is_ready": True}, True), ({"work": WORK, "is_finished": True}, False)])
def test_only_readiness_wakes_a_sleeping_member(parts, wakes):
    member = Member()
    member.activity.is_idle = True
    member.hear(1, MemberStatus(3, **parts))
    assert member.activity.is_idle != wakes


def test_a_status_must_come_from_a_member_and_from_about_this_round():
    member = Member()
    assert member.hear(1, MemberStatus(3 + MAX_ROUNDS_APART))
    assert not member.hear(1, MemberStatus(4 + MAX_ROUNDS_APART))
    assert not member.hear(SMALL, MemberStatus(3))


@pytest.mark.parametrize(
    ("heard", "is_disclosed"),
    [
        (None, False),
        (UpdateSize(HEAD, (9, 0)), False),
        (UpdateSize(MERGED, (9, 0), True), False),
        (UpdateSize(HEAD, (9, 0), True), True),
    ],
)
def test_the_size_of_an_update_is_disclosed_only_for_a_question_about_the_same_model(heard, is_disclosed):
    member = Member()
    sizes = SizeExchange(member, trains=True)
    sizes.record(HEAD, (4, 0))
    member.hear(1, MemberStatus(3, size=heard))
    assert sizes.describe() == (UpdateSize(HEAD, (4, 0)) if is_disclosed else None)


def test_the_end_of_a_question_is_news():
    member = Member(size=SMALL)
    member.status = MemberStatus(3, size=UpdateSize(HEAD, (9, 0), is_question=True))
    member.run(1)
    member.status = MemberStatus(3)
    assert member.run(50) == [1]
