"""The embedded chain prunes old states, and nothing else."""

import random
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path

import pytest

from swarmp2p.control.devchain.embedded import blocks, evm
from swarmp2p.control.devchain.embedded.blocks import ChainRequestRefusedError
from swarmp2p.control.devchain.embedded.evm import EmbeddedChain, EthCallParameters
from tests.control.devchain.sender import Sender

pytestmark = pytest.mark.integration

SETTER = bytes.fromhex("6009600c60003960096000f3" + "602035600035550000")
"""Creation code of a contract that writes the second word of its calldata to the slot that the first one names."""
KEPT = 5


@pytest.fixture(autouse=True)
def frequent_pruning(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(blocks, "RETAINED_RECENT_BLOCK_STATES", KEPT)
    monkeypatch.setattr(evm, "PRUNE_INTERVAL_BLOCKS", 4)


class Slots:
    """A deployed contract and its expected storage."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.chain = EmbeddedChain(folder)
        self._sender = Sender(self.chain)
        self.address = self._sender.deploy(self.chain, SETTER)
        self.held: dict[int, int] = {}

    def write(self, slot: int, value: int) -> None:
        """In a block of its own."""
        self._sender.send(self.chain, self.address, slot.to_bytes(32, "big") + value.to_bytes(32, "big"))
        self.held[slot] = value

    def reopen(self) -> None:
        self.chain.close()
        self.chain = EmbeddedChain(self.folder)

    def check(self) -> None:
        assert {slot: self.chain.storage(self.address, slot) for slot in self.held} == self.held

    def stored(self) -> int:
        """Entries in the chain's file."""
        (count,) = self.chain._store._db.execute("SELECT count(*) FROM kv").fetchone()
        return int(count)


@pytest.fixture
def slots(tmp_path: Path) -> Iterator[Slots]:
    made = Slots(tmp_path)
    yield made
    made.chain.close()


def test_pruning_keeps_the_current_state(slots: Slots) -> None:
    """This includes slots that return to an earlier value."""
    numbers = random.Random(1)
    for _ in range(40):
        slots.write(numbers.randrange(8), numbers.randrange(3))
        slots.check()
    slots.reopen()
    slots.check()


def test_a_restart_does_not_make_the_next_pruning_traverse_a_large_state(
    slots: Slots, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(blocks, "MAX_KEPT_TRIE_NODES_PER_PRUNED_STATE", 1)
    for slot in range(8):
        slots.write(slot, 1)
    slots.reopen()
    monkeypatch.setattr(blocks.StatePruner, "_collect_nodes", lambda *_: pytest.fail("The state was traversed."))
    for slot in range(4):
        slots.write(slot, 2)
    slots.check()


def test_old_states_are_pruned_but_blocks_are_kept(slots: Slots) -> None:
    for value in range(1, 21):
        slots.write(0, value)
    head = slots.chain.blocks.head.block_number
    assert [slots.chain.storage(slots.address, 0, head - back) for back in range(KEPT)] == [20, 19, 18, 17, 16]
    for ask in (
        lambda: slots.chain.storage(slots.address, 0, 10),
        lambda: slots.chain.balance(slots.address, 10),
        lambda: slots.chain.call(EthCallParameters(b"\1" * 20, slots.address, b""), 10),
    ):
        with pytest.raises(
            ChainRequestRefusedError, match=r"missing trie node: state is only available for block \d+ and later"
        ):
            ask()
    for number in range(1, head + 1):
        (mined,) = slots.chain.blocks.iter_transactions(slots.chain.blocks.block(number))
        assert slots.chain.blocks.find_transaction(mined.transaction.hash) is not None


def test_database_grows_by_five_entries_per_block(slots: Slots) -> None:
    """Header, transaction, and three indexes. Receipts that are alike are one entry."""
    sizes = []
    for value in range(1, 29):
        slots.write(value % 4, value)
        if slots.chain.blocks.head.block_number % 4 == 0:
            sizes.append(slots.stored())
    assert {later - earlier for earlier, later in pairwise(sizes[3:])} == {4 * 5}


def test_unpruned_chain_is_pruned_incrementally(slots: Slots, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(evm, "PRUNE_INTERVAL_BLOCKS", 10**9)
    for value in range(1, 41):
        slots.write(0, value)
    slots.reopen()
    assert slots.chain.storage(slots.address, 0, 20) > 0
    monkeypatch.setattr(evm, "PRUNE_INTERVAL_BLOCKS", 1)
    monkeypatch.setattr(blocks, "MAX_STATES_PER_PRUNE", 10)
    for done in range(1, 5):
        slots.write(1, done)
        assert slots.chain._states.oldest_stored == min(10 * done, slots.chain.blocks.head.block_number + 1 - KEPT)
        slots.check()


def test_larger_state_is_pruned_less_often(slots: Slots, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(blocks, "MAX_KEPT_TRIE_NODES_PER_PRUNED_STATE", 1)
    for slot in range(40):
        slots.write(slot, 1)
    firsts = []
    for value in range(2, 102):
        slots.write(value % 40, value)
        firsts.append(slots.chain._states.oldest_stored)
    steps = [later - earlier for earlier, later in pairwise(sorted({*firsts}))]
    assert steps
    assert min(steps) >= 40
    slots.check()
