"""Reads HTTP responses within limits on decoded size and total time.

The timeouts of httpx and requests apply to each read, and both libraries decompress a body without any limit. A server could
therefore exhaust this process's memory with a small compressed body, or hold a request forever by sending one byte at a time.
"""

import time
import zlib
from collections.abc import AsyncIterable
from typing import TYPE_CHECKING, NamedTuple, cast

import httpx
import trio

if TYPE_CHECKING:
    import requests

MIN_RESPONSE_BYTES_PER_SECOND = 4096
"""Bytes per second that a response must average once its initial time allowance has passed."""
GRACE_PERIOD_TIMEOUT_MULTIPLIER = 3
"""The initial time allowance, in read timeouts: one each for connecting, sending, and waiting for the response."""


class ResponseTooLargeError(httpx.TransportError):
    """A response body that exceeds its size limit, before or after decompression."""


class ResponseTooSlowError(httpx.TransportError):
    """A response that arrives more slowly than `MIN_RESPONSE_BYTES_PER_SECOND`."""

    def __init__(self) -> None:
        super().__init__(f"the response is slower than the limit of {MIN_RESPONSE_BYTES_PER_SECOND:,} bytes per second")


class Response(NamedTuple):
    """A complete HTTP response with a decoded body."""

    status: int
    headers: httpx.Headers
    body: bytes


class SizeLimitedResponseBody:
    """A response body that is decoded as it arrives and never grows beyond `max_bytes`.

    Args:
        encoding: The value of the Content-Encoding header. The package only ever asks for gzip.
        max_bytes: The limit on both the transmitted and the decoded size.
    """

    def __init__(self, encoding: str, max_bytes: int) -> None:
        self._encoding = encoding.strip().lower() or "identity"
        self._gzip = zlib.decompressobj(zlib.MAX_WBITS | 16) if self._encoding == "gzip" else None
        self._max_bytes = max_bytes
        self._parts: list[bytes] = []
        self._received = self._decoded = 0

    def feed(self, data: bytes) -> None:
        """Append the next received bytes to the HTTP response body, decompressing them if necessary.

        Raises:
            ResponseTooLargeError: The body exceeds the size limit.
            httpx.DecodingError: The body is corrupt, or has an encoding that was not requested.
        """
        self._received += len(data)
        if self._gzip is not None:
            try:
                data = self._gzip.decompress(data, self._max_bytes - self._decoded + 1)
            except zlib.error as error:
                raise httpx.DecodingError(f"the compressed response is corrupt ({error})") from None
        elif self._encoding != "identity":
            raise httpx.DecodingError(f"the response has the unsupported encoding {self._encoding[:40]!r}")
        self._decoded += len(data)
        if max(self._received, self._decoded) > self._max_bytes:
            raise ResponseTooLargeError(f"the response is larger than the limit of {self._max_bytes:,} bytes")
        self._parts.append(data)

    def finish(self) -> bytes:
        """Return the decoded body.

        Raises:
            httpx.DecodingError: The compressed body is truncated or followed by other data.
        """
        if self._gzip is not None and self._received and (not self._gzip.eof or self._gzip.unused_data):
            raise httpx.DecodingError("the compressed response is truncated or followed by other data")
        return b"".join(self._parts)


class _NonGeneratorRequestBodyStream(httpx.AsyncByteStream):
    """A request body that, unlike httpx's own, is not a generator, because trio warns about generators of canceled
    requests.
    """

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._unread = True

    def __aiter__(self) -> "_NonGeneratorRequestBodyStream":
        return self

    async def __anext__(self) -> bytes:
        if not self._unread:
            raise StopAsyncIteration
        self._unread = False
        return self._data


async def send_request(transport: httpx.AsyncBaseTransport, request: httpx.Request, max_bytes: int) -> Response:
    """Send a request and read the whole response.

    The exchange may take `GRACE_PERIOD_TIMEOUT_MULTIPLIER` times the request's read timeout, plus one second for every
    `MIN_RESPONSE_BYTES_PER_SECOND` bytes transferred. A large response can therefore still arrive over a slow link.

    Args:
        transport: The transport that reaches the server.
        request: The request, with a timeout in its extensions.
        max_bytes: The limit on the response body, before and after decompression.

    Raises:
        ResponseTooLargeError: The body exceeds `max_bytes`.
        ResponseTooSlowError: The exchange exceeds its time allowance.
        httpx.HTTPError: The request failed for another reason.
    """
    upload = int(request.headers.get("content-length", 0)) / MIN_RESPONSE_BYTES_PER_SECOND
    request.stream = _NonGeneratorRequestBodyStream(request.content)
    failure: httpx.HTTPError | None = None
    with trio.move_on_after(GRACE_PERIOD_TIMEOUT_MULTIPLIER * request.extensions["timeout"]["read"] + upload) as scope:
        response = await transport.handle_async_request(request)
        try:
            body = SizeLimitedResponseBody(response.headers.get("content-encoding", ""), max_bytes)
            async for data in cast(AsyncIterable[bytes], response.stream):
                scope.deadline += len(data) / MIN_RESPONSE_BYTES_PER_SECOND
                try:
                    if failure is None:
                        body.feed(data)
                except httpx.HTTPError as error:
                    # Cancellation unwinds httpx's nested async generators. Leaving the loop would abandon them.
                    failure = error
                    scope.cancel()
        finally:
            await response.aclose()
        if failure is None:
            return Response(response.status_code, response.headers, body.finish())
    raise failure or ResponseTooSlowError()


def read_body_blocking(response: "requests.Response", max_bytes: int, timeout: float) -> None:
    """Read the body of a streamed response of the requests library, so that it is available as `response.content`.

    The body may take `timeout` seconds, plus one second for every `MIN_RESPONSE_BYTES_PER_SECOND` bytes.

    Raises:
        ResponseTooLargeError: The body exceeds `max_bytes`.
        ResponseTooSlowError: The body exceeds its time allowance.
        httpx.DecodingError: The body cannot be decoded.
    """
    body = SizeLimitedResponseBody(response.headers.get("content-encoding", ""), max_bytes)
    deadline = time.monotonic() + timeout
    try:
        while data := response.raw.read1(256 * 1024, decode_content=False):
            body.feed(data)
            deadline += len(data) / MIN_RESPONSE_BYTES_PER_SECOND
            if time.monotonic() > deadline:
                raise ResponseTooSlowError
        response._content = body.finish()
        response._content_consumed = True  # type: ignore[attr-defined]
    finally:
        response.close()
