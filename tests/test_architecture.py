"""The tour in docs/concepts/architecture.md is short, and the page covers every module that a round executes."""

import re
import sys
import threading
from collections.abc import Iterator, Mapping
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from multiprocessing import get_context
from pathlib import Path
from types import FrameType
from typing import Any

import numpy as np
import pytest
import trio

import swarmp2p
from swarmp2p import SwarmPeer
from swarmp2p.testing.local_swarm import LocalSwarm, local_swarm
from tests.peer.swarm_support import Average

pytestmark = pytest.mark.integration

PAGE = (Path(__file__).parents[1] / "docs/concepts/architecture.md").read_text(encoding="utf-8")
PACKAGE = Path(swarmp2p.__file__).parent
MEMBERS = {"alice": 1.0, "bob": 2.0, "carol": 3.0, "dave": 4.0}
SIZE = 200_000
"""Values in the model: four chunks, so that there are several slices."""
TRACED_ROUND = 2
"""The round that is traced. By then, the first round has set up the connections and files."""


class Tracer:
    """Records the package's modules in which any thread calls a function while tracing is on.

    Tracing makes calls much slower, so the peers' thread has the hook only while tracing is on.
    """

    def __init__(self) -> None:
        self.on = False
        self._names: set[Any] = set()

    def __call__(self, frame: FrameType, event: str, _: object) -> None:
        if self.on and event == "call":  # Use the module name, because generated dataclass methods have no file.
            self._names.add(frame.f_globals.get("__name__"))

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Install the hook in the threads that start within this context."""
        threading.setprofile(self)
        try:
            yield
        finally:
            threading.setprofile(None)

    def switch(self, on: bool) -> None:
        """Turn tracing on or off. This must be called in the peers' thread."""
        self.on = on
        sys.setprofile(self if on else None)

    @property
    def modules(self) -> set[str]:
        """The paths of the recorded modules, relative to the package."""
        own = (str(name).partition(".") for name in self._names)
        return {name.replace(".", "/") + ".py" for package, _, name in own if package == "swarmp2p"}


class TracedLearner(Average):
    """Turns tracing on when it returns its update for the traced round."""

    def __init__(self, number: float, tracer: Tracer, everybody: trio.Event) -> None:
        super().__init__(number, SIZE)
        self._tracer, self._everybody, self._intervals = tracer, everybody, 0

    def train(self, interval: int) -> None:
        trio.from_thread.run(self._everybody.wait)  # Joining must not happen in the traced round.
        super().train(interval)
        self._intervals += 1

    def get_weights(self) -> Mapping[str, Any]:
        if self._intervals == TRACED_ROUND:
            trio.from_thread.run_sync(self._tracer.switch, True)
        return super().get_weights()


async def run(swarm: LocalSwarm, tracer: Tracer) -> None:
    everybody, there = trio.Event(), set[str]()

    async def run_learner(name: str, number: float) -> None:
        learner = TracedLearner(number, tracer, everybody) if name == "alice" else Average(number, SIZE)
        async with SwarmPeer.open(swarm.manifest, learner=learner, weight=10, **swarm.options(name)) as peer:
            there.add(name)
            if there == MEMBERS.keys():
                everybody.set()
            async for round_ in peer.rounds():
                if name == "alice" and round_.number == TRACED_ROUND:
                    peer.status()
                    tracer.switch(False)

    async with trio.open_nursery() as nursery:
        for name, number in MEMBERS.items():
            nursery.start_soon(run_learner, name, number)


def modules_of_a_round(folder: Path, chain_url: str) -> set[str]:
    """Return the modules that run between alice's update and the end of that round."""
    tracer = Tracer()
    start = {"mean": np.zeros(SIZE, np.float32)}
    with (
        local_swarm(start, list(MEMBERS), rounds=3, folder=folder, rpc=chain_url, metric="accuracy") as swarm,
        tracer.installed(),
    ):
        trio.run(run, swarm, tracer)
    return tracer.modules


def test_architecture_tour_lists_the_modules_that_a_round_executes(tmp_path: Path, chain_url: str) -> None:
    tour = re.findall(r"^\d+\. `([\w/.]+)`", PAGE, re.MULTILINE)
    beside = re.findall(r"`([\w/]+(?:/|\.py))`", PAGE.partition("### Supporting modules")[2].partition("\n## ")[0])
    assert len(tour) == len(set(tour)) <= 10
    # Use a new process, because pooled threads left by earlier tests would not be traced.
    with ProcessPoolExecutor(1, get_context("spawn")) as process:
        ran = process.submit(modules_of_a_round, tmp_path, chain_url).result()
    assert set(tour) <= ran, "on the tour, but a round does without"
    rooms = tuple(place for place in beside if place.endswith("/"))
    assert {module for module in ran - {*tour, *beside} if not module.startswith(rooms)} == set(), "not on the page"
    assert [place for place in beside if not (PACKAGE / place).exists()] == []


def test_the_page_lists_exactly_the_subpackages():
    table = PAGE.partition("## Subpackages")[2].partition("\n## ")[0]
    listed = set(re.findall(r"`([\w/]+)/`", table))
    assert {str(path.parent.relative_to(PACKAGE)) for path in PACKAGE.glob("*/*/__init__.py")} <= listed
    assert [place for place in listed if not (PACKAGE / place).is_dir()] == []
