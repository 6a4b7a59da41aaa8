"""Updates are fetched while others still train, as soon as there is room for them."""

from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from swarmp2p.common.identity import keccak256
from swarmp2p.common.journal import CrashRecoveryJournal
from swarmp2p.control.terms.roster import Roster
from swarmp2p.core.actions import Keep
from swarmp2p.core.chain_view import View
from swarmp2p.core.config import PeerSettings
from swarmp2p.core.errors import ContentUnavailable
from swarmp2p.core.handover import EarlierTraining
from swarmp2p.core.local_state import LocalState, PublishedModelUpdate
from swarmp2p.core.messages import Hint
from swarmp2p.core.next_peer_actions import decide_peer_actions
from swarmp2p.core.types import CHUNK_SIZE, Address, Digest
from swarmp2p.dataplane.content.interface import ContentStore
from swarmp2p.peer.round.retention import ContentGarbageCollector
from swarmp2p.peer.state.hooks import PeerHooks
from swarmp2p.peer.state.kept_files import KeptFiles
from swarmp2p.peer.state.record_progress import RecordProgress
from swarmp2p.peer.state.round_plan import RoundPlan
from swarmp2p.peer.state.transfer_scheduling import TransferScheduler
from swarmp2p.peer.transfer.prefetch import ModelUpdatePrefetcher, PrefetchQuota
from swarmp2p.testing.memory_content import MemoryStore
from tests.core.builders import CONFIG, HEAD, MERGED, T0, a_store, address, collecting, of, update_of


class FailingFetcher:
    """Records requests and fails them all."""

    def __init__(self) -> None:
        self.asked: list[Digest] = []

    async def fetch_leaf_list(self, digest: Digest, size: int, *, prefer: list[Address], awaits_hub: bool) -> bytes:
        await trio.lowlevel.checkpoint()
        self.asked.append(digest)
        raise ContentUnavailable("nobody has it")


class Peer:
    """A partial peer with only prefetching and garbage collection."""

    def __init__(self, view: View, store: LocalState, content: ContentStore) -> None:
        self.fetcher = FailingFetcher()
        self.changed = trio.Event()
        context: Any = SimpleNamespace(
            view=view,
            store=store,
            config=CONFIG,
            settings=PeerSettings(confirmations=0),
            rule=SimpleNamespace(heads=0),
            content=content,
            fetcher=self.fetcher,
            downloads=SimpleNamespace(scheduler=TransferScheduler(), avoids_probing=lambda: False),
            files=KeptFiles(),
            experiment=SimpleNamespace(earlier=EarlierTraining()),
            hooks=PeerHooks(),
            next_change_event=lambda: self.changed,
            notify_change=self.wake,
            run_in_thread=trio.to_thread.run_sync,
            manifest=SimpleNamespace(apply="replace/1"),
            is_mask_setup_round=False,
            site=SimpleNamespace(
                home=SimpleNamespace(journal=CrashRecoveryJournal(Path(":memory:"))),
                roster=SimpleNamespace(current=Roster()),
                trains=False,
            ),
            record_outcome=lambda outcome, *facts: outcome(*facts),
            record=RecordProgress(),
            is_sparse_swarm=False,
            live=Mock(),
        )
        context.plan = RoundPlan(context)
        self.context = context
        delivery: Any = SimpleNamespace(subscribe=AsyncMock())
        self.keeping = ContentGarbageCollector(context, lambda: None)
        self.prefetch = ModelUpdatePrefetcher(context, delivery)

    def start(self, nursery: trio.Nursery) -> None:
        self.context.jobs = SimpleNamespace(start=nursery.start_soon)
        self.wake = self.context.notify_change = self.prefetch.refresh

    def wake(self) -> None:
        self.changed.set()
        self.changed = trio.Event()

    async def collect(self) -> None:
        context = self.context
        actions = decide_peer_actions(context.view, context.store, CONFIG, context.settings, T0, keccak256)
        await self.keeping.collect_garbage(of(Keep, actions)[0])
        self.wake()
        await wait_all_tasks_blocked()


