"""Tests that a round does not wait for transfers that it no longer needs."""

from dataclasses import replace

import pytest
import trio

from swarmp2p.dataplane.content.exchange import Fetcher
from swarmp2p.peer.round.fetch_updates import ModelUpdateFetcher
from swarmp2p.peer.round.merge import ModelSliceMerger
from swarmp2p.peer.transfer import prefetch
from tests.peer.prefetch.slice_while_merged_support import check_agreed
from tests.quick_swarm import REAL_TIME_SETTINGS

pytestmark = [
    pytest.mark.integration,
    # py-libp2p leaves sockets and streams of an ended host to the garbage collector
    pytest.mark.filterwarnings("ignore::ResourceWarning"),
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]


async def test_a_slice_is_claimed_while_its_downloads_are_still_queued(tmp_path, monkeypatch):
    fetch_chunks, canceled = ModelUpdateFetcher.fetch_chunks, []

    async def prefetch_and_stay_queued(self, current, member, chunks, *_):
        await fetch_chunks(self, current, member, chunks)
        try:
            await trio.sleep_forever()
        finally:
            canceled.append(member.index)

    monkeypatch.setattr(ModelUpdateFetcher, "fetch_chunks", prefetch_and_stay_queued)
    await check_agreed(tmp_path, f=1)
    assert set(canceled) == {0, 1, 2}


async def test_no_member_waits_for_the_stream_of_an_overtaken_leader(tmp_path, monkeypatch):
    merge, streams = ModelSliceMerger.merge, []

    async def merge_only_after_failover(self, action):
        if action.own:
            await trio.sleep_forever()
        await merge(self, action)

    async def receive_nothing(self, name, *_):
        streams.append(name)
        await trio.sleep_forever()

    async def start_at_once(*_):
        await trio.lowlevel.checkpoint()

    monkeypatch.setattr(ModelSliceMerger, "merge", merge_only_after_failover)
    monkeypatch.setattr(Fetcher, "stream_live", receive_nothing)
    monkeypatch.setattr(prefetch.ModelSliceStreamer, "_wait_for_own_slices", start_at_once)
    monkeypatch.setattr(prefetch, "DOWNLOAD_STALL_TIMEOUT", float("inf"))
    await check_agreed(tmp_path, settings=replace(REAL_TIME_SETTINGS, leader_timeout=2.0))
    assert streams
