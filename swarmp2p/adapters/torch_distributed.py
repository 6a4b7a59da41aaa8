"""Helpers for PyTorch jobs of several processes (ranks): sharded tensors, a roll call, and checks of what is supported."""

import gc
import logging
import sys
import time
from typing import Any

import torch
from torch import distributed

from swarmp2p.core.errors import ConfigError

_log = logging.getLogger(__name__)

MULTI_GPU_GUIDE = "docs/guides/training/multi-gpu.md"
RANK_ARRIVAL_TIMEOUT = 120.0
"""Seconds that rank 0 waits for the other ranks to make a call that all of them must make.

It is shorter than the timeout of NCCL's collectives, so that the error names the cause.
"""
RANK_ARRIVAL_WARNING_DELAY = 15.0
RANK_ARRIVAL_POLL_INTERVAL = 0.05


def world_size() -> int:
    """Return the number of processes in this training job."""
    return distributed.get_world_size() if distributed.is_available() and distributed.is_initialized() else 1


def wait_for_all_ranks(action: str, min_timeout: float | None = None) -> None:
    """Wait until every rank has called this function as often as this rank has.

    The ranks meet in the job's key-value store. A collective would be paired with whatever collective an absent rank
    runs next. Only rank 0 gives up, because it often has extra work to do first.

    Args:
        action: What every rank must do, as a verb phrase for messages.
        min_timeout: Seconds to wait if that is longer than `RANK_ARRIVAL_TIMEOUT`.

    Raises:
        ConfigError: On rank 0, if another rank does not arrive in time.
    """
    store: Any = distributed.distributed_c10d._get_default_store()
    rank, timeout = distributed.get_rank(), max(RANK_ARRIVAL_TIMEOUT, min_timeout or 0.0)
    count, start, has_warned = store.add(f"swarmp2p/arrivals/{rank}", 1), time.monotonic(), False
    absent = [*range(world_size())]
    while absent := [other for other in absent if store.add(f"swarmp2p/arrivals/{other}", 0) < count]:
        waited, names = time.monotonic() - start, f"rank{'s' * (len(absent) > 1)} {', '.join(map(str, absent))}"
        if rank == 0 and waited > timeout:
            raise ConfigError(
                f"Every rank of a distributed training job must {action}, but {names} did not within {timeout:g} s.",
                f"Run the same code on all ranks, without a condition such as `if rank == 0`. See {MULTI_GPU_GUIDE}.",
            )
        if waited > RANK_ARRIVAL_WARNING_DELAY and not has_warned:
            has_warned = True
            _log.warning("Rank %d is waiting for %s to %s.", rank, names, action)
        time.sleep(RANK_ARRIVAL_POLL_INTERVAL)


def require_single_process() -> None:
    """Raise ConfigError if this process is one of several ranks, as under DDP, Accelerate or FSDP."""
    if (ranks := world_size()) > 1:
        raise ConfigError(
            f"TorchLearner does not support distributed training with {ranks} processes, because only one process "
            f"would receive the aggregated weights.",
            f"Write your own training loop, and create a SwarmCallback on every rank. See {MULTI_GPU_GUIDE}.",
        )


def _class_names(*objects: object) -> set[str]:
    """Return the names of the objects' classes and base classes.

    Names are compared because importing torch.distributed.fsdp is slow, and some builds lack it.
    """
    return {base.__name__ for object_type in set(map(type, objects)) for base in object_type.__mro__}


def is_sharded_tensor(tensor: object) -> bool:
    """Return whether `tensor` is a `DTensor`, of which each rank holds a part."""
    return "DTensor" in _class_names(tensor)


def is_sharded(module: torch.nn.Module) -> bool:
    """Return whether FSDP2 (`fully_shard`) or tensor parallelism has split the module's parameters across ranks."""
    return bool(_class_names(*module.modules(), *module.parameters()) & {"FSDPModule", "DTensor"})


def _is_trained_by_deepspeed(module: torch.nn.Module) -> bool:
    """DeepSpeed's optimizers keep their own copy of the weights, with which they would overwrite the merged ones."""
    parameters = {*module.parameters()}
    if "DeepSpeedEngine" in _class_names(*module.modules()) or any(hasattr(each, "ds_id") for each in parameters):
        return True
    if (engine_class := getattr(sys.modules.get("deepspeed"), "DeepSpeedEngine", None)) is None:
        return False
    # In some configurations, an engine leaves no mark on the module that it wraps.
    engines = (each for each in gc.get_objects() if issubclass(type(each), engine_class))
    return any(not parameters.isdisjoint(engine.parameters()) for engine in engines)


def require_supported_parallelism(module: torch.nn.Module, *, allow_sharded: bool) -> None:
    """Raise ConfigError if merged weights could not be read from or loaded into `module`.

    Args:
        module: The module, with any wrappers.
        allow_sharded: Whether the caller runs on all ranks, and can therefore gather a model that `is_sharded`.
    """
    if "FullyShardedDataParallel" in _class_names(*module.modules()) or _is_trained_by_deepspeed(module):
        raise ConfigError(
            "Models wrapped by FullyShardedDataParallel (FSDP1) or DeepSpeed are not supported.",
            f"Use FSDP2 (torch.distributed.fsdp.fully_shard) or DistributedDataParallel. See {MULTI_GPU_GUIDE}.",
        )
    if not allow_sharded and is_sharded(module):
        raise ConfigError(
            "A model that is sharded with FSDP is not supported here, because no single process has all the weights.",
            f"Pass a model that is not sharded, or train in your own loop with SwarmCallback. See {MULTI_GPU_GUIDE}.",
        )


def gather_tensor(tensor: Any) -> torch.Tensor:
    """Return the whole of a possibly sharded tensor, without gradients. All ranks must call this for a sharded one."""
    whole = tensor.detach()
    if is_sharded_tensor(whole):
        # With CPU offloading, the shards are not on the device whose backend connects the ranks.
        if whole.device.type != whole.device_mesh.device_type:
            whole = whole.to(whole.device_mesh.device_type)
        whole = whole.full_tensor()
    return whole  # type: ignore[no-any-return]


def shard_like(value: Any, target: Any) -> Any:
    """Return `value` in a form that can be copied into `target`. All ranks must call this for a sharded `target`."""
    if not is_sharded_tensor(target) or is_sharded_tensor(value):
        return value
    from torch.distributed.tensor import distribute_tensor

    whole = torch.as_tensor(value, device=target.device_mesh.device_type)
    shard = distribute_tensor(whole, target.device_mesh, target.placements)
    return shard if shard.device == target.device else shard.to(target.device)