async def test_updates_are_prefetched_once_those_of_the_last_round_are_gone(nursery: trio.Nursery) -> None:
    content = MemoryStore()
    peer = Peer(collecting(submitted=0b10), a_store(held=set()), content)
    peer.start(nursery)
    await peer.collect()
    assert peer.fetcher.asked == []  # the missing head may have to be recomputed from the old updates
    peer.context.store.held.add(HEAD)
    await peer.collect()
    assert peer.fetcher.asked == [update_of(1)]
    # In the next round, the head is stored, but its inputs have not been deleted yet.
    peer.context.view = replace(peer.context.view, round=4, head=MERGED, head_round=3)
    peer.context.store.held.add(MERGED)
    peer.wake()
    await wait_all_tasks_blocked()
    assert peer.fetcher.asked == [update_of(1)]
    await peer.collect()
    assert peer.fetcher.asked == [update_of(1)] * 2
    content.close()


async def test_a_new_plan_replaces_the_running_downloads(nursery):
    content = MemoryStore()
    peer = Peer(collecting(submitted=0b10), a_store(held={HEAD}), content)
    running, started = set(), []

    async def download(digest, size, *, prefer, awaits_hub: bool):
        started.append(digest)
        running.add(number := len(started))
        try:
            await trio.sleep_forever()
        finally:
            running.remove(number)

    peer.fetcher.fetch_leaf_list = download
    peer.fetcher.arrivals = Mock()
    peer.start(nursery)
    await peer.collect()
    peer.context.plan.forwarded_members = lambda: 0b10
    peer.wake()
    await wait_all_tasks_blocked()
    assert (started, running) == ([update_of(1)] * 2, {2})
    content.close()


async def test_own_update_is_deleted_after_its_round_before_the_new_model_is_loaded() -> None:
    content = MemoryStore()
    update = content.put(b"the own update").digest
    peer = Peer(collecting(), a_store(update=PublishedModelUpdate(HEAD, update, 5)), content)
    await peer.collect()
    assert content.has(update)
    peer.context.view = replace(peer.context.view, round=4, head=MERGED, head_round=3)
    peer.context.store.held.add(MERGED)
    await peer.collect()
    assert not content.has(update)
    content.close()


async def test_announced_leaf_list_is_not_fetched() -> None:
    content = MemoryStore()
    peer = Peer(collecting(), a_store(), content)
    peer.context.plan.announcements[address(1)] = Hint(3, update_of(1), bytes(64))
    assert await peer.prefetch.get_leaf_list(address(1), update_of(1)) == bytes(64)
    assert peer.fetcher.asked == []
    with pytest.raises(ContentUnavailable):  # that was of another update
        await peer.prefetch.get_leaf_list(address(1), update_of(2))
    assert peer.fetcher.asked == [update_of(2)]
    content.close()


def test_prefetch_grants_stay_within_the_quota() -> None:
    allowance = PrefetchQuota()
    assert allowance.grant(address(1), {7, 5, 6}, 4) == [5, 6, 7]
    assert allowance.grant(address(2), range(3), 4) == [0]
    assert allowance.grant(address(1), {7, 5, 6}, 4) == [5, 6, 7]
    assert allowance.grant(address(3), range(3), 4) == []
    assert allowance.grant(address(2), range(3), 5) == [0, 1]
    assert allowance.grant(address(2), range(3), -1) == []
    allowance.clear()
    assert allowance.grant(address(3), range(3), 4) == [0, 1, 2]


@pytest.mark.parametrize(("size", "same", "models"), [(3, False, 1), (3, True, 2), (4, False, 2), (1, True, 0)])
def test_prefetch_limit_allows_one_model_more_than_the_round_has_inputs(size: int, same: bool, models: int) -> None:
    """The head, the best model and the peer's own update count toward the limit."""
    content = MemoryStore()
    view = collecting(size, best=HEAD if same else MERGED)
    peer = Peer(view, a_store(), content)
    assert peer.prefetch.max_chunks() == models * CONFIG.size // CHUNK_SIZE
    content.close()
