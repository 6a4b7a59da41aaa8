"""Swarm learning with plain NumPy, for a model that is a dict of arrays."""

from collections.abc import Callable, Mapping, MutableMapping
from pathlib import Path
from typing import Any, Unpack

import numpy as np
from numpy.typing import NDArray

from swarmp2p.adapters.extra_state import NO_EXTRA_STATE, ExtraState
from swarmp2p.adapters.keywords import CallbackKeywords
from swarmp2p.adapters.row_minimum import RowMinimum, rows_in_weight
from swarmp2p.adapters.tensor_selection import require_callable, require_callback_argument, require_matching_shapes
from swarmp2p.adapters.training_loop import LoopModel, TrainingLoop
from swarmp2p.core.errors import ConfigError, SchemaMismatch
from swarmp2p.ml.disclosure.update_rows import RowReport
from swarmp2p.ml.merge.weights_description import WeightsWithMetadata
from swarmp2p.peer.auto_learner import GeneralMethods


class ArrayDictModel(LoopModel):
    """An adapter that lets `TrainingLoop` read and write a model held in a dict of NumPy arrays.

    Args:
        weights: The model's arrays by name. Merged values are written into this dict.
    """

    def __init__(self, weights: MutableMapping[str, Any]) -> None:
        self.weights = weights
        self._description = WeightsWithMetadata({})
        self.trained_tensors = frozenset(
            name for name, value in weights.items() if not isinstance(value, np.ndarray) or value.flags.writeable
        )
        """The names of the arrays that training should change, which are all but the read-only ones."""

    def find_trained_model(self) -> object:
        """Return the dict of arrays. Peers and simulations call this."""
        return self.weights

    def get_weights(self) -> dict[str, NDArray[Any]]:
        """Return copies of the arrays, by name."""
        weights = WeightsWithMetadata(self.view_weights())
        return weights.with_weights({name: array.copy("K") for name, array in weights.items()})

    def view_weights(self) -> dict[str, NDArray[Any]]:
        """Return the arrays by name, without copying them."""
        return self._description.with_weights({name: np.asarray(value) for name, value in self.weights.items()})

    def read_weights_in_place(self, read: Callable[[Mapping[str, Any]], Any]) -> Any:
        """Return `read(self.view_weights())`. A peer calls this instead of `get_weights`, unless that is overridden."""
        return read(self.view_weights())

    def set_weights(self, weights: Mapping[str, Any]) -> None:
        """Load merged weights, in place where an array is writable.

        Args:
            weights: The merged arrays by name.

        Raises:
            SchemaMismatch: If an array is unknown to this model or has a different shape.
        """
        self._description.require_same_meaning(weights)
        self._write_arrays(weights)

    def _write_arrays(self, arrays: Mapping[str, Any]) -> None:
        """Write merged arrays, or the result of a step. A step may take microseconds, so the usual case is checked first."""
        own = self.weights
        for name, value in arrays.items():
            if name not in own:
                raise SchemaMismatch(
                    f"The received weights contain the array {name}, which the local model does not have.",
                    f"Use the same array names at every site. The local model has: {', '.join(own):.200}.",
                )
            if getattr(own[name], "shape", ()) != getattr(value, "shape", None):
                require_matching_shapes({name: own[name]}, arrays)
        for name, value in arrays.items():
            current = own[name]
            if not (isinstance(current, np.ndarray) and current.flags.writeable):
                own[name] = value
            elif current is not value:
                np.copyto(current, value)


class SwarmCallback(TrainingLoop):
    """A callback that merges a dict of NumPy arrays with the swarm every `sync_interval` batches.

    Args:
        manifest: The swarm's manifest file. Omit it with `ticket` or `create`, and in a project's training script.
        weights: The model's arrays by name. Merged values are written in place, so other references to the arrays see
            them too. A value that cannot be written in place, such as a number, is replaced in the dict.
        method: The training method of a new swarm. Pass `"auto"` if gradients train the weights, and none of them is a sum
            or a count. A joining member takes the swarm's (see docs/guides/training/non-iid-data.md).
        **options: Arguments of `TrainingLoop`, such as `weight` and `evaluate`, and of `SwarmPeer.open`.

    Raises:
        ConfigError: If `weights` is missing, or an option is invalid.

    Example:
        ```python
        weights = {"w": np.zeros(x.shape[1])}
        with SwarmCallback(weights=weights, ticket=ticket, home="state", weight=len(x)) as swarm:
            while not swarm.stopped:
                weights["w"] -= 0.1 * x.T @ (x @ weights["w"] - y) / len(x)
                swarm.on_batch_end()
        ```
    """

    def __init__(
        self,
        manifest: str | Path | None = None,
        weights: MutableMapping[str, Any] | None = None,
        *,
        method: str = "fedavg",
        **options: Unpack[CallbackKeywords],
    ) -> None:
        arrays = ArrayDictModel(require_callback_argument(weights, "weights"))
        super().__init__(manifest, arrays, method=method, **dict[str, Any](options))


