"""Cached honest runs of in-memory swarms, as input for audits."""

from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import trio

from swarmp2p.common.identity import Key
from swarmp2p.control.audit.chain_data import SwarmStateAndHistory
from swarmp2p.control.audit.history_checks import audit_on_chain_history
from swarmp2p.control.audit.recompute import recompute_merged_models
from swarmp2p.control.audit.report import AuditReport
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.core.errors import ContentUnavailable
from swarmp2p.core.types import CHUNK_SIZE, Address, Digest
from swarmp2p.dataplane.content.exchange import CONTENT_PROTOCOL, ContentServer
from swarmp2p.dataplane.content.unixfs import HASH_SIZE
from swarmp2p.ml.merge.registry import DEFAULT_RULE_ID, rule_from_id
from swarmp2p.testing.memory_swarm import SHORT_TIMEOUT_PEER_SETTINGS, MemorySwarm
from tests.harness.clocks import run_trio
from tests.peer.memory_swarm_support import Rotten
from tests.peer.swarm_support import Average
from tests.quick_swarm import open_quick_swarm

ROUNDS = 3
CHUNKS = 4
SIZE = CHUNKS * CHUNK_SIZE // 4 - 64
"""Elements of a float32 model that fills CHUNKS chunks."""


@dataclass(frozen=True)
class Chunks:
    """What an audit reads of a `StoreDirectoryReader`: leaf lists, and the chunks that were held of each file."""

    leaf_lists: dict[Digest, bytes]
    chunks: dict[tuple[Digest, int], bytes]

    def leaf_list(self, name: Digest) -> bytes | None:
        return self.leaf_lists.get(name)

    def read_chunk(self, name: Digest, index: int) -> bytes:
        if (name, index) not in self.chunks:
            raise ContentUnavailable("not here")
        return self.chunks[name, index]

    def without(self, name: Digest) -> "Chunks":
        left = {place: data for place, data in self.chunks.items() if place[0] != name}
        return Chunks({digest: leaves for digest, leaves in self.leaf_lists.items() if digest != name}, left)


@dataclass(frozen=True)
class Run:
    """A swarm that has stopped."""

    manifest: Manifest
    evidence: SwarmStateAndHistory
    keys: dict[str, Key]
    content: dict[str, Chunks]
    """Each member's stored content."""

    def address(self, name: str) -> Address:
        return self.keys[name].address

    def everything(self) -> Chunks:
        """The union of all members' content."""
        merged = Chunks({}, {})
        for each in self.content.values():
            merged.leaf_lists.update(each.leaf_lists)
            merged.chunks.update(each.chunks)
        return merged

    def audit(self, evidence: SwarmStateAndHistory | None = None, source: Any = None) -> AuditReport:
        """Audit the history, and also recompute the merges if `source` is given."""
        report = audit_on_chain_history(evidence or self.evidence, self.manifest)
        if source is not None:
            rule = rule_from_id(self.manifest.rule)
            recompute_merged_models(report, source, self.evidence.config, rule, self.manifest.max_abs)
        return report


def ended(swarm: MemorySwarm) -> Run:
    """Snapshot the history and content stores of a stopped swarm."""
    content: dict[str, Chunks] = {}
    for name, store in swarm.stores.items():
        content[name] = kept = Chunks({}, {})
        for digest in store.digests():
            leaves = store.leaf_list(digest)
            assert leaves is not None
            kept.leaf_lists[digest] = leaves
            for index in range(len(leaves) // HASH_SIZE):
                try:
                    kept.chunks[digest, index] = store.read_chunk(digest, index)
                except ContentUnavailable:
                    continue
    return Run(swarm.manifest, swarm.chain.evidence(), dict(swarm.keys), content)


@cache
def honest_run(
    *members: str, keep_rounds: int = ROUNDS, k_max: int = 2, rotten: str = "", rule: str = DEFAULT_RULE_ID
) -> Run:
    """Run once for all tests: the outcome is only read. The member `rotten` serves corrupt data."""

    async def run_learner(swarm: MemorySwarm, name: str, learner: Average) -> None:
        async with swarm.peer(name, learner) as peer:
            if name == rotten:
                host = swarm.network.hosts[swarm.keys[name].address]
                host.handle(CONTENT_PROTOCOL, ContentServer(Rotten(swarm.stores[name])).serve)
            async for _ in peer.rounds():
                pass

    async def run(folder: Path) -> Run:
        settings = replace(SHORT_TIMEOUT_PEER_SETTINGS, keep_rounds=keep_rounds)
        start = {"mean": np.zeros(SIZE, np.float32)}
        learners = {name: Average(float(number), SIZE) for number, name in enumerate(members, 1)}
        async with open_quick_swarm(
            start, members, rounds=ROUNDS, folder=folder, seed=7, settings=settings, k_max=k_max, rule=rule
        ) as swarm:
            with trio.fail_after(60):
                async with trio.open_nursery() as nursery:
                    for name in members:
                        nursery.start_soon(run_learner, swarm, name, learners[name])
            return ended(swarm)

    with TemporaryDirectory() as folder:
        return run_trio(run, Path(folder))
