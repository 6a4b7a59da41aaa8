"""An in-process network for tests, without sockets, that can drop messages and be partitioned."""

import contextlib
import random
import re
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Iterator
from contextlib import asynccontextmanager
from dataclasses import replace

import trio
import trio.testing

from swarmp2p.common.event_loops import require_trio
from swarmp2p.common.identity import Key
from swarmp2p.core.errors import ConfigError, PeerUnreachable
from swarmp2p.core.types import Address
from swarmp2p.dataplane.network.interface import (
    MAX_MESSAGE,
    Messages,
    NetworkStatus,
    ProtocolRefusedError,
    Stream,
    StreamHandler,
    Target,
    Validator,
)


class MemoryStream:
    """One end of an in-memory `Stream`. Its buffer is unbounded, so `send_all` never waits for the receiver."""

    def __init__(self, stream: "trio.StapledStream[trio.testing.MemorySendStream, trio.testing.MemoryReceiveStream]"):
        self._stream = stream
        self._writing = trio.Lock()
        self._broken = self._closed = False

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        async with self._writing:
            with self._translate_errors():
                await self._stream.send_all(bytes(data))

    async def send_eof(self) -> None:
        async with self._writing:
            with self._translate_errors():
                await self._stream.send_eof()

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        with self._translate_errors():
            return bytes(await self._stream.receive_some(max_bytes))

    async def aclose(self) -> None:
        self._closed = True
        self.abort()
        await trio.lowlevel.cancel_shielded_checkpoint()

    def abort(self) -> None:
        """Break the stream, as if its connection had been lost."""
        self._broken = True
        self._stream.send_stream.close()
        self._stream.receive_stream.close()

    @contextlib.contextmanager
    def _translate_errors(self) -> Iterator[None]:
        with contextlib.suppress(trio.ClosedResourceError):
            if not self._broken:
                yield
                return
        if self._closed:
            raise trio.ClosedResourceError("this stream is closed")
        raise trio.BrokenResourceError("the connection was lost")


