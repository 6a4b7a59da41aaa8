import hashlib
import json
import os
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from multiformats import CID

from swarmp2p.core.errors import ConfigError, ContentCorrupt
from swarmp2p.core.types import CHUNK_SIZE
from swarmp2p.dataplane.content.unixfs import (
    HASH_SIZE,
    MAX_CHILDREN_PER_DAG_NODE,
    chunk_count,
    chunk_range_size_in_bytes,
    cid,
    cid_text,
    hash_bytes,
    hash_file,
    parse_cid,
    root,
)
from tests.dataplane.content.unixfs_reference import reference_digest

VECTORS = json.loads((Path(__file__).parents[3] / "interop/vectors/cid.json").read_text())["vectors"]
HELLO = cid(hashlib.sha256(b"hello").digest(), 5)


def sample(size: int) -> bytes:
    period = 2**21  # Each byte consists of bits 13 to 20 of a product, so the higher bits of its index have no effect.
    products = np.arange(min(size, period), dtype=np.uint64) * np.uint64(2654435761)
    pattern = (products >> np.uint64(13)).astype(np.uint8).tobytes()
    return b"".join(pattern[: size - start] for start in range(0, size, period))


@pytest.mark.integration
@pytest.mark.parametrize("vector", VECTORS, ids=[str(v["size"]) for v in VECTORS])
def test_cids_match_kubo(vector: dict[str, object], tmp_path: Path) -> None:
    size, text = int(str(vector["size"])), str(vector["cid"])
    data = sample(size)
    path = tmp_path / "file"
    path.write_bytes(data)
    hashed = hash_file(path)
    assert hashed == hash_bytes(data)
    assert hashed.size == size
    assert str(cid(hashed.digest, size)) == text
    assert parse_cid(text, size) == hashed.digest


THREE_LEVELS = MAX_CHILDREN_PER_DAG_NODE**2 + 1
"""Chunks at which the tree gets a third level of nodes."""
around_new_nodes = st.sampled_from(
    [n + d for n in (1, MAX_CHILDREN_PER_DAG_NODE, 2 * MAX_CHILDREN_PER_DAG_NODE) for d in (0, 1, 2)]
)


@pytest.mark.integration
@settings(max_examples=40)
@given(
    count=around_new_nodes | st.integers(1, 3 * MAX_CHILDREN_PER_DAG_NODE),
    last=st.integers(1, CHUNK_SIZE) | st.just(CHUNK_SIZE),
    seed=st.binary(max_size=4),
)
@example(count=THREE_LEVELS - 1, last=CHUNK_SIZE, seed=b"")
@example(count=THREE_LEVELS, last=1, seed=b"")
@example(count=THREE_LEVELS + MAX_CHILDREN_PER_DAG_NODE, last=7, seed=b"")
def test_roots_agree_with_a_slow_reference(count: int, last: int, seed: bytes) -> None:
    leaves = [hashlib.sha256(seed + i.to_bytes(4, "big")).digest() for i in range(count)]
    size = (count - 1) * CHUNK_SIZE + last
    assert chunk_count(size) == count
    assert chunk_range_size_in_bytes(count - 1, size) == last
    made = root(b"".join(leaves), size)
    assert made.digest == reference_digest(leaves, size)
    assert (made.digest in made.nodes) == (count > 1)
    for digest, block in made.nodes.items():
        assert hashlib.sha256(block).digest() == digest


@pytest.mark.parametrize("length", [0, 31, 33, HASH_SIZE, 3 * HASH_SIZE])
def test_a_leaf_list_of_another_length_is_refused(length: int) -> None:
    with pytest.raises(ContentCorrupt, match="Expected 2 chunk hashes"):
        root(bytes(length), CHUNK_SIZE + 1)


def test_cid_text_matches_multiformats() -> None:
    for size in (0, CHUNK_SIZE, CHUNK_SIZE + 1):
        digest = hash_bytes(sample(size)).digest
        assert cid_text(digest, size) == str(cid(digest, size))


def test_parse_cid_accepts_other_multibase_encodings() -> None:
    assert parse_cid(HELLO.encode("base58btc")) == parse_cid(HELLO) == HELLO.raw_digest


@pytest.mark.parametrize(
    ("text", "size", "says"),
    [
        ("", None, "not a valid IPFS content identifier"),
        ("hello", None, "not a valid IPFS content identifier"),
        (str(HELLO)[:-1], None, "not a valid IPFS content identifier|is a CIDv1 with"),
        ("QmdfTbBqBPQ7VNxZEYEj14VmRuZBkqFbiwReogJgS1zR1n", None, "is a CIDv0"),
        ("bafkqaaa", None, "identity"),
        (str(CID("base32", 1, "dag-cbor", ("sha2-256", bytes(32)))), None, "dag-cbor"),
        (str(HELLO), CHUNK_SIZE + 1, "codec raw"),
        (str(cid(bytes(32), CHUNK_SIZE + 1)), CHUNK_SIZE, "codec dag-pb"),
    ],
)
def test_invalid_or_unsupported_cid_is_rejected_with_the_reason(text: str, size: int | None, says: str) -> None:
    with pytest.raises(ConfigError, match=says) as caught:
        parse_cid(text, size)
    assert "swarmp2p cid FILE" in caught.value.hint or size is not None


@given(st.text(max_size=80))
def test_parsing_arbitrary_text_raises_only_config_error(text: str) -> None:
    try:
        parse_cid(text)
    except ConfigError:
        return


PEAK = """
import sys
from swarmp2p.dataplane.content.unixfs import hash_file
hash_file(sys.argv[1])
# Unlike ru_maxrss, this peak does not include the memory of the process that started this one.
print(next(line.split()[1] for line in open("/proc/self/status") if line.startswith("VmHWM:")))
"""


@pytest.mark.integration
def test_hash_file_memory_does_not_grow_with_file_size(tmp_path: Path) -> None:
    def peak_kib(size: int) -> int:
        path = tmp_path / str(size)
        path.touch()
        os.truncate(path, size)  # sparse: takes no room, hashes like any other
        run = subprocess.run([sys.executable, "-c", PEAK, str(path)], capture_output=True, text=True, check=True)
        return int(run.stdout)

    assert peak_kib(1 << 30) - peak_kib(1 << 20) <= 20 * 1024
