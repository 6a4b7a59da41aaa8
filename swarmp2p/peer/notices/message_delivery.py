"""Message delivery to other members: directly where possible, and by gossip if that misses a member.

Gossip takes tens of milliseconds per hop, costs each peer several milliseconds of CPU time, and occasionally loses a
message. A message over a content exchange connection either arrives at once or is known to have failed. In a sparse
swarm, gossip carries every message with more than one recipient, because it needs no connection for each pair. With the
local setting `gossip`, it carries every message that is meant for all members.

When CPU time is scarce, delivery slows down, and duplicate work makes that worse. A slow dial or send is therefore not
abandoned. Instead, the message is also gossiped once.
"""

import math
from collections import OrderedDict
from collections.abc import Callable, Iterable, Set
from contextlib import suppress
from dataclasses import dataclass, field
from hashlib import sha256

import trio

from swarmp2p import timeouts
from swarmp2p.common.caches import evict_oldest
from swarmp2p.core.types import Address
from swarmp2p.dataplane.content.exchange import MemberMessageHandler
from swarmp2p.dataplane.network.interface import Validator, topic_name
from swarmp2p.dataplane.network.streams import receive_ready_first
from swarmp2p.peer.context import Context

ROUND_MESSAGES_GOSSIP_TOPIC = "round"

MAX_MESSAGES_TRACKED_FOR_DELIVERY = 512
"""The number of recent messages whose recipients are tracked."""
GOSSIP_REPEAT_INTERVAL = 30.0
"""Seconds before a sparse swarm gossips the same message again to the same members."""
DIRECT_SEND_TIMEOUT = 15.0
"""Seconds allowed for dialing a member and sending it a message.

Gossip goes out earlier, but the attempt continues because the next message needs the connection.
"""


@dataclass
class _DeliveryProgress:
    """The delivery state of one message across all members."""

    reached: set[Address] = field(default_factory=set)
    in_flight: set[Address] = field(default_factory=set)
    """The members to which the message is currently being sent."""
    refused: set[Address] = field(default_factory=set)
    """The members that refused the message on the last attempt, and would also refuse it by gossip."""
    incomplete_sends: int = 0
    """The number of sends of the message that missed members."""
    gossiped_at: float = -math.inf
    gossiped_to: frozenset[Address] = frozenset()
    """The members that were online then."""


@dataclass(frozen=True)
class _OutgoingMessage:
    topic: str
    data: bytes
    progress: _DeliveryProgress
    gossip: bool = True
    """Whether gossip is the fallback if direct delivery misses a member."""
    stays_valid: bool = True
    """Whether the message remains valid later, so that a member who refuses it now may accept it then."""
    priority_recipients: frozenset[Address] = frozenset()
    """The members that get the message first. If they all accept it, it goes to no one else."""
    recipients: frozenset[Address] | None = None
    """The members for which the message is intended, or None for all members."""


