"""Chunks that several members need cross a slow author's link only once."""

from collections import Counter
from itertools import product

import pytest

from swarmp2p.core.merge_plan import plan_merge
from swarmp2p.core.model_slices import slices_assigned_to_member
from swarmp2p.peer.state.transfer_scheduling import select_chunks_to_fetch_from_author

K, CHUNKS_PER_SLICE = 4, 12


def plain(slice_: int) -> range:
    return range(slice_ * CHUNKS_PER_SLICE, (slice_ + 1) * CHUNKS_PER_SLICE)


def overlapping(slice_: int) -> set[int]:
    """Return the slice's chunks, the first chunk of the next slice, and one chunk that all slices need."""
    return {*plain(slice_), (slice_ + 1) * CHUNKS_PER_SLICE, 100}


@pytest.mark.parametrize(("members", "q"), [*product((4, 5, 7), (1, 2, 3, 7))])
def test_each_chunk_is_fetched_from_its_author_by_one_member_that_needs_it(members: int, q: int) -> None:
    order = tuple(reversed(range(members)))
    for source in order:
        others = [each for each in order if each != source]
        taken = {
            me: select_chunks_to_fetch_from_author(plan_merge(order, K, q, (None,) * members), me, source, plain)
            for me in others
        }
        for me, chunks in taken.items():
            assert chunks <= {chunk for slice_ in slices_assigned_to_member(order, me, K, q) for chunk in plain(slice_)}
        wanted = {
            chunk for me in others for slice_ in slices_assigned_to_member(order, me, K, q) for chunk in plain(slice_)
        }
        assert Counter(chunk for chunks in taken.values() for chunk in chunks) == dict.fromkeys(wanted, 1)


def test_chunks_shared_by_slices_are_always_fetched_from_the_author() -> None:
    """The slices have different assignees, who could otherwise deadlock waiting for each other."""
    order = tuple(range(5))
    for me in order[1:]:
        needed = {chunk for slice_ in slices_assigned_to_member(order, me, K, 2) for chunk in overlapping(slice_)}
        assert needed & {
            CHUNKS_PER_SLICE,
            2 * CHUNKS_PER_SLICE,
            3 * CHUNKS_PER_SLICE,
            100,
        } <= select_chunks_to_fetch_from_author(plan_merge(order, K, 2, (None,) * 5), me, 0, overlapping)
