"""A member's home is on a small real file system that fills up. Mounting it requires root."""

import shutil
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import pytest
import trio

from swarmp2p.common.home import CONTENT_STORE_FOLDER
from swarmp2p.dataplane.content.embedded_store import EmbeddedStore
from swarmp2p.testing.memory_swarm import SHORT_TIMEOUT_PEER_SETTINGS
from tests.long_runs import long_cases
from tests.peer.memory_swarm_support import FOUR_CHUNKS, NAMES, SEED, check_agreed, start
from tests.peer.round.full_disk_support import GRACE, ROUNDS, VICTIM, Victim, check_clean, check_took_part, run_others
from tests.quick_swarm import open_quick_swarm

SIZE = "16m"
PIECE = 1 << 16
PEER_SETTINGS = replace(SHORT_TIMEOUT_PEER_SETTINGS, leader_timeout=5.0)
"""The timeout lets the member claim its slice before others take over, even on a busy machine."""


@pytest.fixture
def mounted(tmp_path: Path) -> Iterator[Path]:
    """The mount point of a small tmpfs."""
    folder = tmp_path / "disk"
    folder.mkdir()
    command = ["mount", "-t", "tmpfs", "-o", f"size={SIZE}", "swarmp2p-test", str(folder)]
    if subprocess.run(command, capture_output=True, check=False).returncode:
        pytest.skip("no disk can be mounted here: this takes root")
    yield folder
    subprocess.run(["umount", "--lazy", str(folder)], check=True)


class RealDisk:
    """A file system that is filled by writing a ballast file next to the member's home."""

    refused = 0

    def __init__(self, folder: Path) -> None:
        self.folder = folder / VICTIM / CONTENT_STORE_FOLDER
        self._ballast = folder / "ballast"

    @property
    def full(self) -> bool:
        return self._ballast.exists()

    @full.setter
    def full(self, full: bool) -> None:
        self._ballast.unlink(missing_ok=True)
        if full:
            with self._ballast.open("wb", buffering=0) as file, suppress(OSError):
                while True:
                    file.write(bytes(PIECE))


@pytest.mark.parametrize("step", ["publish", "claim", *long_cases(["train", "fetch"])])
async def test_member_resumes_when_disk_space_is_freed(mounted: Path, tmp_path: Path, step: str) -> None:
    """Its key and journal are on that disk as well."""
    heads: dict[str, str] = {}
    disk = RealDisk(mounted)
    async with open_quick_swarm(
        start(FOUR_CHUNKS),
        NAMES,
        rounds=ROUNDS,
        folder=tmp_path,
        seed=SEED,
        k_max=4,
        grace=GRACE[step],
        settings=PEER_SETTINGS,
    ) as swarm:
        shutil.move(tmp_path / VICTIM, mounted / VICTIM)
        (tmp_path / VICTIM).symlink_to(mounted / VICTIM)
        swarm.stores[VICTIM].close()
        swarm.stores[VICTIM] = store = EmbeddedStore(disk.folder)
        victim = Victim(swarm, disk, step)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(victim.run, heads)
            nursery.start_soon(run_others, swarm, victim, heads)
        check_agreed(swarm, heads)
        check_took_part(swarm, victim, "fetch" if step == "claim" else step)
        store.collect([swarm.chain.model.state().head])
        check_clean(disk.folder)
