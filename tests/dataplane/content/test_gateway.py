"""The IPFS trustless gateway API (specs.ipfs.tech)."""

import hashlib
import json
from collections.abc import Iterator, Sequence

import h11
import pytest
import trio
from multiformats import CID, varint

from swarmp2p.core.types import CHUNK_SIZE
from swarmp2p.dataplane.content.exchange import ContentServer
from swarmp2p.dataplane.content.exchange.io import run_in_trio_thread
from swarmp2p.dataplane.content.interface import ContentStore
from swarmp2p.dataplane.content.unixfs import cid, hash_bytes, root
from swarmp2p.testing.memory_content import MemoryStore
from tests.dataplane.content.wire import ORIGIN, pair, pattern

DATA = pattern(180 * 1000 + 3 * CHUNK_SIZE)
FILE = hash_bytes(DATA)
PATH = f"/ipfs/{cid(FILE.digest, FILE.size)}"


@pytest.fixture
def store() -> Iterator[ContentStore]:
    made = MemoryStore()
    made.put(DATA)
    yield made
    made.close()


async def ask(store: ContentStore, target: str, method: str = "GET", **fields: str) -> tuple[h11.Response, bytes]:
    """Status, headers and body, as an HTTP client reads them."""
    client = h11.Connection(h11.CLIENT)
    headers = [("Host", "x"), *((name.replace("_", "-"), value) for name, value in fields.items())]
    sent = client.send(h11.Request(method=method, target=target, headers=headers)) or b""
    sent += client.send(h11.EndOfMessage()) or b""
    ours, theirs = pair()
    await ours.send_all(sent)
    await ours.send_eof()
    body = bytearray()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(ContentServer(store, offload=run_in_trio_thread).serve, theirs, ORIGIN)
        while True:
            event = client.next_event()
            if event is h11.NEED_DATA:
                client.receive_data(await ours.receive_some(10_000))
            elif isinstance(event, h11.Response):
                response = event
            elif isinstance(event, h11.Data):
                body += event.data
            else:
                assert isinstance(event, h11.EndOfMessage)
                return response, bytes(body)


def field(response: h11.Response, name: str) -> str:
    return dict(response.headers)[name.lower().encode()].decode()


async def test_file_supports_get_head_and_range_requests(store: ContentStore) -> None:
    response, body = await ask(store, PATH)
    assert (response.status_code, body) == (200, DATA)
    response, body = await ask(store, PATH, Range="bytes=262100-262199")
    assert (response.status_code, body) == (206, DATA[262100:262200])
    assert field(response, "Content-Range") == f"bytes 262100-262199/{len(DATA)}"
    response, body = await ask(store, PATH, Range=f"bytes={len(DATA) - 5}-")
    assert (response.status_code, body) == (206, DATA[-5:])
    response, body = await ask(store, PATH, Range="bytes=-5")
    assert (response.status_code, body) == (206, DATA[-5:])
    assert (await ask(store, PATH, Range=f"bytes={len(DATA)}-"))[0].status_code == 416
    for ignored in ("bytes=5-4", "bytes=1-2,4-5", "lines=1-2"):
        assert (await ask(store, PATH, Range=ignored))[0].status_code == 200
    response, body = await ask(store, PATH, "HEAD")
    assert (response.status_code, body, field(response, "Content-Length")) == (200, b"", str(len(DATA)))


async def test_raw_format_returns_the_root_block(store: ContentStore) -> None:
    response, body = await ask(store, f"{PATH}?format=raw")
    assert field(response, "Content-Type") == "application/vnd.ipld.raw"
    assert hashlib.sha256(body).digest() == FILE.digest
    assert (await ask(store, PATH, Accept="application/vnd.ipld.raw"))[1] == body


async def test_every_block_is_served_by_its_cid(store: ContentStore) -> None:
    """Clients need this to traverse the DAG from the root to the leaves."""
    nodes = root(FILE.leaf_list, FILE.size).nodes
    leaves = [FILE.leaf_list[i : i + 32] for i in range(0, len(FILE.leaf_list), 32)]
    for codec, digests in (("dag-pb", list(nodes)), ("raw", leaves)):
        for digest in digests:
            block = CID("base32", 1, codec, ("sha2-256", digest))
            response, body = await ask(store, f"/ipfs/{block}?format=raw")
            assert response.status_code == 200
            assert hashlib.sha256(body).digest() == digest
    unknown = CID("base32", 1, "raw", ("sha2-256", bytes(32)))
    assert (await ask(store, f"/ipfs/{unknown}?format=raw"))[0].status_code == 404


async def test_the_leaf_list_of_a_slice_is_a_raw_block(store: ContentStore) -> None:
    part = store.assemble("r1", len(DATA))
    part.write_chunks(0, DATA[:CHUNK_SIZE])
    name = part.seal_slice(0, 1)
    block = CID("base32", 1, "raw", ("sha2-256", name))
    assert (await ask(store, f"/ipfs/{block}?format=raw"))[1] == FILE.leaf_list[:32]


