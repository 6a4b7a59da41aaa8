"""Hypothesis strategies and builders for token amounts, updates and round results."""

from dataclasses import dataclass

from hypothesis import strategies as st

from swarmp2p.core.contract_events import Merged, Updated
from swarmp2p.core.treasury_types import Entry
from swarmp2p.core.types import Bitmap

amounts = st.integers(0, 2**128 - 1)
weights = st.integers(1, 2**32 - 1)


def entry(index: int, weight: int) -> Entry:
    """The update of member `index`."""
    return Entry(bytes([index + 1]) * 20, index, bytes([index + 1]) * 32, weight)


entries = st.lists(weights, min_size=1, max_size=12).map(
    lambda group: tuple(entry(index, weight) for index, weight in enumerate(group))
)


@dataclass(frozen=True)
class Result:
    included: Bitmap
    attesters: Bitmap


def update(round_: int, index: int, weight: int = 1) -> Updated:
    each = entry(index, weight)
    return Updated(round_, each.account, index, each.digest, weight)


def merged(round_: int, included: Bitmap) -> Merged:
    return Merged(round_, b"m" * 32, included, 0, 0, 1, 1, None)
