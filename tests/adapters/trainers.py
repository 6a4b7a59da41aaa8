"""Training scripts with a Hugging Face Trainer, which `test_transformers.py` runs in subprocesses."""

import logging
import os
from collections.abc import Iterator
from contextlib import suppress
from logging.handlers import BufferingHandler
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import torch
from peft import LoraConfig, PeftModel, get_peft_model
from safetensors.numpy import load_file
from transformers import (
    BertConfig,
    BertForSequenceClassification,
    BertTokenizer,
    Trainer,
    TrainerCallback,
    TrainerState,
    TrainingArguments,
)

from swarmp2p.adapters.torch_weights import TorchModel, save_initial_model
from swarmp2p.adapters.transformers import SwarmTrainerCallback
from swarmp2p.core.errors import SwarmError
from swarmp2p.testing.local_swarm import LocalSwarm

os.environ["HF_HUB_OFFLINE"] = "1"
torch.set_num_threads(1)

BATCH = 16


def new_model() -> BertForSequenceClassification:
    """Return a seeded model without dropout, so that training is deterministic."""
    torch.manual_seed(0)
    config = BertConfig(
        vocab_size=20, hidden_size=8, num_hidden_layers=1, num_attention_heads=2, intermediate_size=16,
        max_position_embeddings=6, hidden_dropout_prob=0.0, attention_probs_dropout_prob=0.0,
    )  # fmt: skip
    return BertForSequenceClassification(config)


def sentences(member: int, samples: int) -> list[dict[str, torch.Tensor]]:
    """Return token sequences whose label says whether the first token is greater than 9."""
    words = torch.randint(0, 20, (samples, 6), generator=torch.Generator().manual_seed(member))
    return [{"input_ids": line, "labels": (line[0] > 9).long()} for line in words]


def trainer(folder: Path, model: torch.nn.Module, data: Any, **arguments: Any) -> Trainer:
    """Return a deterministic Trainer that accumulates gradients over two half batches."""
    defaults: dict[str, Any] = {
        "per_device_train_batch_size": BATCH // 2, "gradient_accumulation_steps": 2,
        "train_sampling_strategy": "sequential", "learning_rate": 0.1,
        "optim": "sgd", "lr_scheduler_type": "constant", "max_grad_norm": 0.0,
        "save_strategy": "no", "report_to": [], "use_cpu": True, "disable_tqdm": True,
    }  # fmt: skip
    return Trainer(
        model, TrainingArguments(str(folder), **defaults | arguments),
        train_dataset=data, eval_dataset=data, compute_loss_func=accumulated_loss,
    )  # fmt: skip


def accumulated_loss(outputs: Any, labels: torch.Tensor, num_items_in_batch: int | None = None) -> torch.Tensor:
    total = torch.nn.functional.cross_entropy(outputs.logits, labels, reduction="sum")
    return total / (num_items_in_batch or len(labels))


def numbers(model: torch.nn.Module) -> dict[str, np.ndarray]:
    return {name: value.detach().numpy().copy() for name, value in model.state_dict().items()}


def run_learner(swarm: LocalSwarm, name: str, member: int, samples: int, steps: int) -> dict[str, Any]:
    own = trainer(swarm.folder / f"trainer-{name}", new_model(), sentences(member, samples), max_steps=steps)
    callback = SwarmTrainerCallback(swarm.manifest, own, metric="eval_loss", timeout=600, **swarm.options(name))
    own.add_callback(callback)
    own.train()
    result = callback.loop.result
    assert result is not None
    return {
        "steps": own.state.global_step,
        "model": numbers(own.model),
        "metrics": [each.metric for each in callback.loop.history],
        "loss": own.evaluate()["eval_loss"],
        "head": str(result.head),
    }


