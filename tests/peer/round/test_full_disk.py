"""Recovery of a member whose disk fills up during a round."""

from pathlib import Path

import pytest
import trio

from swarmp2p.common.home import CONTENT_STORE_FOLDER
from swarmp2p.dataplane.content.embedded_store import EmbeddedStore
from tests.peer.memory_swarm_support import FOUR_CHUNKS, NAMES, SEED, check_agreed, start
from tests.peer.round.full_disk_support import (
    GRACE,
    ROUNDS,
    VICTIM,
    Disk,
    Victim,
    check_clean,
    check_took_part,
    run_others,
)
from tests.quick_swarm import open_quick_swarm

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("step", ["train", "publish", "fetch"])
async def test_member_reports_a_full_disk_and_resumes_when_space_is_freed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, step: str
) -> None:
    """The disk fills while weights are written, while they are stored, or while a merge is assembled."""
    heads: dict[str, str] = {}
    disk = Disk(tmp_path / VICTIM / CONTENT_STORE_FOLDER, monkeypatch)
    async with open_quick_swarm(
        start(FOUR_CHUNKS), NAMES, rounds=ROUNDS, folder=tmp_path, seed=SEED, k_max=4, grace=GRACE[step]
    ) as swarm:
        swarm.stores[VICTIM].close()
        swarm.stores[VICTIM] = store = EmbeddedStore(disk.folder)
        victim = Victim(swarm, disk, step)
        with trio.fail_after(60):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(victim.run, heads)
                nursery.start_soon(run_others, swarm, victim, heads)
        check_agreed(swarm, heads)
        check_error_reported(victim, caplog)
        check_took_part(swarm, victim, step)
        store.collect([swarm.chain.model.state().head])
        check_clean(disk.folder)
        assert store.used() == swarm.manifest.size


def check_error_reported(victim: Victim, caplog: pytest.LogCaptureFixture) -> None:
    """Assert that events and log messages name the folder and give a hint."""
    says = [*(event.data["error"] for event in victim.troubles), *(record.getMessage() for record in caplog.records)]
    said = [text for text in says if "The disk that holds" in text and " is full: " in text]
    assert len(said) > len(victim.troubles) > 0
    assert victim.disk.refused > 0
    assert all(str(victim.disk.folder) in text and "Free up disk space" in text for text in said)
