"""Announces and requests swarmp2p versions through libp2p's identify protocol, which every release answers.

py-libp2p is imported on first use, because commands that only read a peer's status do not need it.
"""

import logging
import re
from contextlib import aclosing

import trio

from swarmp2p import timeouts
from swarmp2p.core.types import Address
from swarmp2p.core.version import VERSION
from swarmp2p.dataplane.network.interface import PREFIX, Host
from swarmp2p.dataplane.network.streams import receive_until_eof

_log = logging.getLogger(__name__)

IDENTIFY_PROTOCOL_ID = "/ipfs/id/1.0.0"
MAX_IDENTIFY_BYTES = 16 * 1024
_AGENT_PATTERN = re.compile(r"swarmp2p/([0-9][0-9a-z.+]{0,31})")


def announce_own_version() -> None:
    """Make this process's libp2p hosts identify as `swarmp2p/VERSION`. py-libp2p has no such setting for one host.

    Remove this patch when `new_host` accepts an agent version.
    """
    from libp2p.identity.identify import identify

    identify.AGENT_VERSION = f"swarmp2p/{VERSION}"


async def request_version(host: Host, member: Address) -> str | None:
    """Return the swarmp2p version that a connected member claims to run, or None if it gives no valid answer.

    The result is safe to print. It cannot be verified, so no decision may depend on it.
    """
    try:
        with trio.fail_after(timeouts.adapt(timeouts.STREAM)):
            async with aclosing(await host.open_stream(member, IDENTIFY_PROTOCOL_ID)) as stream:
                response = await receive_until_eof(stream, MAX_IDENTIFY_BYTES)
        return _parse_version(response)
    except Exception as error:  # No answer of another member may stop this node.
        _log.debug("Could not get the version of 0x%s: %r", member.hex(), error)
        return None


def _parse_version(response: bytes) -> str | None:
    from libp2p.identity.identify.identify import parse_identify_response

    message = parse_identify_response(response)
    if match := _AGENT_PATTERN.fullmatch(message.agent_version):
        return match[1]
    if message.agent_version.startswith("py-libp2p/") and any(name.startswith(PREFIX) for name in message.protocols):
        return "0.1.0"  # This version kept py-libp2p's default.
    return None