class NumpyLearner(GeneralMethods, ArrayDictModel):
    """A learner for `SwarmPeer`, `swarmp2p run` and simulations, built from a dict of arrays and a step function.

    Args:
        weights: The model's arrays by name, as in `SwarmCallback`.
        step: A function that trains `weights` on one batch of its own choice, either in place or by returning new
            arrays by name. Returned numbers, such as the loss, are ignored.
        evaluate: A function that takes the weights and returns the manifest's metric on local validation data. With
            `None`, no metrics are reported.
        weight: This member's weight in the merge, which is taken for its number of samples. By default, all members
            count equally.
        method: The training method of a new swarm. Pass `"auto"` if gradients train the weights, and none of them is a sum
            or a count. A joining member takes the swarm's (see docs/guides/training/non-iid-data.md).
        extra_state: Fitted state outside the model, such as a normalizer, as in `TrainingLoop`.
        send_small_groups: Whether this member consents to updates from fewer than ten rows, which can reveal them (see
            docs/guides/training/small-sites.md).
        **names: The `columns`, `classes` and `vocabulary`, as in `TrainingLoop`.

    Example:
        ```python
        def step(weights):
            weights["w"] -= 0.1 * x.T @ (x @ weights["w"] - y) / len(x)

        learner = NumpyLearner({"w": np.zeros(x.shape[1])}, step, weight=len(x))
        ```
    """

    # A stored pickle may lack these attributes.
    _is_unweighted = True
    _row_minimum = RowMinimum()
    _extra_state = NO_EXTRA_STATE

    def __init__(
        self,
        weights: MutableMapping[str, Any],
        step: Callable[[MutableMapping[str, Any]], object],
        *,
        evaluate: Callable[[MutableMapping[str, Any]], Any] | None = None,
        weight: int | None = None,
        method: str = "fedavg",
        extra_state: Any = None,
        send_small_groups: bool = False,
        **names: Any,
    ) -> None:
        super().__init__(weights)
        self._step, self._description = step, WeightsWithMetadata({}, **names)
        self._evaluate = require_callable("evaluate", evaluate)
        self.weight = 1 if weight is None else weight
        self._is_unweighted = weight is None
        self._row_minimum = RowMinimum(send_small_groups)
        self._extra_state = ExtraState(extra_state, self.report_rows)
        if method != "fedavg":  # A subclass may have an attribute `method` of its own.
            self.use_method(method)

    def view_weights(self) -> dict[str, NDArray[Any]]:
        """Return the arrays by name, without copying them, together with the tensors of the method and the extra state."""
        weights: dict[str, NDArray[Any]] = self._extra_state.add_to(self._add_method_tensors(super().view_weights()))
        return weights

    def set_weights(self, weights: Mapping[str, Any]) -> None:
        """Load merged weights, in place where an array is writable.

        Raises:
            SchemaMismatch: If an array is unknown to this model or has a different shape.
        """
        super().set_weights(self._take_method_tensors(self._extra_state.take_from(weights)))

    def report_rows(self) -> RowReport:
        """Return the rows behind the next update. Peers and simulations call this."""
        rows = rows_in_weight(vars(self).get("weight"))  # In a subclass, reading the weight may have side effects.
        return self._row_minimum.report(rows, is_unweighted=self._is_unweighted)

    def train(self, interval: int) -> None:
        """Call the step function `interval` times.

        Raises:
            ConfigError: If the step function returns arrays without their names, or under unknown ones.
        """
        GeneralMethods.before_training(self)
        self._extra_state.before_training()
        for _ in range(interval):
            if (result := self._step(self.weights)) is not None:
                self._use_step_result(result)

    def _use_step_result(self, result: Any) -> None:
        is_named = isinstance(result, Mapping)
        if is_named and result.keys() <= self.weights.keys():
            self.trained_tensors = frozenset()  # A step that returns its arrays cannot lose one by mistake.
            self._write_arrays(result)
        elif self._may_be_weights(result):
            problem = f"a {type(result).__name__} instead of a dict of named arrays"
            if is_named:
                problem = f"{min(result.keys() - self.weights.keys(), key=str)!r}, which is not among the weights"
            raise ConfigError(
                f"The `step` function returned {problem}.",
                f"Return only new weights, in a dict with any of the keys {', '.join(self.weights):.200}, or update them "
                "in place and return None.",
            )

    def _may_be_weights(self, result: Any) -> bool:
        """Return whether a step's result may be more than numbers to report, such as a loss and an accuracy."""
        if not isinstance(result, Mapping | list | tuple):
            return bool(getattr(result, "shape", ()))
        values = result.values() if isinstance(result, Mapping) else result
        if any(isinstance(value, Mapping | list | tuple) or getattr(value, "shape", ()) for value in values):
            return True
        return any(not getattr(array, "shape", ()) for array in self.weights.values())

    def evaluate(self) -> Any:
        """Return the validation metric from the user's `evaluate` function, or `None` if no such function was given."""
        return None if self._evaluate is None else self._evaluate(self.weights)
