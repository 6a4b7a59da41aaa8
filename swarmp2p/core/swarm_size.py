"""The two sizes above which a swarm behaves differently. Both count all members, also observers and absent ones."""

from swarmp2p.core.chain_view import View
from swarmp2p.core.config import MAX_FULLY_CONNECTED_MEMBERS, MAX_PEERS_FOR_FULL_MESH, Config


def is_sparse_size(members: int) -> bool:
    return members > MAX_FULLY_CONNECTED_MEMBERS


def is_large_size(members: int) -> bool:
    return members > MAX_PEERS_FOR_FULL_MESH + 1


def is_sparse(view: View, config: Config) -> bool:
    """Return whether a member keeps only a few connections, and opens others only for work.

    The promised members count before they have joined, so that the first ones do not all connect to each other.
    """
    return is_sparse_size(max(len(view.members), config.initial_members))


def is_large(view: View) -> bool:
    """Return whether members send only the notices that a round needs, and never skip an offline member's turn."""
    return is_large_size(len(view.members))
