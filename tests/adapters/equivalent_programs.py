"""One training, written in the ways that `test_equivalent_programs.py` compares. Each runs in a subprocess.

South trains on 32 of its table's 200 rows, and every optimizer step sees all 32. The order of the rows is then irrelevant.
"""

import logging
import warnings
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from logging.handlers import BufferingHandler
from typing import Any

import lightning.pytorch as lightning
import torch
import transformers
from accelerate import Accelerator
from torch.utils.data import BatchSampler, DataLoader, Subset, SubsetRandomSampler, WeightedRandomSampler

from swarmp2p import BlockingSwarmPeer, TorchLearner
from swarmp2p.adapters.lightning import SwarmLightningCallback
from swarmp2p.adapters.torch import SwarmCallback
from swarmp2p.adapters.torch_weights import TorchModel
from swarmp2p.adapters.transformers import SwarmTrainerCallback
from swarmp2p.testing.local_swarm import local_swarm
from tests.adapters.lightning_trainers import QUIET

ROUNDS = 4
INTERVAL = 20
LEARNING_RATE = 0.02
SOUTH_ROWS = range(100, 132)
NORTH_ROWS = range(48)
INPUTS = torch.rand(200, 4, generator=torch.Generator().manual_seed(0))
TARGETS = INPUTS.sum(1, keepdim=True) + (torch.arange(200)[:, None] >= 100)
TABLE = [{"x": x, "y": y} for x, y in zip(INPUTS, TARGETS, strict=True)]


@dataclass(frozen=True)
class Program:
    rows: str = "subset"
    accumulates: int = 1
    wrapper: str | None = None
    has_personal_head: bool = False
    interrupted_at: int | None = None
    """The batch at which the program fails once, before it is started again."""
    runs_again: bool = False
    """Whether it is started once more after the swarm has ended."""

    @property
    def share(self):
        return ["!head.*"] if self.has_personal_head else None


class PowerFailureError(Exception):
    pass


class Net(torch.nn.Module):
    def __init__(self, interrupted_at=None):
        super().__init__()
        torch.manual_seed(0)
        self.body = torch.nn.Linear(4, 8)
        self.head = torch.nn.Linear(8, 1)
        self.batches = 0
        self.interrupted_at = interrupted_at

    def forward(self, x, y):
        if self.interrupted_at is not None:
            self.batches += 1
            if self.batches == self.interrupted_at:
                raise PowerFailureError
        return {"loss": torch.nn.functional.mse_loss(self.head(self.body(x).tanh()), y)}


class LightningNet(Net, lightning.LightningModule):
    def training_step(self, batch, _):
        return self(**batch)["loss"]

    def configure_optimizers(self):
        return make_optimizer(self)


def make_optimizer(model):
    return torch.optim.SGD(model.parameters(), LEARNING_RATE)


class OwnSampler:
    def __iter__(self):
        return (SOUTH_ROWS[index] for index in torch.randperm(len(self)).tolist())

    def __len__(self):
        return len(SOUTH_ROWS)


def make_loader(program):
    size = len(SOUTH_ROWS) // program.accumulates
    if program.rows == "subset":
        return DataLoader(Subset(TABLE, SOUTH_ROWS), size, shuffle=True)
    if program.rows == "batch sampler":
        return DataLoader(TABLE, batch_sampler=BatchSampler(SubsetRandomSampler(SOUTH_ROWS), size, drop_last=False))
    weights = [float(row in SOUTH_ROWS) for row in range(len(TABLE))]
    samplers = {
        "subset sampler": SubsetRandomSampler(SOUTH_ROWS),
        "weighted sampler": WeightedRandomSampler(weights, len(SOUTH_ROWS), replacement=False),
        "own sampler": OwnSampler(),
    }
    return DataLoader(TABLE, size, sampler=samplers[program.rows])


def wrap(program, model, optimizer, loader):
    match program.wrapper:
        case "compile":
            return torch.compile(model, backend="eager"), optimizer, loader
        case "accelerate":
            return Accelerator(cpu=True).prepare(model, optimizer, loader)
        case "ddp":
            if not torch.distributed.is_initialized():
                torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)
            return torch.nn.parallel.DistributedDataParallel(model), optimizer, loader
        case "opacus":  # Without noise or clipping, Opacus computes the ordinary gradient.
            from opacus import PrivacyEngine

            return PrivacyEngine().make_private(
                module=model,
                optimizer=optimizer,
                data_loader=loader,
                noise_multiplier=0,
                max_grad_norm=1e6,
                poisson_sampling=False,
            )
    return model, optimizer, loader


def make_step(model, optimizer, accumulates=1):
    batches = 0

    def step(batch):
        nonlocal batches
        (model(**batch)["loss"] / accumulates).backward()
        batches += 1
        if batches % accumulates == 0:
            optimizer.step()
            optimizer.zero_grad()

    return step


def run_learner(program, manifest, options):
    model = Net(program.interrupted_at)
    wrapped, optimizer, loader = wrap(program, model, make_optimizer(model), make_loader(program))
    step = make_step(wrapped, optimizer, program.accumulates)
    learner = TorchLearner(wrapped, loader, step, share=program.share, optimizer=optimizer)
    with BlockingSwarmPeer(manifest, learner=learner, **options) as peer:
        peer.run()
    return model


def run_loop(program, manifest, options):
    model = Net(program.interrupted_at)
    wrapped, optimizer, loader = wrap(program, model, make_optimizer(model), make_loader(program))
    step = make_step(wrapped, optimizer, program.accumulates)
    with SwarmCallback(
        manifest, wrapped, weight=len(SOUTH_ROWS), share=program.share, optimizer=optimizer, **options
    ) as swarm:
        while not swarm.stopped:
            for batch in loader:
                step(batch)
                swarm.on_batch_end()
                if swarm.stopped:
                    break
    return model


