"""Encoding and decoding of Bitswap 1.2.0 messages (https://specs.ipfs.tech/bitswap-protocol/).

The protocol ID is `/ipfs/bitswap/1.2.0`. A message is a protobuf prefixed with its length as an unsigned varint. Input
that is malformed or exceeds a limit raises `BadMessage`.
"""

from collections.abc import Awaitable, Callable
from typing import NamedTuple

import swarmp2p.common.name_servers  # noqa: F401

from libp2p.bitswap.pb import bitswap_pb2

from swarmp2p.dataplane.content.interface import Stream
from swarmp2p.dataplane.content.unixfs import varint

BITSWAP_PROTOCOL = "/ipfs/bitswap/1.2.0"

MAX_MESSAGE_BYTES = 4 * 1024 * 1024
"""The maximum size of a message, as set by the Bitswap specification."""
MAX_WANTLIST_BYTES = 3 * 1024 * 1024
"""The maximum size of a message from a node that was never asked for a block.

Such a message holds only wants and presences. Kubo sends up to 2 MiB of them, not counting the framing of each entry.
"""
MAX_BLOCK_BYTES = 2 * 1024 * 1024
"""The maximum size of a block, as set by the Bitswap specification."""
MAX_MESSAGE_ENTRIES = MAX_WANTLIST_BYTES // 48
"""The maximum number of wants or presences in one message. An entry with a CID and a priority takes 48 bytes."""
MAX_CID_BYTES = 128
_STREAM_READ_BYTES = _LARGE_MESSAGE_BYTES = 65_536
"""The size in bytes of one read, and of a message that is too slow to decode on the event loop.

Decoding 65,536 wants takes a tenth of a second.
"""


class BadMessage(Exception):
    """The remote node sent a Bitswap message that is malformed or exceeds a limit."""


class WantlistEntry(NamedTuple):
    """An entry of a Bitswap wantlist, which requests a block or cancels such a request."""

    cid: bytes
    """The block's CID in binary form, exactly as it was requested."""
    cancel: bool = False
    have: bool = False
    """Whether the sender only asks if the block is available, instead of requesting it (want-have)."""
    send_dont_have: bool = True
    """Whether the sender also wants a response if the block is not available."""
    priority: int = 1
    """The priority of the request. Higher values are served first."""


class Message(NamedTuple):
    """A decoded Bitswap message."""

    wants: tuple[WantlistEntry, ...] = ()
    """The sender's complete wantlist if `full` is true, and otherwise the changes to it."""
    full: bool = False
    blocks: tuple[tuple[bytes, bytes], ...] = ()
    """Pairs of a CID prefix (version, codec, hash function, digest length) and the block's data."""
    presences: tuple[tuple[bytes, bool], ...] = ()
    """Pairs of a CID and whether the sender has that block."""


_ProtobufMessage = bitswap_pb2.Message


def encode(message: Message) -> bytes:
    """Serialize a Bitswap message, prefixed with its length."""
    entries = [
        _ProtobufMessage.Wantlist.Entry(
            block=want.cid,
            priority=want.priority,
            cancel=want.cancel,
            wantType=_ProtobufMessage.Wantlist.Have if want.have else _ProtobufMessage.Wantlist.Block,
            sendDontHave=want.send_dont_have,
        )
        for want in message.wants
    ]
    data = _ProtobufMessage(
        wantlist=_ProtobufMessage.Wantlist(entries=entries, full=message.full) if entries or message.full else None,
        payload=[_ProtobufMessage.Block(prefix=prefix, data=data) for prefix, data in message.blocks],
        blockPresences=[
            _ProtobufMessage.BlockPresence(cid=cid, type=_ProtobufMessage.Have if have else _ProtobufMessage.DontHave)
            for cid, have in message.presences
        ],
    ).SerializeToString()
    return varint(len(data)) + data


def decode(data: bytes) -> Message:
    """Parse a Bitswap message without its length prefix. Version 1.0.0 blocks, which have no CID prefix, are ignored.

    Raises:
        BadMessage: The data is malformed or exceeds a limit.
    """
    try:
        parsed = _ProtobufMessage.FromString(data)
    except Exception as error:  # The name of protobuf's exception class depends on its version.
        raise BadMessage(str(error)) from error
    if max(len(parsed.wantlist.entries), len(parsed.payload), len(parsed.blockPresences)) > MAX_MESSAGE_ENTRIES:
        raise BadMessage(f"the Bitswap message has more than {MAX_MESSAGE_ENTRIES} entries")
    wants = [
        WantlistEntry(e.block, e.cancel, bool(e.wantType), e.sendDontHave, e.priority) for e in parsed.wantlist.entries
    ]
    blocks = [(block.prefix, block.data) for block in parsed.payload]
    presences = [(presence.cid, presence.type == _ProtobufMessage.Have) for presence in parsed.blockPresences]
    if not all(
        0 < len(cid) <= MAX_CID_BYTES for cid in (*(want.cid for want in wants), *(cid for cid, _ in presences))
    ):
        raise BadMessage("the Bitswap message contains an empty or oversized CID")
    if any(len(prefix) > MAX_CID_BYTES or len(block) > MAX_BLOCK_BYTES for prefix, block in blocks):
        raise BadMessage("the Bitswap message contains a block that exceeds the size limit")
    return Message(tuple(wants), parsed.wantlist.full, tuple(blocks), tuple(presences))


class MessageReader:
    """A reader of length-prefixed Bitswap messages.

    Args:
        stream: The stream to read, which must have no other reader.
        limit: Returns the current maximum message size in bytes.
        decode_long: Runs `decode` off the event loop. It is used for large messages.
    """

    def __init__(
        self,
        stream: Stream,
        limit: Callable[[], int] = lambda: MAX_MESSAGE_BYTES,
        decode_long: Callable[[bytes], Awaitable[Message]] | None = None,
    ) -> None:
        self._stream = stream
        self._limit, self._decode_long = limit, decode_long
        self._buffer = bytearray()

    async def read(self) -> Message | None:
        """Return the next message, or None if the stream ends between two messages.

        Raises:
            BadMessage: The message is too long or malformed.
            OSError: The stream broke or ended in the middle of a message. A broken stream may also raise
                `trio.BrokenResourceError` or `trio.ClosedResourceError`.
        """
        while not (end := next((i + 1 for i, byte in enumerate(self._buffer[:10]) if byte < 0x80), 0)):
            if len(self._buffer) >= 10:
                raise BadMessage("the Bitswap message has an invalid length prefix")
            if not await self._receive_more():
                if self._buffer:
                    raise ConnectionError("the stream ended in the middle of a Bitswap message")
                return None
        length = sum((byte & 0x7F) << 7 * position for position, byte in enumerate(self._buffer[:end]))
        if length > self._limit():
            raise BadMessage(f"the Bitswap message of {length} bytes exceeds the size limit")
        while len(self._buffer) < end + length:
            if not await self._receive_more():
                raise ConnectionError("the stream ended in the middle of a Bitswap message")
        data = bytes(self._buffer[end : end + length])
        del self._buffer[: end + length]
        return (
            decode(data)
            if length < _LARGE_MESSAGE_BYTES or self._decode_long is None
            else await self._decode_long(data)
        )

    async def _receive_more(self) -> bool:
        data = await self._stream.receive_some(_STREAM_READ_BYTES)
        self._buffer += data
        return bool(data)
