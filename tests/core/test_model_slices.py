"""Cutting a model into slices (docs/reference/protocol.md, section 5)."""

import itertools

from hypothesis import given
from hypothesis import strategies as st

from swarmp2p.core.model_slices import (
    chunk_range_of_slice,
    contiguous_ranges,
    first_aggregator_of_each_slice,
    members_aggregating_from_the_start,
    slice_count,
    slice_of_chunk,
    slices_assigned_to_member,
)


@given(st.integers(1, 255), st.integers(1, 256), st.integers(1, 5000))
def test_slices_partition_the_chunks_evenly(k_max: int, members: int, chunks: int) -> None:
    k = slice_count(k_max, members, chunks)
    assert 1 <= k <= min(k_max, members, chunks)
    parts = [chunk_range_of_slice(slice_, k, chunks) for slice_ in range(k)]
    assert [chunk for part in parts for chunk in part] == list(range(chunks))
    sizes = {len(part) for part in parts}
    assert min(sizes) >= 1
    assert max(sizes) - min(sizes) <= 1
    for slice_, part in enumerate(parts):
        assert {slice_of_chunk(part.start, k, chunks), slice_of_chunk(part.stop - 1, k, chunks)} == {slice_}


def test_one_chunk_has_one_leader() -> None:
    assert slice_count(16, 64, 1) == 1


@given(st.sets(st.integers(0, 40)))
def test_contiguous_ranges_cover_the_chunks_minimally(chunks: set[int]) -> None:
    ranges = list(contiguous_ranges(chunks))
    assert [chunk for first, end in ranges for chunk in range(first, end)] == sorted(chunks)
    assert all(end < first for (_, end), (first, _) in itertools.pairwise(ranges))


def test_each_slice_starts_with_its_leader_and_the_next_member_in_the_order():
    order = (7, 3, 5, 1, 9)
    assert first_aggregator_of_each_slice(order, k=2) == (7, 5)
    assert members_aggregating_from_the_start(order, k=2, q=2) == [7, 5, 3, 1]
    assert [slices_assigned_to_member(order, index, k=2, q=2) for index in (*order, 0)] == [[0], [0], [1], [1], [], []]
