"""Messages about the members that a round is waiting for."""

import logging
from dataclasses import replace

import pytest
import trio
import trio.testing

from swarmp2p.peer.status.status_text import describe_awaited_members, log_long_waits
from tests.core.builders import CONFIG, address, collecting, merging


def test_wait_message_lists_missing_members() -> None:
    view = collecting(8, 0b11)
    text = describe_awaited_members(view, CONFIG, address(0), frozenset({address(2), address(4)}))
    names = [f"0x{address(i).hex()}" + ("" if i in (2, 4) else " (not connected)") for i in range(2, 7)]
    assert text == f"6 of 8 members: {', '.join(names)} and 1 more"


def test_wait_message_counts_missing_joins_or_updates() -> None:
    view = collecting(1, 1, round=1)
    config = replace(CONFIG, initial_members=3)
    assert describe_awaited_members(view, config, address(0), frozenset()) == "2 of 3 members to join"
    assert describe_awaited_members(replace(view, round=2), config, address(0), frozenset()) == (
        "1 more update, because too few members are active"
    )


@pytest.mark.parametrize("member", [0, 3])
def test_all_members_explain_the_wait_for_a_suspended_one(member):
    view = collecting(4, 0b0111, wait_for=0b0111, out=0b1000, threshold=4)
    others = frozenset(address(index) for index in range(4) if index != member)
    assert describe_awaited_members(view, CONFIG, address(member), others) == (
        f"0x{address(3).hex()}, suspended after a failed secure aggregation and allowed to join 10 min after the round began"
    )
    assert describe_awaited_members(replace(view, threshold=3), CONFIG, address(member), others) == ""


def test_wait_message_is_empty_unless_waiting_for_others() -> None:
    assert describe_awaited_members(collecting(4, 0b10), CONFIG, address(0), frozenset()) == "", (
        "its own update is missing"
    )
    assert describe_awaited_members(merging(4), CONFIG, address(0), frozenset()) == ""
    assert describe_awaited_members(collecting(4, 0b10), CONFIG, b"x" * 20, frozenset()) == ""


@pytest.mark.integration
async def test_wait_message_repeats_with_backoff(
    caplog: pytest.LogCaptureFixture, autojump_clock: trio.testing.MockClock
) -> None:
    rounds = iter([1] * 3 + [2] * 10_000)
    with caplog.at_level(logging.WARNING), trio.move_on_after(7 * 3600):
        await log_long_waits(lambda: (next(rounds, 2), "bob"))
    said = [record.getMessage() for record in caplog.records]
    assert said[:4] == [
        f"Round 2 is still waiting for bob ({time} so far)" for time in ("10 s", "20 s", "40 s", "80 s")
    ]
    assert said[-1].endswith("(6 h so far)")
    assert len(said) < 20


async def test_nothing_is_logged_without_awaited_members(
    caplog: pytest.LogCaptureFixture, autojump_clock: trio.testing.MockClock
) -> None:
    with trio.move_on_after(3600):
        await log_long_waits(lambda: (1, ""))
    assert not caplog.records


async def test_wait_message_names_the_member(caplog, autojump_clock):
    with trio.move_on_after(60):
        await log_long_waits(lambda: (5, f"0x{address(1).hex()} (not connected)"), name_of={address(1): "south"}.get)
    assert "waiting for south (not connected)" in caplog.text
