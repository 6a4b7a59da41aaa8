"""A learner that trains a compiled Keras model on in-memory arrays."""

import math
from collections.abc import Collection, Iterator, Mapping
from typing import Any

import keras
import numpy as np
from numpy.typing import NDArray

from swarmp2p.adapters.earlier_batches import skip_earlier_batches
from swarmp2p.adapters.extra_state import ExtraState
from swarmp2p.adapters.keras import KerasModel
from swarmp2p.adapters.row_minimum import RowMinimum
from swarmp2p.adapters.tensor_selection import SharedTensorSelector
from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.disclosure.update_rows import RowReport
from swarmp2p.peer.training.learner_capabilities import TrainingPlan


class KerasLearner(KerasModel):
    """A Keras learner for `SwarmPeer`, `swarmp2p run` and simulations, for code without its own training loop.

    Args:
        model: A compiled model that already has weights. Start it with `keras.Input`.
        x: This member's training inputs, as an array, a data frame, or a list or dict of them. NumPy's global generator
            shuffles the samples in each epoch.
        y: This member's training targets, in such a form. Resizable `x` and `y` may grow or shrink together between rounds.
        batch_size: The number of samples in a batch.
        validation_data: The inputs and targets on which the model's metrics are reported. With `None`, no metrics are
            reported.
        share: The tensors to share with the swarm, by default all.
        method: The training method of a new swarm, `"auto"` (the default) or `"fedavg"`. A joining member takes the
            swarm's (see docs/guides/training/non-iid-data.md).
        extra_state: Fitted state outside the model, such as a normalizer, as in `TrainingLoop`.
        send_small_groups: Whether this member consents to updates from fewer than ten rows, which can reveal them (see
            docs/guides/training/small-sites.md).
        **names: The `columns`, `classes` and `vocabulary`, as in `TrainingLoop`.

    Raises:
        ConfigError: If the model has no weights yet, or there are no samples.

    Example:
        ```python
        model.compile(optimizer="adam", loss="binary_crossentropy", metrics=["accuracy"])
        learner = KerasLearner(model, x, y, validation_data=(x_val, y_val))
        ```
    """

    def __init__(
        self,
        model: keras.Model,
        x: Any,
        y: Any,
        *,
        batch_size: int = 32,
        validation_data: tuple[Any, Any] | None = None,
        share: SharedTensorSelector = None,
        method: str | None = None,
        extra_state: Any = None,
        send_small_groups: bool = False,
        **names: Any,
    ) -> None:
        super().__init__(lambda: model, share, names=names, method="fedavg" if method is None else method)
        self.has_open_method = method is None
        self.model = model
        self._x, self._y = x, y
        self._require_samples()
        self._fixed_weight: int | None = None
        self._batches = _shuffled_batches(y, batch_size)
        self._batch_size = batch_size
        self._row_minimum = RowMinimum(send_small_groups)
        self._extra_state = ExtraState(extra_state, self.report_rows)
        self._has_plan = False
        self._validation_data = validation_data

    @property
    def weight(self) -> int:
        """This member's weight in the merge. Unless it was set, it is the current number of samples."""
        return _count_rows(self._y) if self._fixed_weight is None else self._fixed_weight

    @weight.setter
    def weight(self, weight: int) -> None:
        self._fixed_weight = weight

    def find_personal_tensors(self) -> Collection[object]:
        """Return the variables that are trained but not shared. Simulations call this."""
        return [variable for variable in self._personal.values() if variable.trainable]

    def find_stateful_optimizer(self) -> object | None:
        """Return the model's optimizer if it has state for any weight. Peers and simulations call this."""
        optimizer = getattr(self.model, "optimizer", None)
        has_state = optimizer is not None and any(variable.shape for variable in optimizer.variables)
        return optimizer if has_state else None

    def _require_samples(self) -> None:
        if not _count_rows(self._y):
            raise ConfigError(
                "The training data passed to KerasLearner is empty.", "Pass at least one sample in `x` and `y`."
            )

    def use_training_plan(self, plan: TrainingPlan) -> None:
        """Skip the batches of earlier rounds. A peer calls this, and only its first plan counts."""
        if not self._has_plan:
            self._has_plan = True
            rows = _count_rows(self._y)
            self._batches = skip_earlier_batches(
                self._batches, plan.earlier_batches, rows, math.ceil(rows / self._batch_size)
            )

    def report_rows(self) -> RowReport:
        """Return the rows behind the next update. Peers and simulations call this."""
        return self._row_minimum.report(_count_rows(self._y))

    def get_weights(self) -> dict[str, Any]:
        """Return copies of the shared variables and of the extra state as NumPy arrays, by name."""
        weights: dict[str, Any] = self._extra_state.add_to(super().get_weights())
        return weights

    def set_weights(self, weights: Mapping[str, Any]) -> None:
        """Load merged weights into the shared variables.

        Raises:
            SchemaMismatch: If a required array is missing or has a different shape.
        """
        super().set_weights(self._extra_state.take_from(weights))
        self._row_minimum.on_model_loaded()

    def train(self, interval: int) -> None:
        """Train the model for `interval` optimizer steps."""
        self.before_training()
        self._extra_state.before_training()
        for _ in range(interval * self.batches_per_step):
            self._require_samples()
            rows = next(self._batches)
            self.model.train_on_batch(_select_rows(self._x, rows), _select_rows(self._y, rows))
            self._row_minimum.count_indices(rows)
            self._store_check.after_batch({})

    def evaluate(self) -> dict[str, float] | None:
        """Return the compiled metrics on the validation data, with the loss last, or `None` without validation data."""
        if self._validation_data is None:
            return None
        with self.evaluating():
            metrics = self.model.evaluate(*self._validation_data, verbose=0, return_dict=True)
        loss = metrics.pop("loss")
        return {**metrics, "loss": loss}


