"""Conformance checks for built-in and custom implementations of the network interface `Host`."""

from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from functools import partial

import trio

from swarmp2p.common.event_loops import require_trio
from swarmp2p.common.identity import Key
from swarmp2p.common.tracebacks import simplify_user_facing_errors
from swarmp2p.core.errors import ConfigError, PeerUnreachable
from swarmp2p.core.types import Address
from swarmp2p.dataplane.network.interface import MAX_MESSAGE, Host, OpenHost, Stream
from swarmp2p.testing.memory_swarm import open_memory_swarm
from swarmp2p.testing.round_checks import (
    DEFAULT_TIMEOUT,
    MEMBER_NAMES,
    StepLearner,
    check_weighted_mean_rounds,
    step_arguments,
)
from swarmp2p.testing.virtual_time import real_time

TEST_GOSSIP_TOPIC = "/swarmp2p/1/1/0x00/check"
CHECK_TIMEOUT = 30.0
"""Seconds after which an unfinished check fails."""


async def check_host(make: OpenHost, *, timeout: float = DEFAULT_TIMEOUT) -> None:
    """Check that an implementation satisfies the `Host` interface.

    The check tries gossip, streams and admission. Finally, three real peers on this network merge a round, restart, and
    merge another.

    Args:
        make: A function that opens a host for a 32-byte secret key. All hosts that it opens must be able to reach each
            other.
        timeout: The seconds within which the peers must finish.

    Raises:
        AssertionError: At the first check that fails.
        trio.TooSlowError: If a check of the interface takes longer than `CHECK_TIMEOUT` seconds.
    """
    require_trio("check_host")
    for check in (
        _check_gossip,
        _check_gossip_queue_overflow,
        _check_streams,
        _check_failing_stream_handlers,
        _check_membership_filter,
        _check_multiaddr_handling,
    ):
        with trio.fail_after(CHECK_TIMEOUT):
            async with AsyncExitStack() as stack:
                a, b, c = [await stack.enter_async_context(make(_test_private_key(name))) for name in "abc"]
                b.know(a.multiaddrs())
                c.know(a.multiaddrs())
                await a.wait_connected([b.address, c.address])
                await b.wait_connected([a.address])
                await c.wait_connected([a.address])
                await check(a, b, c)
    with trio.fail_after(CHECK_TIMEOUT):
        await _check_restart(make)
    with simplify_user_facing_errors(), real_time():
        async with open_memory_swarm(StepLearner(), MEMBER_NAMES, **step_arguments(len(MEMBER_NAMES))) as swarm:
            await check_weighted_mean_rounds(partial(swarm.peer, network=make), MEMBER_NAMES, timeout)


def _test_private_key(name: str) -> bytes:
    return Key.from_seed(f"network check {name}").secret


async def _check_gossip(a: Host, b: Host, c: Host) -> None:
    def validate(author: Address, data: bytes) -> bool:
        if data == b"fail":
            raise LookupError("Deliberate test error in a message validator")
        return data != b"refuse"

    inboxes = {host: host.subscribe(TEST_GOSSIP_TOPIC, validate) for host in (a, b, c)}
    await a.wait_subscribers(TEST_GOSSIP_TOPIC, [b.address, c.address])
    for host in (b, c):
        await host.wait_subscribers(TEST_GOSSIP_TOPIC, [a.address])
    for author, others in ((a, (b, c)), (b, (a, c)), (c, (a, b))):
        for data in (b"refuse", b"fail", b"", b"taken", bytes(MAX_MESSAGE)):
            await author.publish(TEST_GOSSIP_TOPIC, data)
        for host in others:
            received = {await inboxes[host].receive() for _ in range(3)}
            assert received == {(author.address, data) for data in (b"", b"taken", bytes(MAX_MESSAGE))}, (
                "A subscriber must receive exactly the gossip messages that its validator accepts"
            )
    await _expect_error(ValueError, a.publish, TEST_GOSSIP_TOPIC, bytes(MAX_MESSAGE + 1))
    await _expect_error(ValueError, a.subscribe, TEST_GOSSIP_TOPIC, validate)


async def _check_gossip_queue_overflow(a: Host, b: Host, c: Host) -> None:
    inbox = a.subscribe(TEST_GOSSIP_TOPIC, lambda author, data: True, capacity=2)
    b.subscribe(TEST_GOSSIP_TOPIC, lambda author, data: True)
    await b.wait_subscribers(TEST_GOSSIP_TOPIC, [a.address])
    for number in range(5):
        before = a.status().dropped
        await b.publish(TEST_GOSSIP_TOPIC, bytes([number]))
        while inbox.statistics().current_buffer_used < min(number + 1, 2) or (
            number >= 2 and a.status().dropped == before
        ):
            await trio.sleep(0.01)
    assert [(await inbox.receive())[1] for _ in range(2)] == [b"\x03", b"\x04"], (
        "A full gossip queue must drop its oldest messages"
    )
    assert a.status().dropped == 3


