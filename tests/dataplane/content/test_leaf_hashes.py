"""Leaf hashes are identical with and without the C extension."""

import hashlib
from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarmp2p.core.types import CHUNK_SIZE
from swarmp2p.dataplane.content import unixfs
from swarmp2p.dataplane.content.unixfs import CHUNKS_PER_HASH_BATCH, each_chunk, leaf_hashes
from tests.dataplane.content.wire import pattern

Hashes = Callable[..., bytes]


def by_hashlib(data: bytes, size: int) -> bytes:
    return b"".join(hashlib.sha256(data[at : at + size]).digest() for at in range(0, max(1, len(data)), size))


@pytest.mark.parametrize("compiled", [True, False])
@pytest.mark.parametrize(
    "length", [0, 1, CHUNK_SIZE - 1, CHUNK_SIZE, CHUNK_SIZE + 1, 2 * CHUNK_SIZE, 3 * CHUNK_SIZE, 5 * CHUNK_SIZE - 9]
)
def test_leaf_hashes_match_hashlib(compiled: bool, length: int, monkeypatch: pytest.MonkeyPatch) -> None:
    if not compiled:
        monkeypatch.setattr(unixfs, "_leaves", None)
    data = pattern(length, 5)
    assert leaf_hashes(data) == leaf_hashes(memoryview(bytearray(data))) == by_hashlib(data, CHUNK_SIZE)


@pytest.fixture(scope="module")
def compiled() -> Hashes:
    module = pytest.importorskip(
        "swarmp2p.dataplane.content._leaves", reason="not built, or not for this processor", exc_type=ImportError
    )
    hashes: Hashes = module.leaf_hashes
    return hashes


@pytest.mark.parametrize("way", range(3))
@given(data=st.binary(max_size=4000), size=st.integers(1, 300))
def test_messages_of_any_length_are_padded_right(compiled: Hashes, way: int, data: bytes, size: int) -> None:
    try:
        hashes = compiled(data, size, way)
    except ValueError as error:
        pytest.skip(str(error))
    assert hashes == by_hashlib(data, size)


def test_c_extension_rejects_invalid_arguments(compiled: Hashes) -> None:
    with pytest.raises(ValueError, match="chunks of 0 bytes"):
        compiled(b"data", 0)
    for way in (-1, 3):
        with pytest.raises(ValueError, match=f"no way {way}"):
            compiled(b"data", 4, way)
    with pytest.raises(TypeError):
        compiled("text", 4)
    with pytest.raises(BufferError):
        compiled(memoryview(b"every other byte")[::2], 4)


def test_data_is_divided_into_its_chunks() -> None:
    data = pattern(CHUNKS_PER_HASH_BATCH * CHUNK_SIZE + 3, 5)
    divided = list(each_chunk(7, data))
    assert [index for index, _ in divided] == list(range(7, 8 + CHUNKS_PER_HASH_BATCH))
    assert b"".join(chunk for _, chunk in divided) == data
    assert [(index, bytes(chunk)) for index, chunk in each_chunk(0, b"")] == [(0, b"")]
