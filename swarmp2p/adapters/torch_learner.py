"""A learner built from a PyTorch module, its batches and a training step."""

import inspect
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Any

import torch

from swarmp2p.adapters.extra_state import ExtraState
from swarmp2p.adapters.row_minimum import RowMinimum
from swarmp2p.adapters.tensor_selection import SharedTensorSelector, require_callable
from swarmp2p.adapters.torch_batches import cycle_batches
from swarmp2p.adapters.torch_distributed import require_single_process
from swarmp2p.adapters.torch_modes import TrainingModes
from swarmp2p.adapters.torch_non_iid_methods import Ditto
from swarmp2p.adapters.torch_rows import KnownRows, RowCounter, count_batch_rows
from swarmp2p.adapters.torch_weights import TorchModel
from swarmp2p.adapters.torch_wrappers import unwrap_optimizer
from swarmp2p.common.extras import require_package_extra_installed
from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.disclosure.update_rows import RowReport
from swarmp2p.ml.merge.training_methods import PERSONALIZED_MODEL_METRIC_PREFIX, parse_training_method
from swarmp2p.ml.privacy.budget import PrivacyBudget, require_budget_or_none
from swarmp2p.peer.learner import PartialTrainingResult, extract_per_case_results
from swarmp2p.peer.training.learner_capabilities import TrainingPlan

if TYPE_CHECKING:
    from swarmp2p.adapters.torch_dp import DifferentialPrivacyHooks


