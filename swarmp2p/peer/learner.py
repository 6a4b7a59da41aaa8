"""The `Learner` protocol that users implement, and the worker thread that calls it and tracks its state."""

import logging
import math
import platform
import sys
import time
import traceback
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass
from functools import cache, partial
from importlib import metadata
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol, runtime_checkable
from weakref import WeakValueDictionary

import trio

from swarmp2p.common.user_code import wrap_learner_error
from swarmp2p.core.errors import ConfigError, LearnerFailed, SwarmError
from swarmp2p.core.types import Digest
from swarmp2p.peer.runtime.caller_state import CallerState, list_raised_numpy_errors, numpy_error_mode
from swarmp2p.peer.runtime.lasting_threads import LastingThread
from swarmp2p.peer.training.learner_capabilities import LearnerCapabilities, TrainingPlan
from swarmp2p.peer.training.learner_capabilities import SubprocessLearner as SubprocessLearner
from swarmp2p.peer.training.training_state import TrainingState

if TYPE_CHECKING:
    from swarmp2p.ml.case_scores import SampleScores
    from swarmp2p.ml.cases import ClassificationResults
    from swarmp2p.ml.detailed_results import DetailedResults, ScoreMoments
    from swarmp2p.ml.merge.tensors import ArrayFramework
    from swarmp2p.peer.training.shared_weights import WeightWatch

_log = logging.getLogger(__name__)


_PEER_MODULE_PREFIXES = (
    "swarmp2p.peer.", "swarmp2p.ml.", "swarmp2p.dataplane.", "swarmp2p.common.", "trio.", "outcome.", "numpy.",
    "safetensors.",
)  # fmt: skip
"""The packages with which the peer reads and writes its files in the learner's thread."""
_trained_learners: WeakValueDictionary[int, object] = WeakValueDictionary()
"""The learners that any peer of this process has trained, by `id`, because they need not be hashable."""


@dataclass(frozen=True, slots=True)
class PartialTrainingResult:
    """An optional return value of `Learner.train` for training that ended before the requested number of batches.

    `batches` is the number of batches that were trained. The weight of the member's update in the aggregation is
    reduced accordingly.
    """

    batches: int


