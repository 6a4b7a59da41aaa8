"""The groups of members that mask their updates together for secure aggregation (docs/reference/protocol.md, section 11)."""

from collections.abc import Iterable, Sequence
from hashlib import sha256
from typing import TypeAlias

from swarmp2p.core.chain_view import View
from swarmp2p.core.config import Config
from swarmp2p.core.errors import SwarmError
from swarmp2p.core.types import Address, Bitmap, Digest, abi_word, bitmap_of, iter_bits

MAX_MEMBERS_PER_MASKED_SUM = 64
"""The largest number of members whose updates are masked together."""

SecureAggregationGroup: TypeAlias = tuple[int, ...]
"""The member indices of one masking group, in the order in which they were assigned."""


def partition_into_masking_groups(roster: Bitmap, seed: Digest, min_size: int) -> tuple[SecureAggregationGroup, ...]:
    """Split a round's members into as many secure aggregation groups of at least `min_size` members as possible.

    The assignment is determined by `seed`. If `min_size` is 1 or exceeds the roster, all members form one group.
    """
    order = sorted(iter_bits(roster), key=lambda index: sha256(seed + abi_word(index)).digest())
    count = max(1, len(order) // min_size) if min_size > 1 else 1
    return tuple(tuple(order[first::count]) for first in range(count))


def members_blamed_for_invalid_sum(group: SecureAggregationGroup) -> SecureAggregationGroup:
    """Return the members that are held responsible when a secure aggregation group's sum of updates is invalid.

    The faulty update cannot be identified, so these are the first quarter of the group, rounded up.
    """
    return group[: -(-len(group) // 4)]


def groups_with_all_members_present(
    groups: Iterable[SecureAggregationGroup], members: Bitmap
) -> list[SecureAggregationGroup]:
    """Return the secure aggregation groups whose members are all in the bitmap `members`."""
    return [group for group in groups if not bitmap_of(group) & ~members]


def find_member_positions_per_group(groups: Iterable[SecureAggregationGroup], order: Sequence[int]) -> list[list[int]]:
    """Return the sorted positions of each group's members within `order`, which must contain them all."""
    return [sorted(map(order.index, group)) for group in groups]


def masking_group_public_keys(view: View, config: Config, me: Address) -> dict[Address, Digest]:
    """Return the public masking key of each member in this member's secure aggregation group, including its own, sorted
    by address.

    Raises:
        SwarmError: If the group is too large, or too small for its sum to hide the individual updates.
    """
    own_member = view.member(me)
    groups = partition_into_masking_groups(view.wait_for, view.seed, config.mask_group)
    group = next((group for group in groups if own_member is not None and own_member.index in group), ())
    members, min_size = (
        [member for index in group if (member := view.member_at(index)) is not None],
        min_masking_group_size(config),
    )
    if len(members) != len(group) or not min_size <= len(members) <= MAX_MEMBERS_PER_MASKED_SUM:
        raise SwarmError(
            f"The secure aggregation group for this round is invalid: the group lists {len(group)} "
            f"participants, of whom {len(members)} are known swarm members.",
            f"A valid group has {min_size} to {MAX_MEMBERS_PER_MASKED_SUM} participants, all of them known swarm members.",
        )
    return {member.address: member.mask_key for member in sorted(members, key=lambda member: member.address)}


def min_masking_group_size(config: Config) -> int:
    """Return the minimum size of a secure aggregation group, chosen so that two members remain besides the tolerated
    number of colluders (`f`).
    """
    return config.min_updates if config.mask_group == 1 else config.f + 2
