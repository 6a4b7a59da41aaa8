"""Protocols for a learner's optional methods, and the only code that checks which of them a learner has.

A learner need not inherit from a protocol, and may implement any part of one.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Mapping
from contextlib import AbstractContextManager
from pathlib import Path
from typing import (
    IO,
    TYPE_CHECKING,
    Any,
    Concatenate,
    NamedTuple,
    Protocol,
    TypeAlias,
)

from swarmp2p.common.user_code import shares_statistics
from swarmp2p.core.tensor_schema import ModelFileSchema
from swarmp2p.ml.disclosure.exposure import Exposure
from swarmp2p.ml.disclosure.questions import Answer
from swarmp2p.ml.disclosure.update_rows import RowReport
from swarmp2p.ml.privacy.budget import PrivacyBudget

if TYPE_CHECKING:
    from swarmp2p.ml.merge.training_methods import TrainingMethod


LEARNER_PRIVACY_METHOD_NAMES = ("belongs_to", "note_update", "privacy_spent")


class TrainingPlan(NamedTuple):
    """The facts about a member's training that only its swarm knows."""

    place: int
    """A number from 0 that no other training member has."""
    batches: int
    """The number of batches that the member is expected to train from now until the end of the last round."""
    exposure: Exposure | None = None
    """What other members see of the updates, or None in a trial run."""
    earlier_batches: int = 0
    """The number of batches that the training's earlier rounds have asked for, which a restarted learner should skip."""
    answers: tuple[Answer, ...] | None = None
    """The operator's answers to the learner's questions, or None if the node cannot ask any."""


class PlanningLearner(Protocol):
    """A learner that takes some of its defaults from the swarm."""

    def use_training_plan(self, plan: TrainingPlan, /) -> None:
        """Receive the plan before the first batch, and possibly an updated one before each later call of `train`."""


class RowReportingLearner(Protocol):
    """A learner whose readable updates must come from a minimum number of rows, as all ready-made ones."""

    def report_rows(self) -> RowReport | None:
        """Return the minimum and the rows behind the next update, or None if the learner needs no minimum."""


class StatefulLearner(Protocol):
    """A learner that carries state from one round's training to the next, such as an optimizer's momentum."""

    def reset_training_state(self) -> None:
        """Forget that state, because the next model does not descend from the last one."""


PersonalWeightsFinder: TypeAlias = Callable[[str], Path | None]
"""A function that returns the file of the personal weights with which the `"best"` or the `"head"` model was scored."""


class ModelRestoringLearner(Protocol):
    """A proxy for a training loop, which loads and saves merged models itself."""

    def use_personal_weights_finder(self, find: PersonalWeightsFinder, /) -> None:
        """Keep `find` for later. This may be called in any thread."""


TensorChecksums: TypeAlias = frozenset[tuple[str, bytes]]
"""The name and a checksum of each of a model's tensors."""


class ForwardingLearner(Protocol):
    """A proxy for a training loop, whose `get_weights` has side effects."""

    def checksum_weights(self) -> TensorChecksums:
        """Return the checksums of the tensors that only this learner's calls should change."""


class PersonalLearner(Protocol):
    """A learner that may train tensors which it does not share. The peer keeps them in the member's home."""

    def save_personal_weights(self, path: Path, /) -> bool:
        """Write those that training has changed as a safetensors file, and return whether there are any."""

    def load_personal_weights(self, path: Path, /) -> None:
        """Restore them after a restart, or raise `SchemaMismatch` if they do not fit."""


class PrivateLearner(Protocol):
    """A learner that can train with differential privacy."""

    privacy_budget: PrivacyBudget | None

    def privacy_spent(self) -> Mapping[str, Any] | None:
        """Return the state of the budget for `swarmp2p status`. Any thread may call this."""

    def belongs_to(self, swarm: str, member: str, updates: int, /) -> None:
        """Receive both addresses and the number of the member's updates on the chain, before all other calls."""

    def note_update(self, round_: int, /) -> None:
        """Record in the ledger that an update is about to be created."""


