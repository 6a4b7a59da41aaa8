"""Swarm learning with the Hugging Face `Trainer`, through a callback for whole models and PEFT adapters."""

import json
import logging
import math
from pathlib import Path
from typing import Any, Unpack

from torch.nn import Module
from transformers import Trainer, TrainerCallback, TrainerControl, TrainerState, TrainingArguments
from transformers.trainer import TRAINER_STATE_NAME
from transformers.trainer_utils import PREFIX_CHECKPOINT_DIR, IntervalStrategy, SaveStrategy

from swarmp2p.adapters.hpe_swarm_learning_arguments import explain_missing_callback_arguments
from swarmp2p.adapters.keywords import CallbackKeywords
from swarmp2p.adapters.tensor_selection import SharedTensorSelector
from swarmp2p.adapters.torch_modes import normalization_layers_kept_in_evaluation_mode
from swarmp2p.adapters.torch_trainer import BaseTrainerSwarmCallback, sharded_training_unsupported_error
from swarmp2p.common.tracebacks import simplify_user_facing_errors
from swarmp2p.core.errors import ConfigError

_log = logging.getLogger(__name__)

TIMING_METRIC_SUFFIXES = ("_runtime", "_per_second", "_time")
"""The name suffixes of the results of `Trainer.evaluate` that measure speed and are not metrics."""


