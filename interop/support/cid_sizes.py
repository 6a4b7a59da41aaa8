"""File sizes and contents for comparing CIDs between IPFS implementations."""

import random
from collections.abc import Iterator

from swarmp2p.core.types import CHUNK_SIZE
from swarmp2p.dataplane.content.unixfs import MAX_CHILDREN_PER_DAG_NODE
from tests.dataplane.content.wire import pattern

COUNT = 200
SMALL = 4 * 1024 * 1024
"""Most files are smaller than this many bytes."""
FULL = MAX_CHILDREN_PER_DAG_NODE * CHUNK_SIZE
"""The bytes covered by one full DAG node. A larger file needs another level."""


def sizes(seed: int, large: int) -> list[int]:
    """Return `COUNT` ascending sizes: random ones, ones near chunk boundaries, and `large` near DAG node boundaries."""
    chosen = random.Random(seed)
    found = {0, 1, CHUNK_SIZE, CHUNK_SIZE + 1, FULL, FULL + 1}
    while len(found) < COUNT - large:
        if chosen.random() < 0.7:
            found.add(int(SMALL ** chosen.random()))
        else:
            found.add(max(0, chosen.randint(1, 16) * CHUNK_SIZE + chosen.choice((-1, 0, 1))))
    while len(found) < COUNT:
        found.add(FULL * chosen.choice((1, 1, 1, 2)) + chosen.randint(-2 * CHUNK_SIZE, 2 * CHUNK_SIZE))
    return sorted(found)


def files(seed: int, large: int = 12) -> Iterator[bytes]:
    """A file of each size: the first bytes of one pattern."""
    longest = pattern(sizes(seed, large)[-1], seed)
    for size in sizes(seed, large):
        yield longest[:size]
