"""GossipSub, configured for a low volume of small, signed messages."""

import logging
import math
from collections import defaultdict
from collections.abc import Callable

import swarmp2p.common.name_servers  # noqa: F401

import trio
from libp2p.abc import IHost
from libp2p.peer.id import ID
from libp2p.pubsub.gossipsub import PROTOCOL_ID, PROTOCOL_ID_V11, PROTOCOL_ID_V12
from libp2p.pubsub.pb import rpc_pb2

from swarmp2p import timeouts
from swarmp2p.core.types import Address
from swarmp2p.dataplane.network.gossip_router import GossipRouter
from swarmp2p.dataplane.network.interface import MAX_MESSAGE, Messages, Validator
from swarmp2p.dataplane.network.libp2p_patches import MembersOnlyPubsub
from swarmp2p.dataplane.network.neighborhood import Neighborhood
from swarmp2p.dataplane.network.peer_ids import account_address_from_peer_id
from swarmp2p.dataplane.network.streams import receive_ready_first

_log = logging.getLogger(__name__)

MESH_DEGREE, MESH_DEGREE_LOW, MESH_DEGREE_HIGH = 5, 4, 256
"""The mesh sizes. A peer with fewer than 4 links grafts up to 5, and accepts up to 256, the maximum swarm size.

This disables py-libp2p's pruning. With 16 peers, those that all others had pruned received no messages for a minute.
"""
GRAFT_BACKOFF = 5
"""Seconds before a mesh link that was refused or dropped is requested again. py-libp2p's default is 60."""
SEEN_MESSAGE_TTL = 120
"""Seconds for which a message is remembered, so that a copy that arrives by a longer path is not forwarded."""
MAX_RPC_BYTES = 256 * 1024
"""The maximum size of an inbound RPC, which may contain several messages."""
MESSAGE_RATE_PER_AUTHOR, MESSAGE_BURST_PER_AUTHOR = 50.0, 200.0
"""The number of messages per second that are forwarded for each author, and the allowed burst."""
MIN_SECONDS_BETWEEN_PUBLISHES = 0.002
"""Seconds between two published messages. py-libp2p queues 32 frames per peer and silently drops any more."""


class GossipTopicService:
    """The gossip topics of one host, with validation and rate limiting of each author's messages."""

    def __init__(
        self,
        host: IHost,
        admits: Callable[[Address], bool],
        is_member: Callable[[ID], bool],
        neighborhood: Neighborhood,
    ) -> None:
        router = GossipRouter(
            neighborhood,
            protocols=[PROTOCOL_ID_V12, PROTOCOL_ID_V11, PROTOCOL_ID],
            degree=MESH_DEGREE,
            degree_low=MESH_DEGREE_LOW,
            degree_high=MESH_DEGREE_HIGH,
            prune_back_off=GRAFT_BACKOFF,
            unsubscribe_back_off=GRAFT_BACKOFF,
            # Adaptive gossip slows the heartbeat to a minute just when the network has problems.
            adaptive_gossip_enabled=False,
            # Spam protection allows 10 messages a second, which would stall rounds. This class limits each author
            # instead.
            spam_protection_enabled=False,
            # Several members may share an IP address, and membership is proven by key.
            eclipse_protection_enabled=False,
        )
        self.pubsub = MembersOnlyPubsub(
            host,
            router,
            strict_signing=True,
            max_inbound_rpc_size=MAX_RPC_BYTES,
            seen_ttl=int(timeouts.scale_for_latency(SEEN_MESSAGE_TTL)),
            is_member=is_member,
        )
        self.router = router
        self.dropped = 0
        self._own_id = host.get_id()
        self._admits = admits
        self._topics: set[str] = set()
        self._publish_lock = trio.Lock()
        self._free_at: defaultdict[Address, float] = defaultdict(lambda: -math.inf)
        """For each author, the trio time at which its messages so far are within the rate limit."""

    async def publish(self, topic: str, data: bytes) -> None:
        """Send a message to all subscribers of `topic`, keeping a short interval between messages."""
        if len(data) > MAX_MESSAGE:
            raise ValueError(f"The gossip message of {len(data)} bytes exceeds the limit of {MAX_MESSAGE} bytes")
        async with self._publish_lock:
            await self.pubsub.publish(topic, data)
            await trio.sleep(MIN_SECONDS_BETWEEN_PUBLISHES)

    def subscribe(self, nursery: trio.Nursery, topic: str, validator: Validator, capacity: int) -> Messages:
        """Subscribe to `topic`, and return a channel with the messages of other members that `validator` accepts."""
        if topic in self._topics:
            raise ValueError(f"Already subscribed to the gossip topic {topic}")
        self._topics.add(topic)
        self.pubsub.set_topic_validator(topic, self._wrap_validator(validator), False)
        sender, receiver = trio.open_memory_channel[tuple[Address, bytes]](capacity)
        nursery.start_soon(self._forward_messages, topic, sender, receiver.clone())
        return receiver

    def _wrap_validator(self, validator: Validator) -> Callable[[ID, rpc_pb2.Message], bool]:
        def check(forwarder: ID, message: rpc_pb2.Message) -> bool:
            author = account_address_from_peer_id(ID(message.from_id))
            if author is None or len(message.data) > MAX_MESSAGE or len(message.topicIDs) != 1:
                return False
            if message.from_id == self._own_id.to_bytes():
                return True
            if not self._admits(author):  # A member may forward a message that a non-member signed.
                return False
            now = trio.current_time()
            free_at = (
                max(self._free_at[author], now - MESSAGE_BURST_PER_AUTHOR / MESSAGE_RATE_PER_AUTHOR)
                + 1 / MESSAGE_RATE_PER_AUTHOR
            )
            if free_at > now:
                _log.info(
                    "Dropped a gossip message from member 0x%s because that member exceeded the rate limit",
                    author.hex(),
                )
                return False
            self._free_at[author] = free_at
            try:
                return bool(validator(author, bytes(message.data)))
            except Exception as error:
                _log.warning("Dropped a gossip message because its validator raised an exception: %r", error)
                return False

        return check

    async def _forward_messages(
        self, topic: str, sender: trio.MemorySendChannel[tuple[Address, bytes]], receiver: Messages
    ) -> None:
        """Move messages promptly from py-libp2p's 32-entry queue to the subscriber's, which drops the oldest when full."""
        subscription = await self.pubsub.subscribe(topic)
        queue = subscription.receive_channel  # type: ignore[attr-defined]
        while True:
            message = await receive_ready_first(queue)
            author = account_address_from_peer_id(ID(message.from_id))
            if author is None or message.from_id == self._own_id.to_bytes():
                continue
            if receiver.statistics().open_receive_channels == 1:
                self._topics.discard(topic)
                try:
                    await self.pubsub.unsubscribe(topic)
                except Exception as error:
                    _log.info("Could not unsubscribe from the gossip topic %s: %r", topic, error)
                return
            try:
                sender.send_nowait((author, bytes(message.data)))
            except trio.WouldBlock:
                receiver.receive_nowait()
                self.dropped += 1
                sender.send_nowait((author, bytes(message.data)))
