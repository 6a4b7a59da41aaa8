"""Which files are flushed to disk, and recovery when a power failure corrupts the others."""

from dataclasses import replace
from pathlib import Path

import pytest
import trio

from swarmp2p.common.home import CONTENT_STORE_FOLDER
from swarmp2p.core.types import Digest
from swarmp2p.dataplane.content.embedded_store import EmbeddedStore
from swarmp2p.testing.memory_swarm import run_all
from tests.peer.memory_swarm_support import FOUR_CHUNKS, NAMES, PATIENT, SEED, THREE, check_agreed, learners, start
from tests.peer.swarm_support import Average
from tests.quick_swarm import open_quick_swarm

pytestmark = pytest.mark.integration

VICTIM, OTHER = NAMES[:2]
"""The victim has the first model, and so can begin alone."""


class Counted(Average):
    """Counts its intervals."""

    intervals = 0

    def train(self, interval: int) -> None:
        self.intervals += 1
        super().train(interval)


def damage(path: Path, kind: str) -> None:
    """Truncate or zero a file, as a power failure does to unflushed data."""
    size = path.stat().st_size
    path.write_bytes(b"" if kind == "cut off" else bytes(size))


@pytest.mark.parametrize("kind", ["none", "cut off", "zeros"])
async def test_corrupted_update_is_retrained_and_merged(tmp_path: Path, kind: str) -> None:
    folder = tmp_path / VICTIM / CONTENT_STORE_FOLDER
    learner = Counted(1.0, FOUR_CHUNKS)
    settings = replace(PATIENT, limit_updates=False)  # Otherwise, a large first update waits for the other members'.
    async with open_quick_swarm(
        start(FOUR_CHUNKS), THREE, rounds=2, folder=tmp_path, seed=SEED, grace=60, settings=settings
    ) as swarm:
        genesis = swarm.chain.model.config.genesis
        first = EmbeddedStore(folder)
        first.put(swarm.stores[VICTIM].read(genesis))
        swarm.stores[VICTIM].close()
        swarm.stores[VICTIM] = first
        with trio.fail_after(60), trio.CancelScope() as scope:

            def stop(step: str, _round: int, _rank: int | None) -> None:
                if step == "submit":
                    scope.cancel()

            async with swarm.peer(VICTIM, learner, on_step=stop):
                await trio.sleep_forever()
        first.close()
        (update,) = {path for path in (folder / "objects").iterdir() if not path.suffix} - {first.path(genesis)}
        if kind != "none":
            damage(update, kind)
        swarm.stores[VICTIM] = EmbeddedStore(folder)
        with trio.fail_after(60):
            heads = await run_all(swarm, learners(FOUR_CHUNKS, THREE) | {VICTIM: learner})
        check_agreed(swarm, heads, len(THREE))
        me = swarm.chain.model.state().member(swarm.keys[VICTIM].address)
        assert me is not None
        assert all(result.included >> me.index & 1 for result in swarm.chain.model.results.values())
    assert learner.intervals == (2 if kind == "none" else 3)


async def test_only_the_final_and_best_models_are_flushed(tmp_path: Path) -> None:
    """Most other models are deleted before the OS writes them. Attested data is flushed separately."""
    folder = tmp_path / OTHER / CONTENT_STORE_FOLDER
    async with open_quick_swarm(
        start(FOUR_CHUNKS), THREE, rounds=3, folder=tmp_path, seed=SEED, grace=60, settings=PATIENT
    ) as swarm:
        swarm.stores[OTHER].close()
        swarm.stores[OTHER] = store = FlushRecordingStore(folder)
        with trio.fail_after(60):
            heads = await run_all(swarm, learners(FOUR_CHUNKS, THREE))
        check_agreed(swarm, heads, len(THREE))
        last = swarm.chain.model.state()
        assert sorted(store.flushed) == sorted({last.head, last.best})
        assert list((folder / "parts").iterdir()) == [], "a model that is not flushed has a second name there"


class FlushRecordingStore(EmbeddedStore):
    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.flushed: list[Digest] = []

    def flush(self, digest: Digest) -> None:
        self.flushed.append(digest)
        super().flush(digest)