def run_trainer(program, manifest, options):
    model = Net(program.interrupted_at)
    loader = make_loader(program)

    class Trainer(transformers.Trainer):
        def get_train_dataloader(self):
            return self.accelerator.prepare(loader)

    arguments = transformers.TrainingArguments(
        manifest.parent / "trainer",
        max_steps=1000,
        gradient_accumulation_steps=program.accumulates,
        learning_rate=LEARNING_RATE,
        optim="sgd",
        lr_scheduler_type="constant",
        max_grad_norm=0,
        torch_compile_backend="eager" if program.wrapper == "compile" else None,
        save_strategy="no",
        report_to=[],
        use_cpu=True,
        disable_tqdm=True,
    )
    trainer = Trainer(model, arguments, train_dataset=loader.dataset)
    callback = SwarmTrainerCallback(manifest, trainer, share=program.share, **options)
    trainer.add_callback(callback)
    try:
        trainer.train()
    finally:
        callback.close()
    return model


def run_lightning(program, manifest, options):
    model = LightningNet(program.interrupted_at)
    callback = SwarmLightningCallback(manifest, share=program.share, **options)
    trainer = lightning.Trainer(
        max_epochs=1000, accelerator="cpu", accumulate_grad_batches=program.accumulates, callbacks=[callback], **QUIET
    )
    trainer.fit(torch.compile(model, backend="eager") if program.wrapper == "compile" else model, make_loader(program))
    return model


ADAPTERS: dict[str, Callable[..., Net]] = {
    "TorchLearner": run_learner,
    "SwarmCallback": run_loop,
    "SwarmTrainerCallback": run_trainer,
    "SwarmLightningCallback": run_lightning,
}


def _whole_batch(rows):
    return {"x": INPUTS[rows], "y": TARGETS[rows]}


def train_without_swarm(program):
    """Return south's tensors after federated averaging in plain PyTorch."""
    sites = {rows: Net() for rows in (NORTH_ROWS, SOUTH_ROWS)}
    for _ in range(ROUNDS):
        for rows, model in sites.items():
            step = make_step(model, make_optimizer(model))
            for _ in range(INTERVAL):
                step(_whole_batch(rows))
        states = {rows: model.state_dict() for rows, model in sites.items()}
        merged = {
            name: sum(len(rows) * state[name] for rows, state in states.items()) / sum(map(len, sites))
            for name in states[SOUTH_ROWS]
            if not (program.has_personal_head and name.startswith("head."))
        }
        for model in sites.values():
            model.load_state_dict(merged, strict=False)
    return sites[SOUTH_ROWS].state_dict()


def compare_with_plain_training(
    adapter: str, changes: dict[str, Any], folder, rpc
) -> tuple[float, list[str], list[str]]:
    """Train south's program beside north. Return its largest error and the log's warnings."""
    warnings.simplefilter("ignore")
    log = BufferingHandler(1000)
    log.setLevel(logging.WARNING)
    logging.getLogger("swarmp2p").addHandler(log)
    program = Program(**changes)
    model = Net()
    step = make_step(model, make_optimizer(model))
    north = TorchLearner(model, [_whole_batch(NORTH_ROWS)], step, weight=len(NORTH_ROWS), share=program.share)
    first = TorchModel(model, program.share).get_weights()
    terms = {"rounds": ROUNDS, "sync_interval": INTERVAL, "fraction": 1.0, "min_updates": 2}
    with (
        local_swarm(first, ["north", "south"], folder=folder, rpc=rpc, **terms) as swarm,
        BlockingSwarmPeer(swarm.manifest, learner=north, **swarm.options("north")) as peer,
    ):
        options = swarm.options("south") | {"timeout": 600}
        if program.interrupted_at:
            with suppress(Exception):
                ADAPTERS[adapter](program, swarm.manifest, options)
            assert 0 < peer.status().merged_rounds < ROUNDS
        trained = ADAPTERS[adapter](replace(program, interrupted_at=None), swarm.manifest, options)
        peer.run()
        if program.runs_again:
            after_end = {} if adapter == "TorchLearner" else {"after_end": "load"}
            trained = ADAPTERS[adapter](program, swarm.manifest, options | after_end)
    expected = train_without_swarm(program)
    error = max((tensor - expected[name]).abs().max().item() for name, tensor in trained.state_dict().items())
    return error, [record.getMessage() for record in log.buffer]


def restart_on_two_ranks(parallelism, swarm, rank, port) -> float:
    """Train a personal head on two ranks, start again after the end, and return the largest error of this rank."""
    from torch.distributed.fsdp import fully_shard

    warnings.simplefilter("ignore")
    torch.distributed.init_process_group("gloo", f"tcp://127.0.0.1:{port}", rank=rank, world_size=2)
    states = []
    for _ in range(2):
        model = Net()
        wrapped = fully_shard(model) if parallelism == "fsdp" else torch.nn.parallel.DistributedDataParallel(model)
        step = make_step(wrapped, make_optimizer(model))
        options = swarm.options("south") | {"share": ["!head.*"], "after_end": "load", "timeout": 600}
        with SwarmCallback(swarm.manifest, wrapped, weight=len(SOUTH_ROWS), **options) as callback:
            while not callback.stopped:
                step(_whole_batch(SOUTH_ROWS[rank::2]))
                callback.on_batch_end()
        states.append(
            {name: getattr(value, "full_tensor", value.clone)() for name, value in model.state_dict().items()}
        )
    torch.distributed.destroy_process_group()
    assert not torch.equal(states[0]["head.bias"], Net().head.bias)
    return max((value - states[0][name]).abs().max().item() for name, value in states[1].items())
