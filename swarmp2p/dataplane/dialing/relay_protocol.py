"""The first bytes on a connection to a standalone relay (docs/reference/protocol/network.md).

After the TLS handshake, the client sends its pass and a purpose, which is `CALL` or one of those below, and the relay answers
with one byte.
"""

import trio

from swarmp2p.dataplane.content.exchange.tls import SecureStream

LISTEN = b"l"
"""The connection stays open, and the relay sends on it the token of each call for this key."""
LISTEN_FOR_GUESTS = b"g"
"""The same for a key that answers tickets, and that therefore also takes calls from keys that are not members yet."""
REFUSED = b"n"
CALL_TOKEN_LENGTH = 32
"""The number of characters in a call's token."""
MAX_LISTED_MEMBERS = 1024
"""The limit on the members that a founder names to a relay. It sends their count in two bytes, and then their addresses."""
PING = b"\xff\xff"
"""A listener's request for a `PONG`. It takes the place of a count of members."""
PONG = b"-" * CALL_TOKEN_LENGTH
"""The answer, which takes the place of a token. A relay also starts with it, to show that it takes calls."""


async def receive_exactly(stream: SecureStream, count: int) -> bytes:
    """Receive `count` bytes and no more, or raise `trio.BrokenResourceError`."""
    data = bytearray()
    while len(data) < count:
        if not (chunk := await stream.receive_some(count - len(data))):
            raise trio.BrokenResourceError("the other side closed the connection")
        data += chunk
    return bytes(data)