@runtime_checkable
class Learner(Protocol):
    """The interface that a user implements to train a model in a swarm.

    The four methods are ordinary blocking methods. They are called one at a time, always in the same worker thread. That
    thread has the context variables of the code that opened the peer, and its default device, CUDA device and
    `torch.autocast` state.

    Weights are either a mapping from tensor name to NumPy array or PyTorch tensor, or the `Path` of a safetensors file.
    Their names, shapes and dtypes must match the genesis. They are copied before the caller of `get_weights` continues.
    A learner whose model lives elsewhere, such as in a separate process, exchanges files, so that the peer's process
    never holds a model.

    Each member needs its own model. If the `get_weights` of two members in one process can reach the same array, it is
    called more often in the first rounds, to check that they do not train that array. It should not change the learner.

    A learner may have an attribute or property `finished`. While it is true, `train` is not called, and the result of
    `get_weights` is submitted unchanged so that the other members can keep training. That result is either the last
    trained weights or the merged weights that the learner was given. The swarm stops when all members have finished.

    If the validation data may have changed, the swarm's best model is loaded and evaluated again before a new one. A
    learner can announce such a change with an attribute or property `data_version`, such as a counter. It can decline
    these evaluations with `has_stateful_evaluation = True`. With `manages_rounds = True`, it declares that it takes one
    step per merge and selects its model itself. The member then votes for every merged model, whatever its metric.

    An update that is far larger than the other members' and its own earlier ones is scaled down. A learner whose weights
    are sums or counts is exempt if it has `shares_statistics = True` or `manages_rounds = True`.

    Training that changes no weight also causes a warning, except for those learners. One that deliberately trains on
    nothing declares `only_evaluates = True`, and should have a weight of 1.

    A swarm that is founded with your own learner uses FedAvg. If gradients train its weights, wrap it in `AutoLearner`.

    A learner with state besides its weights, such as momentum, should have a method `reset_training_state()`. It is called
    before a model is loaded that does not continue the training, as after a rollback or an update that was scaled down, or
    in an unrelated experiment.

    A learner may have a method `privacy_spent`, which can be called from any thread. It returns the budget information
    that `swarmp2p status` shows, or None. A swarm with an `epsilon` refuses a learner without it, and sends no update
    unless the result has the key "epsilon", with a value within the swarm's.

    Two more optional methods let a privacy ledger detect lost entries. `belongs_to(swarm, member, updates)` is called
    once, before all other methods, with the contract's address, the member's address and the number of the member's
    updates on the chain. `note_update(round)` is called before each update is created.

    Example:
        ```python
        class MeanLearner:
            def __init__(self, data):
                self.data = data
                self.mean = np.zeros(data.shape[1], np.float32)

            def train(self, interval):
                for _ in range(interval):
                    self.mean += 0.1 * (self.data.mean(axis=0) - self.mean)

            def evaluate(self):
                return {"loss": float(((self.data - self.mean) ** 2).mean())}

            def get_weights(self):
                return {"mean": self.mean}

            def set_weights(self, weights):
                self.mean = weights["mean"]
        ```
    """

    def train(self, interval: int) -> PartialTrainingResult | None:
        """Train the model on local data.

        If this member would miss a deadline, the method is called several times with fewer batches each before the
        weights are requested.

        Args:
            interval: The number of batches to train.

        Returns:
            None, or `PartialTrainingResult` with the actual number of batches if training ended early.
        """

    def evaluate(self) -> float | Mapping[str, float] | None:
        """Evaluate the model on local validation data.

        Returns:
            Metrics by name, such as `{"loss": 0.7}` or `ClassificationResults`, or None to report nothing. Only the swarm's
            metric is reported to the members, and all of them appear in `Round.metrics`. A bare number is accepted if
            the founder has named the metric.
        """

    def get_weights(self) -> Mapping[str, Any] | Path:
        """Return the model's current weights.

        Returns:
            A mapping from tensor name to array or tensor, or the path of a safetensors file.
        """

    def set_weights(self, weights: Any) -> None:
        """Load merged weights into the model.

        Args:
            weights: The weights, in the same form that `get_weights` returns. The learner owns arrays from then on and
                may write to them. They are mapped from the model's file, which occupies disk space for as long as any
                of them is kept. A file is not owned by the learner and may be read only until this method returns.
        """


def _was_raised_by_peer(error: Exception) -> bool:
    """Return whether an error in the learner's thread came from the peer's own work, with no learner's code involved."""
    for frame, _ in traceback.walk_tb(error.__traceback__):
        module = f"{frame.f_globals.get('__name__')}."
        if not module.startswith(_PEER_MODULE_PREFIXES) and module.partition(".")[0] not in sys.stdlib_module_names:
            return False
    return True


def has_finished_training(learner: Learner) -> bool:
    """Return whether a learner has finished training."""
    return LearnerCapabilities(learner).has_finished()


def is_subprocess_learner(learner: object) -> bool:
    """Return whether a learner is a proxy for the members' shared training script, which runs in its own process."""
    return LearnerCapabilities(learner).is_subprocess