class MemoryNetwork:
    """An in-memory network that connects `MemoryHost` instances. Create it with `open_memory_network`.

    Args:
        nursery: The nursery that runs message deliveries and stream handlers.
        seed: The seed that determines which messages are lost or delayed.

    Attributes:
        loss: The probability that a gossip message is lost on one hop between two hosts.
        delay: The lower and upper bound, in seconds, of each hop's uniformly distributed delay.
        loses: A function that is called with (sender, receiver, data) for a hop and returns True to drop the message.
            Use it to target specific messages.
    """

    def __init__(self, nursery: trio.Nursery, seed: int) -> None:
        self.loss = 0.0
        self.delay = (0.0, 0.0)
        self.loses: Callable[[Address, Address, bytes], bool] = lambda sender, receiver, data: False
        self.hosts: dict[Address, MemoryHost] = {}
        self.changed = trio.Event()
        self._nursery = nursery
        self._rng = random.Random(seed)
        self._groups: tuple[frozenset[Address], ...] = ()
        self._links: dict[frozenset[Address], list[MemoryStream]] = {}
        self._published = 0

    @asynccontextmanager
    async def open_host(self, secret: bytes) -> AsyncIterator["MemoryHost"]:
        """Open a host on this network.

        Args:
            secret: The host's secp256k1 secret key. Reusing a secret restarts the same peer.

        Yields:
            The host, which leaves the network when the block exits.

        Raises:
            ConfigError: If a host with this secret is already open.
        """
        host = MemoryHost(self, Key(secret))
        if host.address in self.hosts:
            raise ConfigError(
                f"A host with the address 0x{host.address.hex()} is already open on this in-memory network.",
                "Close that host first.",
            )
        self.hosts[host.address] = host
        self.settle()
        try:
            yield host
        finally:
            del self.hosts[host.address]
            self.settle()

    def partition(self, *groups: Collection[Address]) -> None:
        """Cut all connections between the given groups of hosts.

        Args:
            *groups: The addresses in each group. A host that is in no group is isolated.
        """
        self._groups = tuple(frozenset(group) for group in groups)
        self.settle()

    def heal(self) -> None:
        """End the partition, so that the hosts dial each other again."""
        self._groups = ()
        self.settle()

    def settle(self) -> None:
        """Open and close connections to match the current hosts, memberships and partition."""
        for link in list(self._links):
            if not self._can_connect(*link):
                for stream in self._links.pop(link):
                    stream.abort()
        for host in self.hosts.values():
            for address, target in host.targets.items():
                problem = self._connection_problem(host, address)
                attempts = target.attempts + 1 if problem else 0
                host.targets[address] = replace(target, connected=not problem, attempts=attempts, problem=problem)
                if not problem:
                    self._links.setdefault(frozenset((host.address, address)), [])
        self.changed.set()
        self.changed = trio.Event()

    def neighbours(self, address: Address) -> list[Address]:
        """Return the sorted addresses of the hosts that are connected to a host.

        Args:
            address: The host's address.
        """
        return sorted(other for link in self._links if address in link for other in link - {address})

    def connect_stream(self, one: Address, other: Address) -> tuple[MemoryStream, MemoryStream]:
        """Create a stream between two connected hosts, which breaks when their connection does.

        Args:
            one: The address of one host.
            other: The address of the other host.

        Returns:
            The two ends of the stream.
        """
        local_end, remote_end = map(MemoryStream, trio.testing.memory_stream_pair())
        self._links[frozenset((one, other))] += local_end, remote_end
        return local_end, remote_end

    def start(self, handler: StreamHandler, stream: MemoryStream, peer: Address) -> None:
        """Run a stream handler in the background. An exception in the handler ends only that stream.

        Args:
            handler: The handler to run.
            stream: The handler's end of the stream.
            peer: The address of the host at the other end.
        """

        async def serve() -> None:
            try:
                await handler(stream, peer)
            except Exception:
                stream.abort()
            finally:
                await stream.aclose()

        self._nursery.start_soon(serve)

    def publish(self, author: Address, topic: str, data: bytes) -> None:
        """Flood a gossip message through the hosts that subscribe to its topic and accept it.

        Args:
            author: The address of the publishing host.
            topic: The gossip topic.
            data: The message.
        """
        self._published += 1
        self.hosts[author].seen.add(self._published)
        self.spread(author, author, self._published, topic, data)

    def spread(self, author: Address, sender: Address, number: int, topic: str, data: bytes) -> None:
        """Forward a gossip message one hop to all neighbors of a host, subject to loss and delay.

        Args:
            author: The address of the host that published the message.
            sender: The address of the host that forwards it.
            number: The message's sequence number, by which hosts ignore duplicates.
            topic: The gossip topic.
            data: The message.
        """
        for receiver in self.neighbours(sender):
            if self._rng.random() >= self.loss and not self.loses(sender, receiver, data):
                seconds = self._rng.uniform(*self.delay)
                self._nursery.start_soon(self._deliver_after, seconds, author, receiver, number, topic, data)

    async def _deliver_after(
        self, seconds: float, author: Address, receiver: Address, number: int, topic: str, data: bytes
    ) -> None:
        await trio.sleep(seconds)
        host = self.hosts.get(receiver)
        if host is not None and number not in host.seen and host.deliver(author, topic, data):
            host.seen.add(number)
            self.spread(author, receiver, number, topic, data)

    def _can_connect(self, address: Address, other: Address) -> bool:
        return not self._connection_problem(self.hosts.get(address), other)

    def _connection_problem(self, host: "MemoryHost | None", other: Address) -> str:
        peer = self.hosts.get(other)
        if host is None or peer is None:
            return "the peer is not running"
        if not host.admits(other) or not peer.admits(host.address):
            return "one of the two peers does not recognize the other as a member"
        if self._groups and not any({host.address, other} <= group for group in self._groups):
            return "the network is partitioned"
        return ""


