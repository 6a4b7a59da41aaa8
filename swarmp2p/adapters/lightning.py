"""Swarm learning with PyTorch Lightning, through a callback for the `Trainer`."""

import logging
from collections.abc import Sized
from pathlib import Path
from typing import Any, Unpack

from lightning.pytorch import Callback, LightningModule, Trainer
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.nn import Module
from torch.optim.swa_utils import AveragedModel
from torch.utils.data import DistributedSampler, SequentialSampler

from swarmp2p.adapters.hpe_swarm_learning_arguments import explain_missing_callback_arguments
from swarmp2p.adapters.keywords import CallbackKeywords
from swarmp2p.adapters.tensor_selection import SharedTensorSelector
from swarmp2p.adapters.torch_rows import count_batch_rows
from swarmp2p.adapters.torch_trainer import BaseTrainerSwarmCallback, sharded_training_unsupported_error
from swarmp2p.common.tracebacks import simplify_user_facing_errors, strip_library_frames
from swarmp2p.core.errors import SwarmError

_log = logging.getLogger(__name__)
LIGHTNING_PACKAGE_NAMES = ("lightning", "pytorch_lightning")
SHARDING_STRATEGIES = {"DeepSpeedStrategy", "FSDPStrategy", "ModelParallelStrategy"}
"""The strategies that shard a model, matched by class name because `pytorch_lightning` has its own classes."""


class SwarmLightningCallback(BaseTrainerSwarmCallback, Callback):
    """A callback that makes a Lightning `Trainer` a member of a swarm.

    `trainer.fit()` starts from the swarm's model, merges every `sync_interval` optimizer steps, and ends when the swarm
    stops. If its epochs run out first, the swarm stops before the model forgets this site's data.
    During and after training, the `loop` attribute is a `TrainingLoop` that provides `history`, `result` and `save`.

    Args:
        manifest: The swarm's manifest file. Omit it with `ticket` or `create`, and in a project's training script.
        metric: The logged validation value to report as the swarm's metric, such as `"val_loss"`. With `None`, no
            metrics are reported unless `evaluate` is given.
        share: The tensors to share with the swarm, as in `SwarmCallback`.
        method: The training method of a new swarm, `"auto"` (the default) or `"fedavg"`. A joining member takes the
            swarm's (see docs/guides/training/non-iid-data.md).
        **options: Arguments of `TrainingLoop`, such as `ticket`, `create`, `weight`, `evaluate` and `on_round`, and
            of `SwarmPeer.open`, such as `home`. Here, `weight` defaults to the number of
            training samples.

    Raises:
        ConfigError: If the manifest is missing, an option is unknown, both `metric` and `evaluate` are given, or
            differential privacy is required.

    Example:
        ```python
        swarm = SwarmLightningCallback(ticket=ticket, home="state", metric="val_loss")
        Trainer(max_epochs=100, callbacks=[swarm]).fit(module, train_loader, val_loader)
        ```
    """

    @simplify_user_facing_errors()
    @explain_missing_callback_arguments("manifest")
    def __init__(
        self,
        manifest: str | Path | None = None,
        *,
        metric: str | None = None,
        share: SharedTensorSelector = None,
        method: str = "auto",
        **options: Unpack[CallbackKeywords],
    ) -> None:
        super().__init__(manifest, metric, share, options, method)
        self._last_global_step: int | None = None
        """The optimizer steps counted so far, or `None` if this training run does not take part in the swarm."""
        self._reachable_rows: int | None = None
        """The number of rows beyond which the trainer will never read, if there is such a limit."""

    @simplify_user_facing_errors()
    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Start the peer and load the swarm's current model, unless `fast_dev_run` is set."""
        self._last_global_step = None
        if trainer.fast_dev_run:  # type: ignore[attr-defined]
            _log.warning("Not joining the swarm, because the Lightning Trainer has fast_dev_run enabled.")
            return
        if SHARDING_STRATEGIES & {base.__name__ for base in type(trainer.strategy).__mro__}:
            raise sharded_training_unsupported_error()
        if _averaged_models(trainer):
            _log.warning(
                "Weight averaging sees only this site's weights, so the swarm's final model will replace its result."
            )
        # Lightning catches SIGTERM and exits only after the batch, which may be waiting for other members.
        trainer.should_stop = self._join_swarm(
            pl_module,
            trainer.optimizers,
            trainer.train_dataloader,
            _training_dataset(trainer),
            lambda: _run_validation(trainer),
            lambda: trainer.received_sigterm,
        )
        self._last_global_step = trainer.global_step
        self._reachable_rows = _count_reachable_rows(trainer)

    @simplify_user_facing_errors()
    def on_train_batch_end(self, trainer: Trainer, *arguments: Any) -> None:
        """Count an optimizer step, and merge with the swarm if the sync interval is complete."""
        if self._last_global_step is None:
            return
        self._warn_if_new_rows_are_ignored(trainer)
        _, _, batch, *_ = arguments
        self._count_trained_rows(count_batch_rows(trainer.train_dataloader, batch))
        has_stepped = trainer.global_step != self._last_global_step  # Gradients may still be accumulating.
        self._last_global_step = trainer.global_step
        if has_stepped and self._after_optimizer_step(trainer.train_dataloader, _training_dataset(trainer)):
            trainer.should_stop = True
        # Finish here, before `on_train_end`, so that the last validation and the last checkpoint use the final model.
        elif _is_final_training_step(trainer):
            self._finish_training()
        self._replace_averaged_models(trainer)

    @simplify_user_facing_errors()
    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Take part in the remaining rounds until the swarm stops."""
        self._finish_training()
        self._replace_averaged_models(trainer)

    @simplify_user_facing_errors()
    def on_fit_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Load the swarm's final model after the `on_train_end` hooks of the module and of all other callbacks, and
        save it in `last.ckpt`.
        """
        if self._last_global_step is not None:
            self._last_global_step = None
            self._load_final_model()
            if self.loop.stopped:
                _replace_last_checkpoints(trainer)

    def _warn_if_new_rows_are_ignored(self, trainer: Trainer) -> None:
        if self._reachable_rows is not None and (rows := len(_training_dataset(trainer))) > self._reachable_rows:
            _log.warning(
                "The training dataset has grown from %d to %d rows, but Lightning keeps the length of an epoch, so it "
                "does not reach the new rows. Pass reload_dataloaders_every_n_epochs=1 to the Trainer.",
                self._reachable_rows,
                rows,
            )
            self._reachable_rows = None

    def _replace_averaged_models(self, trainer: Trainer) -> None:
        """Give the final model to weight averaging callbacks, which validate and save their own copies."""
        if self.loop.stopped:
            for averaged in _averaged_models(trainer):
                averaged.load_state_dict(trainer.lightning_module.state_dict(), strict=False)

    def on_exception(self, trainer: Trainer, pl_module: LightningModule, exception: BaseException) -> None:
        """Close the peer, and remove Lightning's frames from the traceback of a `SwarmError`."""
        self.close()
        if isinstance(exception, SwarmError):  # The message is enough, and Lightning's many frames add nothing.
            exception.__traceback__ = strip_library_frames(exception.__traceback__, LIGHTNING_PACKAGE_NAMES)


