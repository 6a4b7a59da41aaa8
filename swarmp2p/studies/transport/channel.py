"""Length-prefixed messages on an authenticated TLS connection between two sites' services."""

import json
from typing import Any

import trio

from swarmp2p.common.terminal import escape_to_single_line
from swarmp2p.core.errors import MessageRefused
from swarmp2p.core.untrusted_json import parse_untrusted_json
from swarmp2p.dataplane.content.exchange.tls import SecureSocket, SecureStream
from swarmp2p.studies.documents import SiteId

MAX_REQUEST_BYTES = 1 << 14
_LENGTH_BYTES = 4


class Channel:
    """A connection to the site `remote`. It never reads ahead, so `stream` can be used for raw bytes afterward."""

    def __init__(self, secure: SecureSocket, remote: SiteId) -> None:
        self.remote = remote
        self.stream = SecureStream(secure)
        self._secure: SecureSocket | None = secure
        self._send_lock = trio.Lock()
        self.last_sent_at = trio.current_time()

    async def send(self, **message: Any) -> None:
        """Send one JSON object. Several tasks may call this at the same time."""
        data = json.dumps(message).encode()
        async with self._send_lock:
            await self.stream.send_all(len(data).to_bytes(_LENGTH_BYTES) + data)
        self.last_sent_at = trio.current_time()

    async def receive(self, max_bytes: int = MAX_REQUEST_BYTES) -> dict[str, Any]:
        """Receive one JSON object.

        Raises:
            MessageRefused: If the message is too large or malformed, or if it is the other site's refusal.
        """
        length = int.from_bytes(await self.receive_exactly(_LENGTH_BYTES))
        if length > max_bytes:
            raise MessageRefused(f"The message is too large: {length:,} bytes (limit: {max_bytes:,} bytes).")
        try:
            message = parse_untrusted_json(await self.receive_exactly(length))
        except ValueError:
            message = None
        if not isinstance(message, dict):
            raise MessageRefused("The message is not a JSON object.")
        if "error" in message:
            raise MessageRefused(escape_to_single_line(str(message["error"])[:500]))
        return message

    async def receive_exactly(self, count: int) -> bytes:
        """Receive `count` raw bytes."""
        data = bytearray()
        while len(data) < count:
            if not (chunk := await self.stream.receive_some(count - len(data))):
                raise trio.BrokenResourceError("the other site closed the connection")
            data += chunk
        return bytes(data)

    def detach(self) -> SecureSocket:
        """Hand the connection over to a new owner, who must close it."""
        secure, self._secure = self._secure, None
        assert secure is not None
        return secure

    async def __aenter__(self) -> "Channel":
        return self

    async def __aexit__(self, *_: object) -> None:
        if self._secure is not None:
            await trio.aclose_forcefully(self.stream)
