"""Worker processes for a simulation, each of which sees one local GPU."""

import os
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial

from loky import BrokenProcessPool, ProcessPoolExecutor

from swarmp2p.core.errors import LearnerFailed
from swarmp2p.simulation.gpus import gpu_variables
from swarmp2p.simulation.parent_process import follow_parent
from swarmp2p.simulation.remote_members import WorkerConnection
from swarmp2p.simulation.worker import handle_in_this_process

KEEP_WORKERS = {"LOKY_MAX_MEMORY_LEAK_SIZE": "1e18"}
"""Without this, loky replaces a worker that has grown by 300 MB, as CUDA makes it, and its learners are lost."""


@contextmanager
def open_gpu_workers(gpus: Sequence[str], count: int) -> Iterator[list[WorkerConnection]]:
    """Start `count` workers, which take `gpus` in turn, and kill them when the block ends."""
    with ExitStack() as stack:
        workers = []
        for number in range(count):
            # CUDA does not survive a fork. Unlike multiprocessing, loky starts a new Python without rerunning the script.
            pool = ProcessPoolExecutor(
                1, initializer=follow_parent, initargs=(os.getpid(),), env=gpu_variables(gpus, number) | KEEP_WORKERS
            )
            stack.callback(pool.shutdown, kill_workers=True)
            workers.append(WorkerConnection(partial(_send, pool, gpus[number % len(gpus)])))
        yield workers


def _send(pool: ProcessPoolExecutor, gpu: str, request: bytes) -> bytes:
    try:
        reply: bytes = pool.submit(handle_in_this_process, request).result()
    except BrokenProcessPool:
        raise LearnerFailed(
            f"The worker process for GPU {gpu} ended unexpectedly.",
            "If it ran out of memory, use fewer members or pass `keep_learners=False`.",
        ) from None
    return reply
