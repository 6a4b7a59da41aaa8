"""A project's training script that runs under DDP, FSDP2 or Accelerate, as data/mode.txt says. The default is DDP."""

import json
import os
import threading
from pathlib import Path

import torch
from safetensors.torch import save_file
from torch import distributed
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from swarmp2p import SwarmCallback, partition_indices, register_checkpoint, run_config

mode = Path("data/mode.txt").read_text() if Path("data/mode.txt").exists() else "ddp"
if mode == "accelerate":
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True)
else:
    distributed.init_process_group("gloo")
rank, ranks = distributed.get_rank(), distributed.get_world_size()
assert run_config() == {}

x = torch.randn(256, 8, generator=torch.Generator().manual_seed(len(mode)))
y = (x[:, 0] > 0).long()
dataset = TensorDataset(x[partition_indices(y)], y[partition_indices(y)])
layers = [torch.nn.Linear(8, 8), torch.nn.BatchNorm1d(8), torch.nn.Linear(8, 8), torch.nn.Linear(8, 3)]
layers[2].weight = layers[0].weight
model = module = torch.nn.Sequential(*layers)
if mode == "fsdp":
    from torch.distributed.fsdp import fully_shard

    fully_shard(layers[3])
    fully_shard(model)
elif mode == "ddp":
    model = torch.nn.parallel.DistributedDataParallel(module)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)
if mode == "accelerate":
    model, optimizer, loader = accelerator.prepare(model, optimizer, DataLoader(dataset, 16))
else:
    loader = DataLoader(dataset, 16, sampler=DistributedSampler(dataset))


@torch.no_grad()
def evaluate():
    return (model.eval()(x).argmax(dim=1) == y).float().mean()


def wait_to_be_killed_once():
    marker = Path("results/interrupted")
    if rank == 1 and Path("data/interrupt.txt").exists() and callback.progress > 0.4 and not marker.exists():
        marker.touch()
        print("rank 1 waits to be killed")
        threading.Event().wait()


seen, counts = [], {"steps": 0}
register_checkpoint(optimizer=optimizer, counts=counts)
options = {"method": "fedprox;mu=0.1", "optimizer": optimizer, "restore_best_weights": True}
with SwarmCallback(model=model, weight=len(dataset), evaluate=evaluate, **options) as callback:
    while not callback.stopped:
        for inputs, targets in loader:
            optimizer.zero_grad()
            torch.nn.functional.cross_entropy(model(inputs), targets).backward()
            optimizer.step()
            counts["steps"] += 1
            seen.append([callback.on_batch_end(), callback.stopped, callback.progress])
            wait_to_be_killed_once()
            if callback.stopped:
                break

state = {name: getattr(value, "full_tensor", value.clone)() for name, value in module.state_dict().items()}
save_file(state, f"results/rank{rank}.safetensors")
summary = {"ranks": ranks, "seen": seen, "rounds": [*map(str, callback.history)], "best": str(callback.result.best)}
Path(f"results/rank{rank}.json").write_text(json.dumps(summary | counts))
assert os.environ["WORLD_SIZE"] == str(ranks)
distributed.destroy_process_group()
