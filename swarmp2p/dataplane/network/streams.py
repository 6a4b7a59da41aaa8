"""Reading and writing of streams between members, with limits on their size and on the time without progress."""

import trio

from swarmp2p import timeouts
from swarmp2p.core.errors import MessageRefused
from swarmp2p.core.types import Address
from swarmp2p.dataplane.network.interface import Host, Stream

STREAM_IDLE_TIMEOUT = 30.0
"""Seconds without progress after which a single-request stream is abandoned."""
_MIN_BYTES_PER_TIMEOUT_PERIOD = 1 << 16


async def receive_ready_first[ItemT](channel: trio.MemoryReceiveChannel[ItemT]) -> ItemT:
    """Receive from a bounded channel, without a checkpoint if an item is ready. A batch then wakes other tasks only once."""
    try:
        return channel.receive_nowait()
    except trio.WouldBlock:
        return await channel.receive()


async def receive_exactly(
    stream: Stream, length: int, eof_message: str = "The stream ended in the middle of a message."
) -> bytes:
    """Receive `length` bytes. Raise `MessageRefused` with `eof_message` if the stream ends earlier."""
    data = b""
    while len(data) < length:
        piece = await stream.receive_some(length - len(data))
        if not piece:
            raise MessageRefused(eof_message)
        data += piece
    return data


async def send_with_eof(stream: Stream, data: bytes) -> None:
    """Send `data` followed by EOF. Raise `trio.TooSlowError` if the remote side stops reading."""
    for offset in range(0, len(data), _MIN_BYTES_PER_TIMEOUT_PERIOD):
        with trio.fail_after(timeouts.adapt(STREAM_IDLE_TIMEOUT)):
            await stream.send_all(data[offset : offset + _MIN_BYTES_PER_TIMEOUT_PERIOD])
    await stream.send_eof()


async def receive_until_eof(stream: Stream, max_bytes: int) -> bytes:
    """Receive everything up to the end of the stream.

    Raises:
        ValueError: The data is longer than `max_bytes`.
        trio.TooSlowError: On average, less than 64 KiB arrives per `STREAM_IDLE_TIMEOUT`.
    """
    data, started = bytearray(), trio.current_time()
    while len(data) <= max_bytes:
        with trio.fail_at(
            started + timeouts.adapt(STREAM_IDLE_TIMEOUT) * (1 + len(data) // _MIN_BYTES_PER_TIMEOUT_PERIOD)
        ):
            piece = await stream.receive_some()
        if not piece:
            return bytes(data)
        data += piece
    raise ValueError(f"the peer sent more than the limit of {max_bytes} bytes")


async def send_request_and_read_response(
    host: Host, member: Address, protocol: str, request: bytes, max_bytes: int
) -> bytes:
    """Send a request to a member on a new stream, and return its response.

    Errors of opening or using the stream are propagated.

    Raises:
        ValueError: The response is longer than `max_bytes`.
        trio.TooSlowError: The member is too slow.
    """
    with trio.fail_after(timeouts.adapt(STREAM_IDLE_TIMEOUT)):
        stream = await host.open_stream(member, protocol)
    try:
        await send_with_eof(stream, request)
        return await receive_until_eof(stream, max_bytes)
    finally:
        await stream.aclose()