class LearnerThread:
    """A wrapper that calls a learner in its own thread, one call at a time, and tracks its training state.

    If a task is cancelled during a call, the call is abandoned: the thread completes it, its result is dropped, and the
    next call waits for it. A long interval therefore never delays the program's exit, and the learner is never entered
    concurrently. A peer that only follows the swarm has no learner and makes no calls.
    """

    def __init__(self, learner: Learner | None, clock: Callable[[], float] = time.monotonic) -> None:
        self._learner: Any = learner
        self._given_learner = learner
        """The learner without the wrapper that `wrap_learner` may add."""
        self._clock = clock
        self.capabilities = LearnerCapabilities(learner)
        self._limiter = trio.CapacityLimiter(2)
        self._caller = CallerState.capture()
        self._raised_errors: list[str] = []
        """The kinds of floating-point errors for which the caller has asked NumPy to raise exceptions."""
        self.weights_form: ArrayFramework | Path | None = None
        """The kind of array or the file that `get_weights` last returned. `set_weights` receives the same form."""
        self.state = TrainingState()
        self.has_earlier_training = id(learner) in _trained_learners
        """Whether another peer has trained this learner before."""
        self.seconds_per_batch: float | None = None
        """The seconds per batch in the most recent call of `train`."""
        self.training_seconds = 0.0
        """The total seconds spent in `train`."""
        self._busy: tuple[float, float | None] = 0.0, None
        """The seconds spent in finished calls, and the start of the running one. One value, so that it needs no lock."""
        self.metrics: Mapping[str, float] = {}
        """The learner's metrics for the model that was last loaded into it."""
        self.cases: ClassificationResults | None = None
        """The per-case results for the model that was last loaded, if the learner provides them."""
        self.case_scores: tuple[ScoreMoments, ...] = ()
        """The per-case scores for that model, if the learner provides them."""
        self.warn = make_deduplicating_warner()
        """A function that logs each distinct warning about the learner's metrics once."""
        self.plan_training: Callable[[], TrainingPlan] | None = None
        """A function that returns the current plan, once the peer knows its swarm."""
        self.take_turn: Callable[[], AbstractContextManager[None]] = nullcontext
        """A function that returns the context of a call, with which an in-memory swarm runs one learner at a time."""
        self.watch: WeightWatch | None = None
        """The check that no other member in this process trains the same weights."""
        self.observe_training: Callable[[object], AbstractContextManager[object]] = nullcontext
        """A function that returns the context in which the learner trains, which checks that it has its own optimizer."""
        self._current_training: tuple[int, float] | None = None
        """The batch count and start time of the running call of `train`, or None."""

    def busy_seconds(self) -> float:
        """Return the total seconds spent in all calls, such as training and validation, including a running one."""
        seconds, started_at = self._busy
        return seconds if started_at is None else seconds + self._clock() - started_at

    @property
    def is_training(self) -> bool:
        """Whether a call of `train` is running, even if its caller was cancelled."""
        return self._current_training is not None

    @property
    def has_running_calls(self) -> bool:
        """Whether a call is running or its result is still on its way, even if its caller was cancelled."""
        return self._limiter.borrowed_tokens > 0

    @property
    def call_started_at(self) -> float | None:
        """The start of the running call, which identifies it, or None if the learner is not being called."""
        return self._busy[1]

    def privacy_spent(self) -> Mapping[str, Any] | None:
        """Return how much of the learner's privacy budget is spent, or None if it has none. This may take a second."""
        method = self.capabilities.privacy_spent
        return None if method is None else method()

    def reset_training_state(self) -> None:
        """Make the learner forget what it has derived from earlier models. Call this in the learner's thread."""
        self.state.on_line_ended()
        if reset := self.capabilities.reset_training_state:
            reset()

    async def wrap_learner(self, wrap: Callable[[Learner], Learner]) -> None:
        """Call the result of `wrap(learner)` in place of the learner from now on."""

        def replace_learner(learner: Learner) -> None:
            self._learner = wrap(learner)
            self.capabilities = LearnerCapabilities(self._learner)

        await self.call(replace_learner)

    async def batches_trained_from(self, base: Digest) -> int:
        """Return how many batches were trained starting from the model `base` and are not yet part of a model update,
        including those of training calls whose caller was cancelled.
        """
        return await self.call(lambda _: self.state.unpublished_batches(base))

    async def train(self, base: Digest, batches: int) -> int:
        """Train `batches` more batches from the model `base`.

        Returns:
            The number of batches that were trained, which is 0 if the learner has finished.

        Raises:
            LearnerFailed: If the learner raises an exception.
        """
        use_plan = self.capabilities.use_training_plan
        plan = self.plan_training() if use_plan and self.plan_training else None

        def train(learner: Learner) -> int:
            if use_plan is not None and plan is not None:
                use_plan(plan)
            if has_finished_training(learner):
                return 0
            with suppress(TypeError):  # A class with slots may allow no weak references.
                _trained_learners[id(self._given_learner)] = self._given_learner
            started_at = self._clock()
            self._current_training = batches, started_at
            try:
                with self.observe_training(learner), numpy_error_mode(self._raised_errors, "raise"):
                    returned = learner.train(batches)
            except ConfigError as error:
                if not self.capabilities.manages_rounds:
                    raise
                # Such a learner's step follows from the merged model alone, so a retry would fail in the same way.
                raise LearnerFailed(error.args[0], error.hint) from error
            finally:
                self._current_training = None
                self.training_seconds += self._clock() - started_at
            trained = returned.batches if isinstance(returned, PartialTrainingResult) else batches
            if trained:
                self.seconds_per_batch = (self._clock() - started_at) / trained
            self.state.on_batches_trained(base, trained)
            return trained

        return await self.call(train)

    async def train_in_parts(self, base: Digest, next_part_size: Callable[[int], int]) -> int:
        """Train from the model `base` in several calls, until the learner finishes or no batches are left.

        Args:
            base: The model from which training started.
            next_part_size: A function from the number of batches trained so far to the number to train next.

        Returns:
            The total number of batches that are not yet part of an update.

        Raises:
            LearnerFailed: If the learner raises an exception.
        """
        trained = await self.batches_trained_from(base)
        while count := next_part_size(trained):
            part_trained = await self.train(base, count)
            trained += part_trained
            if part_trained < count:  # The learner stopped early and will not train any further.
                break
        return trained

    def progress(self) -> int:
        """Return the number of batches trained since the last update, for status displays.

        The progress of a running `train` call is estimated from the latest time per batch, and is 0 during the first
        call.
        """
        training = self._current_training
        batch_seconds = self.seconds_per_batch
        done = self.state.unpublished_batches(self.state.unpublished_base)
        if training is None:
            return done
        batches, started_at = training
        return done + (min(batches, int((self._clock() - started_at) / batch_seconds)) if batch_seconds else 0)

    async def call[LearnerResultT](self, method: Callable[[Learner], LearnerResultT]) -> LearnerResultT:
        """Run `method(learner)` in the worker thread and return its result.

        Raises:
            LearnerFailed: If the learner raises an exception other than `SwarmError`. That exception is the cause.
            OSError: If the peer's own part of `method` cannot read or write a file.
        """

        def call_with_callers_state() -> LearnerResultT:
            # The peer's own arithmetic on weights expects to underflow, so `np.seterr(all="raise")` covers only training.
            self._raised_errors = list_raised_numpy_errors()
            with self.take_turn(), self._caller.torch.applied(), numpy_error_mode(self._raised_errors, "ignore"):
                self._busy = self.busy_seconds(), self._clock()
                try:
                    with self.watch.observe_call() if self.watch else nullcontext():
                        return method(self._learner)
                finally:
                    self._busy = self.busy_seconds(), None

        try:
            return await self._find_thread().run(
                partial(self._caller.context.run, call_with_callers_state), self._limiter
            )
        except SwarmError:
            raise
        except Exception as error:
            if isinstance(error, OSError) and _was_raised_by_peer(error) and not self._is_about_own_weights(error):
                error.add_note("The peer could not read or write a model file. Check its directory and its disk.")
                raise
            raise wrap_learner_error(error) from error

    def _find_thread(self) -> LastingThread:
        try:
            return LastingThread.of(self._given_learner)
        except TypeError:  # A class with slots may allow no weak references.
            return LastingThread.of(self)

    def _is_about_own_weights(self, error: OSError) -> bool:
        """Return whether an error names the file that the learner's `get_weights` has returned."""
        return isinstance(self.weights_form, Path) and str(error.filename) == str(self.weights_form)


