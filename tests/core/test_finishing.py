"""Which members are still training, and when finished members submit."""

from dataclasses import replace

import pytest

from swarmp2p.core.finishing import enough_trainers_submitted, members_still_training, members_that_end_training
from tests.core.builders import CONFIG, T0, a_store, address, collecting, member

ALL = 0b1111


def test_members_count_as_training_unless_finished_in_this_round() -> None:
    view = collecting(4)
    assert members_still_training(view, a_store(), CONFIG, T0) == ALL
    assert (
        members_still_training(
            view, a_store(finished_rounds={address(0): view.round, address(1): view.round - 1}), CONFIG, T0
        )
        == 0b1110
    )
    assert (
        members_still_training(view, a_store(finished_rounds={address(i): view.round for i in range(4)}), CONFIG, T0)
        == 0
    )


def test_only_current_active_or_voting_members_count_as_training() -> None:
    view = replace(collecting(4), active=0b0001, voters=0b0010)
    assert members_still_training(view, a_store(), CONFIG, T0) == 0b0011
    late = replace(view, members=(member(0), member(1, expires=int(T0) - 1)))
    assert members_still_training(late, a_store(), CONFIG, T0) == 0b0001
    away = replace(view, sealed_rounds=4, members=(member(0, seq=1), member(1, seq=2)))
    assert members_still_training(away, a_store(), CONFIG, T0) == 0b0010, "three rounds without the first one"


@pytest.mark.parametrize(
    ("training", "submitted", "ready"),
    [
        (0b0000, 0, True),  # nobody to wait for
        (0b1000, 0, False),
        (0b1000, 0b1000, True),
        (0b1110, 0b0010, False),  # two of three are more than half
        (0b1110, 0b0110, True),
        (0b1110, 0b0011, False),  # an update of one that has finished is none of theirs
    ],
)
def test_finished_members_wait_for_enough_trainers_to_submit(training: int, submitted: int, ready: bool) -> None:
    assert enough_trainers_submitted(collecting(4, submitted), CONFIG, training) is ready


def test_one_trainer_is_awaited_even_with_a_zero_fraction() -> None:
    assert not enough_trainers_submitted(collecting(4), replace(CONFIG, frac_bps=0), 0b1000)


@pytest.mark.parametrize(
    ("requests", "changes", "expected"),
    [
        pytest.param({1: 2}, {}, [1], id="one request"),
        pytest.param({1: 1}, {}, [], id="a vote has passed since"),
        pytest.param({9: 2}, {}, [], id="its author is no member"),
        pytest.param({1: 2}, {"revoked": frozenset([address(1)])}, [], id="its author is revoked"),
        pytest.param({1: 2}, {"end_requests_needed": 2}, [], id="too few"),
        pytest.param({1: 2, 3: 2}, {"end_requests_needed": 2}, [1, 3], id="enough"),
        pytest.param({1: 2}, {"end_requests_needed": None}, [], id="a swarm without an end"),
    ],
)
def test_only_enough_current_requests_of_members_end_the_training(requests, changes, expected) -> None:
    requests = {address(index): ballot for index, ballot in requests.items()}
    store = a_store(**{"end_requests": requests, "end_requests_needed": 1} | changes)
    assert members_that_end_training(collecting(4, ballot=2), store) == [*map(address, expected)]
