"""A member compares its own merge result with the stored chunks that a quorum has signed."""

from hashlib import sha256
from types import SimpleNamespace

import pytest

from swarmp2p.core.errors import SwarmError
from swarmp2p.core.types import CHUNK_SIZE
from swarmp2p.dataplane.content.unixfs import each_chunk
from swarmp2p.peer.round.merge import merge_chunks

OWN = b"o" * CHUNK_SIZE
OTHER = b"x" * CHUNK_SIZE


class Part(dict):
    """The chunks of a merged model, by index."""

    def write_chunks(self, first, data):
        self.update((index, bytes(chunk)) for index, chunk in each_chunk(first, data))

    def leaf_list(self, first, end):
        assert end == first + 1
        return sha256(self[first]).digest() if first in self else None


class ConstantRule:
    def begin(self, inputs):
        return self

    def chunk(self, index, buffer):
        buffer[:CHUNK_SIZE] = OWN
        return buffer[:CHUNK_SIZE]


def merge(part, signed):
    inputs = SimpleNamespace(schema=SimpleNamespace(size=3 * CHUNK_SIZE))
    merge_chunks(ConstantRule(), inputs, part, [1, 2], lambda index: index in signed, lambda _: None)


def test_a_signed_chunk_that_differs_from_the_own_result_fails_the_merge():
    part = Part({2: OTHER})
    with pytest.raises(SwarmError, match="chunk 2"):
        merge(part, signed={2})
    assert part[2] == OTHER


@pytest.mark.parametrize(
    ("stored", "signed"),
    [({1: OWN, 2: OWN}, {1, 2}), ({}, {1, 2}), ({1: OTHER, 2: OWN}, {2}), ({1: OTHER}, set())],
    ids=["equal", "not downloaded", "partly signed", "not signed"],
)
def test_the_own_result_is_kept_in_all_other_cases(stored, signed):
    part = Part(stored)
    merge(part, signed)
    assert part == {1: OWN, 2: OWN}