def make_deduplicating_warner() -> Callable[[str], object]:
    """Return a function that logs each distinct warning once."""
    return cache(partial(_log.warning, "%s"))


def parse_metrics(returned: Any, reported: str, warn: Callable[[str], object] = _log.warning) -> dict[str, float]:
    """Convert the result of a learner's `evaluate` into a dictionary of finite metrics.

    Non-finite values are dropped rather than treated as errors, because a site may have data of only one class, and a
    loss may diverge for a round.

    Args:
        returned: The result of `evaluate`: None, a single number or a mapping.
        reported: The name of the metric in the manifest. A single number is stored under this name.
        warn: The function that is called if the reported metric is not finite.

    Raises:
        LearnerFailed: If a value is not a number, or a mapping lacks the reported metric.
    """
    if returned is None:
        return {}
    if not isinstance(returned, Mapping):
        returned = {reported: returned}
    elif reported not in returned:
        names = ", ".join(map(str, returned)) or "nothing"
        raise LearnerFailed(
            f"The result of evaluate() lacks the swarm's metric `{reported}`. It contains: {names}.",
            f"Add `{reported}` to the result. For another metric, the founder sets `metric` in create(), or `name` under "
            "[metric] in the draft, and then starts a new experiment or swarm.",
        )
    metrics = {
        str(name): _metric_to_float(value, name, reported) for name, value in returned.items() if value is not None
    }
    if reported in metrics and not math.isfinite(metrics[reported]):
        warn(
            f"evaluate() returned {metrics[reported]} for {reported}. {_explain_non_finite_metric(returned)} "
            f"This site keeps training, but reports no metric until the value is finite."
        )
    return {name: value for name, value in metrics.items() if math.isfinite(value)}


