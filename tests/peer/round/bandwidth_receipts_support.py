"""Loads the verified bandwidth receipts from a member's home."""

from contextlib import closing
from pathlib import Path

from swarmp2p.common.home import DOWNLOAD_RECEIPTS_DB_FILE
from swarmp2p.money.bandwidth_receipts import (
    SignedTransferReceipt,
    TransferReceiptStore,
)
from swarmp2p.testing.memory_swarm import MemorySwarm


def receipts_of(swarm: MemorySwarm, folder: Path, name: str) -> list[SignedTransferReceipt]:
    members = {key.address for key in swarm.keys.values()}
    with closing(TransferReceiptStore(folder / name / DOWNLOAD_RECEIPTS_DB_FILE)) as store:
        return store.load_verified(swarm.chain.domain, members)
