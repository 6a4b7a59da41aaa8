"""The responses and limits of a Bitswap node, message by message."""

import hashlib

import pytest
import trio
import trio.testing

from swarmp2p.core.types import CHUNK_SIZE
from swarmp2p.dataplane.content.binary_cids import DAG_PB_CODEC, RAW_CODEC, cid_bytes
from swarmp2p.dataplane.content.bitswap import BitswapLimits, open_bitswap
from swarmp2p.dataplane.content.bitswap_messages import (
    MAX_MESSAGE_BYTES,
    MAX_WANTLIST_BYTES,
    Message,
    WantlistEntry,
    encode,
)
from swarmp2p.dataplane.content.exchange.io import run_in_trio_thread
from swarmp2p.dataplane.content.interface import Stream
from swarmp2p.dataplane.content.unixfs import HASH_SIZE, hash_bytes, root, varint
from tests.dataplane.content.bitswap_web import SIZE, Memory, Network, Talk, Web, talk, web
from tests.dataplane.content.wire import pair, pattern


async def test_wants_are_answered_with_blocks_or_presences_for_cid_v0_and_v1(memory: Memory) -> None:
    store = memory()
    data = pattern(SIZE)
    hashed = store.put(data)
    node = cid_bytes(DAG_PB_CODEC, hashed.digest)
    leaf = cid_bytes(RAW_CODEC, hashed.leaf_list[:HASH_SIZE])
    absent, blake = cid_bytes(RAW_CODEC, bytes(32)), bytes([1, RAW_CODEC, 0x1E, 32]) + bytes(32)
    async with talk(store) as other:
        await other.say(
            Message(
                (
                    WantlistEntry(node, have=True, priority=9),
                    WantlistEntry(absent, have=True, priority=8),
                    WantlistEntry(absent[:1] + absent[1:], priority=7),
                    WantlistEntry(blake, priority=6),
                    WantlistEntry(cid_bytes(RAW_CODEC, bytes([9]) * 32), send_dont_have=False, priority=5),
                    WantlistEntry(leaf, priority=4),
                    WantlistEntry(bytes([0x12, 32]) + hashed.digest, priority=3),
                )
            )
        )
        heard = await other.hear()
        assert dict(heard.presences) == {node: True, absent: False, blake: False}
        assert heard.blocks == (
            (leaf[:-HASH_SIZE], data[:CHUNK_SIZE]),
            (bytes([0, DAG_PB_CODEC, 0x12, 32]), root(hashed.leaf_list, SIZE).nodes[hashed.digest]),
        )


async def test_presences_track_partial_finished_and_collected_files(memory: Memory) -> None:
    store = memory()
    data = pattern(2 * CHUNK_SIZE)
    hashed = hash_bytes(data)
    first, second = (cid_bytes(RAW_CODEC, hashed.leaf_list[at : at + HASH_SIZE]) for at in (0, HASH_SIZE))
    node = cid_bytes(DAG_PB_CODEC, hashed.digest)

    async with talk(store) as other:

        async def held() -> list[bool]:
            await other.say(Message(tuple(WantlistEntry(each, have=True) for each in (first, second, node))))
            found = dict((await other.hear()).presences)
            return [found[each] for each in (first, second, node)]

        assert await held() == [False, False, False]
        part = store.begin(hashed.digest, hashed.size, hashed.leaf_list)
        assert await held() == [False, False, False]
        part.write_chunks(0, data[:CHUNK_SIZE])
        assert await held() == [True, False, False]
        part.write_chunks(1, data[CHUNK_SIZE:])
        part.finish(hashed.digest)
        assert await held() == [True, True, True]
        store.collect(())
        assert await held() == [False, False, False]


async def test_the_leaf_list_of_a_slice_is_a_block_too(memory: Memory) -> None:
    store = memory()
    part = store.assemble("a", 2 * CHUNK_SIZE)
    part.write_chunks(0, bytes(CHUNK_SIZE))
    name = part.seal_slice(0, 1)
    async with talk(store) as other:
        await other.say(Message((WantlistEntry(cid_bytes(RAW_CODEC, name)),)))
        assert [data for _, data in (await other.hear()).blocks] == [store.leaf_list(name)]


