"""A member's Kubo repository contains no private content of the swarm."""

from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import trio
from multiformats import multibase

from interop.support.kubo_node import kubo_node, needs_kubo
from interop.support.mean_learner import MeanLearner, genesis
from swarmp2p import SwarmPeer
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.core.types import CHUNK_SIZE
from swarmp2p.dataplane.content.kubo import KuboStore
from swarmp2p.dataplane.content.unixfs import cid_text, hash_file
from swarmp2p.testing.local_swarm import LOCAL_SETTINGS, LocalSwarm, local_swarm

pytestmark = [
    needs_kubo,  # py-libp2p leaves sockets and streams of an ended host to the garbage collector
    pytest.mark.filterwarnings("ignore::ResourceWarning"),
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]

ROUNDS = 3


async def train(swarm: LocalSwarm, api: str) -> set[str]:
    """Train two members, the first with a Kubo node, and return the CIDs of the initial and merged models."""
    models = {str(load_manifest(swarm.manifest).genesis_cid)}

    async def run(name: str, datum: float, **content: Any) -> None:
        learner = MeanLearner()
        learner.datum = np.float32(datum)
        async with SwarmPeer.open(swarm.manifest, learner=learner, weight=10, **swarm.options(name), **content) as peer:
            models.update([str(round_.merged) async for round_ in peer.rounds()])

    async with trio.open_nursery() as nursery:
        nursery.start_soon(partial(run, "alice", 1.0, content=partial(KuboStore, api=api)))
        nursery.start_soon(run, "bob", 3.0)
    return models


def traces(file: Path) -> Iterator[bytes]:
    """Yield byte strings that identify a file: the middle of each chunk, and its CIDs in each encoding that Kubo uses."""
    data, hashed = file.read_bytes(), hash_file(file)
    for at in range(0, len(data), CHUNK_SIZE):
        piece = data[at : at + CHUNK_SIZE]
        yield piece[len(piece) // 2 :][:64]
    for digest in (hashed.digest, *(hashed.leaf_list[at : at + 32] for at in range(0, len(hashed.leaf_list), 32))):
        yield digest
        yield cid_text(digest, 0).encode()
        yield cid_text(digest, CHUNK_SIZE + 1).encode()
        yield multibase.encode(b"\x12\x20" + digest, "base32upper")[1:].encode()


@pytest.mark.parametrize("public", [True, False])
def test_kubo_repository_holds_only_public_models(tmp_path: Path, public: bool) -> None:
    settings = {"folder": tmp_path / "swarm", "settings": replace(LOCAL_SETTINGS, keep_rounds=ROUNDS), "public": public}
    with (
        kubo_node(tmp_path / "repo") as node,
        local_swarm(genesis(), ["alice", "bob"], rounds=ROUNDS, metric="accuracy", **settings) as swarm,
    ):
        models = trio.run(train, swarm, node.api)
    files = {path: path.read_bytes() for path in (tmp_path / "repo").rglob("*") if path.is_file()}
    captured = b"\0".join(path.name.encode() + b"\0" + data for path, data in files.items())
    kept = [path for path in (swarm.home("alice") / "content" / "objects").iterdir() if not path.suffix]
    found = {path for path in kept if any(trace in captured for trace in traces(path))}
    held = {path for path in kept if cid_text(bytes.fromhex(path.name), path.stat().st_size) in models}
    assert len(kept) > len(held) >= ROUNDS, "updates too"
    assert found <= held
    assert bool(found) == public
    assert (kept[0].read_bytes()[:64] in captured) == public, "the header, which they all have"
