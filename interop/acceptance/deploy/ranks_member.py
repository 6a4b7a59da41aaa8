"""An embedded member that `torchrun` starts with two ranks. It trains in one swarm for each case, and tries mistakes.

The ranks split each batch, so they must reach the weights that one process reaches with whole batches.
"""

import json
import sys
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path

import torch
from safetensors.torch import save_file
from torch import distributed
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

from swarmp2p import SwarmCallback, SwarmError, SwarmWaiting
from swarmp2p.adapters import torch_distributed
from swarmp2p.adapters.torch import save_initial_model
from swarmp2p.testing.local_swarm import LocalSwarm

COLLECTIVE_TIMEOUT = 15
X = torch.randn(16, 4, generator=torch.Generator().manual_seed(0))


@dataclass(frozen=True)
class Case:
    parallelism: str
    method: str = "fedavg"
    share: str | None = None
    dtype: torch.dtype = torch.float32

    def build(self, parallel):
        torch.manual_seed(0)
        model = torch.nn.Sequential(torch.nn.Linear(4, 5), torch.nn.Tanh(), torch.nn.Linear(5, 1)).to(self.dtype)
        model[0].bias.requires_grad_(self.share is None)
        if not parallel or self.parallelism == "none":
            return model
        if self.parallelism == "ddp":
            return DistributedDataParallel(model)
        model[0] = checkpoint_wrapper(model[0])
        fully_shard(model[0])
        return fully_shard(model)


CASES = {
    "scaffold": Case("ddp", "scaffold"),
    "fedprox": Case("fsdp", "fedprox;mu=1", "trainable"),
    "bfloat16": Case("fsdp", dtype=torch.bfloat16),
}


def whole_state(model):
    state = getattr(model, "module", model).state_dict()
    return {name: getattr(value, "full_tensor", value.clone)() for name, value in state.items()}


def train(case, swarm, member, rows, parallel=False, after_step=SwarmCallback.on_batch_end, **options):
    """Train on `rows` of X until the swarm stops. Return the callback, and the model after each round and at the end."""
    model, states = case.build(parallel), []
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)

    def loss(x):
        return (model(x.to(case.dtype))[:, 0] - x[:, 0]).square().mean()

    options = {"weight": len(X), "evaluate": lambda: loss(X).item(), "optimizer": optimizer} | options
    options |= {"on_round": lambda _: states.append(whole_state(model))}
    options |= LocalSwarm(swarm, swarm / "swarm.toml", "").options(member)
    callback = SwarmCallback(swarm / "swarm.toml", model, share=case.share, method=case.method, **options)
    with callback:
        while not callback.stopped:
            optimizer.zero_grad()
            loss(X[rows]).backward()
            optimizer.step()
            after_step(callback)
    return callback, [*states, whole_state(model)]


def error_of(function, *arguments, **options):
    try:
        function(*arguments, **options)
    except SwarmError as error:
        return str(error)
    return None


def main(folder):
    distributed.init_process_group("gloo")
    rank = distributed.get_rank()
    rows, report = slice(rank, None, 2), {"timeouts": 0}

    def step_and_count_timeouts(callback):
        try:
            callback.on_batch_end(0.5 if report["timeouts"] == 0 else None)
        except SwarmWaiting:
            report["timeouts"] += 1
            print("the merge is late", flush=True)

    (folder / f"rank{rank}").mkdir()
    for name, case in CASES.items():
        save_initial_model(case.build(True), folder / f"{name}-first.safetensors", case.share, method=case.method)
        callback, states = train(case, folder / name, "alice", rows, True)
        for number, state in enumerate(states):
            save_file(state, folder / f"{name}-{rank}-{number}.safetensors")
        if rank == 0:
            callback.save(folder / f"{name}-head.safetensors", "head")
        report[f"save {name}"] = error_of(callback.save, folder / f"rank{rank}/{name}.pt", "head")
        report[name] = [str(callback.result.head), *(str(round_.merged) for round_ in callback.history)]

    mistakes = folder / "mistakes"
    report["weight"] = error_of(train, Case("ddp"), mistakes, "alice", rows, True, weight=8 + rank)
    report["evaluate"] = error_of(train, Case("ddp"), mistakes, "alice", rows, True, evaluate=[None, float][rank])
    report["manifest"] = error_of(train, Case("ddp"), folder / "missing", "alice", rows, True)
    report["unwrapped"] = error_of(train, Case("none"), mistakes, "alice", rows, True)

    distributed.barrier()
    distributed.set_timeout(timedelta(seconds=COLLECTIVE_TIMEOUT))
    print("waiting for a slow member", flush=True)
    _, states = train(Case("ddp"), folder / "slow", "alice", rows, True, step_and_count_timeouts, evaluate=lambda: rank)
    save_file(states[-1], folder / f"slow-{rank}.safetensors")

    if rank == 0:
        torch_distributed.RANK_ARRIVAL_TIMEOUT = 0.5
        report["alone"] = error_of(train, Case("none"), mistakes, "alice", rows)
    (folder / f"{rank}.json").write_text(json.dumps(report))
    distributed.barrier()
    distributed.destroy_process_group()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