class NeuralNetworkLearner(Protocol):
    """A learner that has access to the layers and gradients of its model."""

    method: "TrainingMethod"
    has_open_method: bool

    def use_method(self, method: str, /) -> None:
        """Switch to a training method such as FedProx, before the first batch."""

    def untrained(self) -> Collection[str] | None:
        """Return the names of the tensors that no optimizer trains, such as running statistics."""

    def evaluating(self) -> AbstractContextManager[object]:
        """Return a context manager that restores the model's training mode after an evaluation."""

    def read_weights_in_place[ResultT](self, read: Callable[[Mapping[str, Any]], ResultT], /) -> ResultT:
        """Return the result of `read` for the weights that `get_weights` would return, without copying them."""


class TableLearner(Protocol):
    """A learner that can apply its model to new rows of a table."""

    def table_predictor(self) -> tuple[Callable[[Any], Any], Any, Any]:
        """Return the prediction function, and the features and targets on which the learner trains."""


class RoundManagingLearner(Protocol):
    """A learner with `manages_rounds` that can train a local model for comparison, even if no member has kept the
    swarm's initial model. A project has that model's file.
    """

    def forget_model(self) -> None:
        """Return to the state before the first round."""


class TermsProposingLearner(Protocol):
    """A learner that needs other defaults for a new swarm than most."""

    def default_terms(self, members: int, may_mask: bool, /) -> Mapping[str, Any]:
        """Return any of `rounds`, `rule` and `min_updates`, in the form of a draft."""


class ExtendingLearner(Protocol):
    """A learner that is also an extension of its peer."""

    def extend_peer(self, swarm: Any, /) -> None:
        """Do what `Extension.start` does."""


class SubprocessLearner(ABC):
    """The base of a proxy for a learner in another process, such as the members' shared training script.

    Such a learner receives merged models as files, and can spare the peer the file of `get_weights`.
    """

    @abstractmethod
    def packages_in_use(self) -> Mapping[str, str]:
        """Return the versions of the packages that the other process has imported."""

    @abstractmethod
    def delete_weight_files(self) -> None:
        """Delete the file that `get_weights` produced."""

    @abstractmethod
    def require_matching_model(self, schema: ModelFileSchema) -> None:
        """Raise `SchemaMismatch` if the learner's tensors, columns, classes or vocabulary differ from those of `schema`."""

    @abstractmethod
    def write_weights_into(
        self, file: IO[bytes], schema: ModelFileSchema, on_chunks: Callable[[int, memoryview], object]
    ) -> None:
        """Write the current weights to `file`, with the header and the layout of `schema`.

        `on_chunks` receives the index of a chunk and the bytes of consecutive chunks before they are written. If the
        learner's process is restarted, the calls begin again with chunk 0.
        """


class _OptionalMethod[**Parameters, ResultT]:
    """A descriptor for the learner's implementation of a protocol's method, which is None if there is none."""

    def __init__(self, declaration: Callable[Concatenate[Any, Parameters], ResultT]) -> None:
        self._name = declaration.__name__

    def __get__(self, wrapper: "LearnerCapabilities | None", owner: type) -> Callable[Parameters, ResultT] | None:
        return None if wrapper is None else wrapper._find_method(self._name)


