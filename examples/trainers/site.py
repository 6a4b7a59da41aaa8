"""A site's training code: an ordinary Hugging Face `Trainer` run, plus the callback that makes it a swarm member."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal, TypeAlias

import torch
from transformers import EvalPrediction, PrinterCallback, Trainer, TrainerCallback, TrainingArguments
from transformers.utils import logging

from swarmp2p import SwarmTrainerCallback
from swarmp2p.testing.local_swarm import LocalSwarm

logging.disable_progress_bar()
logging.set_verbosity_error()  # Otherwise it lists each tensor of a new classifier that the pretrained model lacks.

Samples: TypeAlias = list[dict[str, Any]]

HAS_BF16 = bool(torch.cpu.get_capabilities().get("avx512_bf16"))
"""Whether the processor supports bfloat16, which halves the time for large models.

On other processors, bfloat16 is slower than float32.
"""


@dataclass(frozen=True, kw_only=True)
class Recipe:
    """The model and the training settings on which all sites agree."""

    build: Callable[[], torch.nn.Module]
    """A function that creates the model."""
    share: Literal["trainable"] | None = None
    """The tensors to share with the swarm, or `None` for all."""
    tokenizer: Any = None
    collator: Any = None
    """The function that collates samples into a batch, or `None` for the `Trainer`'s default."""
    metric: Literal["accuracy", "loss"] = "accuracy"
    bf16: bool = False
    """Whether to use mixed precision. The trained and shared tensors stay float32."""
    batch: int
    learning_rate: float
    rounds: int
    interval: int
    """The number of optimizer steps between two merges."""
    pause_every: int = 1
    """The number of rounds between a site's evaluations and checkpoints."""

    def model(self) -> torch.nn.Module:
        """Build the model with a fixed seed, so that its new layers are initialized identically every time."""
        torch.manual_seed(1)
        return self.build()


def train(
    recipe: Recipe,
    samples: Samples,
    held_out: Mapping[str, Samples],
    folder: Path,
    swarm: LocalSwarm | None = None,
    callbacks: Sequence[TrainerCallback] = (),
) -> None:
    """Train a model, and save the measured metrics in the directory's `trainer_state.json`.

    Args:
        recipe: The model and the training settings.
        samples: The training samples.
        held_out: The evaluation samples of each site that this run represents. The run trains on as many batches as
            those sites would together.
        folder: The `Trainer`'s output directory, which has the member's name.
        swarm: The swarm to join, or `None` to train alone.
        callbacks: Additional callbacks for the `Trainer`.
    """
    torch.set_num_threads(1)  # The other sites compute at the same time.
    interval = recipe.interval * len(held_out)
    arguments = TrainingArguments(
        str(folder), max_steps=interval * recipe.rounds, learning_rate=recipe.learning_rate,
        per_device_train_batch_size=recipe.batch, per_device_eval_batch_size=max(map(len, held_out.values())),
        eval_strategy="steps", eval_steps=interval * recipe.pause_every,
        save_strategy="no" if swarm is None else "steps", save_steps=interval * recipe.pause_every, save_total_limit=1,
        report_to=[], disable_tqdm=True, use_cpu=True, bf16=recipe.bf16,
    )  # fmt: skip
    trainer = Trainer(
        recipe.model(), arguments, recipe.collator, samples, dict(held_out), processing_class=recipe.tokenizer,
        compute_metrics=_compute_accuracy if recipe.metric == "accuracy" else None, callbacks=list(callbacks),
    )  # fmt: skip
    trainer.remove_callback(PrinterCallback)
    if swarm is None:
        trainer.train()
    else:
        member = SwarmTrainerCallback(
            swarm.manifest, trainer, share=recipe.share, on_round=lambda _: None,
            **swarm.options(folder.name),
        )  # fmt: skip
        trainer.add_callback(member)
        trainer.train(resume_from_checkpoint=member.last_checkpoint())
    trainer.save_state()


def _compute_accuracy(prediction: EvalPrediction) -> dict[str, Any]:
    logits: Any = prediction.predictions
    return {"accuracy": float((logits.argmax(-1) == prediction.label_ids).mean())}
