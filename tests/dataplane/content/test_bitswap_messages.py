"""Bitswap message encoding, checked against the specification's protobuf and with malformed input."""

from contextlib import suppress

import multiformats
import pytest
import trio.testing
from hypothesis import given, settings
from hypothesis import strategies as st
from libp2p.bitswap.pb import bitswap_pb2

from swarmp2p.core.errors import ContentCorrupt
from swarmp2p.core.types import CHUNK_SIZE
from swarmp2p.dataplane.content.binary_cids import (
    DAG_PB_CODEC,
    RAW_CODEC,
    block_cid_prefix,
    cid_bytes,
    parse_binary_cid,
)
from swarmp2p.dataplane.content.bitswap_messages import (
    MAX_CID_BYTES,
    BadMessage,
    Message,
    MessageReader,
    WantlistEntry,
    decode,
    encode,
)
from swarmp2p.dataplane.content.blocks import parse_dag_pb_node
from swarmp2p.dataplane.content.unixfs import hash_bytes, root, varint
from tests.dataplane.content.wire import pair

cids = st.binary(min_size=1, max_size=MAX_CID_BYTES)
wants = st.builds(WantlistEntry, cids, st.booleans(), st.booleans(), st.booleans(), st.integers(0, 2**31 - 1))
messages = st.builds(
    Message,
    st.lists(wants, max_size=4).map(tuple),
    st.booleans(),
    st.lists(st.tuples(st.binary(max_size=8), st.binary(max_size=300)), max_size=4).map(tuple),
    st.lists(st.tuples(cids, st.booleans()), max_size=4).map(tuple),
)


def body(message: Message) -> bytes:
    """Encode a message, then check and strip its length prefix."""
    data = encode(message)
    at = next(at for at in range(1, 11) if data[at - 1] < 0x80)
    assert data[:at] == varint(len(data) - at)
    return data[at:]


@pytest.mark.integration
@settings(max_examples=50)
@given(messages)
def test_encoding_round_trips_through_the_reference_protobuf(message: Message) -> None:
    """The reference is the code that py-libp2p generates from the specification's .proto file."""
    twin = bitswap_pb2.Message.FromString(body(message))
    found = tuple(
        WantlistEntry(
            bytes(e.block), e.cancel, e.wantType == bitswap_pb2.Message.Wantlist.Have, e.sendDontHave, e.priority
        )
        for e in twin.wantlist.entries
    )
    assert (found, twin.wantlist.full) == (message.wants, message.full)
    assert tuple((bytes(b.prefix), bytes(b.data)) for b in twin.payload) == message.blocks
    have = bitswap_pb2.Message.Have
    assert tuple((bytes(p.cid), p.type == have) for p in twin.blockPresences) == message.presences
    assert decode(twin.SerializeToString()) == message


@pytest.mark.integration
@given(st.binary(max_size=200))
def test_decoding_arbitrary_bytes_raises_only_bad_message(data: bytes) -> None:
    with suppress(BadMessage):
        decode(data)


@pytest.mark.integration
@settings(max_examples=50)
@given(messages, st.data())
def test_decoding_a_corrupted_message_raises_only_bad_message(message: Message, data: st.DataObject) -> None:
    raw = bytearray(body(message))
    if raw:
        raw[data.draw(st.integers(0, len(raw) - 1))] = data.draw(st.integers(0, 255))
        with suppress(BadMessage):
            decode(bytes(raw))


def test_unknown_fields_are_skipped() -> None:
    known = body(Message((WantlistEntry(b"cid"),)))
    unknown = b"\x98\x06\x05" + b"\x9a\x06\x03abc" + b"\x99\x06" + bytes(8) + b"\x9d\x06" + bytes(4)
    assert decode(unknown + known + unknown) == Message((WantlistEntry(b"cid"),))


async def test_reader_reassembles_fragmented_messages() -> None:
    ours, theirs = pair()
    sent = [
        Message((WantlistEntry(b"one"),)),
        Message(),
        Message(blocks=((b"p", bytes(70_000)),)),
        Message((WantlistEntry(b"two"),)),
    ]
    reader = MessageReader(theirs)
    async with trio.open_nursery() as nursery:

        async def write() -> None:
            data = b"".join(map(encode, sent))
            for at in [*range(50), *range(50, len(data), 9_999)]:
                await ours.send_all(data[at : at + (1 if at < 50 else 9_999)])
            await ours.send_eof()

        nursery.start_soon(write)
        assert [await reader.read() for _ in sent] == sent
        assert await reader.read() is None


async def test_decoding_of_long_messages_is_offloaded() -> None:
    ours, theirs = pair()
    sent, beside = [Message((WantlistEntry(b"cid"),) * count) for count in (1, 10_000)], list[Message]()

    async def decode_long(data: bytes) -> Message:
        beside.append(decode(data))
        return beside[-1]

    reader = MessageReader(theirs, decode_long=decode_long)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(ours.send_all, b"".join(map(encode, sent)))
        assert [await reader.read() for _ in sent] == sent
    assert beside == sent[1:]


async def test_eof_inside_a_message_raises_connection_error() -> None:
    for cut in (1, 5):
        ours, theirs = pair()
        await ours.send_all(encode(Message(blocks=((b"p", bytes(300)),)))[:cut])
        await ours.send_eof()
        with pytest.raises(ConnectionError):
            await MessageReader(theirs).read()


def test_binary_cid_v0_and_v1_are_parsed() -> None:
    digest = bytes(range(32))
    assert parse_binary_cid(cid_bytes(RAW_CODEC, digest)) == (RAW_CODEC, digest)
    assert (
        parse_binary_cid(cid_bytes(DAG_PB_CODEC, digest))
        == parse_binary_cid(b"\x12\x20" + digest)
        == (DAG_PB_CODEC, digest)
    )
    assert block_cid_prefix(b"\x12\x20" + digest) == b"\x00\x70\x12\x20"
    assert block_cid_prefix(cid_bytes(RAW_CODEC, digest)) == b"\x01\x55\x12\x20"
    for other in (
        b"",
        b"\x01",
        b"\x01\x71\x12\x20" + digest,
        b"\x01\x55\x1e\x20" + digest,
        b"\x02\x55\x12\x20" + digest,
    ):
        assert parse_binary_cid(other) is None


@pytest.mark.integration
@given(st.integers(0, 2**63 - 1))
def test_varint_matches_multiformats(value: int) -> None:
    assert varint(value) == multiformats.varint.encode(value)


def test_dag_pb_parser_accepts_only_unixfs_file_nodes() -> None:
    hashed = hash_bytes(bytes(range(256)) * 3 * 1024)
    (block,) = root(hashed.leaf_list, hashed.size).nodes.values()
    node = parse_dag_pb_node(block)
    assert node.size == hashed.size == 3 * CHUNK_SIZE
    assert [digest for _, digest in node.children] == [hashed.leaf_list[at : at + 32] for at in (0, 32, 64)]
    empty_folder = b"\x0a\x02\x08\x01"
    for other in (b"", b"a model", empty_folder, block[:-1], b"\x0a\x02\x08\x02"):
        with pytest.raises(ContentCorrupt):
            parse_dag_pb_node(other)


@given(st.binary(max_size=200))
def test_parsing_an_arbitrary_block_raises_only_content_corrupt(data: bytes) -> None:
    with suppress(ContentCorrupt):
        parse_dag_pb_node(data)
