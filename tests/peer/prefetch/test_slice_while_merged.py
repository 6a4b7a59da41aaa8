"""Streaming slices from their leaders during the merge."""

from pathlib import Path
from typing import Any

import pytest

from swarmp2p.core.chain_view import View
from swarmp2p.core.types import Digest, Phase
from swarmp2p.dataplane.content.exchange import Fetcher, LiveObject
from swarmp2p.dataplane.content.interface import PartialFileWithOptionalMethods
from swarmp2p.peer.chain.chain_watcher import ChainWatcher
from swarmp2p.peer.round.merge import ModelSliceMerger
from tests.peer.prefetch.slice_while_merged_support import check_agreed

pytestmark = [
    pytest.mark.integration,
    # py-libp2p leaves sockets and streams of an ended host to the garbage collector
    pytest.mark.filterwarnings("ignore::ResourceWarning"),
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]


@pytest.mark.parametrize("f", [0, 1])
async def test_slices_are_streamed_during_the_merge(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, f: int) -> None:
    followed: list[int] = []
    follow = Fetcher.stream_live

    async def counted(self: Fetcher, *args: Any) -> int:
        here = await follow(self, *args)
        followed.append(here)
        return here

    monkeypatch.setattr(Fetcher, "stream_live", counted)
    await check_agreed(tmp_path, f=f)
    assert sum(followed) > 0


async def test_corrupt_streamed_chunks_do_not_affect_the_result(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The leader claims the correct digest, which the others confirm, but streams different bytes."""
    publish = ModelSliceMerger._publish
    invented: list[int] = []

    def invents(
        self: ModelSliceMerger, name: Digest, part: PartialFileWithOptionalMethods, chunks: range, own: set[int]
    ) -> LiveObject:
        making = publish(self, name, part, chunks, own)
        read = making._read

        def made_up(run: range) -> bytes | None:
            data = read(run[:1])
            if data is None or run.start % 2:
                return data
            invented.append(run.start)
            return bytes(len(data))

        making._read = made_up
        return making

    monkeypatch.setattr(ModelSliceMerger, "_publish", invents)
    await check_agreed(tmp_path)
    assert invented


async def test_round_can_finalize_before_slices_are_downloaded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Members need only the leaf lists to sign, and finish the download after the round."""
    publish, take = ModelSliceMerger._publish, ChainWatcher.apply_view
    makings: list[LiveObject] = []
    held_back: list[int] = []

    def late(
        self: ModelSliceMerger, name: Digest, part: PartialFileWithOptionalMethods, chunks: range, own: set[int]
    ) -> LiveObject:
        making = publish(self, name, part, chunks, own)
        read, round_ = making._read, self._ctx.view.round

        def after_the_round(run: range) -> bytes | None:
            view = self._ctx.view
            if view.phase is Phase.MERGING and view.round == round_:
                held_back.append(run.start)
                return None
            return read(run)

        making._read = after_the_round
        makings.append(making)
        return making

    def look_again(self: ChainWatcher, view: View) -> None:
        take(self, view)
        for making in makings:
            making.notify_ready()

    monkeypatch.setattr(ModelSliceMerger, "_publish", late)
    monkeypatch.setattr(ChainWatcher, "apply_view", look_again)
    await check_agreed(tmp_path)
    assert held_back
