"""Swarm learning in a plain PyTorch training loop, with one call at the end of each batch."""

import logging
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self, Unpack

import torch
from torch.utils.data import DataLoader

from swarmp2p.adapters.hpe_swarm_learning_arguments import explain_missing_callback_arguments
from swarmp2p.adapters.keywords import CallbackKeywords, select_declared_classes
from swarmp2p.adapters.swarm_access import has_ticket_or_create, load_swarm_manifest_for_script
from swarmp2p.adapters.tensor_selection import SharedTensorSelector, require_callback_argument
from swarmp2p.adapters.torch_distributed import wait_for_all_ranks, world_size
from swarmp2p.adapters.torch_rank_loop import MultiRankTrainingLoop
from swarmp2p.adapters.torch_replicas import RANK_ZERO_WAIT_TIMEOUT, DataParallelReplicaGroup  # noqa: F401 - released here
from swarmp2p.adapters.torch_spectral_norm import refresh_spectral_norm
from swarmp2p.adapters.torch_weights import TorchModel, save_initial_model
from swarmp2p.adapters.torch_wrappers import unwrap_optimizer
from swarmp2p.adapters.training_loop import PostTrainingParticipationMode
from swarmp2p.common.extras import require_package_extra_installed
from swarmp2p.common.tracebacks import simplify_user_facing_errors
from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.merge.tensors import TORCH_PICKLE_SUFFIXES
from swarmp2p.ml.privacy.budget import PrivacyBudget, require_budget_or_none, resolve_privacy_budget

if TYPE_CHECKING:
    from swarmp2p.adapters.torch_dp import DifferentialPrivacyHooks

__all__ = ["PrivacyBudget", "SwarmCallback", "refresh_spectral_norm", "save_initial_model"]

_log = logging.getLogger(__name__)


