"""Writes `partial_records/VERSION.tar.xz`: a record that begins at a checkpoint, and what the commands read from it."""

import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

import numpy as np
import trio

from swarmp2p import SwarmPeer
from swarmp2p.control.audit.record import record_path
from swarmp2p.control.audit.record_file import RECORD_VERSION
from swarmp2p.control.audit.record_start import drop_old_rounds
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.testing.local_swarm import LocalSwarm, local_swarm
from tests.peer.swarm_support import Average

NAMES = ("a", "b")


async def train(swarm: LocalSwarm, name: str) -> None:
    async with SwarmPeer.open(
        swarm.manifest, learner=Average(float(ord(name)), 4), weight=10, **swarm.options(name)
    ) as peer:
        peer.context.record.require()  # Each round gets an entry of its own.
        await peer.run()


async def train_all(swarm: LocalSwarm) -> None:
    async with trio.open_nursery() as nursery:
        for name in NAMES:
            nursery.start_soon(train, swarm, name)


def main() -> None:
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        with local_swarm({"mean": np.zeros(4, np.float32)}, NAMES, rounds=6, metric="accuracy") as swarm:
            trio.run(train_all, swarm)
            manifest = load_manifest(swarm.manifest)
            (folder / "swarm.toml").write_text(Path(swarm.manifest).read_text())
            record = record_path(folder / "me", manifest)
            record.parent.mkdir(parents=True)
            record.write_bytes(record_path(swarm.home("b"), manifest).read_bytes())
        drop_old_rounds(record, manifest, record.stat().st_size // 2)
        for command in ("audit", "rounds"):
            program = [sys.executable, "-m", "swarmp2p", command, "--home", "me", "--offline", "--json"]
            (folder / f"{command}.json").write_bytes(subprocess.check_output(program, cwd=folder))
        path = Path(__file__).parent / "partial_records" / f"{RECORD_VERSION}.tar.xz"
        path.parent.mkdir(exist_ok=True)
        with tarfile.open(path, "x:xz") as archive:
            for each in sorted(folder.iterdir()):
                archive.add(each, each.name)


if __name__ == "__main__":
    main()
