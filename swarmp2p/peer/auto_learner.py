"""The training method `auto` for learners whose layers and optimizer swarmp2p cannot reach."""

from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from swarmp2p.common.user_code import validate_learner
from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.auto_method.carried_tensors import CarriedTensors
from swarmp2p.ml.merge.buffers import non_trainable_tensor_names
from swarmp2p.ml.merge.tensors import infer_weights_schema, read_weights, write_weights
from swarmp2p.ml.merge.training_methods import TrainingMethod, require_general_method
from swarmp2p.ml.merge.weights_description import WeightsWithMetadata
from swarmp2p.peer.learner import Learner, PartialTrainingResult
from swarmp2p.peer.training.learner_capabilities import LearnerCapabilities


class GeneralMethods:
    """A base class for a learner that trains with `"fedavg"` or `"auto"`, which need nothing but its weights."""

    method = TrainingMethod()
    """The training method."""
    _carried: CarriedTensors | None = None

    def use_method(self, method: str) -> None:
        """Switch to the training method `"fedavg"` or `"auto"` before any training. Peers and simulations call this."""
        self.method = require_general_method(method, type(self).__name__)
        self._carried = None if self.method.is_plain else self._create_auto_method()
        self.has_open_method = False

    def _create_auto_method(self) -> CarriedTensors:
        return CarriedTensors(needs_floor=True)

    def _add_method_tensors(self, weights: Any, untrained: Collection[str] | None = None) -> Any:
        return weights if self._carried is None else self._carried.add_to(weights, untrained)

    def _take_method_tensors(self, weights: Any) -> Any:
        return weights if self._carried is None else self._carried.on_weights_loaded(weights)

    def before_training(self) -> None:
        """Let the training method prepare for the next batches."""
        if self._carried is not None:
            self._carried.before_training()

    def reset_training_state(self) -> None:
        """Reset the training method. A peer calls this after a rollback."""
        if self._carried is not None:
            self._carried.reset()


class AutoModel(GeneralMethods):
    """A wrapper that adds the tensors of `auto` to the weights of a learner or of a training loop's model.

    All other attributes are read from and written to the wrapped object.
    """

    _OWN_ATTRIBUTES = frozenset({"__wrapped__", "method", "has_open_method", "_carried", "_returns_file"})

    def __init__(self, model: Any) -> None:
        capabilities = LearnerCapabilities(model)
        if capabilities.shares_statistics:
            raise ConfigError(
                f'The training method "auto" is for weights that gradients train, but {type(model).__name__} shares '
                "sums, counts or trees.",
                "Use this learner without a training method.",
            )
        if capabilities.use_method is not None:
            raise ConfigError(
                f"{type(model).__name__} has training methods of its own, and needs no wrapper.",
                'Use it as it is, with method="auto".',
            )
        self._wrap(model)

    def _wrap(self, model: Any) -> None:
        self.__wrapped__ = model
        self._returns_file = False
        self.use_method("auto")

    def __getattr__(self, name: str) -> Any:
        if name in self._OWN_ATTRIBUTES or name.startswith("__"):  # `copy` and `pickle` probe an empty instance.
            raise AttributeError(name)
        return getattr(self.__wrapped__, name)

    def __setattr__(self, name: str, value: Any) -> None:
        if name in self._OWN_ATTRIBUTES or hasattr(type(self), name):
            super().__setattr__(name, value)
        else:
            setattr(self.__wrapped__, name, value)

    def _describe(self, weights: Any) -> Any:
        self._returns_file = isinstance(weights, Path)
        if self._returns_file:
            metadata = infer_weights_schema(weights).metadata
            weights = WeightsWithMetadata(read_weights(weights))
            weights.metadata |= metadata
        if not isinstance(weights, Mapping):  # The caller explains what is wrong with it.
            return weights
        list_untrained = LearnerCapabilities(self.__wrapped__).untrained
        return self._add_method_tensors(weights, list_untrained() if list_untrained else None)

    def get_weights(self) -> Any:
        """Return the wrapped object's weights together with the method's tensors."""
        return self._describe(self.__wrapped__.get_weights())

    def view_weights(self) -> Any:
        """Return the same as `get_weights`, without copying the weights if the wrapped object allows that."""
        if LearnerCapabilities(self.__wrapped__).can_bypass_get_weights("view_weights"):
            return self._describe(self.__wrapped__.view_weights())
        return self.get_weights()

    def read_weights_in_place[ResultT](self, read: Callable[[Any], ResultT]) -> ResultT:
        """Return the result of `read` for the weights, without copying them if the wrapped object allows that."""
        return LearnerCapabilities(self.__wrapped__).read_weights(lambda weights: read(self._describe(weights)))

    def set_weights(self, weights: Mapping[str, Any] | Path) -> None:
        """Keep the method's tensors, and load the others into the wrapped object."""
        own = self._take_method_tensors(read_weights(weights) if isinstance(weights, Path) else weights)
        if not (self._returns_file or isinstance(weights, Path)):
            self.__wrapped__.set_weights(own)
            return
        with TemporaryDirectory(prefix="swarmp2p-") as folder:
            write_weights(own, file := Path(folder, "model.safetensors"))
            self.__wrapped__.set_weights(file)

    def untrained(self) -> Collection[str] | None:
        """Return the names of the tensors that get no momentum."""
        if self.method.is_plain:
            list_untrained = LearnerCapabilities(self.__wrapped__).untrained
            return list_untrained() if list_untrained else None
        return non_trainable_tensor_names(infer_weights_schema(self.view_weights()))

    def before_training(self) -> None:
        """Prepare for a training loop's next batches."""
        super().before_training()
        if (prepare := getattr(self.__wrapped__, "before_training", None)) is not None:
            prepare()

    def reset_training_state(self) -> None:
        """Reset the training method and the wrapped object. A peer calls this after a rollback."""
        super().reset_training_state()
        if reset := LearnerCapabilities(self.__wrapped__).reset_training_state:
            reset()


class AutoLearner(AutoModel):
    """A wrapper that trains your own learner with the method `auto`, which suits sites whose data differ.

    The learner needs no change, but its weights must be trained by gradient steps. The founder's wrapper makes `auto` the
    swarm's method, and the other members need none. The wrapper passes on all other attributes, such as `weight`.

    Args:
        learner: Any `Learner`. Its `weight` should be its number of training rows. If it has tensors that change
            without gradients, such as running statistics, its method `untrained()` may return their names, which
            are then only averaged.

    Raises:
        ConfigError: If `learner` is invalid, shares statistics, or takes `method="auto"` itself.

    Example:
        ```python
        peer = BlockingSwarmPeer.create(home="state", learner=AutoLearner(MyLearner(rows)), members=3)
        ```
    """

    def __init__(self, learner: Learner) -> None:
        validate_learner(learner, "learner")
        super().__init__(learner)

    def train(self, interval: int) -> PartialTrainingResult | None:
        """Call the learner's `train`."""
        GeneralMethods.before_training(self)
        result: PartialTrainingResult | None = self.__wrapped__.train(interval)
        return result

    def evaluate(self) -> Any:
        """Return the result of the learner's `evaluate`."""
        return self.__wrapped__.evaluate()
