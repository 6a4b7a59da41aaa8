"""Delta encoding of chunks against a base file that both peers have.

A request names the base file. A server that also has it may respond with deltas and marks the response accordingly.
Otherwise it sends full chunks. A chunk rebuilt from a delta is verified like any other, and is requested in full if it
is wrong.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

from swarmp2p.core.errors import ContentUnavailable
from swarmp2p.core.types import Digest

_DELTA_BASE_REFERENCE_PATTERN = re.compile(r"([0-9a-f]{64})/(0|[1-9][0-9]{0,6})")


class DeltaCodec(Protocol):
    """An encoder and decoder of a file's chunks as deltas against a base file. It must be thread-safe and fast."""

    @property
    def chunks(self) -> int:
        """The number of chunks in the file."""

    def size(self, index: int) -> int:
        """Return the size in bytes of the chunk at `index`."""

    def length(self, index: int) -> int:
        """Return the size in bytes of the delta for the chunk at `index`."""

    def encode(self, index: int, chunk: bytes, before: bytes) -> bytes:
        """Return the delta between `chunk` and `before`, the chunk at the same index of the base file."""

    def decode(self, index: int, difference: memoryview, before: bytes, out: memoryview) -> None:
        """Rebuild a chunk into `out` from its delta and `before`, the chunk at the same index of the base file."""


@dataclass(frozen=True, slots=True)
class DeltaBaseRef:
    """A reference to the base file against which a transfer is delta-encoded.

    It holds the base file's digest, and the index of its chunk that corresponds to the first chunk of the transferred
    file or slice.
    """

    file: Digest
    first: int

    def __str__(self) -> str:
        return f"{self.file.hex()}/{self.first}"

    @classmethod
    def parse(cls, text: str) -> "DeltaBaseRef | None":
        """Parse the `<digest>/<chunk>` form that `str` produces, or return None if `text` has another form."""
        match = _DELTA_BASE_REFERENCE_PATTERN.fullmatch(text)
        return None if match is None else cls(bytes.fromhex(match[1]), int(match[2]))


@dataclass(frozen=True, slots=True)
class DeltaEncodingBaseFile:
    """A locally stored file against which the chunks of a transferred file or model slice are delta-encoded.

    Chunk indices count from the first chunk of that file or slice.
    """

    ref: DeltaBaseRef
    codec: DeltaCodec
    read: Callable[[Digest, int], bytes]
    """A blocking function that reads a chunk, given a file's digest and the chunk's index."""
    padded: bool = False
    """Whether the deltas are largely zeros, which are worth compressing on any link."""

    def decoded_size(self, chunks: range) -> int:
        """Return the total size of `chunks` in bytes."""
        return sum(self.codec.size(self.ref.first + index) for index in chunks)

    def encoded_size(self, chunks: range) -> int:
        """Return the total size in bytes of the deltas for `chunks`."""
        return sum(self.codec.length(self.ref.first + index) for index in chunks)

    def encode(self, index: int, chunk: bytes) -> bytes:
        """Return the delta of a chunk. Raise `ContentUnavailable` if it cannot be compared with the base file."""
        index += self.ref.first
        if len(chunk) != self.codec.size(index):
            raise ContentUnavailable(
                f"Cannot delta-encode a chunk of {len(chunk)} bytes: its size does not match the layout of the "
                f"requested file."
            )
        return self.codec.encode(index, chunk, self.read(self.ref.file, index))

    def decode(self, index: int, delta: memoryview, out: memoryview) -> None:
        """Rebuild a chunk from its delta into `out`. Raise `ContentUnavailable` if the base file is gone."""
        index += self.ref.first
        self.codec.decode(index, delta, self.read(self.ref.file, index), out)
