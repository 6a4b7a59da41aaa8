"""The patched Yamux multiplexer of py-libp2p, tested without a host."""

import struct
from typing import Any

import trio
import trio.testing
from libp2p.peer.id import ID
from libp2p.stream_muxer.yamux.yamux import FLAG_SYN, TYPE_PING, YAMUX_HEADER_FORMAT, Yamux
from trio.abc import Clock

from swarmp2p.dataplane.network.libp2p_patches import FRAME_WRITE_TIMEOUT, make_yamux_cancel_and_deadlock_safe

PIECE = bytes(20_000)


class Wire:
    """An unbuffered connection: a write blocks until the other side reads."""

    is_initiator = True

    def __init__(self, stream: trio.StapledStream[Any, Any]) -> None:
        self._stream = stream

    async def read(self, count: int) -> bytes:
        return bytes(await self._stream.receive_some(count))

    async def write(self, data: bytes) -> None:
        await self._stream.send_all(data)

    async def close(self) -> None:
        await self._stream.aclose()


async def test_yamux_does_not_deadlock_when_both_sides_must_reply(autojump_clock: Clock) -> None:
    """Both sides saturate the connection while sending pings and opening streams."""
    make_yamux_cancel_and_deadlock_safe()
    wires: Any = [Wire(end) for end in trio.testing.lockstep_stream_pair()]
    sides = [Yamux(wire, ID(bytes([i])), is_initiator=i == 0) for i, wire in enumerate(wires)]
    async with trio.open_nursery() as running:
        for side in sides:
            running.start_soon(side.start)
            await side.event_started.wait()
        with trio.fail_after(FRAME_WRITE_TIMEOUT / 2):
            async with trio.open_nursery() as nursery:
                for number, side in enumerate(sides):
                    stream = await side.open_stream()
                    for _ in range(5):
                        nursery.start_soon(stream.write, PIECE)
                        ping = struct.pack(YAMUX_HEADER_FORMAT, 0, TYPE_PING, FLAG_SYN, 0, number)
                        nursery.start_soon(side._write_frame, ping)
                    nursery.start_soon(side.open_stream)
            for side in sides:
                assert {(await side.accept_stream()).muxed_conn for _ in range(2)} == {side}
        running.cancel_scope.cancel()
