"""Delivery of a changing message to every member: when it connects, and whenever its message changes."""

import logging
import math
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

import trio

from swarmp2p import timeouts
from swarmp2p.core.errors import SwarmError
from swarmp2p.core.types import Address
from swarmp2p.dataplane.network.interface import Host
from swarmp2p.dataplane.network.streams import send_request_and_read_response
from swarmp2p.dataplane.relay.loopback import CONNECTION_ERRORS

_log = logging.getLogger(__name__)

ACKNOWLEDGMENT = b"ok"
CHECK_INTERVAL = 1.0
"""Seconds between checks for new connections and messages. A check causes no traffic."""
RESEND_INTERVAL = 1800.0
"""The longest time in seconds between two deliveries, because a member can restart without a noticed disconnection."""


@dataclass(slots=True)
class _Delivery:
    message: bytes
    due: float = -math.inf
    retry_delay: float = CHECK_INTERVAL


async def keep_members_informed(
    host: Host, message_for: Callable[[Address], bytes], send: Callable[[Address, bytes], Awaitable[bool]]
) -> None:
    """Send each connected member its message until `send` returns True, and run until cancelled. Empty ones are skipped."""
    deliveries: dict[Address, _Delivery] = {}
    sending: set[Address] = set()

    async def attempt(member: Address, delivery: _Delivery) -> None:
        has_arrived = await send(member, delivery.message)
        delivery.due = trio.current_time() + (RESEND_INTERVAL if has_arrived else delivery.retry_delay)
        delivery.retry_delay = min(2 * delivery.retry_delay, RESEND_INTERVAL)
        sending.remove(member)

    async with trio.open_nursery() as nursery:
        while True:
            connected = host.connected()
            for member in deliveries.keys() - connected:
                del deliveries[member]
            for member in connected - sending:
                message = message_for(member)
                if member not in deliveries or deliveries[member].message != message:
                    deliveries[member] = _Delivery(message)
                if message and trio.current_time() >= deliveries[member].due:
                    sending.add(member)
                    nursery.start_soon(attempt, member, deliveries[member])
            await trio.sleep(timeouts.scale_for_load(CHECK_INTERVAL))


async def deliver(host: Host, protocol: str, member: Address, message: bytes) -> bool:
    """Send a message on a new stream, and return whether the member has acknowledged it."""
    try:
        return (
            await send_request_and_read_response(host, member, protocol, message, len(ACKNOWLEDGMENT)) == ACKNOWLEDGMENT
        )
    except (SwarmError, ValueError, *CONNECTION_ERRORS) as error:  # It is starting, or is a minimal client.
        _log.debug("Could not deliver %s to 0x%s: %r", protocol, member.hex(), error)
        return False
