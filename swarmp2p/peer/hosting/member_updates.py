"""Delivery of a changing message to every member: when it connects, and whenever its message changes."""

import logging
from collections.abc import Callable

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


async def keep_members_informed(host: Host, protocol: str, message_for: Callable[[Address], bytes]) -> None:
    """Send each connected member its message until it acknowledges it, and run until cancelled. Empty ones are skipped."""
    served: set[Address] = set()

    async def serve(member: Address) -> None:
        last = b""
        due = 0.0
        delay = CHECK_INTERVAL
        while member in host.connected():
            if (message := message_for(member)) != last:
                last = message
                due = 0.0
                delay = CHECK_INTERVAL
            if message and trio.current_time() >= due:
                due = trio.current_time() + (
                    RESEND_INTERVAL if await _deliver(host, member, protocol, message) else delay
                )
                delay = min(2 * delay, RESEND_INTERVAL)
            await trio.sleep(timeouts.scale_for_load(CHECK_INTERVAL))
        served.remove(member)

    async with trio.open_nursery() as nursery:
        while True:
            for member in filter(message_for, host.connected() - served):
                served.add(member)
                nursery.start_soon(serve, member)
            await trio.sleep(CHECK_INTERVAL)


async def _deliver(host: Host, member: Address, protocol: str, message: bytes) -> bool:
    try:
        return (
            await send_request_and_read_response(host, member, protocol, message, len(ACKNOWLEDGMENT)) == ACKNOWLEDGMENT
        )
    except (SwarmError, ValueError, *CONNECTION_ERRORS) as error:  # It is starting, or runs release 0.2.0.
        _log.debug("Could not deliver %s to 0x%s: %r", protocol, member.hex(), error)
        return False
