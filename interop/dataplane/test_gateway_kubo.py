"""A peer's trustless gateway returns the same blocks as Kubo's, in the same order.

For a byte range, Kubo sends more blocks than verification needs.
"""

from collections.abc import Iterator, Mapping
from contextlib import closing

import httpx
import pytest
from multiformats import varint

from interop.support.kubo_node import KuboNode, kubo_node, needs_kubo
from swarmp2p.core.types import CHUNK_SIZE
from swarmp2p.dataplane.content.gateway import Gateway, parse_gateway_request
from swarmp2p.dataplane.content.unixfs import cid
from swarmp2p.testing.memory_content import MemoryStore
from tests.dataplane.content.wire import pattern

pytestmark = needs_kubo

DATA = bytes(3 * CHUNK_SIZE) + pattern(200 * CHUNK_SIZE + 5)
"""A file with a two-level DAG and duplicate chunks."""


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[KuboNode]:
    with kubo_node(tmp_path_factory.mktemp("kubo") / "repo") as running:
        running("add", "--cid-version=1", "--raw-leaves", "--chunker=size-262144", "--max-file-links=174", data=DATA)
        yield running


@pytest.fixture(scope="module")
def store() -> Iterator[MemoryStore]:
    with closing(MemoryStore()) as made:
        made.put(DATA)
        yield made


def blocks(car: bytes) -> list[bytes]:
    """Return a CAR file's header and the CIDs of its blocks."""
    found, view = [], memoryview(car)
    while view:
        length, read, _ = varint.decode_raw(view[:10])
        found.append(bytes(view[read : read + length][: 36 if found else length]))
        view = view[read + length :]
    return found


@pytest.mark.parametrize(
    "query",
    [
        {}, {"dag-scope": "block"}, {"dag-scope": "entity"}, {"car-dups": "y"}, {"entity-bytes": "0:*"},
        {"entity-bytes": "5:6"}, {"entity-bytes": f"{CHUNK_SIZE - 1}:{CHUNK_SIZE}"}, {"entity-bytes": "-1000:*"},
        {"entity-bytes": f"45000000:-{CHUNK_SIZE}"}, {"entity-bytes": f"{len(DATA) - 1}:{len(DATA) + 5}"},
    ],
    ids=str,
)  # fmt: skip
def test_car_response_matches_kubo(node: KuboNode, store: MemoryStore, query: Mapping[str, str]) -> None:
    (digest,) = store.digests()
    text = str(cid(digest, len(DATA)))
    address = (node.repo / "gateway").read_text().strip()
    theirs = httpx.get(f"{address}/ipfs/{text}", params={"format": "car", **query}, trust_env=False)
    asked = parse_gateway_request(text, {"format": "car", **query}, {})
    assert asked is not None
    ours = Gateway(store).respond(asked)
    assert ours.status == theirs.status_code == 200
    assert dict(ours.headers)["Content-Type"] == theirs.headers["Content-Type"]
    made, expected = (
        blocks(b"".join(each if isinstance(each, bytes) else each() for each in ours.body)),
        blocks(theirs.content),
    )
    if query.get("entity-bytes", "0:*") == "0:*":
        assert made == expected
    else:
        assert made == [each for each in expected if each in made]
        assert len(made) > 3