class TorchLearner(TorchModel):
    """A PyTorch learner for `SwarmPeer`, `swarmp2p run` and simulations, built from a model, batches and a step
    function.

    Args:
        model: The module to train. Submodules that are in evaluation mode stay in it, unless the whole model is (see
            docs/guides/training/pytorch.md).
        batches: An iterable of batches, such as a `DataLoader`. It is iterated repeatedly, and its dataset may grow or
            shrink between two batches.
        step: A function that trains the model on one batch. A batch that is a tuple or a list is unpacked into
            arguments.
        evaluate: A function that returns the metric on validation data. It runs in evaluation mode and without
            gradients, and may take the model as its argument. With `None`, no metrics are reported.
        weight: This member's weight in the merge. Defaults to the number of rows that the `DataLoader` can
            currently draw from its dataset.
        share: The tensors to share with the swarm, by default all. Pass `"trainable"` for LoRA adapters or a frozen base.
        privacy: A differential privacy budget with `epsilon`. It requires `batches` to be a `DataLoader`. The learner
            is finished once the budget is spent, which by default is in the swarm's last round.
        optimizer: The optimizer that `step` uses. Only `privacy`, `"fedprox"`, `"scaffold"` and `"ditto"` need it.
        method: The training method. By default, a new swarm gets `"auto"`, and a member takes that of its swarm. For
            `"fedavg"`, `"fedprox"`, `"scaffold"`, `"ditto"` and `"fedbn"`, see docs/guides/training/non-iid-data.md.
        extra_state: Fitted state outside the model, such as a normalizer, as in `TrainingLoop`.
        send_small_groups: Whether this member consents to updates from fewer than ten rows, which can reveal them (see
            docs/guides/training/small-sites.md).
        **names: The `columns`, `classes` and `vocabulary`, as in `TrainingLoop`. The classes of a dataset such as
            `ImageFolder` are compared without them.

    Raises:
        ConfigError: If `model` is not a module, the weight is unknown, or an argument that `privacy` or `method` needs
            is missing.

    Example:
        ```python
        def step(x, y):
            optimizer.zero_grad()
            torch.nn.functional.cross_entropy(model(x), y).backward()
            optimizer.step()

        learner = TorchLearner(model, DataLoader(dataset, batch_size=32, shuffle=True), step)
        ```
    """

    def __init__(
        self,
        model: torch.nn.Module,
        batches: Iterable[Any],
        step: Callable[..., object],
        *,
        evaluate: Callable[..., Any] | None = None,
        weight: int | None = None,
        share: SharedTensorSelector = None,
        privacy: PrivacyBudget | None = None,
        optimizer: torch.optim.Optimizer | None = None,
        method: str | None = None,
        extra_state: Any = None,
        send_small_groups: bool = False,
        **names: Any,
    ) -> None:
        require_single_process()
        require_budget_or_none(privacy)
        super().__init__(
            model, share, keeps_buffers=privacy is not None, names=names, dataset=getattr(batches, "dataset", None)
        )
        self.model = model
        self._loader = batches
        self._rows = RowCounter()
        self._known_rows = KnownRows()
        self._row_minimum = RowMinimum(send_small_groups)
        self._extra_state = ExtraState(extra_state, self.report_rows)
        self._extra_state.refuse_privacy_budget(privacy)
        optimizer = unwrap_optimizer(optimizer)
        self._fixed_weight = weight
        if weight is None:
            self._rows.count(batches)
        self._remaining_batches = 0
        """The number of batches left in the current interval."""
        self._private_training: DifferentialPrivacyHooks | None = None
        self.privacy_budget = privacy
        if privacy is not None:
            batches = self._make_private(privacy, optimizer, batches)
        self._epochs = batches
        self._batches = cycle_batches(batches)
        self._modes = TrainingModes(model)
        self._has_trained = False
        self._step = step
        self._evaluate = _bind_model_if_required(require_callable("evaluate", evaluate), model)
        self._optimizer = optimizer
        self.has_open_method = True
        if method is not None:
            self.use_method(method)

    @property
    def weight(self) -> int:
        """This member's weight in the merge. Unless it was set, it is the number of rows that the loader can draw."""
        if self._private_training is not None and self.finished:  # This member only submits the swarm's own model.
            return 1
        return self._rows.count(self._loader) if self._fixed_weight is None else self._fixed_weight

    @weight.setter
    def weight(self, weight: int) -> None:
        self._fixed_weight = weight

    def use_method(self, method: str) -> None:
        """Switch to another local training method before any training. Peers and simulations call this.

        Args:
            method: The method and its parameters, such as `"fedprox;mu=0.1"`.

        Raises:
            ConfigError: If the method is unknown or does not suit this learner.
        """
        if parse_training_method(method).name == "ditto" and self._private_training is not None:
            raise ConfigError(
                'method="ditto" cannot be combined with a privacy budget. Ditto takes two optimizer steps per '
                "batch, but private training allows only one.",
                "Use another method, or fine-tune a copy of the swarm's final model on local data.",
            )
        self.by_method.detach()
        self._set_method(method)
        # The method's hook runs after the privacy noise is added, so it sees nothing else of the examples.
        self.by_method.attach(self._optimizer)
        self.has_open_method = False

    def personal(self) -> AbstractContextManager[None]:
        """Return a context manager in which `model` holds this member's personal model, to predict with, save or load.

        Only Ditto has a separate personal model. Do not use this while a peer is using the learner in another thread.
        """
        return self.by_method.personal()

    def _make_private(
        self, budget: PrivacyBudget, optimizer: torch.optim.Optimizer | None, batches: Any
    ) -> Iterable[Any]:
        if optimizer is None:
            raise ConfigError(
                "TorchLearner needs `optimizer` to train with a privacy budget.",
                "Pass the optimizer that your `step` function uses: optimizer=….",
            )
        require_package_extra_installed("privacy", "opacus", "dp_accounting")
        from swarmp2p.adapters.torch_dp import DifferentialPrivacyHooks

        self._private_training = DifferentialPrivacyHooks(
            budget, self.model, optimizer, batches, due=lambda: self._remaining_batches
        )
        return self._private_training.data

    def use_training_plan(self, plan: TrainingPlan) -> None:
        """Skip the batches of earlier rounds, or spread a privacy budget without `steps` or `noise_multiplier` over the
        planned ones. Peers and simulations call this.

        Args:
            plan: The swarm's plan for this member. Only the first one counts.

        Raises:
            ConfigError: If the budget would have to last for unlimited rounds.
        """
        if self._private_training is not None:
            self._private_training.account.plan_steps(plan.batches)
        elif plan.earlier_batches and not self._has_trained:
            self._batches = cycle_batches(self._loader, plan.earlier_batches)

    @property
    def finished(self) -> bool:
        """Whether the privacy budget is spent."""
        return self._private_training is not None and self._private_training.account.is_spent

    def privacy_spent(self) -> Mapping[str, Any] | None:
        """Return how much of the privacy budget has been spent, or `None` if there is no budget."""
        return None if self._private_training is None else self._private_training.account.report()

    def belongs_to(self, swarm: str, member: str, updates: int) -> None:
        """Associate this learner's record of differential privacy spending (the ledger) with a swarm and a member from
        now on.

        Args:
            swarm: The address of the swarm's contract.
            member: This member's address.
            updates: The number of model updates by this member that the blockchain has recorded.

        Raises:
            ConfigError: If the ledger lacks updates that this member has submitted.
        """
        if self._private_training is not None:
            self._private_training.account.bind_to_swarm(swarm, member, updates)

    def note_update(self, round_: int) -> None:
        """Record in the log of differential privacy spending (the ledger) that a model update is submitted for the
        round `round_`.
        """
        if self._private_training is not None:
            self._private_training.account.record_update(round_)

    def report_rows(self) -> RowReport:
        """Return the rows behind the next update. Peers and simulations call this."""
        return self._row_minimum.report(self._known_rows.count(self._loader))

    def describe_weights(self, tensors: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
        """Return the shared `tensors` as an update, with the tensors of the training method and of the extra state."""
        weights: dict[str, torch.Tensor] = self._extra_state.add_to(super().describe_weights(tensors), torch.from_numpy)
        return weights

    def set_weights(self, weights: Mapping[str, Any]) -> None:
        """Load merged weights into the module.

        Raises:
            SchemaMismatch: If their names differ from those of the shared tensors, or they describe another model.
        """
        super().set_weights(self._extra_state.take_from(weights))
        self._row_minimum.on_model_loaded()

    def train(self, interval: int) -> PartialTrainingResult | None:
        """Train for `interval` optimizer steps, or for as many as the privacy budget allows.

        Args:
            interval: The number of steps. A batch that only accumulates gradients does not count.

        Returns:
            A `PartialTrainingResult` object with the number of steps taken if the budget ran out or the dataset
            was emptied, and otherwise `None`.

        Raises:
            ConfigError: If `batches` yields no batch, or private training bypassed the private optimizer.
        """
        self._modes.enter_training()
        self.before_training()
        self._extra_state.before_training()
        if self._is_dataset_emptied():
            return PartialTrainingResult(0)
        steps = 0
        while steps < interval:
            self._remaining_batches = interval - steps
            try:
                batch = next(self._batches)
            except Exception:  # Counting the rows before every batch would take longer than a small model's step.
                if not self._is_dataset_emptied():
                    raise
                self._batches = cycle_batches(self._epochs)
                return PartialTrainingResult(steps)
            self._has_trained = True
            if not self._row_minimum.is_reached:
                self._row_minimum.count_rows(count_batch_rows(self._loader, batch))
            self.by_method.train_batch(partial(self._step, *(batch if isinstance(batch, tuple | list) else (batch,))))
            if self._private_training is not None:
                self._private_training.require_private()
            if self.finished:  # The budget was spent, so this batch changed nothing.
                return PartialTrainingResult(steps)
            steps = self.count_batch(steps)
        return None

    def _is_dataset_emptied(self) -> bool:
        """Return whether the dataset has lost all its rows, so that the weight of 0 makes this member sit out."""
        return self._has_trained and self._fixed_weight is None and not self.weight

    def evaluate(self) -> Any:
        """Evaluate the swarm's model on local validation data.

        With the Ditto personalization method, metrics that `evaluate` returns by name are also reported for this
        member's personal model.
        """
        if self._evaluate is None:
            return None
        with self.evaluating():
            metrics = self._evaluate()
        if not (isinstance(self.by_method, Ditto) and isinstance(metrics, Mapping)):
            return metrics
        cases, metrics = extract_per_case_results(metrics), dict(metrics)
        with self.personal(), self.evaluating():
            metrics |= {f"{PERSONALIZED_MODEL_METRIC_PREFIX}{name}": value for name, value in self._evaluate().items()}
        return metrics if cases is None else cases.with_metrics(metrics)

    @contextmanager
    def evaluating(self) -> Iterator[None]:
        """Put the model in evaluation mode and disable gradients for the duration of the block."""
        with super().evaluating(), torch.no_grad():
            yield


def _bind_model_if_required(evaluate: Callable[..., Any] | None, model: torch.nn.Module) -> Callable[[], Any] | None:
    if evaluate is None:
        return None
    try:
        with suppress(ValueError):  # Some built-in functions have no signature.
            inspect.signature(evaluate).bind()
    except TypeError:
        return partial(evaluate, model)
    return evaluate
