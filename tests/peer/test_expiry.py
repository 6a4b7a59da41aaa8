"""Reminders about an expiring membership."""

from dataclasses import replace

from swarmp2p.control.terms.manifest import SECONDS_PER_DAY
from swarmp2p.core.types import Status
from swarmp2p.peer.status.round_log import (
    MEMBERSHIP_EXPIRY_NOTICE_PERIOD,
    MembershipExpiryReminder,
    MissedRoundTracker,
    membership_expiry_message,
)
from tests.core.builders import T0, a_store, member, merging

END = int(T0)
ME = member(0, expires=END)
NAME = f"The membership of 0x{ME.address.hex()}"


def test_expiry_reminder_repeats_daily_from_the_start_of_the_notice_period() -> None:
    expiry = MembershipExpiryReminder()
    said = {hour: text for hour in range(-15 * 24, 49) if (text := expiry.check(ME, END + hour * 3600 + 1))}
    assert list(said) == [*range(-MEMBERSHIP_EXPIRY_NOTICE_PERIOD // 3600, 1, 24), 24, 48]
    assert {text.split(" at 2027-01-15 08:00 UTC")[0] for text in said.values()} == {
        f"{NAME} expires",
        f"{NAME} expired",
    }
    assert all("`swarmp2p join`" in text and "extend_memberships()" in text for text in said.values())


def test_reminders_stop_after_renewing_or_leaving() -> None:
    expiry = MembershipExpiryReminder()
    assert expiry.check(ME, END + 1)
    assert not expiry.check(replace(ME, expires=END + 365 * SECONDS_PER_DAY), END + 2)
    assert not expiry.check(replace(ME, status=Status.NONE), END + 2), "who has left"
    assert not expiry.check(None, END + 2)


def test_status_reports_an_expired_membership() -> None:
    assert membership_expiry_message(ME, END) is None
    assert (membership_expiry_message(ME, END + 1) or "").startswith(f"{NAME} expired at 2027-01-15 08:00 UTC. Ask for")


def test_expired_member_gets_no_missed_round_warning() -> None:
    late = MissedRoundTracker()
    views = [replace(merging(), round=i, head_round=i - 1, submitted=0b1110, members=(ME,)) for i in range(3, 14)]
    assert not [text for view in views if (text := late.check(view, a_store(), {}, END + 1))]
