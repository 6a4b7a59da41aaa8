"""Fetching files over Bitswap between in-process stores. Tests with Kubo and Helia are in interop/."""

import hashlib
from pathlib import Path

import pytest
import trio
import trio.testing

from swarmp2p.core.errors import ConfigError, ContentCorrupt, ContentUnavailable
from swarmp2p.core.types import CHUNK_SIZE, Digest
from swarmp2p.dataplane.content.binary_cids import DAG_PB_CODEC, cid_bytes
from swarmp2p.dataplane.content.bitswap import BitswapFetcher, BitswapLimits, open_bitswap
from swarmp2p.dataplane.content.bitswap_messages import Message, MessageReader, WantlistEntry
from swarmp2p.dataplane.content.embedded_store import EmbeddedStore
from swarmp2p.dataplane.content.exchange.io import run_in_trio_thread
from swarmp2p.dataplane.content.unixfs import cid, hash_bytes, root, varint
from tests.dataplane.content.bitswap_web import SIZE, Memory, web
from tests.dataplane.content.wire import pattern

WIDE = 180
"""More chunks than one DAG node can link to, so that the tree has three levels."""


@pytest.mark.integration
@pytest.mark.parametrize("size", [0, 1, CHUNK_SIZE, CHUNK_SIZE + 1, SIZE, WIDE * CHUNK_SIZE - 7])
async def test_a_file_is_fetched_by_its_cid(memory: Memory, size: int, autojump_clock: trio.testing.MockClock) -> None:
    source, sink = memory(), memory()
    data = pattern(size)
    hashed = source.put(data)
    async with web(source, sink) as (_, nodes):
        fetcher = BitswapFetcher(nodes[1], sink, offload=run_in_trio_thread)
        assert await fetcher.fetch(cid(hashed.digest, size), ["0"]) == hashed
        assert await fetcher.fetch(str(cid(hashed.digest, size)), ["0"]) == hashed, "and again"
    assert sink.read(hashed.digest) == data


async def test_fetch_resumes_a_partial_file(memory: Memory, tmp_path: Path) -> None:
    source, sink = memory(), EmbeddedStore(tmp_path)
    data = pattern(SIZE)
    hashed = source.put(data)
    part = sink.begin(hashed.digest, SIZE, hashed.leaf_list)
    for index in (0, 2, 5):
        part.write_chunks(index, data[index * CHUNK_SIZE : (index + 1) * CHUNK_SIZE])
    async with web(source, sink) as (_, nodes):
        await BitswapFetcher(nodes[1], sink, offload=run_in_trio_thread).fetch(cid(hashed.digest, SIZE), ["0"])
        block_bytes = sum(map(len, root(hashed.leaf_list, SIZE).nodes.values()))
        assert nodes[0].bytes_sent == 3 * CHUNK_SIZE + block_bytes
    assert sink.read(hashed.digest) == data
    sink.close()


async def test_fetch_succeeds_with_partial_and_unreachable_sources(
    memory: Memory, autojump_clock: trio.testing.MockClock
) -> None:
    data = pattern(SIZE)
    hashed = hash_bytes(data)
    whole, half, sink = memory(), memory(), memory()
    whole.put(data)
    part = half.begin(hashed.digest, SIZE, hashed.leaf_list)
    for index in (0, 1):
        part.write_chunks(index, data[index * CHUNK_SIZE : (index + 1) * CHUNK_SIZE])
    async with web(half, whole, sink) as (_, nodes):
        await BitswapFetcher(nodes[2], sink, offload=run_in_trio_thread).fetch(
            cid(hashed.digest, SIZE), ["0", "gone", "1"]
        )
    assert sink.read(hashed.digest) == data


