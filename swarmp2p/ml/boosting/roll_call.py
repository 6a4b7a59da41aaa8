"""The sites of a masked fit. Each one states a few facts in its slot, which the masked total does not hide."""

from dataclasses import dataclass
from enum import IntEnum
from typing import Any, Self

import numpy as np
from numpy.typing import NDArray

from swarmp2p.ml.boosting import slots
from swarmp2p.ml.boosting.linear import Tensors
from swarmp2p.ml.disclosure.exposure import ROLL_TENSOR
from swarmp2p.ml.tabular.scaling import FloatArray

ENTRY_LENGTH = 6 + 2 * slots.TAG_LENGTH
"""An entry holds a 1, the status, three logarithms, the tag's squared length, the tag and the table's fingerprint."""
_MIN_SHARE = 2e-5
_TOLERANCE = 0.01


class Status(IntEnum):
    """A site's part in one round."""

    OUT = 0
    """It only evaluates."""
    NEW = 1
    """It had no slot, so the round does not count."""
    CHANGED = 2
    """It trains on other rows than before, so the sites count again."""
    TRAINS = 3


def write_entry(
    slot: int, status: Status, sizes: tuple[int, int, int], tag: FloatArray, fingerprint: FloatArray
) -> FloatArray:
    """Return a site's tensor. `sizes` are its rows, its patients and its minimum count."""
    entries = np.zeros((slots.SLOTS, ENTRY_LENGTH))
    entries[slot] = [1, status, *np.log10(sizes) / 2, tag @ tag, *tag, *fingerprint]
    return entries


@dataclass(frozen=True, slots=True)
class RollCall:
    """The untrusted entries of a merged model, with one value for each slot. A free slot has the share 0."""

    shares: FloatArray
    statuses: NDArray[Any]
    rows: FloatArray
    patients: FloatArray
    minimums: FloatArray
    tags: FloatArray
    fingerprints: FloatArray

    @classmethod
    def read(cls, model: Tensors) -> Self:
        """Undo the mean. Two sites that have picked the same slot count as one new site."""
        merged = model[ROLL_TENSOR]
        is_used = merged[:, :1] > _MIN_SHARE
        entries = np.divide(merged, merged[:, :1], out=np.zeros_like(merged), where=is_used).clip(0, 4)
        tags, fingerprints = np.split(entries[:, 6:], 2, axis=1)
        is_mixed = np.abs(entries[:, 5] - np.square(tags).sum(axis=1)) > _TOLERANCE / 2
        statuses = np.where(is_mixed, Status.NEW, np.rint(entries[:, 1]))
        rows, patients, minimums = np.rint(100 ** entries[:, 2:5]).T
        return cls(merged[:, 0] * is_used[:, 0], statuses, rows, patients, minimums, tags, fingerprints)

    @property
    def is_training(self) -> NDArray[np.bool_]:
        """Which slots' sites have contributed to the round."""
        return np.asarray(self.statuses == Status.TRAINS)

    @property
    def minimum(self) -> int:
        """The largest minimum count of the training sites, by which all totals are judged."""
        return int(self.minimums[self.is_training].max(initial=1))

    @property
    def total_patients(self) -> int:
        """The number of patients at the training sites."""
        return int(self.patients[self.is_training].sum())

    @property
    def smallest_share(self) -> float:
        """The weight that every site gives its counts in the mean."""
        return float(self.shares[self.is_training].min(initial=1))

    def find(self, tag: FloatArray) -> int | None:
        """Return the slot of the site with this tag."""
        found = np.flatnonzero((self.shares > 0) & (np.abs(self.tags - tag).max(axis=1) < _TOLERANCE))
        return int(found[0]) if len(found) else None

    def has_fingerprint(self, slot: int, fingerprint: FloatArray) -> bool:
        """Return whether a site still has the table of the last round."""
        return bool(np.abs(self.fingerprints[slot] - fingerprint).max() < _TOLERANCE)

    def find_factor(self, slot: int, rows: int) -> float:
        """Return the factor, at most 1, by which a site's means count by its `rows` instead of its capped weight."""
        largest = (self.rows[self.is_training] / self.shares[self.is_training]).max()
        return float(rows / self.shares[slot] / largest)

    def count_cover(self, slot: int, colluders: int) -> int:
        """Return the patients who remain in a total once the largest other sites have subtracted their own."""
        others = np.sort(np.delete(self.patients * self.is_training, slot))
        return int(self.patients[slot] + others[: len(others) - colluders].sum())
