"""Announces and requests a node's release and protocol number through libp2p's identify protocol.

The agent version is `swarmp2p/VERSION+protocol.NUMBER`. py-libp2p is imported on first use, because commands that only
read a peer's status do not need it.
"""

import logging
import re
from collections.abc import Awaitable, Callable
from contextlib import aclosing

import trio

from swarmp2p import timeouts
from swarmp2p.core.version import PROTOCOL, UNNUMBERED_PROTOCOL, VERSION
from swarmp2p.dataplane.network.interface import Release, Stream
from swarmp2p.dataplane.network.streams import receive_until_eof

_log = logging.getLogger(__name__)

IDENTIFY_PROTOCOL_ID = "/ipfs/id/1.0.0"
MAX_IDENTIFY_BYTES = 16 * 1024
MAX_IDENTIFY_ATTEMPTS = 3
_AGENT_PATTERN = re.compile(r"swarmp2p/([0-9][0-9a-z.+]{0,31}?)(?:\+protocol\.([0-9]{1,6}))?")


def announce_own_version() -> None:
    """Make this process's libp2p hosts state their release. py-libp2p has no such setting for one host.

    Remove this patch when `new_host` accepts an agent version.
    """
    from libp2p.identity.identify import identify

    identify.AGENT_VERSION = f"swarmp2p/{VERSION}+protocol.{PROTOCOL}"


async def request_release(open_stream: Callable[[str], Awaitable[Stream]]) -> Release | None:
    """Return the release that a node claims to run, or None if it is another program or gives no valid answer.

    `open_stream` opens a stream to that node with the given protocol ID.
    """
    for _ in range(MAX_IDENTIFY_ATTEMPTS):
        try:
            with trio.fail_after(timeouts.allow_for_queues(timeouts.STREAM)):
                async with aclosing(await open_stream(IDENTIFY_PROTOCOL_ID)) as stream:
                    response = await receive_until_eof(stream, MAX_IDENTIFY_BYTES)
            return _parse_release(response)
        except Exception as error:  # No answer of another node may stop this one.
            _log.debug("Could not get the release of a connected node: %r", error)
    return None


def _parse_release(response: bytes) -> Release | None:
    from libp2p.identity.identify.identify import parse_identify_response

    match = _AGENT_PATTERN.fullmatch(parse_identify_response(response).agent_version)
    return None if match is None else Release(match[1], int(match[2] or UNNUMBERED_PROTOCOL))