async def test_non_member_gets_only_blocks_of_public_files(memory: Memory) -> None:
    store = memory()
    public, private = pattern(SIZE, 1), pattern(SIZE, 2)
    shown, hidden = store.put(public), store.put(private)
    part = store.assemble("a", CHUNK_SIZE)
    part.write_chunks(0, pattern(CHUNK_SIZE, 3))
    slice_ = part.seal_slice(0, 1)
    names = [hidden.digest, hidden.leaf_list[:HASH_SIZE], slice_]
    async with talk(store, only={shown.digest}) as other:
        wants = [
            WantlistEntry(cid_bytes(RAW_CODEC, name), have=have, priority=5) for name in names for have in (False, True)
        ]
        for want in [*wants, WantlistEntry(cid_bytes(RAW_CODEC, shown.leaf_list[:HASH_SIZE]))]:
            await other.say(Message((want,)))
            heard = await other.hear()
            assert heard.presences == (((want.cid, False),) if want.priority == 5 else ())
        assert [data for _, data in heard.blocks] == [public[:CHUNK_SIZE]]


@pytest.mark.integration
async def test_kubo_sized_wantlist_is_read_completely(memory: Memory) -> None:
    store = memory()
    hashed = store.put(pattern(SIZE))
    others = (
        WantlistEntry(cid_bytes(RAW_CODEC, i.to_bytes(32)), have=True, send_dont_have=False, priority=2**31 - 1 - i)
        for i in range(43_000)
    )
    async with talk(store) as other:
        await other.say(Message((*others, WantlistEntry(cid_bytes(DAG_PB_CODEC, hashed.digest)))))
        assert len((await other.hear()).blocks) == 1


async def test_a_cancelled_want_is_not_answered(memory: Memory) -> None:
    store = memory()
    hashed = store.put(pattern(SIZE))
    leaves = [cid_bytes(RAW_CODEC, hashed.leaf_list[i * HASH_SIZE : (i + 1) * HASH_SIZE]) for i in range(3)]
    async with talk(store) as other:
        await other.say(
            Message((WantlistEntry(leaves[0]), WantlistEntry(leaves[1]), WantlistEntry(leaves[0], cancel=True)))
        )
        assert [prefix for prefix, _ in (await other.hear()).blocks] == [leaves[1][:-HASH_SIZE]]
        await other.say(Message((WantlistEntry(leaves[2]),), full=True))
        assert len((await other.hear()).blocks) == 1


@pytest.mark.usefixtures("capped")
async def test_unsolicited_blocks_are_dropped_and_close_the_stream_at_the_limit(memory: Memory) -> None:
    store = memory()
    block = bytes(CHUNK_SIZE)
    async with talk(store, BitswapLimits(max_unsolicited_bytes=3 * CHUNK_SIZE)) as other:
        prefix = cid_bytes(RAW_CODEC, b"")
        for _ in range(4):
            await other.say(Message(blocks=((prefix, block),)))
        assert await other.stream.receive_some(1) == b"", "closed by the other side"
    assert store.digests() == set()


async def test_requested_block_is_matched_by_hash_regardless_of_its_prefix(memory: Memory) -> None:
    block = pattern(CHUNK_SIZE)
    wanted = cid_bytes(RAW_CODEC, hashlib.sha256(block).digest())
    async with web(memory()) as (made, nodes), trio.open_nursery() as nursery:
        other = Talk(made, nursery)
        got: list[bytes] = []

        async def ask() -> None:
            got.append(await nodes[0].request_block("test", wanted))

        async with trio.open_nursery() as asking:
            asking.start_soon(ask)
            assert await other.hear() == Message((WantlistEntry(wanted),))
            await other.say(Message(blocks=((b"odd", pattern(CHUNK_SIZE, 1)), (b"odd", block))))
        assert got == [block]
        nursery.cancel_scope.cancel()


