"""Rewinds an embedded chain and its clock to an earlier block."""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from eth.db.schema import SchemaV1

from swarmp2p.control.devchain.embedded.blocks import BlockStore
from swarmp2p.control.devchain.embedded.evm import EmbeddedChain
from tests.control.chain.swarm_on_chain import chain


@asynccontextmanager
async def chain_before(folder: Path, meant: Callable[[Any], bool]) -> AsyncIterator[tuple[str, int]]:
    """Run the chain in `folder` as it was before the first matching transaction, and yield its URL and time.

    `meant` is a predicate on py-evm transactions.
    """
    then = _rewind(folder, meant)
    async with chain(folder, clock=lambda: then) as endpoint:
        yield endpoint.url, then


def _rewind(folder: Path, meant: Callable[[Any], bool]) -> int:
    """Truncate the chain before the first matching transaction, and return the new head's timestamp."""
    embedded = EmbeddedChain(folder)
    blocks = [embedded.blocks.block(number) for number in range(embedded.blocks.head.block_number + 1)]
    embedded.close()
    kept = next(number for number, block in enumerate(blocks) if any(map(meant, block.transactions)))
    last = blocks[kept - 1].header
    store = BlockStore(folder / "chain.sqlite")
    store[SchemaV1.make_canonical_head_hash_lookup_key()] = last.hash
    for block in blocks[kept:]:
        for transaction in block.transactions:
            del store[SchemaV1.make_transaction_hash_to_block_lookup_key(transaction.hash)]
    store.commit()
    store.close()
    return int(last.timestamp)
