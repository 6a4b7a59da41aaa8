"""Helpers that `test_settlement.py` shares with other tests."""

from dataclasses import dataclass

from swarmp2p.core.contract_events import Merged, Updated
from swarmp2p.core.types import Bitmap
from tests.money.strategies import entry


@dataclass(frozen=True)
class Result:
    included: Bitmap
    attesters: Bitmap


def update(round_: int, index: int, weight: int = 1) -> Updated:
    each = entry(index, weight)
    return Updated(round_, each.account, index, each.digest, weight)


def merged(round_: int, included: Bitmap) -> Merged:
    return Merged(round_, b"m" * 32, included, 0, 0, 1, 1, None)
