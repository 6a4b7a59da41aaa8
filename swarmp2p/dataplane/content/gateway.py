"""An IPFS trustless gateway for a content store (https://specs.ipfs.tech/http-gateways/trustless-gateway/).

* `GET /ipfs/<cid>?format=raw` returns one block: a root, an inner node or a leaf.
* `GET /ipfs/<cid>?format=car` returns the block and all blocks below it, depth first, as a CARv1. `dag-scope=block`
  limits it to that block, and `entity-bytes=from:to` to the blocks that prove that byte range.
* `GET /ipfs/<cid>` returns a file.

`Range: bytes=a-b` requests part of a block or file, and `Accept` may be used instead of `format`. Clients can request
the empty block `bafkqaaa` to test whether this is a gateway.
"""

import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from urllib.parse import urlencode

import cbor2
from multiformats import CID

from swarmp2p.core.errors import ConfigError, ContentUnavailable
from swarmp2p.core.types import CHUNK_SIZE, Digest
from swarmp2p.dataplane.content.binary_cids import DAG_PB_CODEC, RAW_CODEC, cid_bytes
from swarmp2p.dataplane.content.blocks import BlockIndex, parse_dag_pb_node
from swarmp2p.dataplane.content.interface import ContentStore
from swarmp2p.dataplane.content.unixfs import MAX_CHILDREN_PER_DAG_NODE, parse_cid, varint

BytesOrLazyBodyPart = bytes | Callable[[], bytes]
"""A part of a response body, or a function that reads that part when it is due to be sent."""

HEALTH_CHECK_CID = "bafkqaaa"
_FORMAT_BY_MEDIA_TYPE = {"application/vnd.ipld.raw": "raw", "application/vnd.ipld.car": "car"}
_ENTITY_BYTES_QUERY_PATTERN = re.compile(r"(-?[0-9]{1,15}):(?:\*|(-?[0-9]{1,15}))")
_RANGE_HEADER_PATTERN = re.compile(r"bytes=(?:([0-9]{1,15})-([0-9]{1,15})?|-([0-9]{1,15}))")
_CBOR_CID_TAG = 42
"""The CBOR tag for a CID, whose bytes are prefixed with a zero byte (ipld.io/specs/codecs/dag-cbor)."""


@dataclass(frozen=True, slots=True)
class GatewayRequest:
    """A parsed request to the IPFS gateway."""

    cid: str
    parameters: Mapping[str, str] = field(default_factory=dict)
    """The URL query parameters that affect the response."""
    byte_range: tuple[int, int | None] = (0, None)
    """The first and last requested byte, inclusive. Negative values count from the end, and None means the end."""
    cached_etags: frozenset[str] = frozenset()
    """The ETags of the responses that the client already has."""
    only_if_cached: bool = False
    """Whether missing content results in status 412 instead of 404."""


@dataclass(frozen=True, slots=True)
class GatewayHttpResponse:
    """An HTTP response of the content server, whose body may be read lazily."""

    status: int
    headers: tuple[tuple[str, str], ...] = ()
    length: int | None = 0
    """The size of the body in bytes, or None if it is not known in advance."""
    body: tuple[BytesOrLazyBodyPart, ...] | Iterator[BytesOrLazyBodyPart] = ()
    low_priority: bool = False
    """Whether this response yields to all others, because parts of its body are still being produced."""


def parse_gateway_request(cid: str, query: Mapping[str, str], headers: Mapping[str, str]) -> GatewayRequest | None:
    """Parse a gateway request, or return None if it asks for something unsupported. Header names must be lowercase."""
    kind, dups = _negotiate_format(query.get("format", ""), headers.get("accept", ""))
    cached_etags = frozenset(etag.strip().removeprefix("W/") for etag in headers.get("if-none-match", "").split(","))
    only_if_cached = "only-if-cached" in headers.get("cache-control", "")
    if kind != "car":
        byte_range = _parse_range_header(headers.get("range", ""))
        return (
            GatewayRequest(cid, {"format": kind} if kind else {}, byte_range, cached_etags, only_if_cached)
            if kind in ("", "raw")
            else None
        )
    scope, entity_bytes, dups = (
        query.get("dag-scope", "all"),
        query.get("entity-bytes", ""),
        query.get("car-dups", dups),
    )
    entity = _ENTITY_BYTES_QUERY_PATTERN.fullmatch(entity_bytes or "0:*")
    if entity is None or scope not in ("all", "entity", "block"):
        return None
    all_parameters = {"format": "car", "dag-scope": scope, "entity-bytes": entity_bytes, "car-dups": dups}
    parameters = {name: value for name, value in all_parameters.items() if value not in ("all", "", "n")}
    return GatewayRequest(
        cid, parameters, (int(entity[1]), int(entity[2]) if entity[2] else None), cached_etags, only_if_cached
    )


