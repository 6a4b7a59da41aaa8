"""Chunk compression: negotiation, verification and size limits."""

import numpy as np
import pytest

from swarmp2p.core.types import CHUNK_SIZE
from swarmp2p.dataplane.content.exchange import Fetcher, LiveObject, compression, messages
from swarmp2p.dataplane.content.exchange.compression import zstd
from swarmp2p.dataplane.content.exchange.delta import DeltaBaseRef, DeltaEncodingBaseFile
from swarmp2p.dataplane.content.exchange.io import BadMessage
from tests.dataplane.content.delta_support import NEW, OLD, SCHEMA, STEPS
from tests.dataplane.content.tls import Join, Member, Nowhere

NOISE = np.random.default_rng(26).bytes(CHUNK_SIZE)
PADDED = NOISE[:1000].ljust(CHUNK_SIZE, b"\0") * 9 + NOISE + bytes(CHUNK_SIZE) + NOISE[:7]


async def fetch_and_count_bytes(origin: Member, mine: Member, *, padded: bool = False, packs: bool = False) -> int:
    """Fetch the file and return the number of bytes transferred."""
    file, links = origin.put(PADDED), mine.links_to(origin)
    fetcher, part = (
        Fetcher(mine.store, Nowhere(origin), direct=links),
        mine.store.begin(file.digest, file.size, file.leaf_list),
    )
    fetcher.should_compress = lambda: packs
    try:
        await fetcher.fetch_chunks(part.target(0, file.leaf_list, file.digest), padded=padded)
    finally:
        links.close()
    part.finish(file.digest)
    assert mine.store.read(file.digest) == PADDED
    return fetcher.arrivals.bytes_transferred


@pytest.mark.parametrize("why", ["padded", "packs"])
async def test_zero_padding_is_compressed(join: Join, why: str) -> None:
    assert await fetch_and_count_bytes(join("origin"), join("mine"), **{why: True}) < CHUNK_SIZE + 10_000


async def test_chunks_are_uncompressed_by_default(join: Join) -> None:
    assert await fetch_and_count_bytes(join("origin"), join("mine")) == len(PADDED)


async def test_server_without_compression_support_sends_plain_chunks(
    join: Join, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Earlier releases parse the request as generic HTTP."""
    monkeypatch.setattr(messages, "_parse_request_fast_path", lambda head: None)
    assert await fetch_and_count_bytes(join("origin"), join("mine"), padded=True) == len(PADDED)


async def test_deltas_of_a_live_slice_are_compressed_and_encoded_once(join: Join) -> None:
    leader, name, read = join("leader"), bytes(32), list[int]()
    leader.live.codec = lambda: STEPS
    assert STEPS is not None
    leader.put(OLD)

    def chunk(run: range) -> bytes:
        read.append(run.start)
        return NEW[run.start * CHUNK_SIZE :][:CHUNK_SIZE]

    leader.live.publish(name, LiveObject(len(NEW), chunk))
    for mine in (join("one"), join("other")):
        links, got, total = mine.links_to(leader), bytearray(), SCHEMA.chunks
        fetcher = Fetcher(mine.store, Nowhere(leader), direct=links)
        fetcher.should_compress = lambda: True
        since = DeltaEncodingBaseFile(DeltaBaseRef(mine.put(OLD).digest, 0), STEPS, mine.store.read_chunk)
        await fetcher.stream_live(
            name, total, leader.address, lambda _, data, got=got: got.extend(data), range(total), since
        )
        links.close()
        assert got == NEW
        assert fetcher.arrivals.bytes_transferred < 0.9 * sum(map(STEPS.length, range(total)))
    assert read == [*range(total), 0]  # the server checks that chunk 0 is ready before it responds


@pytest.mark.parametrize(
    "frame",
    [
        zstd.compress(bytes(CHUNK_SIZE + 1)),
        zstd.compress(bytes(50 * CHUNK_SIZE)),
        zstd.compress(NOISE)[:-1],
        b"no frame",
    ],
    ids=["a byte more", "a bomb", "cut off", "no frame"],
)
def test_oversized_or_malformed_zstd_frame_is_rejected(frame: bytes) -> None:
    with pytest.raises(BadMessage):
        compression.decompress_chunk(memoryview(frame + b"\r\n"))


@pytest.mark.parametrize("before", [b"000000\r\n", b"ffffff\r\n", b"-00001\r\n", b"1f\r\nabcd", b"00001f\n\n"])
def test_invalid_length_prefix_is_rejected(before: bytes) -> None:
    with pytest.raises(BadMessage):
        compression.parse_length_prefix(before)


@pytest.mark.parametrize("chunks", [[NOISE[:5], NOISE], [b""]], ids=["a short chunk within", "an empty one"])
async def test_compressed_chunk_of_the_wrong_size_is_rejected(
    join: Join, chunks: list[bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    sent = iter(chunks * 100)
    monkeypatch.setattr(
        "swarmp2p.dataplane.content.exchange.server.compress_chunk", lambda *_: compression.compress_chunk(next(sent))
    )
    with pytest.raises(Exception, match="sent invalid data"):
        await fetch_and_count_bytes(join("origin"), join("mine"), padded=True)