def blocks_of(car: bytes) -> dict[bytes, bytes]:
    """Return the blocks of a CAR by digest, checking their hashes and that none is repeated."""
    length, read, _ = varint.decode_raw(car)
    root_cid = bytes(cid(FILE.digest, FILE.size))
    assert car[read : read + length] == b"\xa2\x65roots\x81\xd8\x2a\x58\x25\0" + root_cid + b"\x67version\x01"
    blocks, at = {}, read + length
    while at < len(car):
        length, read, _ = varint.decode_raw(car[at:])
        section = car[at + read : at + read + length]
        digest, block = section[4:36], section[36:]
        assert hashlib.sha256(block).digest() == digest
        assert digest not in blocks
        blocks[digest] = block
        at += read + length
    return blocks


LEAVES = [FILE.leaf_list[i : i + 32] for i in range(0, len(FILE.leaf_list), 32)]
LAST = len(LEAVES) - 1


@pytest.mark.parametrize(
    ("wanted", "leaves"),
    [
        ("", range(LAST + 1)),
        ("&dag-scope=entity", range(LAST + 1)),
        ("&dag-scope=block", ()),
        ("&entity-bytes=0:*", range(LAST + 1)),
        (f"&entity-bytes=5:{CHUNK_SIZE - 1}", [0]),
        (f"&entity-bytes={CHUNK_SIZE - 1}:{CHUNK_SIZE}", [0, 1]),
        ("&entity-bytes=-1:*", [LAST]),
        (f"&entity-bytes={CHUNK_SIZE}:-{len(DATA) - CHUNK_SIZE}", [1]),
        (f"&entity-bytes={len(DATA)}:*", ()),
        ("&entity-bytes=9:8", ()),
    ],
)
async def test_car_contains_the_requested_blocks_and_is_verifiable(
    store: ContentStore, wanted: str, leaves: Sequence[int]
) -> None:
    response, car = await ask(store, f"{PATH}?format=car{wanted}")
    assert field(response, "Content-Type") == "application/vnd.ipld.car; version=1; order=dfs; dups=n"
    assert set(blocks_of(car)) == {*root(FILE.leaf_list, FILE.size).nodes, *(LEAVES[index] for index in leaves)}


async def test_car_repeats_duplicate_blocks_only_on_request() -> None:
    store = MemoryStore()
    hashed = store.put(bytes(3 * CHUNK_SIZE))
    path = f"/ipfs/{cid(hashed.digest, hashed.size)}"
    for wanted, accepted, times in (("?format=car", "*/*", 1), ("?format=car&car-dups=y", "*/*", 3), ("", "dups=y", 3)):
        response, car = await ask(
            store, path + wanted, Accept=f"text/html, application/vnd.ipld.car; order=dfs; {accepted}"
        )
        assert car.count(bytes(CHUNK_SIZE)) == times
        assert field(response, "Content-Type").endswith("dups=n" if times == 1 else "dups=y")
    store.close()


async def test_etags_differ_by_format_and_support_conditional_requests(store: ContentStore) -> None:
    tags = set()
    for wanted in ("", "?format=raw", "?format=car", "?format=car&dag-scope=block", "?format=car&entity-bytes=0:9"):
        response, _ = await ask(store, PATH + wanted, "HEAD")
        assert "immutable" in field(response, "Cache-Control")
        tags.add(tag := field(response, "Etag"))
        again, body = await ask(store, PATH + wanted, If_None_Match=f'"other", W/{tag}')
        assert (again.status_code, body, field(again, "Etag")) == (304, b"", tag)
    assert len(tags) == 5
    assert field(response, "Content-Disposition") == f'attachment; filename="{PATH[6:]}.car"'


async def test_gateway_answers_discovery_probes(store: ContentStore) -> None:
    response, body = await ask(store, "/ipfs/bafkqaaa?format=raw")
    assert (response.status_code, body) == (200, b"")
    response, body = await ask(store, "/ipfs/bafkqaaa?format=car")
    assert (response.status_code, body[1:]) == (200, b"\xa2\x65roots\x81\xd8\x2a\x45\0\x01\x55\0\0\x67version\x01")
    assert json.loads((await ask(store, "/.well-known/libp2p/protocols"))[1])["protocols"] == {
        "/ipfs/gateway": {"path": "/"}
    }


async def test_unknown_cid_and_invalid_query_get_error_statuses(store: ContentStore) -> None:
    unknown = f"/ipfs/{cid(bytes(32), 5)}"
    for wanted in ("", "?format=raw", "?format=car"):
        assert (await ask(store, unknown + wanted))[0].status_code == 404
        assert (await ask(store, unknown + wanted, Cache_Control="only-if-cached"))[0].status_code == 412
    for odd in ("format=tar", "format=car&dag-scope=some", "format=car&entity-bytes=a:b"):
        assert (await ask(store, f"{PATH}?{odd}"))[0].status_code == 400