def _negotiate_format(requested: str, accept: str) -> tuple[str, str]:
    """Choose the IPFS gateway's response format, and "y" or "n" for whether a CAR archive repeats duplicate blocks."""
    for media_range in accept.split(","):
        name, *parameters = (part.strip() for part in media_range.split(";"))
        kind = _FORMAT_BY_MEDIA_TYPE.get(name, "")
        if kind and requested in ("", kind):
            return kind, "y" if "dups=y" in parameters else "n"
    return requested, "n"


def _parse_range_header(text: str) -> tuple[int, int | None]:
    """Parse a `Range` header. Anything other than a single byte range selects everything (RFC 9110, section 14.2)."""
    match = _RANGE_HEADER_PATTERN.fullmatch(text)
    if match is None:
        return 0, None
    first, last, suffix = (int(value) if value else None for value in match.groups())
    if suffix is not None:
        return -suffix, None
    return (first or 0, last) if last is None or last >= (first or 0) else (0, None)


def _clamp_byte_range(byte_range: tuple[int, int | None], size: int) -> range:
    """Return the byte offsets that `byte_range` selects in a file of `size` bytes."""
    first, last = byte_range[0], -1 if byte_range[1] is None else byte_range[1]
    start = first if first >= 0 else max(0, size + first)
    return range(start, max(start, min(size, (last if last >= 0 else size + last) + 1)))


