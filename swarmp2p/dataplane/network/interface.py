"""Interfaces of the network: members identified by account address, gossip topics and streams.

The only third-party types in them are trio's. `swarmp2p.dataplane.network.host` implements them with libp2p, and
`swarmp2p.testing.memory_network` within one process, with fault injection. `swarmp2p.testing.network_checks.check_host`
tests an implementation for conformance.
"""

from collections.abc import Awaitable, Callable, Collection, Iterable
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from typing import Protocol, TypeAlias, runtime_checkable

import trio

from swarmp2p.core.errors import PeerUnreachable
from swarmp2p.core.types import Address

MAX_MESSAGE = 32 * 1024
"""The maximum size of a gossip message in bytes. Bulk data is sent over streams, and gossip only announces it."""

PREFIX = "/swarmp2p/1"
"""The prefix of all gossip topic names and stream protocol IDs."""
NOT_CONNECTED_TEXT = "is not connected"
"""Relays pass this text on, and their clients match on it."""
WRONG_PEER_MESSAGE = "the server's TLS certificate does not match the peer ID in the address"


class ProtocolRefusedError(PeerUnreachable):
    """The other side has answered that it lacks a stream's protocol."""


def topic_name(chain_id: int, contract: Address, name: str) -> str:
    """Return the full name of a gossip topic, which no two swarms share.

    Args:
        chain_id: The ID of the swarm's chain.
        contract: The address of the swarm's contract.
        name: The topic's name within the swarm.

    Returns:
        A name of the form `/swarmp2p/1/<chain id>/0x<contract>/<name>`.
    """
    return f"{PREFIX}/{chain_id}/0x{contract.hex()}/{name}"


class Stream(Protocol):
    """A reliable, bidirectional byte stream to one member, modeled on `trio.abc.HalfCloseableStream`.

    Concurrent `send_all` calls do not interleave. Canceling a call leaves the stream unusable, so it must be closed,
    but affects nothing else. A lost connection raises `trio.BrokenResourceError`, and use after `aclose` raises
    `trio.ClosedResourceError`.
    """

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        """Send all of `data`, waiting while the remote side is not reading."""

    async def send_eof(self) -> None:
        """Signal that no more data will be sent. Receiving remains possible."""

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        """Receive between 1 and `max_bytes` bytes, or `b""` once the remote side has finished sending."""

    async def aclose(self) -> None:
        """Close both directions. Data that was already sent is still delivered. This is idempotent and never raises."""


StreamHandler: TypeAlias = Callable[[Stream, Address], Awaitable[None]]
"""An async function that serves one inbound stream, given the stream and the remote member's address.

The stream is closed when the function returns. An exception closes only that stream.
"""

Validator: TypeAlias = Callable[[Address, bytes], bool]
"""A function that receives a gossip message's author and data, and returns whether to deliver and forward it.

It must be fast. An exception counts as a rejection.
"""

Messages: TypeAlias = "trio.MemoryReceiveChannel[tuple[Address, bytes]]"
"""A channel with the author and data of other members' messages on a topic, each at most once per publication."""


@dataclass(frozen=True, slots=True)
class Release:
    """The release of swarmp2p that a node claims to run. The claim cannot be verified, but is safe to print."""

    version: str
    protocol: int


@dataclass(frozen=True, slots=True)
class Target:
    """The connection status of a member that this host dials."""

    address: Address
    multiaddrs: tuple[str, ...]
    connected: bool
    attempts: int
    """The number of failed attempts since the member was last connected."""
    problem: str
    """The reason why the last attempt failed. It is empty if the member is connected or has not been dialed yet."""
    tried: tuple[tuple[str, str], ...] = ()
    """A human-readable description and the outcome of each route in the last attempt.

    Examples are `("192.0.2.7:4001", "no answer within 5 seconds")` and `("192.0.2.7:443 through the proxy
    http://proxy:3128", "403 Forbidden")`. A relayed route is described as `"the relay 192.0.2.9:443"`.
    """


@dataclass(frozen=True, slots=True)
class NetworkStatus:
    """The state of a host's connections."""

    listening: tuple[str, ...]
    """The multiaddrs at which others can reach this host."""
    connected: frozenset[Address]
    targets: tuple[Target, ...]
    """The connection status of each node that this host dials."""
    refused: int
    """The number of connections that were refused because they did not come from a member."""
    dropped: int
    """The number of gossip messages that were dropped, oldest first, because a subscriber did not read them in time."""


