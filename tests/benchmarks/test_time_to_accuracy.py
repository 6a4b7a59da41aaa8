"""The aim of `make bench NAME=time-to-accuracy`."""

import math

import pytest

from benchmarks.speed.time_to_accuracy.__main__ import Outcome, find_missed_aim


@pytest.mark.parametrize(
    ("ours", "theirs", "expected"),
    [
        (10, 20, None),
        (11, 20, "text: the ratio to hivemind is 0.55, and the aim is 0.5."),
        (20, math.inf, None),
        (30, math.inf, "text: the ratio to hivemind is at most 0.75, and the aim is 0.5."),
        (math.inf, math.inf, "text: swarmp2p did not reach the target within 40 s."),
    ],
)
def test_the_fastest_other_system_counts_with_at_most_the_time_limit(ours, theirs, expected):
    seconds = {"swarmp2p": ours, "hivemind": theirs, "flower": math.inf}
    assert find_missed_aim("text", {name: Outcome(value, 1, 0.5) for name, value in seconds.items()}, 40) == expected