def reference(rounds: int, interval: int, members: dict[int, int]) -> tuple[dict[str, np.ndarray], ...]:
    """Return the initial model and the result of federated averaging in plain PyTorch.

    Args:
        members: The number of samples of each member.
    """
    models = {member: new_model() for member in members}
    optimizers = {member: torch.optim.SGD(model.parameters(), lr=0.1) for member, model in models.items()}
    batches = {member: sentences(member, samples) for member, samples in members.items()}
    head = numbers(new_model())
    for round_ in range(rounds):
        updates = {}
        for member, model in models.items():
            model.load_state_dict({name: torch.tensor(value) for name, value in head.items()})
            for step in range(round_ * interval, (round_ + 1) * interval):
                optimizers[member].zero_grad()
                at = step * BATCH % members[member]
                batch = batches[member][at : at + BATCH]
                words, labels = (torch.stack([line[key] for line in batch]) for key in ("input_ids", "labels"))
                torch.nn.functional.cross_entropy(model(words).logits, labels).backward()
                optimizers[member].step()
            updates[member] = numbers(model)
        total = sum(members.values())
        head = {
            name: sum(updates[each][name].astype(np.float64) * members[each] for each in members) / total
            for name in head
        }
        head = {name: value.astype(np.float32) for name, value in head.items()}
    return numbers(new_model()), head


def take_part_as_one(swarm: LocalSwarm, name: str, rank: int, port: int) -> dict[str, np.ndarray]:
    """Train as one of a member's two ranks, with the environment that torchrun sets."""
    os.environ |= {"RANK": f"{rank}", "LOCAL_RANK": f"{rank}", "WORLD_SIZE": "2"}
    os.environ |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": f"{port}"}
    own = trainer(
        swarm.folder / "trainer", new_model(), sentences(0, 64),
        max_steps=100, gradient_accumulation_steps=1, ddp_backend="gloo",
    )  # fmt: skip
    own.add_callback(SwarmTrainerCallback(swarm.manifest, own, metric="eval_loss", timeout=600, **swarm.options(name)))
    own.train()
    assert own.state.global_step == 12
    own.end()
    return numbers(own.model)


def what_is_said(swarm: LocalSwarm, name: str) -> dict[str, str]:
    """Return the error message for each invalid setup."""
    own = trainer(swarm.folder / "trainer", new_model(), sentences(0, 64), max_steps=2)
    endless = trainer(swarm.folder / "trainer", new_model(), Endless(), max_steps=2)
    spread = trainer(swarm.folder / "trainer", new_model(), sentences(0, 64), max_steps=2)
    adapted = trainer(swarm.folder / "trainer", new_adapters(), sentences(0, 64), max_steps=2)
    spread.is_fsdp_enabled = True

    def make(trainer: Any, **options: Any) -> SwarmTrainerCallback:
        return SwarmTrainerCallback(swarm.manifest, trainer, timeout=600, **swarm.options(name), **options)

    def train(trainer: Trainer, **options: Any) -> None:
        callback = make(trainer, **options)
        trainer.add_callback(callback)
        try:
            trainer.train()
        finally:
            trainer.remove_callback(callback)

    said = {}
    for what, mistake in {
        "model": lambda: make(own.model),
        "argument": lambda: make(own, metrics="eval_loss"),
        "two": lambda: make(own, metric="eval_loss", evaluate=lambda: 1.0),
        "length": lambda: train(endless),
        "spread": lambda: make(spread).on_train_begin(own.args, own.state, own.control, model=own.model),
        "share": lambda: train(adapted),
        "metric": lambda: train(own, metric="accuracy"),
    }.items():
        try:
            mistake()
        except SwarmError as error:
            said[what] = str(error)
    return said


class Endless(torch.utils.data.IterableDataset):
    """A streaming dataset without a length."""

    def __iter__(self) -> Iterator[dict[str, torch.Tensor]]:
        while True:
            yield from sentences(0, 64)


def new_adapters() -> PeftModel:
    return get_peft_model(new_model(), LoraConfig(task_type="SEQ_CLS", r=2, target_modules=["query", "value"]))


def adapters() -> dict[str, np.ndarray]:
    """Return the LoRA model's tensors that `save_initial_model` writes."""
    return {name: value.numpy() for name, value in TorchModel(new_adapters(), "trainable").get_weights().items()}


