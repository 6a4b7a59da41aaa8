"""Secure aggregation by pairwise masking (docs/reference/protocol.md, section 11).

Each masked update looks like noise, and only the sum of the updates reveals anything. This module has the masks and the
interface of the codecs. `masked_grid` turns a model's changes into the integers that are masked, and `masked_range` does
that for sums that have a known range.
"""

import hashlib
from abc import abstractmethod
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import numpy as np
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

from swarmp2p.core.errors import InvalidUpdate
from swarmp2p.core.types import Address, Digest, abi_word
from swarmp2p.ml.merge.chunk_layout import (
    TensorElementRange,
    TensorElementReader,
    read_in_compute_dtype,
)
from swarmp2p.ml.merge.codecs import Wire
from swarmp2p.ml.merge.floats import FLOATS, LIMITS, TensorElementArray, as_compute_dtype, narrow
from swarmp2p.ml.merge.mean_kernels import MEAN_KERNELS_BY_DTYPE


class CorruptedMaskedSumError(InvalidUpdate):
    """The error for a sum of masked updates that honest members cannot produce.

    The offending update cannot be identified, but `group` is the index of the group of updates that were masked
    together with it.
    """

    def __init__(self, group: int) -> None:
        super().__init__(
            "Secure aggregation produced an invalid sum, so at least one member's masked update does not follow the protocol."
        )
        self.group = group


@dataclass(frozen=True, slots=True)
class PairwiseMask:
    """A pseudorandom secure-aggregation mask that this member shares with one other member. One of them adds it, and
    the other subtracts it.
    """

    seed: Digest
    adds: bool


def derive_pairwise_mask_seed(
    shared: Iterable[bytes], salt: Digest, round_: int, head: Digest, roster: Iterable[tuple[Address, bytes]]
) -> Digest:
    """Derive the seed of a pairwise secure-aggregation mask from secrets that only the two members know.

    The seed also covers the round and its whole roster (the members whose updates the round merges), in ascending order
    of address, with the key that each member joined with. Two members that were shown different rosters therefore
    derive different masks.
    """
    members = b"".join(address + key for address, key in roster)
    return hashlib.sha256(b"".join([b"swarmp2p pair", *shared, salt, abi_word(round_), head, members])).digest()


class Declaration(NamedTuple):
    """What a member publishes when it joins a masked round."""

    weight: int
    exponent: int | None = None
    """The power of two that bounds the changes of its large tensors, or None if the codec needs no bound."""
    needs_fractions: bool = False
    """Whether its group must also send fractions of a step."""


class MaskedCodec(Wire):
    """The base class of the codecs that mask updates. A merge rule sees each group's weighted mean as one update."""

    heads = 1
    masked = True

    @abstractmethod
    def declare(self, weight: int, trained: TensorElementReader, head: TensorElementReader) -> Declaration:
        """Return what a member joins a round with, whose weights `trained` descend from the model `head`.

        Raises:
            InvalidUpdate: The codec cannot represent a change.
        """

    def weigh(self, own: Declaration, group: Sequence[Declaration]) -> int:
        """Return the weight of a member's masked update. `group` includes that member."""
        return own.weight

    def bind(self, group: Sequence[Declaration]) -> bytes:
        """Return what the masks must depend on, besides the group's addresses and keys."""
        return b""

    @abstractmethod
    def write(
        self,
        trained: TensorElementReader,
        head: TensorElementReader,
        out: Path,
        own: Declaration,
        group: Sequence[Declaration],
        masks: Sequence[PairwiseMask] = (),
    ) -> None:
        """Write a member's update atomically, with only one batch of elements in memory.

        Args:
            trained: The member's weights.
            head: The model from which they were trained.
            out: The file to write.
            own: The member's declaration.
            group: The declarations of all who mask together, including `own`.
            masks: One mask for each other member of the group. A simulation omits them, because they cancel.
        """


def read_changes(
    part: TensorElementRange, trained: TensorElementReader, head: TensorElementReader
) -> TensorElementArray:
    """Return a new float64 array with the elements `part` of the weights `trained`, minus those of `head`."""
    if part.tensor.dtype in FLOATS:
        difference = read_in_compute_dtype(part, trained).astype(np.float64)
        return np.subtract(difference, read_in_compute_dtype(part, head), out=difference)
    stored = [file.read(part) for file in (trained, head)]
    if part.tensor.dtype == "BOOL":
        stored = [values != 0 for values in stored]
    new, old = (values.astype(np.int64) for values in stored)
    return np.subtract(new, old).astype(np.float64)


def add_changes(dtype: str, head_values: TensorElementArray, delta: TensorElementArray) -> TensorElementArray:
    """Return the head's elements `head_values` plus `delta`, rounded to the stored dtype."""
    if dtype in FLOATS:
        values = as_compute_dtype(dtype, head_values).astype(np.float64) + delta
        np.clip(values, -LIMITS[dtype], LIMITS[dtype], out=values)
        merged = np.empty(head_values.size, MEAN_KERNELS_BY_DTYPE[dtype][0])
        narrow(dtype, values.astype(FLOATS[dtype]), merged)
        return merged
    if dtype == "BOOL":
        flags: TensorElementArray = ((head_values != 0) + delta > 0.5).astype(np.uint8)
        return flags
    return (head_values.astype(np.int64) + np.rint(delta).astype(np.int64)).astype(head_values.dtype)


class MaskStream:
    """The values of a pairwise mask, which are the AES-128 keystream in counter mode."""

    def __init__(self, mask: PairwiseMask) -> None:
        self._add = np.add if mask.adds else np.subtract
        self._cipher = Cipher(algorithms.AES(mask.seed[:16]), modes.CTR(bytes(16))).encryptor()

    def skip(self, size: int) -> None:
        """Advance the keystream by `size` bytes."""
        self._cipher.update(bytes(size))

    def add_to(self, elements: TensorElementArray) -> None:
        """Add or subtract the next values in place. `elements` are unsigned integers, whose sums wrap around."""
        values = np.frombuffer(self._cipher.update(bytes(elements.nbytes)), elements.dtype)
        self._add(elements, values, out=elements)
