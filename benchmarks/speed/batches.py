"""Measures what each adapter adds to a training batch: `python -m benchmarks.speed.batches`.

A network with 16 inputs and 32 hidden units trains on batches of 32 rows, once on 2,000 rows and once on a million that
gain a row with every batch. scikit-learn's learner and XGBoost keep the rows that they start with, and XGBoost's batch is
a boosting step.

Each program runs in two processes, one with swarmp2p and one without. They take turns to train a block of batches, and the
table shows the median ratio of the blocks' times. A callback runs a real peer in a swarm of one, whose interval is longer
than the run, so no merge is timed. A learner's block is one interval. The aim is a ratio of at most 1.1.
"""

import argparse
import logging
import multiprocessing
import os
import statistics
import tempfile
import time
import warnings
from collections.abc import Callable
from multiprocessing.connection import Connection
from pathlib import Path

import psutil

from benchmarks.speed.batch_programs import ENDLESS, PROGRAMS, Rows

SMALL = 2_000
LARGE = 1_000_000
WARM_UP_BLOCKS = 3


class TurnStopwatch:
    """A stopwatch that reports each block's seconds, and then waits for this process's next turn."""

    def __init__(self, pipe: Connection, rows: Rows, block: int, clock: Callable[[], float]) -> None:
        self.block = block
        self._pipe = pipe
        self._rows = rows
        self._growth = 1 if len(rows.x) > len(rows) else 0
        self._clock = clock
        self._batches = 0
        self._start = clock()

    def end_batches(self, batches: int = 1) -> None:
        self._batches += batches
        self._rows.size += self._growth * batches
        if self._batches % self.block == 0:
            self._pipe.send(self._clock() - self._start)
            self._pipe.recv()
            self._start = self._clock()


def run_program(name: str, size: int, home: Path | None, pipe: Connection, clock: Callable[[], float]) -> None:
    """Train until this process is killed. With a `home`, use swarmp2p."""
    logging.disable(logging.WARNING)
    warnings.simplefilter("ignore")
    program, block = PROGRAMS[name]
    rows = Rows(size, size if size == SMALL else 2 * size)
    swarm = None
    if home is not None:
        swarm = {"home": home, "create": {"invite": [], "sync_interval": ENDLESS, "listen": "127.0.0.1:0"}}
    program(rows, swarm, TurnStopwatch(pipe, rows, block, clock))


def compare(name: str, size: int, blocks: int, clock: Callable[[], float]) -> tuple[float, float]:
    """Return the seconds of a plain batch, and the ratio of a batch with swarmp2p to it."""
    context = multiprocessing.get_context("spawn")
    pipes = []
    with tempfile.TemporaryDirectory() as folder:
        try:
            for home in (None, Path(folder, "home")):
                pipe, other_end = context.Pipe()
                context.Process(target=run_program, args=(name, size, home, other_end, clock)).start()
                other_end.close()
                pipes.append(pipe)
            for pipe in pipes:
                pipe.recv()
            times = [[take_turn(pipe) for pipe in pipes] for _ in range(WARM_UP_BLOCKS + blocks)][WARM_UP_BLOCKS:]
        finally:
            kill_programs()
    seconds = statistics.median(plain for plain, _ in times) / PROGRAMS[name][1]
    return seconds, statistics.median(swarm / plain for plain, swarm in times)


def take_turn(pipe: Connection) -> float:
    """Let one process train a block, and return its seconds."""
    pipe.send(None)
    return float(pipe.recv())


def kill_programs() -> None:
    """Kill both programs, and a founder's chain."""
    for program in multiprocessing.active_children():
        processes = [psutil.Process(program.pid), *psutil.Process(program.pid).children(recursive=True)]
        for process in processes:
            process.kill()
        program.join()


def main() -> None:
    """Print a Markdown table of the ratios."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.speed.batches",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--only", nargs="+", choices=PROGRAMS, default=[*PROGRAMS], metavar="ADAPTER")
    parser.add_argument("--blocks", type=int, default=60, metavar="N")
    parser.add_argument("--cpu", action="store_true", help="measure CPU time, which suits a busy machine")
    options = parser.parse_args()
    os.environ["OMP_NUM_THREADS"] = "1"
    clock = time.process_time if options.cpu else time.perf_counter
    print("| Adapter | Plain batch, 2,000 rows | Ratio | Plain batch, a million rows | Ratio |\n|---|---|---|---|---|")
    for name in options.only:
        results = [compare(name, size, options.blocks, clock) for size in (SMALL, LARGE)]
        cells = " | ".join(f"{seconds * 1000:.3g} ms | {ratio:.2f}" for seconds, ratio in results)
        print(f"| {name} | {cells} |", flush=True)


if __name__ == "__main__":
    main()