class SwarmCallback(MultiRankTrainingLoop):
    """A callback that merges a `torch.nn.Module` with the swarm every `sync_interval` batches.

    Under DDP, FSDP2 or Accelerate, create and call it in the same way on every rank. The ranks then form one member
    (see docs/guides/training/multi-gpu.md).

    Args:
        manifest: The swarm's manifest file. Omit it with `ticket` or `create`, and in a project's training script.
        model: The module, optionally compiled, wrapped for data parallelism or sharded with `fully_shard`. Its shared
            tensors must have the names, shapes and dtypes of the swarm's initial model (see `save_initial_model`).
        share: The tensors to share, by default all. Pass `"trainable"` for a model with frozen parts or LoRA adapters,
            patterns such as `["!*bn*"]` or `"head.*"`, or a function of a tensor's name.
        privacy: A differential privacy budget. With a budget, you must call `make_private` before training.
        method: The training method of a new swarm. A joining member takes the swarm's, but must pass `"scaffold"` or
            `"fedbn"` itself. For those, `"fedavg"` and `"fedprox"`, see docs/guides/training/non-iid-data.md.
        optimizer: The loop's optimizer. Only `"fedprox"` and `"scaffold"` need it.
        **options: Arguments of `TrainingLoop`, such as `ticket`, `create`, `weight`, `evaluate` and `on_round`, and
            of `SwarmPeer.open`, such as `home`.

    Raises:
        ConfigError: If an argument is missing or invalid, or not all ranks of a distributed job create the callback.

    Example:
        ```python
        with SwarmCallback(model=model, ticket=ticket, home="state", weight=len(loader.dataset)) as swarm:
            while not swarm.stopped:
                for x, y in loader:
                    optimizer.zero_grad()
                    loss_fn(model(x), y).backward()
                    optimizer.step()
                    swarm.on_batch_end()
                    if swarm.stopped:
                        break
        ```
    """

    @simplify_user_facing_errors()
    @explain_missing_callback_arguments("manifest", "weight")
    def __init__(
        self,
        manifest: str | Path | None = None,
        model: torch.nn.Module | None = None,
        *,
        share: SharedTensorSelector = None,
        privacy: PrivacyBudget | None = None,
        method: str = "auto",
        optimizer: torch.optim.Optimizer | None = None,
        **options: Unpack[CallbackKeywords],
    ) -> None:
        require_budget_or_none(privacy)
        self._budget = privacy
        if privacy is not None and privacy.epsilon is None:
            if has_ticket_or_create(options):
                raise ConfigError(
                    "With `ticket` or `create`, the privacy budget needs its own epsilon.",
                    'Set one, for example: PrivacyBudget("patients", epsilon=8).',
                )
            self._budget = privacy = resolve_privacy_budget(privacy, load_swarm_manifest_for_script(manifest).epsilon)
        self._private_training: DifferentialPrivacyHooks | None = None
        self._ledger_owner = "", "", 0
        """The address of the swarm's contract, this member's address, and the number of its updates on the chain."""
        self._may_end_early = privacy is not None
        self._module = require_callback_argument(model, "model")
        if (ranks := world_size()) > 1:
            if privacy is not None:
                raise ConfigError(
                    f"Differential privacy is not supported in distributed training with {ranks} processes, because "
                    f"the privacy accounting assumes that one process samples all batches.",
                    "Train in a single process.",
                )
            wait_for_all_ranks("create the SwarmCallback", options.get("timeout"))
        self._torch_model = TorchModel(
            self._module,
            share,
            keeps_buffers=privacy is not None,
            method=method,
            allow_sharded=True,
            names=select_declared_classes(options),
        )
        if self._torch_model.method.name == "ditto":
            raise ConfigError(
                'SwarmCallback does not support method="ditto", because Ditto trains a second model on each batch.',
                "Wrap your training step in a TorchLearner instead. See docs/guides/training/non-iid-data.md.",
            )
        self._optimizer = optimizer = unwrap_optimizer(optimizer)
        if privacy is None:  # Attach once now, so that an unsuitable optimizer is reported immediately.
            self._torch_model.by_method.attach(optimizer)
            self._torch_model.by_method.detach()
        super().__init__(manifest, self._torch_model, **options)
        self._learner.privacy_budget = privacy
        if privacy is not None:
            self._learner.privacy_spent, self._learner.before_update = self.privacy_spent, self._before_update
            self._learner.belongs_to = self._set_ledger_owner

    @simplify_user_facing_errors()
    def __enter__(self) -> Self:
        # With a budget, `make_private` attaches the method, so that it never sees a gradient without noise.
        if self._budget is None:
            self._torch_model.by_method.attach(self._optimizer)
        try:
            return super().__enter__()
        except BaseException:
            self._torch_model.by_method.detach()
            raise

    @simplify_user_facing_errors()
    def make_private(self, optimizer: torch.optim.Optimizer, data: DataLoader[Any]) -> DataLoader[Any]:
        """Enable DP-SGD, so that each optimizer step clips per-example gradients and adds noise while the budget lasts.

        Call it inside the `with` block or after `on_train_begin`, before any training.

        Args:
            optimizer: The optimizer of the training loop.
            data: The loader of the training data.

        Returns:
            The loader to train on from now on, which samples each example of `data` at random.

        Raises:
            ConfigError: If there is no named budget, the model, optimizer or data is not supported, or the privacy
                ledger is missing entries.
        """
        self._require_open()
        if self._budget is None:
            raise ConfigError(
                "make_private() requires a privacy budget, but the callback has none.",
                'Pass one, for example: SwarmCallback(…, privacy=PrivacyBudget("patients", epsilon=8)).',
            )
        if self._budget.data is None:
            raise ConfigError(
                "The privacy budget has no dataset name, so its spending cannot be tracked across runs.",
                'Pass a name for the dataset, for example: PrivacyBudget("patients", epsilon=8).',
            )
        require_package_extra_installed("privacy", "opacus", "dp_accounting")
        from swarmp2p.adapters.torch_dp import DifferentialPrivacyHooks

        optimizer = unwrap_optimizer(optimizer)
        self._torch_model.by_method.detach()
        if self._private_training is None or self._private_training.was_bypassed():
            self._load_merged_model("latest")  # Discard anything that was trained without privacy.
            self._torch_model.before_training()
        if self._private_training is not None:
            self._private_training.close()
            self._private_training = None
        status = self._peer.status()
        private = DifferentialPrivacyHooks(
            self._budget,
            self._module,
            optimizer,
            data,
            due=self._steps_until_merge,
            round_=lambda: self._peer.status().round,
        )
        try:
            private.account.bind_to_swarm(*self._ledger_owner)
            private.account.plan_steps(max(1, (status.max_rounds - status.merged_rounds) * status.interval))
            self._torch_model.by_method.attach(optimizer)
        except BaseException:
            private.close()
            raise
        self._private_training = private
        return private.data

    def _set_ledger_owner(self, swarm: str, member: str, updates: int) -> None:
        self._ledger_owner = swarm, member, updates
        if self._private_training is not None:  # The peer has followed its founder to another swarm.
            self._private_training.account.bind_to_swarm(swarm, member, updates)

    def privacy_spent(self) -> Mapping[str, Any] | None:
        """Return how much of the differential privacy budget has been spent, or `None` if training does not use
        differential privacy.
        """
        return None if self._private_training is None else self._private_training.account.report()

    def _require_private(self) -> "DifferentialPrivacyHooks":
        if self._private_training is None:
            raise ConfigError(
                "The callback has a privacy budget, but make_private() has not been called.",
                "Before the training loop, add: data = callback.make_private(optimizer, data).",
            )
        self._private_training.require_private()
        return self._private_training

    def _before_update(self) -> None:
        if self._private_training is not None:  # Before `make_private`, the weights are still the swarm's merged model.
            self._private_training.note_update()

    def _follow_remaining_rounds(self, end_mode: PostTrainingParticipationMode) -> None:
        # More epochs would not help a site whose budget is spent, so it does not end the others' training.
        is_spent = self._budget is not None and self._require_private().account.is_spent
        super()._follow_remaining_rounds("inactive" if is_spent and end_mode in ("stop", "leave") else end_mode)

    def _steps_until_merge(self) -> int:
        """Return the number of steps until the next merge, or 0 if the swarm has stopped."""
        interval = self._learner.longest_interval
        return 0 if self.stopped else interval - self._interval_batches % interval

    @simplify_user_facing_errors()
    def on_batch_end(self, timeout: float | None = None) -> bool:
        """Count one batch and merge when the interval is complete, as `TrainingLoop.on_batch_end` does.

        Once the privacy budget is spent, the call takes part in the remaining rounds and returns only when the swarm
        has stopped.

        Args:
            timeout: Seconds to wait for the merge. Defaults to the loop's timeout.

        Returns:
            Whether the model has newly merged weights.

        Raises:
            SwarmWaiting: If the merge does not arrive in time.
            ConfigError: If there is a privacy budget but the step did not go through `make_private`.
        """
        if self._budget is None:
            return super().on_batch_end(timeout)
        if self._require_private().account.is_spent and not self.stopped:
            self._follow_remaining_rounds(self._end_mode or "inactive")
            return True
        return not self.stopped and super().on_batch_end(timeout)

    def _close(self, error: BaseException | None) -> None:
        super()._close(error)
        self._torch_model.by_method.detach()
        if self._private_training is not None:
            self._private_training.close()

    @simplify_user_facing_errors()
    def save(self, path: str | Path, which: str | None = None) -> Path:
        """Write a merged model to a file. This also works after the `with` block has ended.

        In a distributed job, rank 0 writes the file. On the other ranks, the call does nothing and returns immediately.

        Args:
            path: The file to write, by default in safetensors format. A `.pt`, `.pth`, `.bin` or `.ckpt` file gets a
                complete state dict for `torch.load`, with this member's own values for the tensors that are not shared.
                Personal layers are those with which the model was scored.
            which: `"best"` for the best merged model, or `"latest"` for the latest one. By default, the same one as in
                `load_weights`.

        Returns:
            The path of the written file.

        Raises:
            ConfigError: If `which` is invalid, `path` cannot be written, or a complete state dict needs sharded
                tensors that are not shared.
            ContentUnavailable: If the model is not stored locally and cannot be fetched.
        """
        if Path(path).suffix in TORCH_PICKLE_SUFFIXES:
            self._torch_model._require_no_unshared_shards(Path(path))  # All ranks raise the error, not only rank 0.
        return super().save(path, which)
