"""Permutation, workers and ranks (docs/reference/protocol.md, section 5)."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarmp2p.common.identity import keccak256
from swarmp2p.core.model_slices import (
    aggregator_count_per_slice,
    first_aggregator_of_each_slice,
    member_rank_among_slice_aggregators,
    round_seed,
    shuffle_members,
    slice_aggregator_at_rank,
)
from swarmp2p.core.types import abi_word, iter_bits

rosters = st.sets(st.integers(0, 255), min_size=1, max_size=64).map(lambda s: sum(1 << i for i in s))
seeds = st.binary(min_size=32, max_size=32)


@given(rosters, seeds)
def test_shuffle_orders_members_by_hash(roster: int, seed: bytes) -> None:
    order = shuffle_members(roster, seed, keccak256)
    assert sorted(order) == list(iter_bits(roster))
    hashes = [int.from_bytes(keccak256(seed + abi_word(index)), "big") for index in order]
    assert hashes == sorted(hashes)


@pytest.mark.integration
@given(rosters, seeds, st.data())
def test_rank_and_worker_are_inverse(roster: int, seed: bytes, data: st.DataObject) -> None:
    order = shuffle_members(roster, seed, keccak256)
    k = data.draw(st.integers(1, min(16, len(order))))
    slice_ = data.draw(st.integers(0, k - 1))
    for position, index in enumerate(order):
        rank = member_rank_among_slice_aggregators(position, slice_, k, len(order))
        assert 0 <= rank < len(order)
        assert slice_aggregator_at_rank(order, slice_, rank, k) == index
        assert slice_aggregator_at_rank(order, slice_, rank + len(order), k) == index


@given(rosters, seeds, st.data())
def test_leaders_are_distinct(roster: int, seed: bytes, data: st.DataObject) -> None:
    order = shuffle_members(roster, seed, keccak256)
    k = data.draw(st.integers(1, min(16, len(order))))
    assert len(set(first_aggregator_of_each_slice(order, k))) == k


@given(rosters, seeds, st.data())
def test_work_at_the_first_ranks_is_spread_evenly(roster: int, seed: bytes, data: st.DataObject) -> None:
    order = shuffle_members(roster, seed, keccak256)
    n = len(order)
    k, q = data.draw(st.integers(1, min(16, n))), data.draw(st.integers(1, min(4, n)))
    load = [sum(member_rank_among_slice_aggregators(position, j, k, n) < q for j in range(k)) for position in range(n)]
    assert sum(load) == k * q
    assert max(load) <= -(-k * q // n) + 1


@given(st.integers(1, 256), st.integers(1, 256), st.integers(0, 10**9))
def test_aggregator_count_doubles_up_to_all_members(q: int, members: int, doublings: int) -> None:
    width = aggregator_count_per_slice(q, doublings, members)
    assert width == min(members, q * 2 ** min(doublings, 300))
    assert aggregator_count_per_slice(q, doublings + 1, members) >= width


@given(seeds, st.integers(1, 2**32 - 2), seeds)
def test_seed_depends_on_salt_round_and_head(salt: bytes, round_: int, head: bytes) -> None:
    seed = round_seed(salt, round_, head, keccak256)
    assert seed != round_seed(salt, round_ + 1, head, keccak256)
    assert seed == keccak256(salt + round_.to_bytes(32, "big") + head)
