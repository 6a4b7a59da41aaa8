"""Forwarding between socket pairs: transfers, rate limits and teardown."""

import errno
import os
import random
import socket
from collections.abc import Callable
from contextlib import suppress
from unittest.mock import Mock
from weakref import WeakSet

import pytest
import trio
import trio.testing

from swarmp2p.core.types import Address
from swarmp2p.dataplane.relay import stream_splicing
from swarmp2p.dataplane.relay.stream_splicing import (
    CopyPacer,
    KernelPipe,
    RelayLimits,
    SocketPairForwarder,
    UserspaceBuffer,
)

MEMBER = bytes(20)
MB = 1_000_000


def everybody(_: Address) -> bool:
    return True


def joined(nursery: trio.Nursery, splicer: SocketPairForwarder) -> tuple[trio.SocketStream, trio.SocketStream]:
    """The outer ends of two connections that a splicer has joined."""
    outer: list[trio.SocketStream] = []
    inner: list[socket.socket] = []
    with socket.create_server(("127.0.0.1", 0)) as server:
        for _ in range(2):
            sock = trio.socket.from_stdlib_socket(socket.create_connection(server.getsockname()))
            outer.append(trio.SocketStream(sock))
            inner.append(server.accept()[0])
    nursery.start_soon(splicer.copy, MEMBER, *inner)
    return outer[0], outer[1]


async def read(stream: trio.SocketStream, size: int) -> bytes:
    data = bytearray()
    while len(data) < size and (piece := await stream.receive_some()):
        data += piece
    return bytes(data)


@pytest.mark.parametrize("make_pipe", [KernelPipe, UserspaceBuffer])
async def test_large_full_duplex_transfer_supports_half_close(
    make_pipe: Callable[[], UserspaceBuffer | KernelPipe], nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stream_splicing, "make_transfer_buffer", make_pipe)
    data = [random.Random(seed).randbytes(5 * MB) for seed in range(2)]
    splicer = SocketPairForwarder(RelayLimits(), everybody)
    ends, got = joined(nursery, splicer), [b"", b""]

    async def receive(index: int) -> None:
        got[index] = await read(ends[index], 6 * MB)

    async def send(index: int) -> None:
        await ends[index].send_all(data[index])
        await ends[index].send_eof()

    async with trio.open_nursery() as both:
        for index in range(2):
            both.start_soon(receive, index)
            both.start_soon(send, index)
    assert got == data[::-1]
    assert splicer.traffic[MEMBER].bytes_copied == splicer.total_bytes_copied() == 10 * MB


async def test_blocked_pair_does_not_stall_other_pairs(nursery: trio.Nursery) -> None:
    splicer = SocketPairForwarder(RelayLimits(), everybody)
    stuck, _ = joined(nursery, splicer)
    with suppress(BlockingIOError):
        while True:
            os.write(stuck.socket.fileno(), bytes(MB))
    one, other = joined(nursery, splicer)
    await one.send_all(b"hello")
    assert await other.receive_some() == b"hello"


async def test_idle_connections_keep_no_pipes(nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch) -> None:
    """Pipes allocated under backpressure are released once they drain."""
    made: WeakSet[UserspaceBuffer] = WeakSet()

    class Counted(UserspaceBuffer):
        def __init__(self) -> None:
            super().__init__()
            made.add(self)

    monkeypatch.setattr(stream_splicing, "make_transfer_buffer", Counted)
    monkeypatch.setattr(stream_splicing, "_MAX_SPARE_PIPES", 1)
    monkeypatch.setattr(stream_splicing, "MAX_COPY_PAUSE", 0)  # A pause would look like a blocked task.
    splicer = SocketPairForwarder(RelayLimits(), everybody)
    pairs = [joined(nursery, splicer) for _ in range(3)]
    for one, _ in pairs:
        with suppress(BlockingIOError):
            while True:
                os.write(one.socket.fileno(), bytes(MB))
                await trio.testing.wait_all_tasks_blocked()
    assert len(made) == 3
    for one, other in pairs:
        await one.send_eof()
        while await other.receive_some():
            pass
    await trio.testing.wait_all_tasks_blocked()
    assert len(made) == 1


@pytest.mark.parametrize("error", [OSError(errno.EMFILE, "Too many open files"), MemoryError()])
async def test_pair_is_closed_if_pipe_allocation_fails(
    error: Exception, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "pipe", Mock(side_effect=error))
    one, other = joined(nursery, SocketPairForwarder(RelayLimits(), everybody))
    await one.send_all(b"x")
    assert await other.receive_some() == b""


