"""Workers for a simulation as actors on a Ray cluster.

This module only connects to a running cluster. It never starts one, because a Ray head node with default settings
probes the metadata addresses of cloud providers (see docs/guides/advanced/simulate-at-scale.md).
"""

import os
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import cloudpickle

from swarmp2p.core.errors import ConfigError, LearnerFailed
from swarmp2p.simulation.remote_members import WorkerConnection
from swarmp2p.simulation.worker import Worker

_START_HINT = "Start a cluster as docs/guides/advanced/simulate-at-scale.md describes, and pass its address."


@contextmanager
def open_ray_workers(address: str, count: int | None, members: int, *, gpus: bool) -> Iterator[list[WorkerConnection]]:
    """Start workers on the Ray cluster at `address`, and kill them when the block ends.

    Args:
        address: The address of the cluster's head node, or "auto". It is ignored if this process is already connected.
        count: The number of workers, or None for as many as the cluster has free CPUs or GPUs.
        members: The number of members, which limits the number of workers.
        gpus: Whether each worker reserves one GPU instead of one CPU.

    Raises:
        ConfigError: If the cluster cannot be reached, or has too few free resources.
    """
    if not isinstance(address, str) or address in ("", "local"):
        raise ConfigError(f"{address!r} is not the address of a running Ray cluster.", _START_HINT)
    os.environ.setdefault("RAY_USAGE_STATS_ENABLED", "0")
    import ray

    with ExitStack() as stack:
        if not ray.is_initialized():
            try:
                ray.init(address, logging_level="WARNING")
            except (ConnectionError, ValueError) as error:
                raise ConfigError(f"Cannot connect to the Ray cluster at {address}: {error}", _START_HINT) from None
            stack.callback(ray.shutdown)
        resource = "GPU" if gpus else "CPU"
        free = int(ray.available_resources().get(resource, 0))
        needed = min(count or max(free, 1), members)
        if needed > free:  # Ray would wait for the resources forever.
            raise ConfigError(
                f"The Ray cluster has {free} free {resource}s, but the simulation needs {needed}.",
                "Add hosts to the cluster, wait for other jobs to end, or request fewer processes.",
            )
        stack.enter_context(_pickle_local_modules_by_value())
        actor_class = ray.remote(num_cpus=int(not gpus), num_gpus=int(gpus), scheduling_strategy="SPREAD")(Worker)
        actors = [actor_class.remote() for _ in range(needed)]
        for actor in actors:
            stack.callback(ray.kill, actor)
        yield [WorkerConnection(partial(_send, actor)) for actor in actors]


def _send(actor: Any, request: bytes) -> bytes:
    import ray

    try:
        reply: bytes = ray.get(actor.handle.remote(request))
    except ray.exceptions.RayError as error:
        raise LearnerFailed(
            f"A worker on the Ray cluster failed: {error}\n",
            "Check that its host is running, has enough memory, and has the same release of swarmp2p installed.",
        ) from None
    return reply


@contextmanager
def _pickle_local_modules_by_value() -> Iterator[None]:
    """Send the code of the modules beside the user's script along with the learners, since other hosts lack the files."""
    roots = {Path.cwd(), Path(getattr(sys.modules["__main__"], "__file__", None) or "_").resolve().parent}
    modules = []
    for name, module in [*sys.modules.items()]:
        package = name.partition(".")[0]
        file = vars(module).get("__file__") if hasattr(module, "__dict__") else None
        if package not in ("swarmp2p", "__main__") and isinstance(file, str) and module.__name__ == name:
            path = Path(file)
            if path.suffix == ".py" and any(_is_part_of(path, root / package) for root in roots):
                modules.append(module)
    registered = cloudpickle.list_registry_pickle_by_value()
    with ExitStack() as stack:
        for module in modules:
            if module.__name__ not in registered:
                cloudpickle.register_pickle_by_value(module)
                stack.callback(cloudpickle.unregister_pickle_by_value, module)
        yield


def _is_part_of(file: Path, package: Path) -> bool:
    return file.with_suffix("") == package or file.is_relative_to(package)
