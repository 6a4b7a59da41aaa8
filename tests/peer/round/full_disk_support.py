"""A simulated full disk, a swarm in which one member has it, and checks of that member's recovery."""

import errno
import os
import threading
from pathlib import Path
from typing import Any

import pytest
import trio

from swarmp2p import SwarmPeer
from swarmp2p.dataplane.content.unixfs import hash_file
from swarmp2p.peer.events import Event
from swarmp2p.testing.memory_swarm import MemorySwarm
from tests.peer.memory_swarm_support import FOUR_CHUNKS, NAMES
from tests.peer.swarm_support import Average

VICTIM = "bob"
FULL_IN, ROUNDS = 2, 4
GRACE = {"train": 5, "publish": 5, "fetch": 60, "claim": 60}
"""Grace period by failing step. It is long if the update is expected, so that a busy machine cannot exclude it."""


class Disk:
    """Makes writes under a folder fail with ENOSPC while `full` is set."""

    def __init__(self, folder: Path, patch: pytest.MonkeyPatch) -> None:
        self.folder = folder
        self.full = False
        self.refused = 0
        for name in ("pwrite", "fsync"):
            patch.setattr(os, name, self._guarded(getattr(os, name)))

    def _guarded(self, call: Any) -> Any:
        def guarded(handle: int, *rest: Any) -> Any:
            if self.full and self.folder in Path(f"/proc/self/fd/{handle}").readlink().parents:
                self.refused += 1
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            return call(handle, *rest)

        return guarded


class Counted(Average):
    """Counts its intervals, and may have to wait before the one after the round in which the disk is full."""

    def __init__(self, number: float, go_on: threading.Event | None = None) -> None:
        super().__init__(number, FOUR_CHUNKS)
        self.go_on = go_on
        self.intervals = 0

    def train(self, interval: int) -> None:
        self.intervals += 1
        if self.intervals > FULL_IN and self.go_on is not None:
            self.go_on.wait()
        super().train(interval)


class Victim:
    """The member whose disk is full from a step of its second round until the others have merged that round."""

    def __init__(self, swarm: MemorySwarm, disk: Disk, step: str) -> None:
        self.swarm, self.disk, self.step = swarm, disk, step
        self.went_on = threading.Event()
        """Set when the victim submits again. The others wait for it, so that the swarm does not finish first."""
        self.learner = Counted(2.0)
        self.applied: list[int] = []
        self.troubles: list[Event] = []
        self.refused = trio.Event()

    def on_step(self, step: str, round_: int, _rank: int | None) -> None:
        if step == self.step and round_ == FULL_IN and not self.refused.is_set():
            self.disk.full = True

    async def run(self, heads: dict[str, str]) -> None:
        async with (
            self.swarm.peer(VICTIM, self.learner, on_step=self.on_step) as peer,
            trio.open_nursery() as nursery,
        ):
            nursery.start_soon(self._watch, peer)
            async for round_ in peer.rounds():
                self.applied.append(round_.number)
            assert peer.status().last_error is None
            heads[VICTIM] = str(peer.head)
            nursery.cancel_scope.cancel()

    async def _watch(self, peer: SwarmPeer) -> None:
        async for event in peer.events():
            if event.kind == "trouble" and "The disk that holds" in event.data["error"]:
                self.troubles.append(event)
                self.refused.set()
            elif event.kind == "submitted" and event.round > FULL_IN:
                self.went_on.set()


async def run_others(swarm: MemorySwarm, victim: Victim, heads: dict[str, str]) -> None:
    """Run the other members. Free the disk once the round is merged and the victim has hit the error."""

    async def run(name: str, number: float) -> None:
        async with swarm.peer(name, Counted(number, victim.went_on)) as peer:
            async for round_ in peer.rounds():
                if round_.number == FULL_IN:
                    await victim.refused.wait()
                    victim.disk.full = False
            heads[name] = str(peer.head)

    async with trio.open_nursery() as nursery:
        for number, name in enumerate(NAMES, 1):
            if name != VICTIM:
                nursery.start_soon(run, name, float(number))


def check_clean(folder: Path) -> None:
    """Assert that every object matches its digest and that failed writes left no files."""
    files = [path for path in folder.rglob("*") if path.is_file()]
    whole = [path for path in files if path.parent.name == "objects" and path.suffix == ""]
    assert whole
    for path in whole:
        assert hash_file(path).digest.hex() == path.name
    leaves = {path.with_name(path.name + ".leaves") for path in whole}
    parts = {path for path in files if path.parent.parent.name == "parts" and path.name in ("data", "record")}
    assert set(files) == {*whole, *leaves, *parts}


def check_took_part(swarm: MemorySwarm, victim: Victim, step: str) -> None:
    """Assert that the victim missed only the round in which it could not publish, and repeated no training."""
    me = swarm.chain.model.state().member(swarm.keys[VICTIM].address)
    assert me is not None
    included = {number for number, result in swarm.chain.model.results.items() if result.included >> me.index & 1}
    assert included >= {1, FULL_IN + 1}
    assert (FULL_IN in included) == (step == "fetch")
    assert victim.applied[-1] == ROUNDS
    assert victim.learner.intervals <= ROUNDS
