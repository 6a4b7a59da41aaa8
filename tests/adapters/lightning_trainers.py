"""Training scripts with a Lightning Trainer, which `test_lightning.py` runs in subprocesses."""

import logging
import os
import signal
import traceback
from contextlib import suppress
from logging.handlers import BufferingHandler
from typing import Any
from unittest.mock import patch

import numpy as np
import torch
from lightning.pytorch import Callback, LightningModule, Trainer
from lightning.pytorch.callbacks import ModelCheckpoint
from safetensors.numpy import load_file
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from swarmp2p import LearnerFailed
from swarmp2p.adapters.lightning import SwarmLightningCallback
from swarmp2p.adapters.training_loop import AggregationWeightProvider
from swarmp2p.testing.local_swarm import LocalSwarm

torch.set_num_threads(1)
logging.getLogger("lightning.pytorch").setLevel(logging.ERROR)

BATCH = 16
QUIET: dict[str, Any] = {
    "logger": False, "enable_checkpointing": False, "enable_progress_bar": False, "enable_model_summary": False,
    "num_sanity_val_steps": 0,
}  # fmt: skip


class Net(LightningModule):
    """Learns the sum of four numbers."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.layers = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Tanh(), torch.nn.Linear(8, 1))

    def loss(self, batch: list[torch.Tensor]) -> torch.Tensor:
        return torch.nn.functional.mse_loss(self.layers(batch[0]), batch[1])

    def training_step(self, batch: list[torch.Tensor], number: int) -> torch.Tensor:
        return self.loss(batch)

    def validation_step(self, batch: list[torch.Tensor], number: int) -> None:
        self.log("val_loss", self.loss(batch))

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.1)


def sums(member: int, samples: int) -> TensorDataset:
    numbers = torch.rand(samples, 4, generator=torch.Generator().manual_seed(member))
    return TensorDataset(numbers, numbers.sum(1, keepdim=True))


def numbers(model: torch.nn.Module) -> dict[str, np.ndarray]:
    return {name: value.detach().numpy().copy() for name, value in model.state_dict().items()}


def reference(rounds: int, interval: int, members: dict[int, int]) -> tuple[dict[str, np.ndarray], ...]:
    """Return the initial model and the result of federated averaging in plain PyTorch.

    Args:
        members: The number of samples of each member.
    """
    models = {member: Net() for member in members}
    head = numbers(Net())
    for round_ in range(rounds):
        for member, model in models.items():
            model.load_state_dict({name: torch.tensor(value) for name, value in head.items()})
            optimizer = model.configure_optimizers()
            for step in range(round_ * interval, (round_ + 1) * interval):
                at = step * BATCH % members[member]
                optimizer.zero_grad()
                model.loss(sums(member, members[member])[at : at + BATCH]).backward()
                optimizer.step()
        updates = {member: numbers(model) for member, model in models.items()}
        total = sum(members.values())
        head = {
            name: (sum(updates[each][name].astype(np.float64) * members[each] for each in members) / total).astype("f")
            for name in head
        }
    return numbers(Net()), head


class ValidationRecorder(Callback):
    """Records the validations that other callbacks see, which must be only the Trainer's own."""

    def __init__(self) -> None:
        self.seen: list[tuple[int, float]] = []

    def on_validation_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        self.seen.append((trainer.global_step, float(trainer.callback_metrics["val_loss"])))


