"""What a peer has learned from the chain besides its latest view."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from swarmp2p.core.types import Address


@dataclass
class ChainFacts:
    """The findings of `peer.chain.chain_watcher`, which alone writes them."""

    error: str = ""
    """The reason why the contract cannot be read at the moment."""
    leaders_by_round: dict[int, tuple[Address, ...]] = field(default_factory=dict)
    """The leaders of the last two sealed rounds, by round number."""
    invited: Mapping[Address, Address] = field(default_factory=dict)
    """The owners of the accounts whose invitation signatures have been verified so far, by account."""
    unserved: frozenset[Address] = frozenset()
    """The validators that stay connected although they are not members. They get no model and no update."""
