"""The adaptive sync interval."""

from itertools import accumulate

import pytest

from swarmp2p.core.round_rules import next_sync_interval_exponent, scale_sync_interval


@pytest.mark.parametrize(
    ("interval", "improved", "expected"),
    [
        (20, "+++++", [10, 5, 5, 5, 5]),  # merges help: often
        (20, "-----", [40, 80, 80, 80, 80]),  # a plateau: seldom
        (20, "++--+-", [10, 5, 10, 20, 10, 20]),
        (1, "+-+", [1, 1, 1]),
        (1, "---", [2, 4, 4]),
        (10, "++", [5, 3]),
    ],
)
def test_interval_halves_on_improvement_and_doubles_otherwise(
    interval: int, improved: str, expected: list[int]
) -> None:
    steps = list(accumulate((sign == "+" for sign in improved), next_sync_interval_exponent, initial=0))
    assert [scale_sync_interval(interval, step) for step in steps] == [interval, *expected]
