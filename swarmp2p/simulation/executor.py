"""The processes and threads in which the members of a simulated swarm run."""

import logging
import os
import sys
import warnings
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Executor, ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import fields
from functools import partial
from multiprocessing import get_context

from swarmp2p.common.extras import require_package_extra_installed
from swarmp2p.core.errors import ConfigError
from swarmp2p.simulation.gpus import select_gpus
from swarmp2p.simulation.members import MemberFactory, ModelEvaluator
from swarmp2p.simulation.parent_process import follow_parent
from swarmp2p.simulation.simulated_swarm import SimulatedSwarm

_log = logging.getLogger(__name__)

_worker_process_swarm: SimulatedSwarm
"""The simulated swarm, which is set only in the worker processes of a `SimulatedMemberExecutor`."""


class SimulatedMemberExecutor:
    """An executor that runs a function for every member of a simulated swarm.

    Without pools, members run one after another, each when its result is requested. With process pools, a member and
    its learner always stay in the same process. Learners that have their own processes are driven from threads.
    """

    def __init__(self, swarm: SimulatedSwarm, pools: Sequence[Executor] = ()) -> None:
        self.swarm = swarm
        self._pools = pools

    def map_members[MemberResultT](
        self, work: Callable[[SimulatedSwarm, int], MemberResultT]
    ) -> Iterator[MemberResultT]:
        """Call `work(swarm, index)` for each member, and return an iterator over the results in member order.

        `work` must be a module-level function, or a `partial` of one.
        """
        indices = range(len(self.swarm.members))
        if not self._pools:
            return (work(self.swarm, index) for index in indices)
        # Threads share the swarm, whereas a forked process has its own copy, which holds the trained learners.
        task = partial(work, self.swarm) if self.swarm.out_of_process else partial(_run_in_worker, work)
        futures = [self._pools[index % len(self._pools)].submit(task, index) for index in indices]
        return (future.result() for future in futures)


@contextmanager
def open_simulation_worker_pool(swarm: SimulatedSwarm, processes: int) -> Iterator[SimulatedMemberExecutor]:
    """Open a pool of `processes` workers for a swarm whose members have not trained yet.

    Raises:
        ConfigError: If several processes are requested while the learners are on a GPU, which forked processes cannot
            use.
    """
    if processes == 1:
        yield SimulatedMemberExecutor(swarm)
    elif swarm.out_of_process:
        threads = ThreadPoolExecutor(processes)
        try:
            yield SimulatedMemberExecutor(swarm, [threads])
        finally:
            # The code that started the learners' processes also stops them.
            threads.shutdown(wait=False, cancel_futures=True)
    else:
        with ExitStack() as stack:
            yield SimulatedMemberExecutor(swarm, _fork_workers(swarm, processes, stack))


def _fork_workers(swarm: SimulatedSwarm, processes: int, stack: ExitStack) -> list[Executor]:
    """Return a pool with a single process for each worker, or no pools if forked processes cannot train."""
    torch = sys.modules.get("torch")
    if torch is not None and torch.cuda.is_initialized():
        raise ConfigError(
            "Cannot use `processes`, because the learners run on a GPU.",
            'Pass gpus="all" as well, which starts new processes instead of forking this one.',
        )
    # Fork, so that learners and data need not be picklable and the data is in memory only once.
    context = get_context("fork")
    pools: list[Executor] = []
    for _ in range(min(processes, len(swarm.members))):
        pool = ProcessPoolExecutor(1, context, _init_worker, (swarm, os.getpid()))
        stack.callback(pool.shutdown, cancel_futures=True)
        with warnings.catch_warnings():
            # Python warns that other threads may hold a lock. The worker uses none of the compute threads.
            warnings.simplefilter("ignore", DeprecationWarning)
            can_train = pool.submit(_can_run_torch_backward).result()
        if not can_train:
            _log.warning(
                "Simulating all members in a single process, because PyTorch cannot train in forked workers "
                "after it has trained in the parent process."
            )
            return []
        pools.append(pool)
    return pools


def _init_worker(swarm: SimulatedSwarm, parent: int) -> None:
    global _worker_process_swarm
    _worker_process_swarm = swarm
    follow_parent(parent)
    if "torch" in sys.modules:
        sys.modules["torch"].set_num_threads(1)  # PyTorch's existing threads stay in the parent process.


def _can_run_torch_backward() -> bool:
    """Return whether PyTorch can run a backward pass in this process.

    It refuses in a process that was forked from one with running autograd threads, such as those for GPUs.
    """
    torch = sys.modules.get("torch")
    try:
        if torch is not None:
            torch.ones(1, requires_grad=True, device="cpu").sum().backward()
    except RuntimeError:
        return False
    return True


def _run_in_worker[MemberResultT](work: Callable[[SimulatedSwarm, int], MemberResultT], index: int) -> MemberResultT:
    return work(_worker_process_swarm, index)


def move_learners_to_workers(
    factory: MemberFactory,
    evaluator: ModelEvaluator | None,
    processes: int,
    gpus: str | Sequence[int] | None,
    ray: str | None,
    stack: ExitStack,
) -> tuple[MemberFactory, ModelEvaluator | None, int]:
    """Start workers on the local GPUs or on a Ray cluster. Return a factory and an evaluator for learners that live in
    them, and the number of workers.
    """
    count = processes if processes > 1 else None  # None means one worker for each GPU or free CPU.
    members = len(factory.rows)
    if ray is not None:
        if gpus not in (None, "all"):
            raise ConfigError("A Ray cluster assigns its GPUs itself.", 'Pass gpus="all" instead of a list of GPUs.')
        require_package_extra_installed("ray", "ray", "cloudpickle")
        from swarmp2p.simulation.ray_workers import open_ray_workers

        workers = stack.enter_context(open_ray_workers(ray, count, members, gpus=gpus is not None))
    else:
        selected = select_gpus("all" if gpus is None else gpus)
        require_package_extra_installed("gpus", "loky", "cloudpickle")
        from swarmp2p.simulation.gpu_workers import open_gpu_workers

        workers = stack.enter_context(open_gpu_workers(selected, min(count or len(selected), members)))
    from swarmp2p.simulation.remote_members import RemoteMemberFactory

    arguments = {each.name: getattr(factory, each.name) for each in fields(factory)}
    remote = RemoteMemberFactory(**arguments, workers=workers)
    return remote, remote.send_functions(evaluator), len(workers)