def adapt(swarm: LocalSwarm, name: str, member: int, steps: int) -> dict[str, Any]:
    """Train LoRA adapters on a frozen model."""
    model = new_adapters()
    before = numbers(model)
    own = trainer(swarm.folder / f"trainer-{name}", model, sentences(member, 32), max_steps=steps)
    callback = SwarmTrainerCallback(swarm.manifest, own, timeout=600, **swarm.options(name))
    own.add_callback(callback)
    own.train()
    path = callback.loop.save(swarm.folder / f"{name}.safetensors", "head")
    return {"steps": own.state.global_step, "before": before, "after": numbers(model), "head": load_file(path)}


class InterruptAtStep5(TrainerCallback):
    """Simulates Ctrl-C at step 5."""

    def on_step_end(self, args: Any, state: TrainerState, control: Any, **at: Any) -> None:
        if state.global_step == 5:
            raise KeyboardInterrupt


class EvaluationRecorder(TrainerCallback):
    """Records the evaluation losses that other callbacks receive."""

    def __init__(self) -> None:
        self.losses: dict[int, float] = {}

    def on_evaluate(self, args: Any, state: TrainerState, control: Any, metrics: dict[str, float], **at: Any) -> None:
        assert state.global_step not in self.losses
        self.losses[state.global_step] = metrics["eval_loss"]


def break_off_and_go_on(swarm: LocalSwarm, name: str) -> dict[str, Any]:
    """Interrupt and resume from a checkpoint, with an evaluation at each merge and `load_best_model_at_end`."""

    def member(**more: Any) -> tuple[Trainer, SwarmTrainerCallback, EvaluationRecorder]:
        own = trainer(
            swarm.folder / "trainer", new_model(), sentences(0, 64),
            max_steps=100, optim="adamw_torch", learning_rate=0.01, gradient_accumulation_steps=1,
            eval_strategy="steps", eval_steps=2, save_strategy="steps", save_steps=2, load_best_model_at_end=True,
        )  # fmt: skip
        options = swarm.options(name) | more
        callback = SwarmTrainerCallback(swarm.manifest, own, metric="eval_loss", timeout=600, **options)
        watch = EvaluationRecorder()
        own.add_callback(callback)
        own.add_callback(watch)
        return own, callback, watch

    first, before, _ = member()
    first.add_callback(InterruptAtStep5())
    with suppress(KeyboardInterrupt):
        first.train()
    second, after, watch = member()
    second.train(resume_from_checkpoint=True)
    late, _, _ = member(after_end="load")
    late.train()
    return {
        "before": [each.number for each in before.loop.history],
        "after": [each.number for each in after.loop.history],
        "steps": [second.state.global_step, late.state.global_step],
        "updates": int(second.optimizer.state_dict()["state"][0]["step"]),
        "losses": watch.losses,
        "metrics": [each.metric for each in after.loop.history],
        "best": str(second.state.best_model_checkpoint),
        "models": [numbers(second.model), numbers(late.model)],
        "head": load_file(after.loop.save(swarm.folder / "head.safetensors", "head")),
    }


def go_on_after_half_a_checkpoint(swarm: LocalSwarm, name: str) -> dict[str, Any]:
    """Run a LoRA script twice. The first run leaves incomplete checkpoints, as if it was killed while saving."""
    folder, began = swarm.folder / "trainer", []

    def program(*callbacks: TrainerCallback) -> tuple[Trainer, SwarmTrainerCallback]:
        own = trainer(
            folder, new_adapters(), sentences(0, 64), max_steps=100, optim="adamw_torch", learning_rate=0.01,
            save_strategy="steps", save_steps=1,
        )  # fmt: skip
        member = SwarmTrainerCallback(swarm.manifest, own, timeout=600, **swarm.options(name))
        for callback in (member, *callbacks):
            own.add_callback(callback)
        began.append(member.last_checkpoint())
        own.train(resume_from_checkpoint=began[-1])
        return own, member

    with suppress(KeyboardInterrupt):
        program(InterruptAtStep5())
    (folder / "checkpoint-4" / "trainer_state.json").unlink()
    os.truncate(folder / "checkpoint-3" / "trainer_state.json", 20)
    own, member = program()
    return {
        "began": began,
        "steps": own.state.global_step,
        "updates": {int(each["step"]) for each in own.optimizer.state_dict()["state"].values()},
        "last": member.last_checkpoint(),
        "model": numbers(own.model),
        "head": load_file(member.loop.save(swarm.folder / "head.safetensors", "head")),
    }


