"""Coverage of slices by attestations (docs/reference/protocol.md, section 4, finalize)."""

from random import Random

from hypothesis import given
from hypothesis import strategies as st

from swarmp2p.core.model_slices import (
    choose_members_covering_slices,
    count_recomputations_per_slice,
    covers_all_slices,
)

ks = st.integers(1, 16)
by_member = st.dictionaries(st.binary(min_size=20, max_size=20), st.integers(0, 2**20), max_size=24)


@given(by_member, ks)
def test_recomputation_counts_match_the_definition(masks: dict[bytes, int], k: int) -> None:
    assert count_recomputations_per_slice(masks.values(), k) == tuple(
        sum(mask >> j & 1 for mask in masks.values()) for j in range(k)
    )


@given(by_member, ks, st.integers(1, 4))
def test_chosen_cover_is_sufficient_and_minimal(masks: dict[bytes, int], k: int, q: int) -> None:
    chosen = choose_members_covering_slices(masks, k, q)
    assert (chosen is not None) == covers_all_slices(masks.values(), k, q)
    if chosen is None:
        return
    assert list(chosen) == sorted(set(chosen))
    assert covers_all_slices([masks[member] for member in chosen], k, q)
    for member in chosen:
        assert not covers_all_slices([masks[other] for other in chosen if other != member], k, q)


@given(by_member, ks, st.integers(1, 4), st.randoms(use_true_random=False))
def test_the_choice_does_not_depend_on_the_order_of_arrival(
    masks: dict[bytes, int], k: int, q: int, random: Random
) -> None:
    items = list(masks.items())
    random.shuffle(items)
    assert choose_members_covering_slices(dict(items), k, q) == choose_members_covering_slices(masks, k, q)


def test_zero_slices_do_not_count_as_covered() -> None:
    assert not covers_all_slices([1, 1], 0, 1)


def test_bits_beyond_the_slices_do_not_count() -> None:
    assert count_recomputations_per_slice([0b100, 0b111], 2) == (1, 1)