class Host(Protocol):
    """A peer's network endpoint, which provides gossip and streams and admits only members.

    All methods must be called in the trio thread.
    """

    @property
    def address(self) -> Address:
        """This member's account address."""

    @property
    def peer_id(self) -> str:
        """This member's libp2p PeerID in base58."""

    def multiaddrs(self) -> list[str]:
        """Return the multiaddrs at which others can reach this host, each ending in `/p2p/<PeerID>`.

        A wildcard listening address is replaced by the machine's own addresses.
        """

    def set_members(self, members: frozenset[Address] | None) -> None:
        """Set the accounts that may connect. All others are disconnected and no longer dialed.

        Args:
            members: The members' account addresses, or None to admit anyone.
        """

    def know(self, multiaddrs: Iterable[str]) -> None:
        """Add addresses to dial until their members are connected, and again after every disconnection.

        Known addresses and this host's own are skipped. The newest 8 addresses of each member are kept.

        Args:
            multiaddrs: Multiaddrs that end in `/p2p/<PeerID>`. A member's first address is tried first.

        Raises:
            ConfigError: An address is not a multiaddr that can be dialed. None of the addresses is added.
        """

    def connected(self) -> frozenset[Address]:
        """Return the members that are currently connected."""

    async def wait_connected(self, addresses: Collection[Address]) -> None:
        """Wait until all members in `addresses` are connected at the same time."""

    async def wait_disconnected(self, address: Address) -> None:
        """Wait until the member with this address is not connected."""

    async def publish(self, topic: str, data: bytes) -> None:
        """Send `data` to all subscribers of `topic`. Delivery is not guaranteed. Messages are paced, so this may wait.

        Raises:
            ValueError: `data` is longer than `MAX_MESSAGE` bytes.
        """

    def subscribe(self, topic: str, validator: Validator, *, capacity: int = 1024) -> Messages:
        """Subscribe to a gossip topic.

        Args:
            topic: The topic's full name.
            validator: Decides which messages are delivered and forwarded.
            capacity: The number of unread messages to buffer. When the buffer is full, the oldest is dropped.

        Returns:
            A channel with the author and data of each message. Close it to unsubscribe.

        Raises:
            ValueError: The host is already subscribed to the topic.
        """

    async def wait_subscribers(self, topic: str, addresses: Collection[Address]) -> None:
        """Wait until all members in `addresses` would receive a message that is published on `topic`."""

    async def open_stream(self, address: Address, protocol: str) -> Stream:
        """Open a new stream to a connected member.

        Args:
            address: The member's account address.
            protocol: The stream's protocol ID.

        Returns:
            The stream, which the caller must close.

        Raises:
            PeerUnreachable: The member is not connected or does not support the protocol.
        """

    def handle(self, protocol: str, handler: StreamHandler) -> None:
        """Serve inbound streams of `protocol` with `handler`, replacing any earlier handler."""

    def status(self) -> NetworkStatus:
        """Return which members are connected, and which cannot be reached and why."""


class Neighbours(Protocol):
    """An optional host capability: connections to non-members, such as IPFS nodes, identified by PeerID.

    A non-member can use only the protocols that are registered with `handle`. It neither sends nor receives gossip.
    """

    def admit_visitors(self, most: int) -> None:
        """Allow up to `most` non-members to connect at the same time. Initially, none may connect."""

    def is_member(self, peer_id: str) -> bool:
        """Return whether a PeerID belongs to a member."""

    def connected(self) -> list[str]:
        """Return the PeerIDs of all connected nodes, including members."""

    async def visit(self, multiaddr: str) -> str:
        """Connect to a node, and admit its connections from now on.

        Args:
            multiaddr: The node's address, which ends in `/p2p/<PeerID>`.

        Returns:
            The node's PeerID.

        Raises:
            ConfigError: The address is not a multiaddr that can be dialed.
            PeerUnreachable: The node cannot be reached or does not respond.
        """

    async def open_stream(self, peer_id: str, protocol: str) -> Stream:
        """Open a new stream of `protocol` to the connected node `peer_id`.

        Raises:
            PeerUnreachable: The node is not connected or does not support the protocol.
        """

    def handle(self, protocol: str, handler: Callable[[Stream, str], Awaitable[None]]) -> None:
        """Serve inbound streams of `protocol` from members and non-members, replacing any earlier handler.

        Args:
            protocol: The protocol ID.
            handler: An async function that receives the stream and the remote PeerID.
        """


@runtime_checkable
class HasNeighbours(Protocol):
    """A network host that can also connect to nodes outside the swarm, such as IPFS nodes."""

    @property
    def neighbours(self) -> Neighbours:
        """The interface for connections to any node by PeerID."""


OpenHost: TypeAlias = Callable[[bytes], AbstractAsyncContextManager[Host]]
"""A function that takes a member's 32-byte secret key and returns an async context manager that runs a `Host`."""