class SwarmTrainerCallback(BaseTrainerSwarmCallback, TrainerCallback):
    """A callback that makes a Hugging Face `Trainer` a member of a swarm.

    `trainer.train()` starts from the swarm's model, merges every `sync_interval` optimizer steps, and ends when the
    swarm stops. If its steps run out first, the swarm stops before the model forgets this site's data.

    During and after training, the `loop` attribute is a `TrainingLoop` that provides `history`, `result` and `save`.
    `close()` stops the peer of an interrupted run, which the next run also does automatically.

    Args:
        manifest: The swarm's manifest file. Omit it with `ticket` or `create`, and in a project's training script.
        trainer: The `Trainer` whose model takes part.
        metric: The result of `trainer.evaluate()` to report as the swarm's metric, such as `"eval_loss"`. With `None`,
            no metrics are reported unless `evaluate` is given.
        share: The tensors to share, as in `SwarmCallback`. Defaults to all tensors, or to the trainable ones for a
            model with PEFT adapters.
        method: The training method of a new swarm, `"auto"` (the default) or `"fedavg"`. A joining member takes the
            swarm's (see docs/guides/training/non-iid-data.md).
        **options: Arguments of `TrainingLoop`, such as `ticket`, `create`, `weight`, `evaluate` and `on_round`, and
            of `SwarmPeer.open`, such as `home`. Here, `weight` defaults to the number of
            training samples.

    Raises:
        ConfigError: If `trainer` is not a `Trainer`, or an option is invalid.

    Example:
        ```python
        trainer.add_callback(SwarmTrainerCallback(trainer=trainer, ticket=ticket, home="state", metric="eval_loss"))
        trainer.train()
        ```
    """

    @simplify_user_facing_errors()
    @explain_missing_callback_arguments("manifest")
    def __init__(
        self,
        manifest: str | Path | None = None,
        trainer: Trainer | None = None,
        *,
        metric: str | None = None,
        share: SharedTensorSelector = None,
        method: str = "auto",
        **options: Unpack[CallbackKeywords],
    ) -> None:
        if not isinstance(trainer, Trainer):
            raise ConfigError(
                f"Expected `trainer` to be a transformers.Trainer, but got {type(trainer).__name__}.",
                "Pass the transformers.Trainer instance itself.",
            )
        # The Trainer does the same for metric_for_best_model.
        if metric is not None and not metric.startswith("eval_"):
            metric = f"eval_{metric}"
        super().__init__(manifest, metric, share, options, method)
        self._trainer = trainer
        self._kept_layers: dict[str, Module] = {}
        """The normalization layers that the user has put in evaluation mode, until the first step is over."""

    def last_checkpoint(self) -> str | None:
        """Find the trainer's last complete checkpoint, for `trainer.train(resume_from_checkpoint=...)`.

        Passing `True` there instead fails if there is no checkpoint yet, or if the process was killed while writing
        one.

        Returns:
            The checkpoint's path, or `None` if there is none.
        """
        candidates = Path(self._trainer.args.output_dir or "").glob(f"{PREFIX_CHECKPOINT_DIR}-*")
        by_step = {int(step): path for path in candidates if (step := path.name.partition("-")[2]).isdecimal()}
        for _, checkpoint in sorted(by_step.items(), reverse=True):
            try:
                json.loads((checkpoint / TRAINER_STATE_NAME).read_bytes())  # The Trainer writes this file last.
            except (FileNotFoundError, NotADirectoryError, ValueError):
                _log.warning("Skipping the incomplete checkpoint %s.", checkpoint)
            else:
                return str(checkpoint)
        return None

    @simplify_user_facing_errors()
    def on_train_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **at: Any
    ) -> TrainerControl:
        """Start the peer and load the swarm's current model."""
        if self._trainer.is_fsdp_enabled or self._trainer.is_deepspeed_enabled:
            raise sharded_training_unsupported_error()
        if self._share is None and getattr(at["model"], "peft_config", None):
            self._share = "trainable"
        vocabulary = getattr(self._trainer, "processing_class", None)
        if hasattr(vocabulary, "get_vocab"):
            self._options.setdefault("vocabulary", vocabulary)
        self._kept_layers = normalization_layers_kept_in_evaluation_mode(at["model"])
        optimizers = [at["optimizer"]] if "optimizer" in at else []
        control.should_training_stop = self._join_swarm(
            at["model"], optimizers, at.get("train_dataloader"), self._trainer.train_dataset, self._run_evaluation
        )
        return control

    @simplify_user_facing_errors()
    def on_step_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **at: Any
    ) -> TrainerControl:
        """Count an optimizer step, merge if the sync interval is complete, and stop training when the swarm stops."""
        self._warn_if_modes_were_overridden()
        self._count_trained_rows(self._count_step_rows(args, state, at.get("train_dataloader")))
        has_stopped = self._after_optimizer_step(at.get("train_dataloader"), self._trainer.train_dataset)
        if has_stopped and not control.should_training_stop:
            control.should_training_stop = True
            control.should_evaluate |= args.eval_strategy == IntervalStrategy.STEPS
            control.should_save |= args.save_strategy == SaveStrategy.STEPS
        # Finish here, before `on_train_end`, so that the last evaluation and the last checkpoint use the final model.
        if control.should_training_stop:
            self._finish_training()
        return control

    @simplify_user_facing_errors()
    def on_train_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **at: Any) -> None:
        """Take part in the remaining rounds until the swarm stops, and leave the swarm's model in the trainer."""
        self._finish_training()
        self._load_final_model(best=args.load_best_model_at_end)

    def _count_step_rows(self, args: TrainingArguments, state: TrainerState, loader: Any) -> int:
        """Return the rows of this rank's last optimizer step. The `Trainer` does not show its batches to callbacks."""
        size: int = args.train_batch_size * args.gradient_accumulation_steps
        ends_epoch = state.epoch is not None and float(state.epoch).is_integer()
        if not ends_epoch or args.dataloader_drop_last or not (rows := self._known_rows.count(loader)):
            return size
        return math.ceil(rows / args.world_size) % size or size

    def _warn_if_modes_were_overridden(self) -> None:
        if switched := [name for name, layer in self._kept_layers.items() if layer.training]:
            _log.warning(
                "The Trainer has switched the layer %s from evaluation mode to training mode, so its running "
                "statistics follow this site's data. To keep them fixed, override your model's train() method, and "
                "call eval() on the layer there.",
                switched[0],
            )
        self._kept_layers = {}

    def _run_evaluation(self) -> dict[str, float]:
        """Run `Trainer.evaluate` without notifying other callbacks, and return its metrics.

        Otherwise early stopping would count this evaluation, and an evaluation that is due at this step would be
        skipped.
        """
        handler, control = self._trainer.callback_handler, vars(self._trainer.control)
        callbacks, flags = handler.callbacks, dict(control)
        handler.callbacks = []
        try:
            metrics = self._trainer.evaluate()
        finally:
            handler.callbacks = callbacks
            control.update(flags)
        return {
            name: value
            for name, value in metrics.items()
            if name != "epoch" and not name.endswith(TIMING_METRIC_SUFFIXES)
        }
