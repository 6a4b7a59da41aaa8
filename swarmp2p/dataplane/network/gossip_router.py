"""The choice of the peers to which a gossip message goes next.

A small swarm uses GossipSub's own mesh. In a sparse swarm, the few sessions are the mesh. A message goes from its author to
the hub and from there to everybody, and the other neighbors are only offered its ID (IHAVE). If a message does arrive
from one of those first, the hub has failed, so that message is passed on to all neighbors at once.
"""

from collections import defaultdict, deque
from collections.abc import Collection, Iterable
from typing import Any, TypeAlias

import swarmp2p.common.name_servers  # noqa: F401

import trio
from libp2p.peer.id import ID
from libp2p.pubsub.gossipsub import GossipSub
from libp2p.pubsub.pb import rpc_pb2
from libp2p.pubsub.utils import safe_bytes_from_hex

from swarmp2p import timeouts
from swarmp2p.core.types import Address
from swarmp2p.dataplane.network.neighborhood import Neighborhood
from swarmp2p.dataplane.network.peer_ids import account_address_from_peer_id

HEARTBEAT_INTERVAL = 1
"""Seconds between heartbeats. With py-libp2p's default of 120, repairing a mesh takes minutes."""
OFFERS_PER_MESSAGE = 3
"""The heartbeats in which a message's ID is offered, as in GossipSub, so that one lost offer or request loses no message."""
BATCH_INTERVAL_PER_PEER = 0.0125
MAX_BATCH_INTERVAL = 0.5
"""Seconds between two batches. A hub thus writes about as many frames per second in any swarm of up to 40 members."""
MAX_BATCH_MESSAGES = 24
"""A receiver with py-libp2p's default queue of 32 drops the further messages of one frame."""
FULL_BATCH_BYTES = 30 * 1024
MAX_QUEUED_FRAMES = 16
"""The frames that wait for a peer in py-libp2p's queue, which drops any above 32."""
MAX_UNSENT_MESSAGES = 2048
"""The messages that are kept for a peer that does not read. The oldest are dropped."""

_Offers: TypeAlias = defaultdict[ID, dict[str, list[bytes]]]