def _explain_non_finite_metric(returned: Any) -> str:
    """Explain why the reported metric is not a finite number."""
    scores = getattr(returned, "scores", False)
    if scores is None:
        return "The predicted probabilities are not finite, so training has probably diverged. Lower the learning rate."
    if (cases := extract_test_predictions(returned)) is not None and len(set(cases.y_true.tolist())) == 1:
        return "All test rows at this site have the same class. Use a larger or stratified test set."
    return "Check that this site has test rows, that the metric is defined for them, and that predictions are finite."


def extract_test_predictions(returned: Any) -> "ClassificationResults | None":
    """Return the result of a learner's `evaluate` if it holds per-example predictions (a `ClassificationResults`
    object) from a model that has not diverged, or else None.
    """
    if (
        "swarmp2p.ml.cases" not in sys.modules
    ):  # Code that has created a `ClassificationResults` object must have imported its module.
        return None
    from swarmp2p.ml.cases import ClassificationResults

    return returned if isinstance(returned, ClassificationResults) and returned.scores is not None else None


def extract_per_case_results(returned: Any) -> "ClassificationResults | SampleScores | None":
    """Return the result of a learner's `evaluate` if it is `SampleScores` or usable `ClassificationResults`, or else None."""
    if "swarmp2p.ml.case_scores" in sys.modules:
        from swarmp2p.ml.case_scores import SampleScores

        if isinstance(returned, SampleScores):
            return returned
    return extract_test_predictions(returned)


def extract_case_scores(returned: Any) -> "tuple[ScoreMoments, ...]":
    """Return the moments of the result of a learner's `evaluate` if it is `SampleScores`."""
    details = None if extract_test_predictions(returned) else extract_shared_details(returned)
    return details.case_scores if details else ()


def extract_shared_details(returned: Any) -> "DetailedResults | None":
    """Return the detailed results of a learner's `evaluate` if the learner has chosen to share them."""
    per_case = extract_per_case_results(returned)
    return per_case.details if per_case is not None and per_case.shares_details else None


COMMON_ML_PACKAGE_NAMES = (
    "swarmp2p", "numpy", "pandas", "sklearn", "xgboost", "torch", "opacus", "transformers", "peft", "timm", "lightning",
    "keras", "tensorflow", "jax", "flax",
)  # fmt: skip
"""The import names of packages that are commonly used for training."""


def imported_package_versions() -> dict[str, str]:
    """Return the versions of Python and of the common machine learning packages that this process has imported."""
    versions = {"Python": platform.python_version()}
    for module in filter(sys.modules.__contains__, COMMON_ML_PACKAGE_NAMES):
        package = "scikit-learn" if module == "sklearn" else module
        with suppress(metadata.PackageNotFoundError):
            versions[package] = str(getattr(sys.modules[module], "__version__", None) or metadata.version(package))
    return versions


def _metric_to_float(value: Any, name: object, reported: str) -> float:
    try:
        return float(value)
    except (TypeError, ValueError, RuntimeError) as error:
        name_suffix = "" if name == reported else f" for {name}"
        raise LearnerFailed(
            f"evaluate() returned a value of type {type(value).__name__}{name_suffix}, which is not a single number.",
            "Return a number, a mapping of metric names to numbers, or None to report no metric.",
        ) from error