async def _check_streams(a: Host, b: Host, c: Host) -> None:
    async def echo(stream: Stream, peer: Address) -> None:
        assert peer == b.address
        while data := await stream.receive_some(10_000):
            await stream.send_all(data)

    a.handle("/check/echo", echo)
    sent = bytes(range(256)) * 4_000
    stream = await b.open_stream(a.address, "/check/echo")

    async def send() -> None:
        await stream.send_all(sent)
        await stream.send_eof()

    received = bytearray()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(send)
        while piece := await stream.receive_some(70_000):
            assert len(piece) <= 70_000
            received += piece
    assert received == sent, "The data received from a stream differs from the data sent"
    assert await stream.receive_some(1) == b"", "Reading past the end of a stream must return no data"
    await stream.aclose()
    await stream.aclose()
    await _expect_error(trio.ClosedResourceError, stream.send_all, b"x")
    await _expect_error(trio.ClosedResourceError, stream.receive_some, 1)
    await _expect_error(PeerUnreachable, b.open_stream, a.address, "/check/unknown")
    await _expect_error(PeerUnreachable, b.open_stream, bytes(20), "/check/echo")


async def _check_failing_stream_handlers(a: Host, b: Host, c: Host) -> None:
    async def fail(stream: Stream, peer: Address) -> None:
        raise LookupError("Deliberate test error in a stream handler")

    async def answer(stream: Stream, peer: Address) -> None:
        await stream.send_all(peer)

    a.handle("/check/answer", fail)
    stream = await b.open_stream(a.address, "/check/answer")
    with suppress(trio.BrokenResourceError):
        assert await stream.receive_some(1) == b""
    await stream.aclose()
    a.handle("/check/answer", answer)
    for host in (b, c):
        stream = await host.open_stream(a.address, "/check/answer")
        assert await stream.receive_some(20) == host.address
        await stream.aclose()


async def _check_membership_filter(a: Host, b: Host, c: Host) -> None:
    async def hold(stream: Stream, peer: Address) -> None:
        await trio.sleep_forever()

    a.handle("/check/hold", hold)
    stream = await c.open_stream(a.address, "/check/hold")
    a.set_members(frozenset([b.address]))
    await a.wait_disconnected(c.address)
    await c.wait_disconnected(a.address)
    with suppress(trio.BrokenResourceError):
        assert await stream.receive_some(1) == b"", "A stream must end when its connection is closed"
    await stream.aclose()
    assert a.connected() == {b.address}
    await _expect_error(PeerUnreachable, c.open_stream, a.address, "/check/hold")
    while not a.status().refused:
        await trio.sleep(0.01)
    a.set_members(None)
    await c.wait_connected([a.address])
    await a.wait_connected([c.address])


async def _check_multiaddr_handling(a: Host, b: Host, c: Host) -> None:
    for multiaddr in a.multiaddrs():
        assert multiaddr.endswith(f"/p2p/{a.peer_id}")
    a.know(a.multiaddrs())
    assert not a.status().targets, "A host must not dial its own address"
    (target,) = b.status().targets
    assert target.address == a.address
    assert target.connected
    refused = await _expect_error(ConfigError, b.know, [*c.multiaddrs(), "nonsense"])
    assert refused.hint, "The ConfigError for an invalid address must include a hint"
    assert len(b.status().targets) == 1, "know() must add no addresses if one of them is invalid"
    b.know(c.multiaddrs())
    await b.wait_connected([c.address])


async def _check_restart(make: OpenHost) -> None:
    """Check that a host notices when a peer exits, and is connected again when that peer returns and dials."""
    async with make(_test_private_key("a")) as a:
        for _ in range(2):
            async with make(_test_private_key("b")) as b:
                b.know(a.multiaddrs())
                await a.wait_connected([b.address])
            await a.wait_disconnected(b.address)


async def _expect_error[ExceptionT: Exception](
    error: type[ExceptionT], call: Callable[..., object], *args: object
) -> ExceptionT:
    """Call a sync or async function, assert that it raises `error`, and return the exception."""
    try:
        result = call(*args)
        if isinstance(result, Awaitable):
            await result
    except error as raised:
        return raised
    raise AssertionError(f"Calling {getattr(call, '__name__', call)} with {args!r:.100} did not raise {error.__name__}")