@pytest.mark.usefixtures("capped")
async def test_queried_peer_may_send_messages_up_to_the_protocol_limit(
    memory: Memory,
) -> None:
    block = pattern(2 * CHUNK_SIZE)
    wanted = cid_bytes(RAW_CODEC, hashlib.sha256(block).digest())
    async with web(memory()) as (made, nodes), trio.open_nursery() as nursery:
        other = Talk(made, nursery)
        got: list[bytes] = []

        async def ask() -> None:
            got.append(await nodes[0].request_block("test", wanted))

        async with trio.open_nursery() as asking:
            asking.start_soon(ask)
            await other.hear()
            await other.say(Message(blocks=((wanted[:-HASH_SIZE], block),) + ((b"", bytes(CHUNK_SIZE)),) * 2))
        assert got == [block]
        await other.stream.send_all(varint(MAX_MESSAGE_BYTES + 1))
        assert await other.stream.receive_some(1) == b""
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(
    "garbage",
    [
        varint(MAX_WANTLIST_BYTES + 1),  # too large for a peer from which nothing was requested
        b"\xff" * 11,
        b"\x03\x0a\x05\x01",  # a field that ends beyond its message
        b"\x02\x0a\x7f",
        b"\x01\x0f",  # wire type 7
        b"\x06\x0a\x04\x0a\x02\x10\x01",  # a want without a CID
        b"\x02\x22\x00",  # a presence without a CID
    ],
)
async def test_malformed_message_closes_only_its_stream(memory: Memory, garbage: bytes) -> None:
    store = memory()
    hashed = store.put(pattern(SIZE))
    async with talk(store) as other:
        bad = other.new_stream()
        await bad.send_all(garbage)
        assert await bad.receive_some(1) == b""
        await other.say(Message((WantlistEntry(cid_bytes(DAG_PB_CODEC, hashed.digest)),)))
        assert len((await other.hear()).blocks) == 1


@pytest.mark.usefixtures("capped")
async def test_stream_want_and_peer_limits_are_enforced(memory: Memory) -> None:
    store = memory()
    hashed = store.put(pattern(SIZE))
    async with talk(store, BitswapLimits(max_streams=2, max_wants=2)) as other:
        second = other.new_stream()
        await trio.testing.wait_all_tasks_blocked()
        third = other.new_stream()
        assert await third.receive_some(1) == b"", "a third stream is closed at once"
        wants = tuple(WantlistEntry(cid_bytes(RAW_CODEC, bytes([i]) * 32), have=True) for i in range(5))
        await other.say(Message(wants))
        assert len((await other.hear()).presences) == 2, "wants beyond the limit are not taken in"
        await second.aclose()
    async with web(store, limits=BitswapLimits(max_peers=1)) as (made, _), trio.open_nursery() as nursery:
        first = Talk(made, nursery)
        await first.say(Message((WantlistEntry(cid_bytes(DAG_PB_CODEC, hashed.digest)),)))
        await first.hear()
        ours, theirs = pair()
        await made.nodes["0"].serve(theirs, "one too many")
        assert await ours.receive_some(1) == b""
        nursery.cancel_scope.cancel()


async def test_a_peer_with_many_wants_does_not_keep_another_waiting(memory: Memory) -> None:
    """Peers are served round-robin, one message per turn."""
    store = memory()
    data = pattern(40 * CHUNK_SIZE)
    hashed = store.put(data)
    order: list[str] = []

    class Counting(Network):
        async def open(self, peer: str) -> Stream:
            stream = await super().open(peer)

            class Counted:
                async def send_all(self, data: bytes) -> None:
                    order.append(peer)
                    await stream.send_all(data)

                async def receive_some(self, max_bytes: int) -> bytes:
                    return await stream.receive_some(max_bytes)

                async def aclose(self) -> None:
                    await stream.aclose()

            return Counted()

    async with trio.open_nursery() as nursery:
        made = Web(nursery)
        made.inboxes = {"greedy": [], "modest": []}
        async with open_bitswap(store, Counting(made, "0").open, offload=run_in_trio_thread) as node:
            streams = {}
            for name in made.inboxes:
                streams[name], theirs = pair()
                nursery.start_soon(node.serve, theirs, name)
            leaves = [cid_bytes(RAW_CODEC, hashed.leaf_list[i * HASH_SIZE : (i + 1) * HASH_SIZE]) for i in range(40)]
            await streams["greedy"].send_all(encode(Message(tuple(WantlistEntry(leaf) for leaf in leaves))))
            await streams["modest"].send_all(encode(Message((WantlistEntry(leaves[0]),))))
            await trio.testing.wait_all_tasks_blocked(0.05)
        assert order.count("greedy") == 10
        assert order.index("modest") <= 2
        nursery.cancel_scope.cancel()
