"""Completing a partially assembled head."""

from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import trio

from swarmp2p.core.actions import FetchFile
from swarmp2p.core.types import CHUNK_SIZE
from swarmp2p.dataplane.content.exchange import ContentServer, Fetcher
from swarmp2p.dataplane.content.interface import store_with_fallback_methods
from swarmp2p.dataplane.content.unixfs import HASH_SIZE, hash_bytes, slice_digest
from swarmp2p.peer.round.assemble import ModelAssembler, _MergedModelLayout
from swarmp2p.peer.state.model_files import MergedChunkSourceTracker
from swarmp2p.peer.state.stored_models import StoredModels
from swarmp2p.testing.memory_content import MemoryStore
from tests.core.builders import a_store
from tests.dataplane.content.wire import ORIGIN, Memory, pattern

DATA = pattern(4 * CHUNK_SIZE - 100)


async def settled(key: Any) -> None:
    """A stub, because no slices are streamed in this test."""
    await trio.lowlevel.checkpoint()


async def test_missing_slice_is_fetched_from_a_peer_that_has_only_the_whole_model(nursery: trio.Nursery) -> None:
    """A peer that downloaded the head as a file no longer knows the slice digests."""
    head = hash_bytes(DATA)
    theirs, mine = MemoryStore(), MemoryStore()
    theirs.put(DATA)
    carrier = Memory(nursery, {ORIGIN: ContentServer(theirs).serve})
    store = a_store()
    context: Any = SimpleNamespace(
        content=store_with_fallback_methods(mine),
        fetcher=Fetcher(mine, carrier),
        config=SimpleNamespace(size=head.size),
        emit=lambda *_, **__: None,
        store=store,
        is_sparse_swarm=False,
        plan=SimpleNamespace(addresses=tuple, forwarded_members=lambda: 0),
        record_outcome=lambda outcome, *facts: outcome(*facts),
        run_in_thread=trio.to_thread.run_sync,
        cid=lambda digest: digest.hex(),
        delta_base=lambda *_: None,
    )
    context.config.genesis = bytes(32)
    context.stored_models = StoredModels(context, Mock(), context.content, context.fetcher)
    half = 2 * HASH_SIZE
    lists = (head.leaf_list[:half], head.leaf_list[half:])
    slices = tuple((2 * i, leaves, slice_digest(leaves)) for i, leaves in enumerate(lists))
    part = mine.assemble("round-1-x", head.size)
    for index in range(2):
        part.write_chunks(index, DATA[index * CHUNK_SIZE : (index + 1) * CHUNK_SIZE])
    model = ModelAssembler(context, MergedChunkSourceTracker(context.content, context.config, bytes(32)), settled)
    model._layouts[head.digest] = _MergedModelLayout("round-1-x", bytes(32), bytes(32), 0, slices)
    await model.fetch_file(FetchFile(head.digest, 1))
    assert mine.read(head.digest) == DATA
    assert head.digest in store.held
    for content in (theirs, mine):
        content.close()
