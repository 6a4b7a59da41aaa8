"""Keys and a five-member contract state for ballot tests."""

from collections.abc import Sequence
from typing import Any

from swarmp2p.common.identity import Key
from swarmp2p.core.chain_view import Member, View
from swarmp2p.core.types import Status, bitmap_of
from tests.core.builders import collecting

KEYS = [Key.from_seed(f"ballot {i}") for i in range(5)]
CONTRACT, DOMAIN, NOW = b"\xcc" * 20, b"\xdd" * 32, 1_800_000_000.0
FAR = int(NOW) + 1000


def view(active: Sequence[int] = (0, 1, 2, 3), **changes: Any) -> View:
    members = tuple(
        Member(i, key.address, Status.ACTIVE if i in active else Status.IDLE, 0, 1, FAR, 0, 0, 1, bytes(32))
        for i, key in enumerate(KEYS)
    )
    return collecting(
        members=members, active=bitmap_of(active), voters=bitmap_of(active), ballot=3, head_round=5, **changes
    )