async def test_fetch_fails_over_when_a_node_dies_mid_transfer(
    memory: Memory, autojump_clock: trio.testing.MockClock
) -> None:
    data = pattern(40 * CHUNK_SIZE)
    mortal, other, sink = memory(), memory(), memory()
    hashed = mortal.put(data)
    other.put(data)
    life = trio.CancelScope()
    read, served = mortal.read_chunk, 0

    def read_and_die(name: Digest, index: int) -> bytes:
        nonlocal served
        served += 1
        if served == 5:
            life.cancel()
        return read(name, index)

    mortal.read_chunk = read_and_die  # type: ignore[method-assign]
    limits = BitswapLimits(batch_bytes=CHUNK_SIZE)
    async with web(other, sink, limits=limits) as (made, nodes), trio.open_nursery() as nursery:

        async def live(task_status: trio.TaskStatus[None]) -> None:
            with life:
                async with open_bitswap(
                    mortal, made.network("m").open, limits=limits, offload=run_in_trio_thread
                ) as node:
                    made.nodes["m"] = node
                    task_status.started()
                    await trio.sleep_forever()

        await nursery.start(live)
        await BitswapFetcher(nodes[1], sink, offload=run_in_trio_thread).fetch(
            cid(hashed.digest, len(data)), ["m", "0"]
        )
        assert served == 5
        assert made.nodes["m"].bytes_sent < 6 * CHUNK_SIZE
        assert nodes[0].bytes_sent >= 35 * CHUNK_SIZE
    assert sink.read(hashed.digest) == data


async def test_fetch_fails_if_no_node_has_the_file(memory: Memory, autojump_clock: trio.testing.MockClock) -> None:
    hashed = hash_bytes(pattern(SIZE))
    async with web(memory(), memory()) as (_, nodes):
        fetcher = BitswapFetcher(nodes[1], memory(), offload=run_in_trio_thread)
        with pytest.raises(ContentUnavailable, match="does not have the block"):
            await fetcher.fetch(cid(hashed.digest, SIZE), ["0"])
        with pytest.raises(ContentUnavailable, match="No IPFS node"):
            await fetcher.fetch(cid(hashed.digest, SIZE), [])
        with pytest.raises(ConfigError):
            await fetcher.fetch("QmdfTbBqBPQ7VNxZEYEj14VmRuZBkqFbiwReogJgS1zR1n", ["0"])


async def test_request_to_a_silent_node_times_out_and_is_cancelled(
    memory: Memory, autojump_clock: trio.testing.MockClock
) -> None:
    hashed = hash_bytes(pattern(SIZE))
    async with web(memory(), limits=BitswapLimits(linger=60.0)) as (made, nodes):
        made.inboxes["silent"] = []
        with pytest.raises(ContentUnavailable, match="the request timed out"):
            await BitswapFetcher(nodes[0], memory(), offload=run_in_trio_thread).fetch(
                cid(hashed.digest, SIZE), ["silent"]
            )
        reader = MessageReader(made.inboxes["silent"][0])
        root_cid = cid_bytes(DAG_PB_CODEC, hashed.digest)
        assert await reader.read() == Message((WantlistEntry(root_cid),))
        assert await reader.read() == Message((WantlistEntry(root_cid, cancel=True),)), (
            "and is told that it is not wanted"
        )


async def test_file_with_unsupported_chunking_is_rejected(
    memory: Memory, autojump_clock: trio.testing.MockClock
) -> None:
    """The size in the root node differs by one byte from the total size of the leaves."""

    data = pattern(SIZE)
    nodes = root(hash_bytes(data).leaf_list, SIZE).nodes
    (block,) = nodes.values()
    bent = block.replace(varint(SIZE), varint(SIZE - 1))
    assert len(bent) == len(block)
    assert bent != block
    digest = hashlib.sha256(bent).digest()
    source, sink = memory(), memory()
    source.put(data)
    async with web(source, sink) as (made, running):
        made.nodes["0"]._blocks._blocks[digest].append((digest, bent))
        with pytest.raises(ContentCorrupt, match="chunking settings that swarmp2p does not support"):
            await BitswapFetcher(running[1], sink, offload=run_in_trio_thread).fetch(cid(digest, SIZE), ["0"])
    assert sink.digests() == set()
