"""Members, models, a corrupt content store and an agreement check for in-memory swarms."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy as np
from multiformats import CID

from swarmp2p.core.types import CHUNK_SIZE, Digest
from swarmp2p.dataplane.content.interface import ContentStore
from swarmp2p.testing.memory_content import MemoryStore
from swarmp2p.testing.memory_swarm import SHORT_TIMEOUT_PEER_SETTINGS, MemorySwarm
from tests.peer.swarm_support import Average

SEED = 20_261_127
NAMES = ("alice", "bob", "carol", "dave")
THREE = NAMES[:3]
"""The smallest swarm in which a member downloads a slice that two others have merged."""
PATIENT = replace(SHORT_TIMEOUT_PEER_SETTINGS, leader_timeout=20.0, fetch_timeout=20.0)
"""Settings for swarms in which nobody fails. With short timeouts, a busy machine repeats merges and whole rounds."""
SMALL = 3
FOUR_CHUNKS = 4 * CHUNK_SIZE // 4 - 64
"""Elements of a float32 model of four chunks, so that four leaders have a slice each."""


def start(size: int) -> dict[str, Any]:
    return {"mean": np.zeros(size, np.float32)}


def learners(size: int = SMALL, names: Sequence[str] = NAMES) -> dict[str, Average]:
    return {name: Average(float(number), size) for number, name in enumerate(names, 1)}


def check_agreed(swarm: MemorySwarm, heads: dict[str, str], members: int = len(NAMES)) -> None:
    """Assert that all peers finished with the contract's head."""
    assert len(heads) == members
    head = swarm.chain.model.state().head
    assert {bytes(CID.decode(text).raw_digest) for text in heads.values()} == {head}


class Rotten(MemoryStore):
    """A store that serves zeros instead of its content."""

    def __init__(self, store: ContentStore) -> None:
        self.__dict__ = store.__dict__

    def read_chunk(self, name: Digest, index: int) -> bytes:
        return bytes(len(super().read_chunk(name, index)))

    def serve_chunks(self, name: Digest, run: range) -> bytes:
        return bytes(len(super().serve_chunks(name, run)))