class Gateway:
    """A handler for IPFS gateway requests that only reads from its store. Blocking and thread-safe."""

    def __init__(self, store: ContentStore) -> None:
        self._store = store
        self._blocks = BlockIndex(store)

    def respond(self, request: GatewayRequest) -> GatewayHttpResponse:
        """Build the HTTP response to a request for an IPFS block, a CAR (content archive) or a file."""
        kind, is_probe = request.parameters.get("format", ""), request.cid == HEALTH_CHECK_CID
        try:
            digest = b"" if is_probe else parse_cid(request.cid)
        except ConfigError:
            return GatewayHttpResponse(400)
        root = b"" if is_probe else self._read_block(digest)
        if root is None:
            return GatewayHttpResponse(412 if request.only_if_cached else 404)
        if kind == "car":
            return self._build_response(request, None, self._iter_car(request, digest, root))
        if kind == "raw" or is_probe:
            return self._range_response(request, len(root), lambda start, end: root[start:end])
        try:
            size = self._store.size(digest)
        except ContentUnavailable:
            return GatewayHttpResponse(412 if request.only_if_cached else 404)
        return self._range_response(request, size, lambda start, end: self._store.read(digest, start, end - start))

    def _build_response(
        self,
        request: GatewayRequest,
        length: int | None,
        body: tuple[BytesOrLazyBodyPart, ...] | Iterator[BytesOrLazyBodyPart],
        content_range: str = "",
    ) -> GatewayHttpResponse:
        """Build a response with the standard gateway headers, or a 304 without a body if the client has it cached.

        `content_range` is the position of a partial body, as it appears in the `Content-Range` header.
        """
        kind = request.parameters.get("format", "")
        etag = (
            '"'
            + ".".join(
                (
                    request.cid,
                    *request.parameters.values(),
                    *([content_range.partition("/")[0]] if content_range else []),
                )
            )
            + '"'
        )
        headers = [("Etag", etag), ("Cache-Control", "public, max-age=29030400, immutable")]
        if request.cached_etags & {etag, "*"}:
            return GatewayHttpResponse(304, tuple(headers), None)
        headers.append(("X-Ipfs-Path", f"/ipfs/{request.cid}"))
        if kind:
            headers += [
                ("Content-Disposition", f'attachment; filename="{request.cid}.{"bin" if kind == "raw" else kind}"'),
                ("Content-Location", f"/ipfs/{request.cid}?{urlencode(request.parameters, safe=':*')}"),
                ("X-Content-Type-Options", "nosniff"),
            ]
        media_types = {
            "raw": "application/vnd.ipld.raw",
            "car": f"application/vnd.ipld.car; version=1; order=dfs; dups={request.parameters.get('car-dups', 'n')}",
        }
        headers.append(("Content-Type", media_types.get(kind, "application/octet-stream")))
        if kind != "car":
            headers.append(("Accept-Ranges", "bytes"))
        if content_range:
            headers.append(("Content-Range", f"bytes {content_range}"))
        return GatewayHttpResponse(206 if content_range else 200, tuple(headers), length, body)

    def _range_response(
        self, request: GatewayRequest, size: int, read: Callable[[int, int], bytes]
    ) -> GatewayHttpResponse:
        """Build a response with all `size` bytes, or with the requested range of them."""
        offsets = _clamp_byte_range(request.byte_range, size)
        if request.byte_range != (0, None) and not offsets:
            return GatewayHttpResponse(416, (("Content-Range", f"bytes */{size}"),))
        starts = range(offsets.start, offsets.stop, CHUNK_SIZE)
        body = tuple(partial(read, start, min(start + CHUNK_SIZE, offsets.stop)) for start in starts)
        content_range = "" if request.byte_range == (0, None) else f"{offsets.start}-{offsets.stop - 1}/{size}"
        return self._build_response(request, len(offsets), body, content_range)

    # Blocks

    def _read_block(self, digest: Digest) -> bytes | None:
        block = self._blocks.read(digest)
        if block is None:
            self._blocks.refresh()  # The block may belong to a file that was added since the last refresh.
            block = self._blocks.read(digest)
        return block

    def _iter_car(self, request: GatewayRequest, digest: Digest, root: bytes) -> Iterator[BytesOrLazyBodyPart]:
        """Yield a CARv1 (ipld.io/specs/transport/car): the header, then each block with its length and CID."""
        root_cid = CID.decode(request.cid)
        header = cbor2.dumps(
            {"roots": [cbor2.CBORTag(_CBOR_CID_TAG, b"\0" + bytes(root_cid))], "version": 1}, canonical=True
        )
        yield varint(len(header)) + header
        if request.cid == HEALTH_CHECK_CID:
            return
        codec = DAG_PB_CODEC if root_cid.codec.name == "dag-pb" else RAW_CODEC
        offsets = _clamp_byte_range(
            request.byte_range, parse_dag_pb_node(root).size if codec == DAG_PB_CODEC else len(root)
        )
        if request.parameters.get("dag-scope") == "block":
            offsets = range(0)
        sent: set[Digest] = set()
        for block_codec, block_digest in self._walk_dag(codec, digest, 0, offsets):
            if block_digest not in sent or "car-dups" in request.parameters:
                sent.add(block_digest)
                yield partial(self._car_section, block_codec, block_digest)

    def _walk_dag(self, codec: int, digest: Digest, start: int, offsets: range) -> Iterator[tuple[int, Digest]]:
        """Yield a block that starts at file offset `start`, then its descendants that overlap `offsets`, depth first."""
        yield codec, digest
        if codec != DAG_PB_CODEC or not offsets:
            return
        node, width = parse_dag_pb_node(self._blocks.read(digest) or b""), CHUNK_SIZE
        while width * len(node.children) < node.size:
            width *= MAX_CHILDREN_PER_DAG_NODE
        for child_start, child in zip(
            range(start, start + width * len(node.children), width), node.children, strict=True
        ):
            if child_start < offsets.stop and child_start + width > offsets.start:
                yield from self._walk_dag(*child, child_start, offsets)

    def _car_section(self, codec: int, digest: Digest) -> bytes:
        block, binary_cid = self._blocks.read(digest), cid_bytes(codec, digest)
        if block is None:
            raise ContentUnavailable(
                f"The IPFS block {digest.hex()} is no longer in the local store.", "Retry the request."
            )
        return varint(len(binary_cid) + len(block)) + binary_cid + block