def _training_dataset(trainer: Trainer) -> Any:
    return getattr(trainer.train_dataloader, "dataset", None)


def _count_reachable_rows(trainer: Trainer) -> int | None:
    """Return the dataset's length if the trainer will never draw rows that are added to it."""
    sampler, dataset = getattr(trainer.train_dataloader, "sampler", None), _training_dataset(trainer)
    is_fixed = isinstance(sampler, SequentialSampler | DistributedSampler)
    if is_fixed and isinstance(dataset, Sized) and not trainer.reload_dataloaders_every_n_epochs:  # type: ignore[attr-defined]
        return len(dataset)
    return None


def _averaged_models(trainer: Trainer) -> list[Module]:
    """Return the copies of the module that `WeightAveraging` and `StochasticWeightAveraging` callbacks keep."""
    copies = (getattr(callback, "_average_model", None) for callback in trainer.callbacks)  # type: ignore[attr-defined]
    return [copy.module if isinstance(copy, AveragedModel) else copy for copy in copies if isinstance(copy, Module)]


def _replace_last_checkpoints(trainer: Trainer) -> None:
    """Save the module in each `last.ckpt`. With `monitor`, Lightning writes that file only when the score improves."""
    checkpoint: ModelCheckpoint
    for checkpoint in trainer.checkpoint_callbacks:  # type: ignore[assignment]
        if getattr(checkpoint, "save_last", None) and (path := checkpoint.last_model_path):
            if trainer.is_global_zero and Path(path).is_symlink():  # Writing to it would replace the best checkpoint.
                Path(path).unlink()
            trainer.save_checkpoint(path, checkpoint.save_weights_only)


def _is_final_training_step(trainer: Trainer) -> bool:
    if 0 <= trainer.max_steps <= trainer.global_step:
        return True
    return trainer.is_last_batch and 0 <= (trainer.max_epochs or 0) <= trainer.current_epoch + 1


def _run_validation(trainer: Trainer) -> dict[str, Any] | None:
    """Run the trainer's validation loop between two batches, and return the logged metrics.

    Callbacks are disabled meanwhile, because early stopping and checkpointing would count this validation.
    """
    validation, logger_connector = trainer.fit_loop.epoch_loop.val_loop, trainer._logger_connector
    if validation.restarting:  # The validation loop is about to resume from a checkpoint.
        return None
    callbacks, first_loop_iter = trainer.callbacks, logger_connector._first_loop_iter  # type: ignore[attr-defined]
    trainer.callbacks, trainer.validating = [], True  # type: ignore[attr-defined]
    try:
        return {name: value for results in validation.run() for name, value in results.items()}
    finally:
        trainer.callbacks, trainer.training, logger_connector._first_loop_iter = callbacks, True, first_loop_iter  # type: ignore[attr-defined]
