"""The division of a model into slices, their assignment to members, and the check that each was recomputed enough.

These functions mirror the contract's Solidity libraries (docs/reference/protocol.md, section 5). `k` is the number of
slices in a round, and `q` is the number of members that must recompute each slice.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import lru_cache

from swarmp2p.core.types import Address, Bitmap, Digest, Keccak, abi_word, iter_bits


def slice_count(k_max: int, members: int, chunks: int) -> int:
    """Return the number of slices (k) into which a round splits the model, so that members merge them in parallel.

    A model of one chunk has one slice, whatever `k_max` is.
    """
    return min(k_max, members, chunks)


def chunk_range_of_slice(slice_: int, k: int, chunks: int) -> range:
    """Return the chunk indices of one slice when `chunks` chunks are split evenly into `k` slices.

    Slice j of C chunks runs from floor(jC/k) up to, but excluding, floor((j+1)C/k). It is never empty, because k <= C.
    """
    return range(slice_ * chunks // k, (slice_ + 1) * chunks // k)


def slice_of_chunk(chunk: int, k: int, chunks: int) -> int:
    """Return the index of the slice that contains `chunk` when `chunks` chunks are split into `k` slices."""
    # The largest j with floor(jC/k) <= chunk is the largest j with jC < (chunk + 1)k.
    return ((chunk + 1) * k - 1) // chunks


def contiguous_ranges(chunks: Iterable[int]) -> Iterator[tuple[int, int]]:
    """Yield the fewest half-open ranges (first, end) that cover exactly the given chunk indices, in ascending order."""
    first = end = None
    for chunk in sorted(set(chunks)):
        if chunk != end:
            if first is not None and end is not None:
                yield first, end
            first = chunk
        end = chunk + 1
    if first is not None and end is not None:
        yield first, end


def round_seed(salt: Digest, round_: int, head: Digest, keccak: Keccak) -> Digest:
    """Return the random seed of a round, which is known as soon as the round opens.

    The seed is `keccak256(abi.encode(bytes32 salt, uint32 round, bytes32 head))`.
    """
    return keccak(salt + abi_word(round_) + head)


@lru_cache(maxsize=64)
def shuffle_members(members: Bitmap, seed: Digest, keccak: Keccak) -> tuple[int, ...]:
    """Return the member indices in the pseudorandom order that `seed` determines.

    Indices are sorted by `keccak256(abi.encode(seed, uint256 index))` as a big-endian number. Recent results are
    cached, because `decide_peer_actions` asks for the same order repeatedly.
    """
    return tuple(sorted(iter_bits(members), key=lambda index: keccak(seed + abi_word(index))))


def first_slice_aggregator_position(slice_: int, k: int, members: int) -> int:
    """Return the position, among the round's shuffled members, of the one first in line to merge a model slice."""
    return slice_ * members // k


def slice_aggregator_at_rank(order: Sequence[int], slice_: int, rank: int, k: int) -> int:
    """Return the index of the member at place `rank` in the line to merge a model slice, where 0 is first.

    Ranks wrap around `order`, the round's shuffled members, which must have at least `k` members.
    """
    return order[(first_slice_aggregator_position(slice_, k, len(order)) + rank) % len(order)]


def first_aggregator_of_each_slice(order: Sequence[int], k: int) -> tuple[int, ...]:
    """Return, for each of the `k` model slices, the index of the member first in line to merge it (its leader).

    The leaders are distinct, because k <= len(order).
    """
    return tuple(slice_aggregator_at_rank(order, slice_, 0, k) for slice_ in range(k))


def members_aggregating_from_the_start(order: Sequence[int], k: int, q: int) -> list[int]:
    """Return the members that are assigned to merge at least one model slice from the start, without duplicates."""
    return [
        *dict.fromkeys(slice_aggregator_at_rank(order, slice_, rank, k) for rank in range(q) for slice_ in range(k))
    ]


def member_rank_among_slice_aggregators(position: int, slice_: int, k: int, members: int) -> int:
    """Return a member's place (rank) in the line to merge a model slice, where 0 <= rank < members.

    `position` is the member's position among the round's shuffled members.
    """
    return (position - first_slice_aggregator_position(slice_, k, members)) % members


def aggregator_count_per_slice(q: int, doublings: int, members: int) -> int:
    """Return how many members merge a model slice after `doublings` timeouts without enough signed results.

    The number starts at the quorum `q` and doubles with each timeout, up to `members`.
    """
    # An exponent beyond 256 cannot change the minimum, and keeps the number small when a clock jumps.
    return min(members, q << min(doublings, 256))


def slices_assigned_to_member(order: Sequence[int], index: int, k: int, q: int) -> list[int]:
    """Return the model slices that a member is assigned to merge from the start, or none if it is not in `order`."""
    if index not in order:
        return []
    position = order.index(index)
    return [slice_ for slice_ in range(k) if member_rank_among_slice_aggregators(position, slice_, k, len(order)) < q]


def count_recomputations_per_slice(masks: Iterable[int], k: int) -> tuple[int, ...]:
    """Count, for each of the model's `k` slices, how many members' bitmasks of recomputed slices include it.

    Each mask must come from a different member. Bits from position `k` on are ignored.
    """
    counts = [0] * k
    full = (1 << k) - 1
    for mask in masks:
        for slice_ in iter_bits(mask & full):
            counts[slice_] += 1
    return tuple(counts)


def covers_all_slices(masks: Iterable[int], k: int, q: int) -> bool:
    """Return whether each of the model's `k` slices is in at least `q` of the members' bitmasks of recomputed slices."""
    return k > 0 and min(count_recomputations_per_slice(masks, k)) >= q


def choose_members_covering_slices(masks: Mapping[Address, int], k: int, q: int) -> tuple[Address, ...] | None:
    """Choose members so that each of the model's `k` slices was recomputed by `q` of them, or return None.

    `masks` holds each member's bitmask of recomputed slices. No chosen member is redundant.

    The choice is greedy, so it is not always the smallest. It does not depend on the order of `masks`. The result is
    sorted by address, so that the contract can check for duplicates in one pass.
    """
    if not covers_all_slices(masks.values(), k, q):
        return None
    missing = [q] * k
    candidates = dict(masks)
    chosen: list[Address] = []
    while any(missing):
        undercovered = sum(1 << slice_ for slice_, count in enumerate(missing) if count)
        best = min(candidates, key=lambda member: (-(candidates[member] & undercovered).bit_count(), member))
        for slice_ in iter_bits(candidates.pop(best) & undercovered):
            missing[slice_] -= 1
        chosen.append(best)
    for member in tuple(chosen):
        rest = [other for other in chosen if other != member]
        if covers_all_slices((masks[other] for other in rest), k, q):
            chosen = rest
    return tuple(sorted(chosen))
