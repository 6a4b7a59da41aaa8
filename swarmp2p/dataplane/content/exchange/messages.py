"""Parsing and formatting of the content exchange's HTTP/1.1 request and response heads.

The client and the server transfer the bodies themselves.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import Enum
from urllib.parse import parse_qsl

import h11

from swarmp2p.core.types import Digest
from swarmp2p.dataplane.content.exchange.compression import (
    CHUNKED_BODY_TERMINATOR,
    ZSTD_ENCODING,
    ZSTD_ZEROS_ONLY_ENCODING,
)
from swarmp2p.dataplane.content.exchange.delta import DeltaBaseRef
from swarmp2p.dataplane.content.exchange.io import BadMessage
from swarmp2p.dataplane.content.gateway import GatewayRequest, parse_gateway_request

CONTENT_PROTOCOL = "/http/1.1"
"""The protocol ID of the libp2p streams that carry content requests, as defined by the libp2p HTTP specification."""

MAX_HTTP_HEAD_BYTES = 2048
CHUNK_COUNT_HTTP_HEADER = "Swarmp2p-Chunks"
DELTA_BASE_HEADER = "Swarmp2p-Earlier"
CONFIRM_HEADER = "Swarmp2p-Confirm", "1"
"""The last header of a response whose server times the transfer.