class MemoryHost:
    """An implementation of `Host` on a `MemoryNetwork`."""

    def __init__(self, network: MemoryNetwork, key: Key) -> None:
        self.address = key.address
        self.peer_id = key.peer_id
        self.targets: dict[Address, Target] = {}
        self.seen: set[int] = set()
        self._network = network
        self._members: frozenset[Address] | None = None
        self._handlers: dict[str, StreamHandler] = {}
        self._refused = self._dropped = 0
        self._topics: dict[str, tuple[Validator, trio.MemorySendChannel[tuple[Address, bytes]], Messages]] = {}

    def multiaddrs(self) -> list[str]:
        """Return the host's single `/memory/...` address, which only other memory hosts can dial."""
        return [f"/memory/{self.address.hex()}/p2p/{self.peer_id}"]

    def admits(self, address: Address) -> bool:
        """Return whether this host's membership filter accepts connections from `address`."""
        return self._members is None or address in self._members

    def set_members(self, members: frozenset[Address] | None) -> None:
        self._members = members
        self._network.settle()

    def know(self, multiaddrs: Iterable[str]) -> None:
        for address, multiaddr in [_parse_multiaddr(text) for text in multiaddrs]:
            if address != self.address:
                self.targets.setdefault(address, Target(address, (multiaddr,), False, 0, ""))
        self._network.settle()

    def connected(self) -> frozenset[Address]:
        return frozenset(self._network.neighbours(self.address))

    async def wait_connected(self, addresses: Collection[Address]) -> None:
        await trio.lowlevel.checkpoint()
        while not self.connected() >= set(addresses):
            await self._network.changed.wait()

    async def wait_disconnected(self, address: Address) -> None:
        await trio.lowlevel.checkpoint()
        while address in self.connected():
            await self._network.changed.wait()

    async def wait_subscribers(self, topic: str, addresses: Collection[Address]) -> None:
        await self.wait_connected(addresses)
        while not all(
            topic in host._topics for address in addresses if (host := self._network.hosts.get(address)) is not None
        ):
            await self._network.changed.wait()

    async def publish(self, topic: str, data: bytes) -> None:
        if len(data) > MAX_MESSAGE:
            raise ValueError(f"The gossip message ({len(data)} bytes) exceeds the limit of {MAX_MESSAGE} bytes")
        await trio.lowlevel.checkpoint()
        self._network.publish(self.address, topic, data)

    def subscribe(self, topic: str, validator: Validator, *, capacity: int = 1024) -> Messages:
        if topic in self._topics and not _is_unsubscribed(self._topics[topic][2]):
            raise ValueError(f"Already subscribed to the topic {topic}")
        sender, receiver = trio.open_memory_channel[tuple[Address, bytes]](capacity)
        self._topics[topic] = (validator, sender, receiver.clone())
        self._network.settle()
        return receiver

    def deliver(self, author: Address, topic: str, data: bytes) -> bool:
        """Deliver an incoming gossip message to the subscriber, and return whether to forward it."""
        if topic not in self._topics or author == self.address or not self.admits(author):
            return False
        validator, sender, retained_receiver = self._topics[topic]
        if _is_unsubscribed(retained_receiver):
            del self._topics[topic]
            return False
        try:
            if not validator(author, data):
                return False
        except Exception:
            return False
        try:
            sender.send_nowait((author, data))
        except trio.WouldBlock:
            retained_receiver.receive_nowait()
            self._dropped += 1
            sender.send_nowait((author, data))
        return True

    async def open_stream(self, address: Address, protocol: str) -> Stream:
        await trio.lowlevel.checkpoint()
        if address not in self.connected():
            raise PeerUnreachable(
                f"Peer 0x{address.hex()} is not connected.", "The connection is retried automatically."
            )
        handler = self._network.hosts[address]._handlers.get(protocol)
        if handler is None:
            raise ProtocolRefusedError(f"Peer 0x{address.hex()} does not support the protocol {protocol}.")
        local_end, remote_end = self._network.connect_stream(self.address, address)
        self._network.start(handler, remote_end, self.address)
        return local_end

    def handle(self, protocol: str, handler: StreamHandler) -> None:
        self._handlers[protocol] = handler

    def status(self) -> NetworkStatus:
        return NetworkStatus(
            listening=tuple(self.multiaddrs()),
            connected=self.connected(),
            targets=tuple(self.targets.values()),
            refused=sum(
                self.address in host.targets and not self.admits(address)
                for address, host in self._network.hosts.items()
            ),
            dropped=self._dropped,
        )


@asynccontextmanager
async def open_memory_network(seed: int = 0) -> AsyncIterator[MemoryNetwork]:
    """Open an in-memory network that has no hosts yet.

    Args:
        seed: The seed that determines which messages are lost or delayed.

    Yields:
        The network.

    Example:
        ```python
        async with open_memory_network() as network:
            await check_host(network.open_host)
        ```
    """
    require_trio("open_memory_network")
    async with trio.open_nursery() as nursery:
        yield MemoryNetwork(nursery, seed)
        nursery.cancel_scope.cancel()


def _is_unsubscribed(retained_receiver: Messages) -> bool:
    return retained_receiver.statistics().open_receive_channels == 1


def _parse_multiaddr(text: str) -> tuple[Address, str]:
    match = re.fullmatch(r"/memory/([0-9a-f]{40})/p2p/\w+", text)
    if match is None:
        problem = f"Invalid in-memory host address {text!r}: expected /memory/<address>/p2p/<peer id>."
        raise ConfigError(problem, "Use an address returned by the host's multiaddrs().")
    return bytes.fromhex(match[1]), text