class LearnerCapabilities:
    """A typed view of the optional parts of a learner. A method that the learner lacks is None.

    Nothing is cached, because a learner may gain attributes while it trains, and a proxy changes with its script.
    """

    use_training_plan = _OptionalMethod(PlanningLearner.use_training_plan)
    report_rows = _OptionalMethod(RowReportingLearner.report_rows)
    reset_training_state = _OptionalMethod(StatefulLearner.reset_training_state)
    save_personal_weights = _OptionalMethod(PersonalLearner.save_personal_weights)
    load_personal_weights = _OptionalMethod(PersonalLearner.load_personal_weights)
    use_personal_weights_finder = _OptionalMethod(ModelRestoringLearner.use_personal_weights_finder)
    checksum_weights = _OptionalMethod(ForwardingLearner.checksum_weights)
    privacy_spent = _OptionalMethod(PrivateLearner.privacy_spent)
    belongs_to = _OptionalMethod(PrivateLearner.belongs_to)
    note_update = _OptionalMethod(PrivateLearner.note_update)
    use_method = _OptionalMethod(NeuralNetworkLearner.use_method)
    untrained = _OptionalMethod(NeuralNetworkLearner.untrained)
    evaluating = _OptionalMethod(NeuralNetworkLearner.evaluating)
    table_predictor = _OptionalMethod(TableLearner.table_predictor)
    forget_model = _OptionalMethod(RoundManagingLearner.forget_model)
    default_terms = _OptionalMethod(TermsProposingLearner.default_terms)
    extend_peer = _OptionalMethod(ExtendingLearner.extend_peer)

    def __init__(self, learner: object) -> None:
        self._learner: Any = learner

    def _find_method(self, name: str) -> Callable[..., Any] | None:
        attribute = getattr(self._learner, name, None)
        return attribute if callable(attribute) else None

    def read_weights[ResultT](self, read: Callable[[Any], ResultT]) -> ResultT:
        """Return the result of `read` for the learner's weights, which are not copied if the learner allows that.

        `read` may run in the training thread, so it must not wait for that thread. It must not change or keep the weights.
        """
        if not self.can_bypass_get_weights("read_weights_in_place"):
            return read(self._learner.get_weights())

        def try_reading(weights: Mapping[str, Any]) -> ResultT | OSError:
            try:
                return read(weights)
            except OSError as error:  # If it passed through the learner's frames, the learner would be blamed for it.
                return error

        result: ResultT | OSError = self._learner.read_weights_in_place(try_reading)
        if isinstance(result, OSError):
            raise result
        return result

    def read_row_report(self) -> RowReport | None:
        """Return the result of `report_rows`, or None if the site has consented or trains with differential privacy."""
        if self.report_rows is None or self.privacy_budget is not None:
            return None
        report = self.report_rows()
        return report if report is not None and report.minimum > 1 else None

    def can_bypass_get_weights(self, method: str) -> bool:
        """Return whether the learner has `method`, and still has the `get_weights` of the class that defines it.

        A subclass or a wrapper may change the weights that are shared, for example by adding noise.
        """
        owner = next((base for base in type(self._learner).__mro__ if method in vars(base)), None)
        function = getattr(self._learner.get_weights, "__func__", None)
        return function is not None and function is getattr(owner, "get_weights", None)

    @property
    def privacy_method_names(self) -> list[str]:
        """The methods of `PrivateLearner` that the learner has."""
        return [name for name in LEARNER_PRIVACY_METHOD_NAMES if self._find_method(name) is not None]

    @property
    def supports_privacy_budget(self) -> bool:
        """Whether the learner could train with a budget, even if it has none."""
        return hasattr(self._learner, "privacy_budget")

    @property
    def privacy_budget(self) -> PrivacyBudget | None:
        """The budget with which the learner trains, if any."""
        return getattr(self._learner, "privacy_budget", None)

    @property
    def training_method(self) -> "TrainingMethod":
        """The declared training method, or the default. A user's unrelated attribute `method` is ignored."""
        from swarmp2p.ml.merge.training_methods import TrainingMethod  # Only simulations need this slow import.

        declared = getattr(self._learner, "method", None)
        return declared if isinstance(declared, TrainingMethod) else TrainingMethod()

    @property
    def has_open_method(self) -> bool:
        """Whether this is a ready-made gradient learner that was given no training method.

        A subclass or a wrapper that changes which weights are exchanged is the user's own learner, which may hold sums.
        """
        bases = [base for base in type(self._learner).__mro__ if base.__module__.startswith("swarmp2p.adapters.")]
        if not bases or getattr(self._learner, "has_open_method", None) is not True or self.shares_statistics:
            return False
        return all(
            getattr(getattr(self._learner, name), "__func__", None) is getattr(bases[0], name)
            for name in ("get_weights", "set_weights")
        )

    @property
    def is_subprocess(self) -> bool:
        """Whether the learner is a `SubprocessLearner`."""
        return isinstance(self._learner, SubprocessLearner)

    @property
    def streaming(self) -> SubprocessLearner | None:
        """The learner itself, if it is a `SubprocessLearner`."""
        return self._learner if isinstance(self._learner, SubprocessLearner) else None

    @property
    def declared_weight(self) -> Any:
        """The learner's unvalidated `weight`, which should be a number or a method, or None if it has none."""
        return getattr(self._learner, "weight", None)

    def read_weight(self) -> Any:
        """Return `declared_weight`, or its result if it is a method."""
        weight = self.declared_weight
        return weight() if callable(weight) else weight

    @property
    def has_stateful_evaluation(self) -> bool:
        """Whether `evaluate` affects later training, so that the learner must not evaluate an earlier model again."""
        return getattr(self._learner, "has_stateful_evaluation", None) is True

    @property
    def manages_rounds(self) -> bool:
        """Whether the learner takes one step per merge and selects its model itself, so that the latest is the best."""
        return getattr(self._learner, "manages_rounds", None) is True

    @property
    def shares_statistics(self) -> bool:
        """Whether the learner's weights are sums, counts or trees, whose changes have no usual size."""
        return shares_statistics(self._learner)

    @property
    def only_evaluates(self) -> bool:
        """Whether the learner takes part in the rounds, but deliberately trains on none of its data."""
        return getattr(self._learner, "only_evaluates", None) is True

    @property
    def combines_updates(self) -> bool:
        """Whether the learner passes on the training of others, which may be none, and limits its size itself."""
        return getattr(self._learner, "combines_updates", None) is True

    @property
    def should_change_weights(self) -> bool:
        """Whether weights that stay the same during training point to a mistake."""
        return not (self.shares_statistics or self.only_evaluates or self.combines_updates)

    @property
    def trained_tensors(self) -> frozenset[str]:
        """The names of the tensors of which each one should change during training, if the learner knows them."""
        names = getattr(self._learner, "trained_tensors", None)
        return names if isinstance(names, frozenset) else frozenset()

    @property
    def has_ended_loop(self) -> bool:
        """Whether the learner stands for a training loop that has run out of batches, whose site must not be forgotten."""
        return getattr(self._learner, "has_ended_loop", None) is True

    @property
    def unwrapped(self) -> object:
        """The learner without a wrapper such as `AutoLearner`."""
        return getattr(self._learner, "__wrapped__", self._learner)

    @property
    def declares_trained_model(self) -> bool:
        """Whether the learner implements `find_trained_model`, as the PyTorch, Keras, scikit-learn and NumPy ones do."""
        return self._find_method("find_trained_model") is not None

    @property
    def trained_model(self) -> object:
        """The object that holds the weights, such as a module. It is the learner itself, unless that names another."""
        method = self._find_method("find_trained_model")
        return self.unwrapped if method is None else method()

    @property
    def stateful_optimizer(self) -> object | None:
        """The object that carries state such as momentum from one batch to the next, if the learner knows of one."""
        method = self._find_method("find_stateful_optimizer")
        return None if method is None else method()

    @property
    def personal_tensors(self) -> Collection[object]:
        """The tensor objects that the learner trains but does not share, if it knows them."""
        method = self._find_method("find_personal_tensors")
        return () if method is None else method()

    def data_version(self) -> object:
        """Return the learner's `data_version`, or its result if it is a method."""
        version = getattr(self._learner, "data_version", None)
        return version() if callable(version) else version

    def has_finished(self) -> bool:
        """Return the learner's `finished`. A method is called, because the method object would always be true."""
        finished = getattr(self._learner, "finished", False)
        return bool(finished() if callable(finished) else finished)
