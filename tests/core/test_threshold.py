"""Round rules with which peers predict the contract (docs/reference/protocol.md, sections 2, 4 and 10)."""

from dataclasses import replace

from hypothesis import given
from hypothesis import strategies as st

from swarmp2p.core.round_rules import (
    best_model,
    count_consecutive_missed_rounds,
    min_updates_in_merge,
    min_updates_to_start_straggler_wait,
    next_round_transition_time,
)
from tests.core.builders import CONFIG, HEAD, collecting, member, merging, stopped


def test_round_one_waits_for_all_initial_members() -> None:
    assert min_updates_to_start_straggler_wait(CONFIG, 1, 0) == CONFIG.initial_members


@given(st.integers(0, 256), st.integers(0, 10_000))
def test_a_threshold_is_a_share_rounded_up_and_at_least_min_updates(waited_for: int, bps: int) -> None:
    needed = min_updates_to_start_straggler_wait(replace(CONFIG, frac_bps=bps), 2, waited_for)
    assert needed >= CONFIG.min_updates
    assert needed == CONFIG.min_updates or (needed - 1) * 10_000 < bps * waited_for <= needed * 10_000


def test_floor_is_half_of_the_updates_so_one_bad_update_does_not_stall_four_members() -> None:
    config = replace(CONFIG, min_updates=4)
    assert min_updates_in_merge(4) == 2 < config.min_updates
    assert [min_updates_in_merge(count) for count in (0, 1, 2, 3, 5)] == [1, 1, 1, 2, 3]


def test_next_transition_time_follows_the_round_phase() -> None:
    assert next_round_transition_time(collecting(), CONFIG) is None
    assert next_round_transition_time(collecting(4, 0b11, seal_at=77), CONFIG) == 77
    assert next_round_transition_time(collecting(4, 0b11, threshold=3, extend_at=88), CONFIG) == 88
    # Fewer than min_updates: no extension however late, the swarm waits.
    assert next_round_transition_time(collecting(4, 0b1, threshold=3), CONFIG) is None
    assert next_round_transition_time(merging(sealed_at=100), CONFIG) == 700
    assert next_round_transition_time(stopped(), CONFIG) is None


def test_missed_round_count_is_zero_after_submitting() -> None:
    view = collecting(4, 0b1, sealed_rounds=9)
    assert count_consecutive_missed_rounds(view, member(0, seq=2)) == 0
    assert count_consecutive_missed_rounds(view, member(1, seq=2)) == 7
    assert count_consecutive_missed_rounds(view, member(1, seq=10)) == 0


def test_without_reports_the_last_merged_model_is_the_best() -> None:
    view = collecting(best=b"g" * 32, best_round=0, judged_round=0)
    assert best_model(view, 1) == HEAD, "the first contracts name the genesis"
    assert best_model(collecting(best=b"g" * 32, best_round=0, judged_round=2), 1) == b"g" * 32, "judged, and no better"
    assert best_model(view, 2) == b"g" * 32, "later ones know best"
