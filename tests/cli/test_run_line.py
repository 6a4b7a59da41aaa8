"""The text of a running peer's status line."""

from typing import Any

import pytest

from swarmp2p.cli.run_output import (
    PeerActivityTracker,
    abbreviate_addresses,
    format_bytes,
    format_connectivity_problem,
    format_round_progress,
    join_status_parts_that_fit,
)
from swarmp2p.core.types import Phase
from tests.cli.run_line_support import status, summary

ME, BOB, CAROL, DAVE = (f"0x{digit * 40}" for digit in "1234")


@pytest.mark.parametrize(
    ("fields", "at_once", "later"),
    [
        ({"doing": ("Keep", "Train")}, "training 13/32 batches", "training 13/32 batches"),
        ({"doing": ("Train",), "trained": 0}, "training 32 batches", "training 32 batches for 60 s"),
        ({"doing": ("Apply",)}, "validating the merged model", "validating the merged model for 60 s"),
        ({"phase": "merging", "doing": ("Merge",)}, "merging", "merging for 60 s"),
        (
            {"phase": "merging", "wait_reason": "the merge by bob"},
            "waiting for the merge by bob",
            "waiting 60 s for the merge by bob",
        ),
        ({}, "waiting for the next step", "waiting 60 s for the next step"),
        (
            {"waits_for": (ME, BOB), "wait_reason": BOB, "trouble": "The chain does not answer. Look at it."},
            "waiting for 0x2222…2222",
            "waiting 60 s for 0x2222…2222 (The chain does not answer)",
        ),
        (
            {"wait_reason": f"{BOB}, {CAROL} (not connected)"},
            "waiting for 0x2222…2222, clinic (not connected)",
            "waiting 60 s for 0x2222…2222, clinic (not connected)",
        ),
        (
            {"waits_for": (ME,), "trouble": "Nobody has the first model. Wait."},
            "waiting to retry",
            "waiting 60 s to retry (Nobody has the first model)",
        ),
        (
            {"phase": "stopped"},
            "serving the final model to other members",
            "serving the final model to other members for 60 s",
        ),
    ],
)
def test_status_line_shows_the_activity_and_its_duration(fields: dict[str, Any], at_once: str, later: str) -> None:
    activity = PeerActivityTracker(ME, {CAROL: "clinic"})
    assert activity.describe(status(round=2, **fields), 0.0) == at_once
    assert activity.describe(status(**fields), 100.0) == at_once, "another round"
    assert activity.describe(status(**fields), 160.0) == later


def test_connectivity_problem_uses_display_names_and_omits_hints() -> None:
    why = (f"Cannot reach any member: {BOB} (192.0.2.7:4001: no answer).", "Connection timed out: open the port.")
    assert (
        format_connectivity_problem(status(unreached=why), {BOB: "St. Mary's"})
        == "Cannot reach any member: St. Mary's (192.0.2.7:4001: no answer)"
    )
    assert format_connectivity_problem(status(), {}) == ""


def test_progress_counts_the_merges_of_the_whole_training() -> None:
    assert format_round_progress(summary()) == "round 3/10"
    assert format_round_progress(summary(round=6)) == "round 3/10"
    assert format_round_progress(summary(earlier_merges=5)) == "round 8/15"
    assert format_round_progress(summary(phase=Phase.STOPPED, merged_rounds=10)) == "10/10 merged"


def test_narrow_status_line_drops_trailing_parts() -> None:
    parts = ["round 3/10", "merging", "", "in 0 B"]
    assert [join_status_parts_that_fit(parts, width) for width in (29, 28, 20, 19, 3)] == [
        "round 3/10 · merging · in 0 B", "round 3/10 · merging", "round 3/10 · merging", "round 3/10", "round 3/10",
    ]  # fmt: skip


def test_byte_counts_and_addresses_are_abbreviated() -> None:
    sizes = {0: "0 B", 999: "999 B", 1000: "1 kB", 999_900: "1 MB", 1_234_567: "1.23 MB", 5 * 10**15: "5,000 TB"}
    assert {count: format_bytes(count) for count in sizes} == sizes
    assert (
        abbreviate_addresses(f"0x{'Ab' * 20} does not have 0x{'5' * 64}", {})
        == f"0xabab…abab does not have 0x{'5' * 64}"
    )