class MessageDelivery:
    """The service that sends and receives a peer's messages on all topics.

    Topics have short names here, such as "round". For gossip, the swarm's identity is added to the name.
    """

    def __init__(self, context: Context) -> None:
        self._ctx = context
        self._progress_by_message: OrderedDict[tuple[str, bytes], _DeliveryProgress] = OrderedDict()
        """The delivery progress by topic and message hash. The hash is used because a message has up to 31 KiB."""
        self._handlers: dict[str, Validator] = {}

    def send(self, topic: str, data: bytes, priority_recipients: Iterable[Address] = ()) -> None:
        """Queue a message for all members that do not have it yet, and return immediately.

        Args:
            topic: The short name of the topic.
            data: The encoded message.
            priority_recipients: The members that need the message first. If all of them are reached directly, the
                others get it only with the next `send` of the same message.
        """
        progress = self._progress_by_message.setdefault((topic, sha256(data).digest()), _DeliveryProgress())
        evict_oldest(self._progress_by_message, MAX_MESSAGES_TRACKED_FOR_DELIVERY)
        self._ctx.jobs.start(
            self._deliver, _OutgoingMessage(topic, data, progress, priority_recipients=frozenset(priority_recipients))
        )

    def send_transient(self, topic: str, data: bytes) -> None:
        """Queue a message that is useful only now for all members, even those that already have it."""
        self._ctx.jobs.start(self._deliver, _OutgoingMessage(topic, data, _DeliveryProgress(), stays_valid=False))

    def send_direct(self, topic: str, data: bytes, recipients: Iterable[Address] | None = None) -> None:
        """Queue a transient message for those `recipients` (by default all members) that can be dialed, without
        gossip as a fallback. In a sparse swarm, other members may receive it too.
        """
        recipient_set = None if recipients is None else frozenset(recipients)
        self._ctx.jobs.start(
            self._deliver,
            _OutgoingMessage(
                topic,
                data,
                _DeliveryProgress(),
                gossip=False,
                stays_valid=False,
                recipients=recipient_set,
            ),
        )

    def send_again(self, topic: str, data: bytes, recipients: Iterable[Address]) -> None:
        """Queue a message for `recipients`, even if they have it. On a custom network, which has only gossip, all get it."""
        if self._ctx.tls is None:
            self.send_transient(topic, data)
        else:
            self.send_direct(topic, data, recipients)

    async def gossip(self, topic: str, data: bytes) -> None:
        """Publish a message on the gossip mesh only."""
        await self._ctx.host.publish(self._gossip_topic(topic), data)

    async def subscribe(
        self, topic: str, is_valid: Validator, on_message: Callable[[Address, bytes], None], *, wakes: bool = True
    ) -> None:
        """Pass each valid direct or gossiped message on `topic` to `on_message` until cancelled.

        Gossip forwards only the messages that `is_valid` accepts. With `wakes`, a message ends the peer's idle state.
        """

        def receive(author: Address, data: bytes) -> None:
            if wakes:
                self._ctx.activity.wake()
            on_message(author, data)

        def handle_direct(author: Address, data: bytes) -> bool:
            valid = is_valid(author, data)
            if valid:
                receive(author, data)
            return valid

        self._handlers[topic] = handle_direct
        if self._ctx.tls is not None:
            self._ctx.tls.on_message = self._make_dispatcher(trio.lowlevel.current_trio_token())
        gossip = self._ctx.host.subscribe(self._gossip_topic(topic), is_valid)
        with suppress(trio.EndOfChannel):
            while True:
                receive(*await receive_ready_first(gossip))

    def _make_dispatcher(self, token: trio.lowlevel.TrioToken) -> MemberMessageHandler:
        def dispatch(member: Address, topic: str, data: bytes) -> bool:
            handler = self._handlers.get(topic)
            if handler is None:
                return False
            try:
                return trio.from_thread.run_sync(handler, member, data, trio_token=token)
            except trio.RunFinishedError:
                return False

        return dispatch

    async def _deliver(self, message: _OutgoingMessage) -> None:
        """Send a message directly to all members that lack it, and gossip it if some are not reached in time.

        The time limit is based on `timeouts.MESSAGE`, and slower sends continue in the background.
        """
        ctx = self._ctx
        others = self._other_members()
        progress = message.progress
        timeout = timeouts.adapt(timeouts.MESSAGE)
        if message.recipients is not None:
            others &= message.recipients
        is_for_many = ctx.is_sparse_swarm and len(others) > 1 and ctx.tls is not None
        only_gossip = is_for_many or (ctx.settings.gossip and message.recipients is None)
        directly = ctx.tls is not None and not only_gossip
        # An earlier send of this message already dealt with the members that are still in flight.
        others -= progress.in_flight
        if directly:
            for members in (others & message.priority_recipients, others) if message.priority_recipients else (others,):
                done, members = trio.Event(), members - progress.reached - progress.in_flight
                progress.in_flight |= members
                ctx.jobs.start(self._send_to_members, members, message, done)
                with trio.move_on_after(timeout):
                    await done.wait()
                if message.priority_recipients and message.priority_recipients <= progress.reached:
                    return
        missed = others - progress.reached - progress.refused
        if (message.gossip or only_gossip) and missed:
            if ctx.is_sparse_swarm and not self._claim_repeat(progress):
                return
            progress.incomplete_sends += 1
            # Gossip is rarely lost, so after the first time it is enough to gossip on the 2nd, 4th, 8th, ... send.
            if not directly or progress.incomplete_sends.bit_count() == 1:
                await self.gossip(message.topic, message.data)

    def _claim_repeat(self, progress: _DeliveryProgress) -> bool:
        """Return whether to gossip a message in a sparse swarm: for a newly online member, or else after a long time."""
        online = self._ctx.reachable_members()
        interval = timeouts.adapt(GOSSIP_REPEAT_INTERVAL)
        if online <= progress.gossiped_to and trio.current_time() < progress.gossiped_at + interval:
            return False
        progress.gossiped_at = trio.current_time()
        progress.gossiped_to = online
        return True

    async def _send_to_members(self, members: Set[Address], message: _OutgoingMessage, done: trio.Event) -> None:
        async with trio.open_nursery() as nursery:
            for member in members:
                nursery.start_soon(self._send_to_member, member, message)
        done.set()

    async def _send_to_member(self, member: Address, message: _OutgoingMessage) -> None:
        tls, progress = self._ctx.tls, message.progress
        if tls is None:
            return
        timeout = timeouts.adapt(DIRECT_SEND_TIMEOUT)
        try:
            accepted = await tls.links.send_message(member, message.topic, message.data, timeout)
        finally:
            progress.in_flight.discard(member)
        (progress.refused.add if accepted is False else progress.refused.discard)(member)
        # A member that refuses the message now may be lagging behind and accept it later.
        if accepted or (accepted is False and not message.stays_valid):
            progress.reached.add(member)

    def _other_members(self) -> set[Address]:
        ctx, now = self._ctx, self._ctx.clock()
        return {m.address for m in ctx.view.members if m.is_authorized(now)} - {ctx.store.me}

    def _gossip_topic(self, topic: str) -> str:
        return topic_name(self._ctx.manifest.chain_id, self._ctx.manifest.contract, topic)
