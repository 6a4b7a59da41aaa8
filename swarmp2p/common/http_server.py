"""The server side of an HTTP/1.1 connection for trio, which handles requests one after another."""

from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Any

import h11
import trio

_RESPONSE_PREFIX = b"HTTP/1.1 "
"""The bytes with which every response starts."""
_FIRST_PROBE_INTERVAL = 0.02


class HttpServerConnection:
    """The server side of one HTTP/1.1 connection. Input that is not HTTP raises `h11.RemoteProtocolError`.

    Args:
        stream: The connection to the client.
        max_head_bytes: The maximum size of a request before its body.
    """

    def __init__(self, stream: trio.abc.Stream, max_head_bytes: int) -> None:
        self.stream = stream
        self.http = h11.Connection(h11.SERVER, max_incomplete_event_size=max_head_bytes - 1)
        self._max_head_bytes = max_head_bytes
        self._prefix_bytes_sent = 0

    async def _receive(self) -> bytes:
        """Receive no more than fills h11's buffer to the limit, because h11 accepts a complete head of any size."""
        return bytes(await self.stream.receive_some(self._max_head_bytes - len(self.http.trailing_data[0])))

    async def _next_event(self) -> Any:
        while (event := self.http.next_event()) is h11.NEED_DATA:
            self.http.receive_data(await self._receive())
        return event

    async def receive_head(self) -> h11.Request | None:
        """Receive the request line and headers of the next request, or return None if there will be no further request."""
        if self.http.our_state is not h11.IDLE:
            if self.http.our_state is not h11.DONE or self.http.their_state is not h11.DONE:
                return None
            self.http.start_next_cycle()
        event = await self._next_event()
        return event if isinstance(event, h11.Request) else None

    async def receive_body(self, max_bytes: int) -> bytes | None:
        """Receive the body of the current request, or return None if it exceeds `max_bytes`."""
        if self.http.they_are_waiting_for_100_continue:
            await self.stream.send_all(self.http.send(h11.InformationalResponse(status_code=100, headers=[])) or b"")
        data = bytearray()
        while isinstance(event := await self._next_event(), h11.Data):
            data += event.data
            if len(data) > max_bytes:
                return None
        return bytes(data)

    async def run_while_connected[ResultT](
        self, work: Callable[[], Awaitable[ResultT]], *, grace: float = 0, allow_half_close: bool = False
    ) -> ResultT:
        """Run `work` for a complete request, and cancel it if the client disconnects.

        Args:
            work: The function whose result is returned.
            grace: Seconds for which `work` runs in any case.
            allow_half_close: Whether a client that has only closed its sending side still counts as connected.

        Raises:
            trio.BrokenResourceError: If `work` was canceled.
        """

        async def watch() -> None:
            await trio.sleep(grace)
            with suppress(trio.BrokenResourceError):
                if pipelined := await self._receive():
                    self.http.receive_data(pipelined)
                    return
                if allow_half_close:
                    await self._probe_client()
                    return
            nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(watch)
            result = await work()
            nursery.cancel_scope.cancel()
            return result
        raise trio.BrokenResourceError("the client disconnected before the response was ready")

    async def _probe_client(self) -> None:
        """Raise `trio.BrokenResourceError` if a client that has stopped sending has also stopped receiving.

        TCP reveals this only to a sender: data for a closed socket causes a reset, which fails a later write. The probes
        are the first bytes of the response, so a client that is still waiting receives the same data as without them.
        """
        for index, byte in enumerate(_RESPONSE_PREFIX):
            await self.stream.send_all(bytes([byte]))
            self._prefix_bytes_sent += 1
            await trio.sleep(_FIRST_PROBE_INTERVAL * 2**index)

    async def send_response(self, status: int, headers: Mapping[str, str], body: bytes) -> None:
        """Send a complete response to the current request."""
        fields = [*headers.items(), ("content-length", str(len(body)))]
        events = (h11.Response(status_code=status, headers=fields, reason=b""), h11.Data(data=body), h11.EndOfMessage())
        response = b"".join(self.http.send(event) or b"" for event in events)
        already_sent, self._prefix_bytes_sent = self._prefix_bytes_sent, 0
        await self.stream.send_all(response[already_sent:])
