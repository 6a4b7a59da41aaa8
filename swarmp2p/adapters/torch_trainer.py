"""The base of the callbacks for PyTorch trainers, which opens and closes a `TrainingLoop` for each training run."""

import logging
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, cast

import torch

from swarmp2p.adapters.extra_state import load_on_all_ranks
from swarmp2p.adapters.hpe_swarm_learning_arguments import (
    accepted_callback_keyword_names,
    translate_hpe_arguments,
)
from swarmp2p.adapters.keywords import select_declared_classes
from swarmp2p.adapters.swarm_access import SwarmAccess
from swarmp2p.adapters.tensor_selection import SharedTensorSelector
from swarmp2p.adapters.torch_distributed import wait_for_all_ranks, world_size
from swarmp2p.adapters.torch_replicas import DataParallelReplicaGroup
from swarmp2p.adapters.torch_rows import KnownRows, RowCounter
from swarmp2p.adapters.torch_weights import TorchModel
from swarmp2p.adapters.torch_wrappers import unwrap_optimizer
from swarmp2p.adapters.training_loop import (
    LoopModel,
    TrainingLoop,
    UnstartedLoop,
    copy_metric_to_main_metric_name,
    require_same_direction,
)
from swarmp2p.common.files import anchor_path
from swarmp2p.core.errors import ConfigError, SwarmError, SwarmWaiting
from swarmp2p.ml.merge.training_methods import require_general_method
from swarmp2p.peer.runtime.path_arguments import anchor_path_arguments

_log = logging.getLogger(__name__)
_active_callback_thread_local = threading.local()
"""Thread-local state whose `open` attribute holds the callback that is training in this thread."""


def sharded_training_unsupported_error() -> ConfigError:
    """Create the error that rejects sharded training, as with FSDP or DeepSpeed."""
    return ConfigError(
        "Sharded training (such as FSDP or DeepSpeed) is not supported with a Trainer, because it splits the model or "
        "the optimizer state across processes.",
        "Use DistributedDataParallel. If the model is too large for that, train only adapters such as LoRA, or use "
        "FSDP2 in your own training loop. See docs/guides/training/multi-gpu.md.",
    )


class _RowsInUse:
    """A member's default weight, which the training thread keeps equal to the rows that the trainer's loader can draw."""

    def __init__(self, loader: Any, dataset: Any) -> None:
        self._counter = RowCounter()
        self._current = self._counter.count(loader, dataset)
        self.declared = self._current
        """The initial number, which the member's invitation must allow."""

    def update(self, loader: Any, dataset: Any) -> None:
        with suppress(ConfigError):  # A reloaded dataset without a length keeps the last weight.
            self._current = self._counter.count(loader, dataset)

    def __call__(self) -> int:
        return self._current


