"""Delta transfer of a merged model against a shared base model, with fallback to full chunks."""

from collections.abc import Callable

import pytest

from swarmp2p.core.types import CHUNK_SIZE, Digest
from swarmp2p.dataplane.content.exchange import Fetcher, LiveObject
from swarmp2p.dataplane.content.exchange.delta import DeltaBaseRef, DeltaCodec, DeltaEncodingBaseFile
from swarmp2p.dataplane.content.unixfs import Hashed, hash_bytes, slice_digest
from swarmp2p.ml.merge.registry import rule_from_draft
from tests.dataplane.content.delta_support import NEW, OLD, SCHEMA, STEPS, model
from tests.dataplane.content.tls import Join, Member, Nowhere

FIRST = 1
"""Chunk of the model at which the slice begins."""


def delta_base_of(member: Member, old: Hashed, codec: DeltaCodec | None = STEPS) -> DeltaEncodingBaseFile:
    assert codec is not None
    return DeltaEncodingBaseFile(DeltaBaseRef(old.digest, FIRST), codec, member.store.read_chunk)


def slice_of(data: bytes) -> tuple[bytes, Digest]:
    """Leaf list and digest of the slice in a model."""
    leaf_list = hash_bytes(data).leaf_list[32 * FIRST :]
    return leaf_list, slice_digest(leaf_list)


async def fetch_slice(origin: Member, mine: Member, data: bytes, since: DeltaEncodingBaseFile | None) -> int:
    """Fetch a slice from `origin` and return the bytes sent, which may not include the last chunk yet."""
    leaf_list, name = slice_of(data)
    part = origin.store.assemble("round-1", len(data))
    part.write_chunks(0, data)
    part.seal_slice(FIRST, SCHEMA.chunks)
    target = mine.store.assemble("round-1", len(data)).target(FIRST, leaf_list, name)
    links = mine.links_to(origin)
    await Fetcher(mine.store, Nowhere(origin), direct=links).fetch_chunks(target, delta_base=since)
    links.close()
    got = mine.store.assemble("round-1", len(data))
    assert b"".join(map(got.read_chunk, range(FIRST, SCHEMA.chunks))) == data[FIRST * CHUNK_SIZE :]
    return origin.live.bytes_sent


async def test_int4_delta_transfers_an_eighth_of_a_slice(join: Join) -> None:
    origin, mine = join("origin"), join("mine")
    origin.live.codec = lambda: STEPS
    origin.put(OLD)
    whole = len(NEW) - FIRST * CHUNK_SIZE
    assert await fetch_slice(origin, mine, NEW, delta_base_of(mine, mine.put(OLD))) < 0.13 * whole


@pytest.mark.parametrize("lacks", ["the earlier model", "steps"])
async def test_server_without_base_or_codec_sends_full_chunks(join: Join, lacks: str) -> None:
    origin, mine = join("origin"), join("mine")
    if lacks == "steps":
        origin.put(OLD)
    else:
        origin.live.codec = lambda: STEPS
    assert await fetch_slice(origin, mine, NEW, delta_base_of(mine, mine.put(OLD))) > len(NEW) / 2


async def test_full_chunks_are_fetched_if_the_delta_cannot_reproduce_them(join: Join) -> None:
    origin, mine = join("origin"), join("mine")
    origin.live.codec = lambda: STEPS
    origin.put(OLD)
    assert await fetch_slice(origin, mine, model(), delta_base_of(mine, mine.put(OLD))) > len(NEW) / 2


async def test_live_slice_is_streamed_as_deltas(join: Join) -> None:
    leader, mine = join("leader"), join("mine")
    leader.live.codec = lambda: STEPS
    leader.put(OLD)
    name, total, got = bytes(32), SCHEMA.chunks - FIRST, bytearray()

    def read(run: range) -> bytes:
        return NEW[(FIRST + run.start) * CHUNK_SIZE : (FIRST + run.start + 1) * CHUNK_SIZE]

    leader.live.publish(name, LiveObject(len(NEW) - FIRST * CHUNK_SIZE, read))
    links = mine.links_to(leader)
    fetcher = Fetcher(mine.store, Nowhere(leader), direct=links)
    take: Callable[[int, memoryview], None] = lambda _, data: got.extend(data)  # noqa: E731
    since = delta_base_of(mine, mine.put(OLD))
    assert await fetcher.stream_live(name, total, leader.address, take, range(total), since) == total
    assert got == NEW[FIRST * CHUNK_SIZE :]
    assert leader.live.bytes_sent < 0.13 * len(got)
    links.close()


async def test_peer_that_sends_deltas_of_another_codec_is_banned(join: Join) -> None:
    """The response has the wrong length for the expected codec."""
    origin, mine = join("origin"), join("mine")
    origin.live.codec = lambda: rule_from_draft("weighted_mean;down=int8").steps(SCHEMA)
    old = mine.put(OLD)
    origin.put(OLD)
    leaf_list, name = slice_of(NEW)
    part = origin.store.assemble("round-1", len(NEW))
    part.write_chunks(0, NEW)
    part.seal_slice(FIRST, SCHEMA.chunks)
    target = mine.store.assemble("round-1", len(NEW)).target(FIRST, leaf_list, name)
    links = mine.links_to(origin)
    fetcher = Fetcher(mine.store, Nowhere(origin), direct=links)
    with pytest.raises(Exception, match="sent invalid data"):
        await fetcher.fetch_chunks(target, delta_base=delta_base_of(mine, old))
    assert fetcher.banned_peers() == {origin.address}
    links.close()


@pytest.mark.parametrize("text", ["", "ab/1", f"{'0' * 64}/01", f"{'0' * 64}/-1", f"{'0' * 64}"])
def test_malformed_delta_base_reference_parses_as_none(text: str) -> None:
    assert DeltaBaseRef.parse(text) is None
    assert DeltaBaseRef.parse(str(DeltaBaseRef(bytes(32), 7))) == DeltaBaseRef(bytes(32), 7)