A plain HTTP client would not confirm, so the header answers only requests with `Prefer: wait=0`.
"""
CONFIRMATION = b"\r\n\r\n"
"""The empty lines with which a client then reports that all its requests are answered."""
_CONFIRM_HEAD_SUFFIX = f"\r\n{': '.join(CONFIRM_HEADER)}\r\n\r\n".encode()
MAX_CHUNKS_PER_FILE = 1 << 20
"""The maximum number of chunks in an object. This corresponds to 256 GiB and a leaf list of 32 MiB."""
MAX_REQUEST_CHUNKS = 64
"""The maximum number of chunks in one request."""
MAX_LONG_POLL_SECONDS = 10.0
"""The longest time that a response, or each chunk in it, is delayed while the data is still being produced."""
MAX_POST_BODY_BYTES = 32 * 1024
"""The maximum size of a message that one member posts to another."""

_CHUNK_RANGE_PATTERN = re.compile(r"chunks=(0|[1-9][0-9]{0,6})-(0|[1-9][0-9]{0,6})")
_CONTENT_RANGE_PATTERN = re.compile(r"chunks (0|[1-9][0-9]{0,6})-(0|[1-9][0-9]{0,6})/([1-9][0-9]{0,6})")
_CHUNK_COUNT_PATTERN = re.compile(r"[1-9][0-9]{0,6}")
_CONTENT_LENGTH_PATTERN = re.compile(r"[0-9]{1,12}")
_PREFER_WAIT_HEADER_PATTERN = re.compile(r"wait=([0-9]{1,3})")


class RequestKind(Enum):
    """The kind of resource that a content exchange request addresses.

    LEAVES is the list of chunk hashes of a file or model slice, HELD the bitmap of its stored chunks, and CHUNKS a
    range of its chunks. IPFS is an IPFS gateway request, PROTOCOLS the libp2p list of supported protocols, and MESSAGE
    a message that a member posts.
    """

    IPFS = "ipfs"
    PROTOCOLS = "protocols"
    LEAVES = "leaves"
    HELD = "held"
    CHUNKS = "chunks"
    MESSAGE = "message"


@dataclass(frozen=True, slots=True)
class ContentExchangeRequest:
    """A parsed content exchange request."""

    kind: RequestKind
    name: Digest = b""
    """The digest of the requested object. It is empty unless `kind` is LEAVES, HELD or CHUNKS."""
    ipfs: GatewayRequest | None = None
    """The IPFS gateway request, if the content is requested by CID."""
    first: int = 0
    last: int = -1
    """The index of the last requested chunk. Both `first` and `last` are inclusive."""
    head_only: bool = False
    """Whether the HTTP method is HEAD."""
    wait: float = 0.0
    """Seconds that the client is willing to wait for chunks that are still being produced."""
    recheck: bool = False
    """Whether the server must verify the chunks before sending them, because the client received wrong data before."""
    base_ref: DeltaBaseRef | None = None
    """The file against which the chunks may be sent as deltas."""
    accept_encoding: str = ""
    """The compression that the client accepts, or "" for none."""
    topic: str = ""
    """The topic of a `MESSAGE` request."""
    body_length: int = 0
    """The number of bytes that follow the head. Only a `MESSAGE` request has a body."""
    can_confirm: bool = False
    """Whether the client understands `CONFIRM_HEADER`."""


@dataclass(frozen=True, slots=True)
class ResponseHead:
    """The parsed status and headers of a content exchange response."""

    found: bool
    """False if the status is 403 or 404, which means that the content is not available or the message was rejected."""
    length: int
    """The size of the body in bytes, or 0 if the body is compressed."""
    first: int
    last: int
    """The index of the last chunk in the body. `first` and `last` are 0 and -1 if the body has no chunks."""
    total: int
    """The number of chunks in the object, or 0 if the response does not state it."""
    is_delta: bool = False
    """Whether the body contains deltas instead of full chunks."""
    is_compressed: bool = False
    """Whether the body is compressed, in which case its length is not stated."""
    wants_confirmation: bool = False


def parse_get_content_request(
    name: Digest,
    kind: RequestKind,
    chunk_range: str = "",
    prefer: str = "",
    base_header: str = "",
    *,
    recheck: bool = False,
    head_only: bool = False,
    accept_encoding: str = "",
) -> ContentExchangeRequest | None:
    """Build a request for the chunk hashes, bitmap of stored chunks, or chunks of a file or model slice.

    Return None if the range is invalid. `chunk_range`, `prefer` and `base_header` are the values of the `Range`,
    `Prefer` and `Swarmp2p-Earlier` headers.
    """
    match = _PREFER_WAIT_HEADER_PATTERN.fullmatch(prefer)
    wait = min(float(match[1]), MAX_LONG_POLL_SECONDS) if match else 0.0
    if kind is not RequestKind.CHUNKS:
        return ContentExchangeRequest(kind, name, head_only=head_only, wait=wait, recheck=recheck)
    match = _CHUNK_RANGE_PATTERN.fullmatch(chunk_range)
    if match is None:
        return None
    first, last = int(match[1]), int(match[2])
    if not first <= last < min(MAX_CHUNKS_PER_FILE, first + MAX_REQUEST_CHUNKS):
        return None
    base_ref = DeltaBaseRef.parse(base_header)
    return ContentExchangeRequest(
        kind,
        name,
        None,
        first,
        last,
        head_only,
        wait,
        recheck,
        base_ref,
        accept_encoding,
        can_confirm=prefer == "wait=0",
    )


def parse_post_message_request(topic: str, length: str) -> ContentExchangeRequest | None:
    """Build a request that posts a message, or return None if the `Content-Length` value `length` is not allowed."""
    if not _CHUNK_COUNT_PATTERN.fullmatch(length) or int(length) > MAX_POST_BODY_BYTES:
        return None
    return ContentExchangeRequest(RequestKind.MESSAGE, topic=topic, body_length=int(length))


def build_response_head(
    status: int, length: str, content_range: str, chunks: str, base_header: str = ""
) -> ResponseHead:
    """Build a `ResponseHead` from a status and header values. Raise `BadMessage` if they violate the protocol."""
    if not _CONTENT_LENGTH_PATTERN.fullmatch(length):
        raise BadMessage("the HTTP response has no valid Content-Length header")
    if status in (403, 404):
        return ResponseHead(False, int(length), 0, -1, 0)
    if status not in (200, 202, 206):
        raise BadMessage(f"unexpected HTTP status {status}")
    if match := _CONTENT_RANGE_PATTERN.fullmatch(content_range):
        return ResponseHead(True, int(length), int(match[1]), int(match[2]), int(match[3]), bool(base_header))
    return ResponseHead(True, int(length), 0, -1, int(chunks) if _CHUNK_COUNT_PATTERN.fullmatch(chunks) else 0)


_CONTENT_URL_PATH_REGEX = r"/swarmp2p/1/([0-9a-f]{64})/(leaves|held|chunks)"
_POST_MESSAGE_URL_PATH_REGEX = r"/swarmp2p/1/messages/([a-z]{1,32})"
_CONTENT_URL_PATH_PATTERN, _MESSAGE_PATH_PATTERN = (
    re.compile(_CONTENT_URL_PATH_REGEX),
    re.compile(_POST_MESSAGE_URL_PATH_REGEX),
)
_IPFS_PATH_PATTERN = re.compile(r"/ipfs/([A-Za-z0-9]{8,128})/?")
_WELL_KNOWN_PROTOCOLS_PATH = "/.well-known/libp2p/protocols"

_GET_CONTENT_REQUEST_PATTERN = re.compile(
    rf"GET {_CONTENT_URL_PATH_REGEX} HTTP/1\.1\r\nHost: swarmp2p\r\n(?:Range: (chunks=[0-9-]+)\r\n)?(?:Prefer: "
    rf"(wait=[0-9]+)\r\n)?"
    rf"(?:{DELTA_BASE_HEADER}: ([0-9a-f/]+)\r\n)?(?:Accept-Encoding: "
    rf"({ZSTD_ENCODING}|{re.escape(ZSTD_ZEROS_ONLY_ENCODING)})\r\n)?"
    r"(Cache-Control: no-cache\r\n)?\r\n"
)
_POST_MESSAGE_REQUEST_PATTERN = re.compile(
    rf"POST {_POST_MESSAGE_URL_PATH_REGEX} HTTP/1\.1\r\nHost: swarmp2p\r\nContent-Length: ([0-9]+)\r\n\r\n"
)
_RESPONSE_PATTERN = re.compile(
    r"HTTP/1\.1 ([0-9]{3}) \r\nContent-Length: ([0-9]+)\r\n(?:Content-Type: application/octet-stream\r\n)?"
    rf"(?:Content-Range: (chunks [0-9/-]+)\r\n)?(?:{CHUNK_COUNT_HTTP_HEADER}: ([0-9]+)\r\n)?(?:{DELTA_BASE_HEADER}: "
    rf"([0-9a-f/]+)\r\n)?\r\n"
)
_COMPRESSED_RESPONSE_PATTERN = re.compile(
    r"HTTP/1\.1 206 \r\nContent-Type: application/octet-stream\r\nContent-Range: (chunks [0-9/-]+)\r\n"
    rf"(?:{DELTA_BASE_HEADER}: ([0-9a-f/]+)\r\n)?Content-Encoding: {ZSTD_ENCODING}\r\nTransfer-Encoding: chunked\r\n\r\n"
)
COMPRESSION_HEADERS = ("Content-Encoding", ZSTD_ENCODING), ("Transfer-Encoding", "chunked")


def _format_http_head(first_line: str, fields: Sequence[tuple[str, str]]) -> bytes:
    return "\r\n".join([first_line, *(f"{name}: {value}" for name, value in fields), "\r\n"]).encode()


def parse_response_head(head: bytes) -> ResponseHead:
    """Parse the head of an HTTP response. Raise `BadMessage` if it violates the content exchange protocol."""
    if head.endswith(_CONFIRM_HEAD_SUFFIX):
        return replace(
            _parse_plain_head(head.removesuffix(_CONFIRM_HEAD_SUFFIX) + b"\r\n\r\n"), wants_confirmation=True
        )
    return _parse_plain_head(head)


def _parse_plain_head(head: bytes) -> ResponseHead:
    if match := _RESPONSE_PATTERN.fullmatch(head.decode("latin-1")):
        status, *header_values = match.groups("")
        return build_response_head(int(status), *header_values)
    if match := _COMPRESSED_RESPONSE_PATTERN.fullmatch(head.decode("latin-1")):
        return replace(build_response_head(206, "0", match[1], "", match[2] or ""), is_compressed=True)
    connection = h11.Connection(h11.CLIENT, max_incomplete_event_size=MAX_HTTP_HEAD_BYTES)
    try:
        connection.receive_data(head)
        event = connection.next_event()
    except h11.RemoteProtocolError as error:
        raise BadMessage(f"the response is not valid HTTP/1.1: {error}") from error
    if not isinstance(event, h11.Response):
        raise BadMessage("the received data is not an HTTP/1.1 response")
    fields = {name.decode(): value.decode("latin-1") for name, value in event.headers}
    names = "content-length", "content-range", CHUNK_COUNT_HTTP_HEADER.lower(), DELTA_BASE_HEADER.lower()
    return build_response_head(event.status_code, *(fields.get(name, "") for name in names))


class OutgoingRequest:
    """A GET request for the chunk hashes, bitmap of stored chunks, or chunks of a file or model slice.

    `head` holds the bytes to send. The options correspond to the fields of `ContentExchangeRequest`, except that `wait`
    is in whole seconds.
    """

    def __init__(
        self,
        name: Digest,
        kind: RequestKind,
        run: range = range(0),
        *,
        wait: int = 0,
        base_ref: DeltaBaseRef | None = None,
        recheck: bool = False,
        accept_encoding: str = "",
        can_confirm: bool = False,
    ) -> None:
        fields = [("Host", "swarmp2p")]
        if kind is RequestKind.CHUNKS:
            fields.append(("Range", f"chunks={run.start}-{run.stop - 1}"))
        if wait or can_confirm:
            fields.append(("Prefer", f"wait={wait}"))
        if base_ref is not None:
            fields.append((DELTA_BASE_HEADER, str(base_ref)))
        if accept_encoding:
            fields.append(("Accept-Encoding", accept_encoding))
        if recheck:
            fields.append(("Cache-Control", "no-cache"))
        self.head = _format_http_head(f"GET /swarmp2p/1/{name.hex()}/{kind.value} HTTP/1.1", fields)
        self.run = run
        self.recheck = recheck


def format_post_message_request(topic: str, message: bytes) -> bytes:
    """Return a POST request with a message of 1 to `MAX_POST_BODY_BYTES` bytes. `topic` consists of lowercase letters."""
    fields = [("Host", "swarmp2p"), ("Content-Length", str(len(message)))]
    return _format_http_head(f"POST /swarmp2p/1/messages/{topic} HTTP/1.1", fields) + message


class IncomingRequest:
    """A received HTTP request, with methods that format the response to it.

    Args:
        head: The request head, including the final empty line.

    Raises:
        BadMessage: The head is not HTTP/1.1, or the request has a body but does not post a message.
    """

    def __init__(self, head: bytes) -> None:
        self._connection = h11.Connection(h11.SERVER, max_incomplete_event_size=MAX_HTTP_HEAD_BYTES)
        self.request = _parse_request_fast_path(head)
        """The parsed request, or None if it is not a valid content exchange request."""
        self._uses_h11 = self.request is None
        """Whether h11 parsed the request, and therefore has to see the rest of the exchange."""
        if self._uses_h11:
            self.request = self._parse(head)

    def _parse(self, head: bytes) -> ContentExchangeRequest | None:
        try:
            self._connection.receive_data(head)
            event = self._connection.next_event()
            if not isinstance(event, h11.Request):
                raise BadMessage("the received data is not an HTTP request")
            request = _parse_h11_request(event)
            has_body = not isinstance(self._connection.next_event(), h11.EndOfMessage)
        except h11.RemoteProtocolError as error:
            raise BadMessage(f"the request is not valid HTTP/1.1: {error}") from error
        if has_body and (request is None or request.kind is not RequestKind.MESSAGE):
            raise BadMessage("the HTTP request has an unexpected body")
        return request

    def feed_body(self, body: bytes | bytearray) -> None:
        """Advance the HTTP parser past the request body."""
        if self._uses_h11:
            self._connection.receive_data(bytes(body))
            while isinstance(self._connection.next_event(), h11.Data):
                pass

    @property
    def keep_alive(self) -> bool:
        """Whether the client may send another request on this connection."""
        return self._connection.our_state is not h11.MUST_CLOSE

    def format_response_head(self, status: int, length: int | None, headers: Sequence[tuple[str, str]] = ()) -> bytes:
        """Return the head of a response with a body of `length` bytes, or with a chunked body if `length` is None."""
        fields = [*([] if length is None else [("Content-Length", str(length))]), *headers]
        if not self._uses_h11:
            return _format_http_head(f"HTTP/1.1 {status} ", fields)
        return self._connection.send(h11.Response(status_code=status, headers=fields)) or b""

    def format_body_piece(self, data: bytes) -> bytes:
        """Frame one piece of a chunked response body. Compressed chunks are already framed."""
        return self._connection.send(h11.Data(data=data)) or b"" if self._uses_h11 else data

    def format_body_end(self) -> bytes:
        """Return the bytes that terminate a chunked response body."""
        return self._connection.send(h11.EndOfMessage()) or b"" if self._uses_h11 else CHUNKED_BODY_TERMINATOR


def _parse_request_fast_path(head: bytes) -> ContentExchangeRequest | None:
    """Parse a request without h11 if it has exactly the form that this module writes. Otherwise return None."""
    text = head.decode("latin-1")
    if match := _GET_CONTENT_REQUEST_PATTERN.fullmatch(text):
        name, kind, chunk_range, prefer, base_header, accept_encoding, recheck = match.groups("")
        return parse_get_content_request(
            bytes.fromhex(name),
            RequestKind(kind),
            chunk_range,
            prefer,
            base_header,
            recheck=bool(recheck),
            accept_encoding=accept_encoding,
        )
    if match := _POST_MESSAGE_REQUEST_PATTERN.fullmatch(text):
        return parse_post_message_request(match[1], match[2])
    return None


def _parse_h11_request(event: h11.Request) -> ContentExchangeRequest | None:
    method, target = event.method.decode(), event.target.decode("ascii", "replace")
    fields = [(name.decode(), value.decode("latin-1")) for name, value in event.headers]

    def single_header(name: str) -> str:
        """Return the value of a header that occurs exactly once, or ""."""
        values = [value for field_name, value in fields if field_name == name]
        return values[0] if len(values) == 1 else ""

    if method == "POST" and (message := _MESSAGE_PATH_PATTERN.fullmatch(target)):
        return parse_post_message_request(message[1], single_header("content-length"))
    if method not in ("GET", "HEAD") or sum(name == "range" for name, _ in fields) > 1:
        return None
    head_only = method == "HEAD"
    if match := _CONTENT_URL_PATH_PATTERN.fullmatch(target):
        recheck = ("cache-control", "no-cache") in fields
        name, kind = bytes.fromhex(match[1]), RequestKind(match[2])
        header_values = single_header("range"), single_header("prefer"), single_header(DELTA_BASE_HEADER.lower())
        return parse_get_content_request(name, kind, *header_values, recheck=recheck, head_only=head_only)
    path, _, query = target.partition("?")
    if path == _WELL_KNOWN_PROTOCOLS_PATH:
        return ContentExchangeRequest(RequestKind.PROTOCOLS, head_only=head_only)
    if ipfs := _IPFS_PATH_PATTERN.fullmatch(path):
        merged = {name: ",".join(value for field_name, value in fields if field_name == name) for name, _ in fields}
        gateway_request = parse_gateway_request(ipfs[1], dict(parse_qsl(query)), merged)
        return (
            None
            if gateway_request is None
            else ContentExchangeRequest(RequestKind.IPFS, ipfs=gateway_request, head_only=head_only)
        )
    return None