async def test_pair_is_closed_on_disconnect_or_cancellation() -> None:
    splicer = SocketPairForwarder(RelayLimits(), everybody)
    async with trio.open_nursery() as nursery:
        one, other = joined(nursery, splicer)
        await one.aclose()
        assert await other.receive_some() == b""
        await other.aclose()
        one, other = joined(nursery, splicer)
        await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
    assert await one.receive_some() == await other.receive_some() == b""
    assert splicer.traffic[MEMBER].pairs == 0


async def test_pair_times_out_only_if_both_directions_are_idle(
    nursery: trio.Nursery, mock_clock: trio.testing.MockClock
) -> None:
    one, other = joined(nursery, SocketPairForwarder(RelayLimits(idle_timeout=10), everybody))
    for _ in range(4):
        await one.send_all(b"x")
        assert await other.receive_some() == b"x"
        mock_clock.jump(6)
    mock_clock.jump(10)
    assert await other.receive_some() == b""


async def test_member_bandwidth_limit_is_shared_fairly_between_its_pairs(
    nursery: trio.Nursery, mock_clock: trio.testing.MockClock
) -> None:
    splicer = SocketPairForwarder(RelayLimits(bytes_per_second=8_000), everybody)
    pairs = [joined(nursery, splicer) for _ in range(2)]
    came = [0, 0]
    more = trio.Event()

    async def receive(index: int, stream: trio.SocketStream) -> None:
        nonlocal more
        while True:
            came[index] += len(await stream.receive_some())
            more.set()
            more = trio.Event()

    for index, (one, other) in enumerate(pairs):
        await one.send_all(bytes(100_000))
        nursery.start_soon(receive, index, other)
    for turn in range(2, 12):  # 1000 bytes per eighth of a second, plus a burst of one interval
        while sum(came) < 1000 * turn:
            await more.wait()
        await trio.testing.wait_all_tasks_blocked()
        assert sum(came) == splicer.traffic[MEMBER].bytes_copied == 1000 * turn
        mock_clock.jump(0.125)
    assert min(came) >= 4000
    nursery.cancel_scope.cancel()


async def test_pairs_of_a_removed_member_are_closed(nursery: trio.Nursery, mock_clock: trio.testing.MockClock) -> None:
    served = {MEMBER}
    splicer = SocketPairForwarder(RelayLimits(), served.__contains__)
    nursery.start_soon(splicer.enforce_membership)
    one, other = joined(nursery, splicer)
    await one.send_all(b"x")
    assert await other.receive_some() == b"x"
    served.clear()
    await trio.testing.wait_all_tasks_blocked()
    mock_clock.jump(1)
    assert await other.receive_some() == b""
    nursery.cancel_scope.cancel()


async def test_silent_connection_is_probed_less_until_it_carries_more_than_pings(nursery, mock_clock, monkeypatch):
    changes = []
    monkeypatch.setattr(stream_splicing, "enable_keepalive", lambda _, idle=False: changes.append(idle))
    first, second = joined(nursery, SocketPairForwarder(RelayLimits(), everybody))
    await trio.testing.wait_all_tasks_blocked()
    changes.clear()
    mock_clock.jump(stream_splicing.IDLE_AFTER_SILENCE)
    await trio.testing.wait_all_tasks_blocked()
    async with first, second:
        for size, expected in [(52, [True, True]), (500, [True, True, False])]:
            await first.send_all(bytes(size))
            assert await read(second, size) == bytes(size)
            assert changes == expected


def count_copy_steps(bytes_per_second, packet=1448, size=1 << 20):
    """Return the steps in which a file from a steady link is copied, and the seconds by which its end is delayed."""
    pacer = CopyPacer()
    now = 0.0
    copied = steps = 0
    while copied < size:
        now = max(now, (copied + packet) / bytes_per_second)
        count = round(now * bytes_per_second) - copied
        copied += count
        steps += 1
        delay = now - size / bytes_per_second
        now += pacer.pause_after(count, now)
    return steps, delay


def test_file_from_a_slow_link_is_copied_in_few_steps_and_a_fast_link_never_pauses():
    steps, delay = count_copy_steps(5e6 / 8)
    assert steps < 100  # It has 725 packets.
    assert delay <= 0.03
    assert count_copy_steps(1e9 / 8)[0] == 725