TEMPLATE = "{% for message in messages %}{{ message.content }} [SEP] {% endfor %}"


def new_tokenizer(last_word: str = "patient", **settings: Any) -> BertTokenizer:
    words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "the", last_word]
    return BertTokenizer({word: at for at, word in enumerate(words)}, **{"chat_template": TEMPLATE} | settings)


def write_first_model_with_tokenizer(path: Path) -> None:
    save_initial_model(new_model(), path, vocabulary=new_tokenizer())


def what_is_said_of_tokenizers(swarm: LocalSwarm, name: str) -> dict[str, str]:
    """Return the errors and warnings that each tokenizer causes at the start of training."""
    new_tokenizer().save_pretrained(swarm.folder / "tokenizer")
    said = {}
    for what, tokenizer in {
        "same": BertTokenizer.from_pretrained(swarm.folder / "tokenizer"),
        "words": new_tokenizer("guest"),
        "template": new_tokenizer(chat_template=TEMPLATE.replace("[SEP]", "[CLS]")),
        "no template": new_tokenizer(chat_template=None),
        "case": new_tokenizer(do_lower_case=False),
    }.items():
        own, log = trainer(swarm.folder / "trainer", new_model(), sentences(0, 64)), BufferingHandler(100)
        own.processing_class = tokenizer
        member = SwarmTrainerCallback(swarm.manifest, own, timeout=600, **swarm.options(name))
        logging.getLogger("swarmp2p.ml.merge").addHandler(log)
        try:
            member.on_train_begin(own.args, own.state, own.control, model=own.model)
            said[what] = " ".join(record.getMessage() for record in log.buffer)
        except SwarmError as error:
            said[what] = f"{type(error).__name__}: {error}"
        finally:
            member.close()
    return said


class NormalizedRegression(torch.nn.Module):
    """A model with a frozen normalization layer in evaluation mode, which it may keep there by overriding `train`."""

    def __init__(self, insists: bool = False) -> None:
        super().__init__()
        self.norm = torch.nn.BatchNorm1d(2).requires_grad_(False).eval()
        self.head = torch.nn.Linear(2, 1)
        self._insists = insists

    def train(self, mode: bool = True) -> "NormalizedRegression":
        super().train(mode)
        self.norm.train(mode and not self._insists)
        return self

    def forward(self, x: torch.Tensor) -> dict[str, torch.Tensor]:
        return {"loss": self.head(self.norm(x)).square().mean()}


def warnings_about_modes(folder: Path) -> dict[str, list[str]]:
    """Return the callback's warnings after two steps of several models, in swarms that are mocked."""
    models = {"kept": NormalizedRegression(), "insists": NormalizedRegression(True), "whole": NormalizedRegression()}
    models["whole"].head.eval()
    warnings = {}
    for name, model in models.items():
        logging.getLogger("swarmp2p.adapters.transformers").addHandler(log := BufferingHandler(100))
        own = trainer(folder, model, [{"x": torch.randn(2)} for _ in range(BATCH)], max_steps=2)
        own.compute_loss_func = None
        own.add_callback(SwarmTrainerCallback(trainer=own, home=folder, create={"invite": []}))
        with patch("swarmp2p.adapters.torch_trainer.TrainingLoop") as loop:
            loop.return_value.stopped = loop.return_value.__enter__.return_value.stopped = False
            loop.return_value._learner.is_training = False
            own.train()
        warnings[name] = [record.getMessage() for record in log.buffer]
    return warnings
