"""The interval with which a member that accumulates gradients catches up."""

import pytest

from swarmp2p.core.optimizer_steps import StepRate, find_matching_interval


@pytest.mark.parametrize(
    ("own", "others", "expected"),
    [
        ((20, 8), [(20, 1)], 160),
        ((20, 2), [(20, 1)], 40),
        ((20, 8), [(20, 4), (20, 2), (20, 8)], 80),
        ((20, 8), [(10, 1)], 80),
        pytest.param((20, 8), [(10**9, 1)], 160, id="a claim cannot raise the advice"),
        pytest.param((20, 8), [], None, id="alone"),
        pytest.param((20, 8), [(20, 8)], None, id="all alike"),
        pytest.param((20, 3), [(20, 2)], None, id="a small difference"),
        pytest.param((160, 8), [(20, 1)], None, id="caught up"),
        pytest.param((20, 1), [(160, 8)], None, id="another one has caught up"),
        pytest.param((5, 1), [(100, 1)], None, id="a short interval on purpose"),
    ],
)
def test_a_member_is_advised_only_if_accumulation_puts_it_far_behind(own, others, expected):
    assert find_matching_interval(StepRate(*own), [StepRate(*each) for each in others]) == expected