def _count_rows(data: Any) -> int:
    return len(next(iter(data.values())) if isinstance(data, Mapping) else data[0] if _is_group(data) else data)


def _is_group(data: Any) -> bool:
    """Return whether `data` is a list of arrays, as for a model with several inputs or outputs."""
    return type(data) in (list, tuple) and bool(data) and bool(getattr(data[0], "shape", ()))


def _select_rows(data: Any, rows: NDArray[np.int64]) -> Any:
    if isinstance(data, Mapping):
        return {name: _select_rows(part, rows) for name, part in data.items()}
    if _is_group(data):
        return [_select_rows(part, rows) for part in data]
    return data.iloc[rows].to_numpy() if hasattr(data, "iloc") else data[rows]


def _shuffled_batches(targets: Any, batch_size: int) -> Iterator[NDArray[np.int64]]:
    """Yield the indices of each batch. A change in the number of samples starts a new epoch."""
    size = _count_rows(targets)
    while True:
        is_changing = size != _count_rows(targets)
        size = _count_rows(targets)
        for batch in (_draw_batches if is_changing else _split_permutation)(size, batch_size):
            if _count_rows(targets) != size:
                break
            yield batch


def _split_permutation(size: int, batch_size: int) -> Iterator[NDArray[np.int64]]:
    order = np.random.permutation(size)
    return (order[start : start + batch_size] for start in range(0, size, batch_size))


def _draw_batches(size: int, batch_size: int) -> Iterator[NDArray[np.int64]]:
    """Shuffle an epoch one batch at a time (Fisher and Yates), because growing data would soon discard a whole order."""
    moved: dict[int, int] = {}
    for start in range(0, size, batch_size):
        positions = np.arange(start, min(start + batch_size, size))
        batch = []
        for position, chosen in zip(positions.tolist(), np.random.randint(positions, size).tolist(), strict=True):
            batch.append(moved.get(chosen, chosen))
            moved[chosen] = moved.pop(position, position)
        yield np.array(batch)