def run_learner(swarm: LocalSwarm, name: str, member: int, samples: int, epochs: int) -> dict[str, Any]:
    """Train as a member, accumulating gradients over two half batches."""
    callback = SwarmLightningCallback(swarm.manifest, metric="val_loss", timeout=600, **swarm.options(name))
    watch = ValidationRecorder()
    trainer = Trainer(
        max_epochs=epochs, accumulate_grad_batches=2, callbacks=[watch, callback], accelerator="cpu", **QUIET
    )  # fmt: skip
    model = Net()
    data = DataLoader(sums(member, samples), batch_size=BATCH // 2)
    trainer.fit(model, data, data)
    assert callback.loop.result is not None
    return {
        "steps": trainer.global_step,
        "model": numbers(model),
        "metrics": [each.metric for each in callback.loop.history],
        "seen": watch.seen,
        "head": str(callback.loop.result.head),
    }


def take_part_as_one(swarm: LocalSwarm, name: str, rank: int, port: int) -> dict[str, np.ndarray]:
    """Train as one of a member's two ranks, with the environment that torchrun sets."""
    os.environ |= {"LOCAL_RANK": f"{rank}", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": f"{port}"}
    callback = SwarmLightningCallback(swarm.manifest, metric="val_loss", timeout=600, **swarm.options(name))
    trainer = Trainer(
        max_epochs=100, callbacks=[callback], accelerator="cpu", devices=2, strategy="ddp",
        use_distributed_sampler=False, **QUIET,
    )  # fmt: skip
    model = Net()
    data = DataLoader(sums(0, 64), BATCH // 2, sampler=DistributedSampler(sums(0, 64), 2, rank, shuffle=False))
    trainer.fit(model, data, data)
    assert trainer.global_step == 12
    assert callback.loop.progress == 1
    return numbers(model)


class CrashAtStep5(Callback):
    """Simulates a crash at step 5."""

    def on_train_batch_end(self, trainer: Trainer, *_: Any) -> None:
        if trainer.global_step == 5:
            raise OSError("broken off")


def what_is_shown(swarm: LocalSwarm, name: str) -> str:
    """Return the traceback that an unknown metric causes."""
    callback = SwarmLightningCallback(swarm.manifest, metric="val_accuracy", timeout=600, **swarm.options(name))
    data = DataLoader(sums(0, 64), batch_size=BATCH)
    try:
        Trainer(max_epochs=1, accelerator="cpu", callbacks=[callback], **QUIET).fit(Net(), data, data)
    except LearnerFailed as error:
        return "".join(traceback.format_exception(error))
    return ""


def break_off_and_go_on(swarm: LocalSwarm, name: str) -> dict[str, Any]:
    """Crash and resume from a checkpoint, with a validation after each epoch of two steps."""

    def member(*callbacks: Callback, **options: Any) -> tuple[Trainer, SwarmLightningCallback]:
        callback = SwarmLightningCallback(swarm.manifest, metric="val_loss", timeout=600, **swarm.options(name))
        # Lightning writes `last.ckpt` only together with another checkpoint, and the fifth and last epoch has none.
        kept = ModelCheckpoint(
            swarm.folder / "checkpoints", monitor="val_loss", save_last=True, save_top_k=-1, every_n_epochs=2
        )
        trainer = Trainer(
            max_epochs=100, accelerator="cpu", callbacks=[callback, kept, *callbacks],
            **QUIET | {"enable_checkpointing": True} | options,
        )  # fmt: skip
        return trainer, callback

    data = DataLoader(sums(0, 2 * BATCH), batch_size=BATCH)
    trial, no_member = member(fast_dev_run=True)
    trial.fit(Net(), data, data)
    first, before = member(CrashAtStep5())
    with suppress(OSError):
        first.fit(Net(), data, data)
    second, after = member()
    model = Net()
    second.fit(model, data, data, ckpt_path="last")
    checkpoint = torch.load(second.checkpoint_callback.last_model_path, weights_only=False)
    assert no_member._loop is None
    return {
        "before": [each.number for each in before.loop.history],
        "after": [each.number for each in after.loop.history],
        "metrics": [each.metric for each in after.loop.history],
        "steps": second.global_step,
        "model": numbers(model),
        "checkpoint": {name: value.numpy() for name, value in checkpoint["state_dict"].items()},
        "head": load_file(after.loop.save(swarm.folder / "head.safetensors", "head")),
    }


def told_to_end_while_waiting(swarm: LocalSwarm, name: str) -> str:
    """Send SIGTERM during training, and return the name of the exception that ends it."""
    callback = SwarmLightningCallback(swarm.manifest, home=swarm.home(name), invitation=swarm.invitation(name))

    class SendSigterm(Callback):
        """Sends the signal before the batch after which the member waits."""

        def on_train_batch_start(self, trainer: Trainer, pl_module: LightningModule, batch: Any, number: int) -> None:
            if trainer.global_step == 1:
                os.kill(os.getpid(), signal.SIGTERM)

    trainer = Trainer(max_epochs=9, callbacks=[SendSigterm(), callback], **QUIET)
    try:
        trainer.fit(Net(), DataLoader(sums(0, 64), batch_size=BATCH))
    except SystemExit as end:
        return type(end).__name__
    return "nothing"


def train_on_growing_data(swarm: LocalSwarm, name: str, reloads: bool) -> dict[str, Any]:
    """Train with one layer in evaluation mode, on 32 rows that become 64 during the second step."""
    model, rows, modes = Net(), [*zip(*sums(0, 32).tensors, strict=True)], set()
    model.layers[1].eval()

    class Grow(Callback):
        def on_train_batch_start(self, trainer: Trainer, *_: Any) -> None:
            modes.add(tuple(layer.training for layer in model.layers))
            if trainer.global_step == 1:
                rows.extend(rows[:])

    logging.getLogger("swarmp2p.adapters.lightning").addHandler(log := BufferingHandler(100))
    callback = SwarmLightningCallback(swarm.manifest, metric="val_loss", **swarm.options(name))
    trainer = Trainer(max_epochs=9, callbacks=[Grow(), callback], reload_dataloaders_every_n_epochs=reloads, **QUIET)
    data: Any = rows
    weights, read_weight = list[int](), AggregationWeightProvider.__call__

    def record_weight(provider: AggregationWeightProvider) -> int:
        weights.append(read_weight(provider))
        return weights[-1]

    with patch.object(AggregationWeightProvider, "__call__", record_weight):
        trainer.fit(model, DataLoader(data, BATCH), DataLoader(sums(0, 16), BATCH))
    return {"modes": modes, "weights": weights, "warnings": [record.getMessage() for record in log.buffer]}