class BaseTrainerSwarmCallback:
    """The base class of the swarm callbacks for Lightning and the Hugging Face `Trainer`.

    Args:
        manifest: The swarm's manifest file, or `None` with `ticket` or `create` and in a project's training script.
        metric: The trainer's name for the swarm's metric. With `None`, the trainer does not evaluate merged models.
        share: The tensors to share with the swarm, as in `SwarmCallback`.
        options: Arguments of `TrainingLoop` and `SwarmPeer.open`. Their names are checked immediately.
        method: The training method.

    Raises:
        ConfigError: If an option is unknown, both `metric` and `evaluate` are given, or differential privacy is
            required.
    """

    def __init__(
        self,
        manifest: str | Path | None,
        metric: str | None,
        share: SharedTensorSelector,
        options: Mapping[str, Any],
        method: str,
    ) -> None:
        manifest, options = anchor_path(manifest), anchor_path_arguments(options)
        self._access = SwarmAccess(manifest, options)
        self._terms = terms = None if self._access.uses_tickets else self._access.terms()
        if (terms and terms.epsilon is not None) or options.get("privacy") is not None:
            raise ConfigError(
                "The Lightning and Hugging Face callbacks do not support a privacy budget, because the trainer "
                "controls batch sampling.",
                "Use your own training loop with SwarmCallback(…, privacy=PrivacyBudget(…)). "
                "See docs/guides/training/pytorch.md.",
            )
        self._options: dict[str, Any] = {"on_train_end": "stop"} | translate_hpe_arguments(
            options, accepted_callback_keyword_names(type(self), TrainingLoop), self._access.terms
        )
        if metric is not None and options.get("evaluate") is not None:
            raise ConfigError("`metric` and `evaluate` cannot be used together.", "Pass only one of them.")
        if metric is not None:
            self._options["create"] = self._access.create_with_defaults(metric=metric)
            if terms is not None:
                require_same_direction(metric, terms.metric)
        self._manifest, self._share = manifest, share
        self._metric = metric
        self._method = require_general_method(method, type(self).__name__)
        self._default_weight: _RowsInUse | None = None
        self._known_rows = KnownRows()
        self._data: tuple[Any, Any] = None, None
        """The trainer's current loader and dataset."""
        self._loop: TrainingLoop | None = None
        self._unstarted_loop = UnstartedLoop()
        self._replicas: DataParallelReplicaGroup | None = None
        """The replica group, if several processes train the model together."""
        self._final_personal: tuple[TorchModel, dict[str, torch.Tensor]] | None = None
        """The model and its personal layers, if the swarm had stopped before this run began."""

    @property
    def loop(self) -> TrainingLoop:
        """The `TrainingLoop`, which provides `history`, `result`, `progress` and `save` during and after training.

        Before training, and on ranks other than 0, it has only `progress` and `stopped`.
        """
        return self._loop or cast(TrainingLoop, self._unstarted_loop)

    def _join_swarm(
        self,
        model: torch.nn.Module,
        optimizers: Sequence[torch.optim.Optimizer],
        loader: Any,
        dataset: Any,
        measure: Callable[[], Mapping[str, Any] | None],
        shutdown_requested: Callable[[], bool] = lambda: False,
    ) -> bool:
        """Start the peer, load the swarm's model, and return whether the swarm has stopped.

        Args:
            model: The module that the trainer trains.
            optimizers: The optimizers that train it.
            loader: The loader of the training data, whose rows are this member's default weight.
            dataset: The training data.
            measure: A function that runs the trainer's evaluation and returns metrics by name, or `None`.
            shutdown_requested: A function that returns whether the trainer has caught a termination signal.
        """
        interrupted: BaseTrainerSwarmCallback | None = getattr(_active_callback_thread_local, "open", None)
        if interrupted is not None:  # An error or Ctrl-C interrupted the last run, and not every trainer reports that.
            interrupted.close()
        options = dict(self._options)
        self._data = loader, dataset
        if (metric := self._metric) is not None:
            options["evaluate"] = lambda: self._metrics_to_report(measure(), metric)
        if options.get("weight") is None:
            options["weight"] = self._default_weight = _RowsInUse(loader, dataset)
        replica = TorchModel(
            model, self._share, method=str(self._method), names=select_declared_classes(options), dataset=dataset
        )
        replica.by_method.attach([*map(unwrap_optimizer, optimizers)])
        loop_model: LoopModel = replica
        self._replicas = None
        if world_size() > 1:
            wait_for_all_ranks("train with the swarm's callback", options.get("timeout"))
            evaluate = options.get("evaluate")
            loop_model = self._replicas = DataParallelReplicaGroup(replica, evaluate)
            options["evaluate"] = None if evaluate is None else loop_model.evaluate
            if (on_reset := options.get("on_reset")) is not None:
                options["on_reset"] = loop_model.on_all_ranks("on_reset", on_reset)
            options["extra_state"] = load_on_all_ranks(options.get("extra_state"), loop_model.on_all_ranks)
            if (predict := options.get("predict")) is not None:
                options["predict"] = loop_model.predict_on_all_ranks(predict)

        def enter() -> bool:
            self._loop = TrainingLoop(self._manifest, loop_model, **options)
            self._loop.end_when(shutdown_requested)
            self._count_rows()
            if self._access.uses_tickets:  # The peer then refuses a swarm that requires a budget, before it enrolls.
                self._loop._learner.privacy_budget = None
            return self._loop.__enter__().stopped

        stopped = self._run_on_rank_zero(enter)
        self._final_personal = None
        if stopped:  # A trainer may take a step all the same, and no merged model would undo that for these tensors.
            own = replica.gather_personal_weights()
            self._final_personal = replica, {name: tensor.to("cpu", copy=True) for name, tensor in own.items()}
        _active_callback_thread_local.open = self
        return stopped

    def _may_send_update(self) -> bool:
        """Return whether the step that is about to be counted may be an interval's last one."""
        learner = self.loop._learner
        return not learner.is_training or self.loop._interval_batches + 1 >= learner.interval

    def _count_rows(self) -> None:
        """Update the weight and the site's rows. That can take a pass over a sampler's list, so it is not done per step."""
        loader, dataset = self._data
        if self._default_weight is not None:
            self._default_weight.update(loader, dataset)
        if world_size() == 1 and (rows := self._known_rows.count(loader)) is not None:  # A rank may see only its part.
            self.loop._learner.site_rows = rows

    def _count_trained_rows(self, rows: int | None) -> None:
        """Record that each rank has trained `rows` more rows, or an unknown number."""
        if self._loop is not None:
            self._loop._learner.row_minimum.count_rows(rows and rows * world_size())

    def _after_optimizer_step(self, loader: Any, dataset: Any) -> bool:
        """Count an optimizer step on `dataset`, merge the weights with the swarm after every `sync_interval` steps, and
        return whether the swarm has stopped.
        """
        self._data = loader, dataset

        def merge() -> bool:
            if self._may_send_update():
                self._count_rows()
            try:
                self.loop.on_batch_end()
            except SwarmWaiting as error:  # A late merge is loaded when it arrives.
                _log.warning("%s", error)
            return self.loop.stopped

        return self._run_on_rank_zero(merge)

    def _run_on_rank_zero(self, operation: Callable[[], bool]) -> bool:
        """Run a swarm operation on rank 0 while any other data-parallel ranks execute the commands that it broadcasts,
        and return its result on all ranks.
        """
        if self._replicas is None:
            return operation()
        mirror = self._unstarted_loop  # All ranks need the same progress, or their learning rates would differ.
        result, mirror.progress, mirror.stopped = self._replicas.run(
            lambda: (operation(), self.loop.progress, self.loop.stopped)
        )
        return result

    def _finish_training(self) -> None:
        """End local training and close the underlying `TrainingLoop`. Further calls do nothing."""

        def leave() -> bool:
            self._count_rows()
            try:
                self.loop.__exit__(None, None, None)
            except SwarmWaiting as error:
                _log.warning(
                    "Did not receive the swarm's final model, so the local model keeps its locally trained "
                    "weights. Reason: %s",
                    error,
                )
            return True

        if getattr(_active_callback_thread_local, "open", None) is self:
            _active_callback_thread_local.open = None
            if self._final_personal is not None:
                replica, weights = self._final_personal
                replica.set_personal_weights(weights)
            self._run_on_rank_zero(leave)

    def _load_final_model(self, *, best: bool = False) -> None:
        """Load the swarm's final model on all ranks, after the trainer and its other callbacks have written weights."""

        def load() -> bool:
            self.loop._load_final_model(best=best)
            return True

        self._run_on_rank_zero(load)

    def close(self) -> None:
        """Stop the peer after an interrupted training run. The next run in this thread does this automatically."""
        if getattr(_active_callback_thread_local, "open", None) is self:
            _active_callback_thread_local.open = None
            if self._loop is not None:
                self._loop.__exit__(None, SwarmError("Training was interrupted."), None)

    def _metrics_to_report(self, metrics: Mapping[str, Any] | None, metric: str) -> dict[str, Any] | None:
        # Only rank 0 is sure to have the manifest of a swarm that it has created or joined.
        if metrics is None or (self._terms is None and self._loop is None):
            return None
        if self._terms is None:
            self._terms = self._access.terms()
        return copy_metric_to_main_metric_name(metrics, metric, self._terms.metric)