class GossipRouter(GossipSub):
    """A GossipSub router that sends each peer only its own control messages, and disables score-based mesh changes.

    Remove `_emit_control_msgs` when py-libp2p keeps the peers' control messages apart, and the clearing of timestamps
    when it always prunes them. The other overrides can go when it has settings for the same behavior.
    """

    pubsub: Any

    def __init__(self, neighborhood: Neighborhood, **settings: Any) -> None:
        super().__init__(heartbeat_interval=HEARTBEAT_INTERVAL, **settings)
        self._neighborhood = neighborhood
        self._unsent: defaultdict[ID, deque[rpc_pb2.Message]] = defaultdict(lambda: deque(maxlen=MAX_UNSENT_MESSAGES))
        self._has_unsent = trio.Event()
        self._offers: deque[_Offers] = deque([defaultdict(dict)], maxlen=1 + OFFERS_PER_MESSAGE)
        """The message IDs of the last heartbeats. The newest wait, because the hub's own copies usually arrive first."""

    async def publish(self, msg_forwarder: ID, pubsub_msg: rpc_pb2.Message) -> None:
        if self._neighborhood.is_sparse:
            for topic in pubsub_msg.topicIDs:
                self._route(topic, msg_forwarder, pubsub_msg)
        await super().publish(msg_forwarder, pubsub_msg)

    def _route(self, topic: str, forwarder: ID, message: rpc_pb2.Message) -> None:
        subscribers = {account_address_from_peer_id(peer): peer for peer in self.pubsub.peer_topics.get(topic, ())}
        hub = self._neighborhood.hub
        served_by_hub: Collection[Address] = ()
        if hub is not None and hub in subscribers and forwarder in (subscribers[hub], self.pubsub.my_id):
            served_by_hub = self._neighborhood.notices[hub].sessions
        for address, peer in subscribers.items():
            if peer.to_bytes() in (forwarder.to_bytes(), message.from_id):
                continue
            if address in served_by_hub:
                self._offers[-1][peer].setdefault(topic, []).append(self.pubsub.get_message_id(message))
            else:
                self._queue(peer, message)

    def _get_peers_to_send(self, *args: Any, **kwargs: Any) -> Iterable[ID]:
        return () if self._neighborhood.is_sparse else super()._get_peers_to_send(*args, **kwargs)

    def gossip_heartbeat(self) -> _Offers:
        offers: _Offers = defaultdict(dict)
        for earlier in [*self._offers][:-1]:
            for peer, ids_by_topic in earlier.items():
                for topic, ids in ids_by_topic.items():
                    offers[peer].setdefault(topic, []).extend(ids)
        self._offers.append(defaultdict(dict))
        return offers if self._neighborhood.is_sparse else super().gossip_heartbeat()

    async def handle_iwant(self, iwant_msg: rpc_pb2.ControlIWant, sender_peer_id: ID) -> None:
        """Send the requested messages in batches. The base class's single frame may exceed what the receiver accepts."""
        if not self._check_iwant_rate_limit(sender_peer_id):
            return
        for message_id in dict.fromkeys(map(safe_bytes_from_hex, iwant_msg.messageIDs)):
            if message_id is not None and (message := self.mcache.get(message_id)) is not None:
                self._queue(sender_peer_id, message)

    def _queue(self, peer: ID, message: rpc_pb2.Message) -> None:
        self._unsent[peer].append(message)
        self._has_unsent.set()

    async def send_batches(self) -> None:
        """Send the queued messages until cancelled. Load makes the batches larger, and so each message cheaper."""
        while True:
            if not self._unsent:
                self._has_unsent = trio.Event()
                await self._has_unsent.wait()
            for peer, messages in [*self._unsent.items()]:
                queue = self.pubsub.peer_queues.get(peer)
                while messages and queue is not None and len(queue) < MAX_QUEUED_FRAMES:
                    self.send_rpc(peer, _take_batch(messages))
                if not messages or queue is None:
                    del self._unsent[peer]
            interval = min(MAX_BATCH_INTERVAL, BATCH_INTERVAL_PER_PEER * len(self.pubsub.peers))
            await trio.sleep(timeouts.scale_for_load(interval))

    async def flush(self) -> None:
        """Wait briefly until the batches have been written."""
        with trio.move_on_after(timeouts.adapt(timeouts.MESSAGE)):
            while self._unsent or any(map(len, self.pubsub.peer_queues.values())):
                await trio.sleep(BATCH_INTERVAL_PER_PEER)

    async def _emit_control_msgs(
        self,
        peers_to_graft: dict[ID, list[str]],
        peers_to_prune: dict[ID, list[str]],
        peers_to_gossip: dict[ID, dict[str, list[bytes]]],
    ) -> None:
        # Handle one peer at a time, because py-libp2p's loop also sends each peer the messages for the peers before it.
        for peer in dict.fromkeys([*peers_to_graft, *peers_to_prune, *peers_to_gossip]):
            await super()._emit_control_msgs(
                {peer: peers_to_graft[peer]} if peer in peers_to_graft else {},
                {peer: peers_to_prune[peer]} if peer in peers_to_prune else {},
                {peer: peers_to_gossip[peer]} if peer in peers_to_gossip else {},
            )

    def _periodic_security_cleanup(self) -> None:
        """With each heartbeat, also adapt its interval, and drop the timestamps that only adaptive gossip prunes."""
        super()._periodic_security_cleanup()
        self.heartbeat_interval = int(timeouts.scale_for_load(HEARTBEAT_INTERVAL))
        self.recent_message_deliveries.clear()
        self.recent_peer_connections.clear()
        self.recent_peer_disconnections.clear()

    async def _emit_idontwant_for_message(self, msg_id: bytes, topic_ids: Iterable[str]) -> None:
        """Do nothing. For a small message, sending IDONTWANT costs as much as receiving a duplicate."""

    def _perform_opportunistic_grafting(self, topic: str, peers_to_graft: dict[ID, list[str]]) -> int:
        """Disable GossipSub's opportunistic grafting (adding high-scoring peers to the mesh).

        Without score weights all scores are zero, so it would link every peer to every other.
        """
        return 0

    async def _maintain_mesh_quality(self, topic: str) -> None:
        """Do nothing. The base class would replace mesh links by their scores, which are all zero."""


def _take_batch(messages: deque[rpc_pb2.Message]) -> rpc_pb2.RPC:
    batch: list[rpc_pb2.Message] = []
    size = 0
    while messages and len(batch) < MAX_BATCH_MESSAGES and size < FULL_BATCH_BYTES:
        batch.append(messages.popleft())
        size += batch[-1].ByteSize()
    return rpc_pb2.RPC(publish=batch)
