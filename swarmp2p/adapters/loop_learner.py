"""The learner behind a callback, which hands the peer's calls to the thread that runs the user's training loop."""

import math
import queue
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from concurrent.futures import Future
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import copy_context
from pathlib import Path
from typing import Any, Protocol, TypeAlias

from swarmp2p.adapters.extra_state import ExtraState
from swarmp2p.adapters.keywords import PostTrainingParticipationMode
from swarmp2p.adapters.row_minimum import RowMinimum
from swarmp2p.adapters.script_host import PredictFunction, ScriptHost
from swarmp2p.core.errors import SwarmError, SwarmWaiting
from swarmp2p.ml.disclosure.update_rows import RowReport
from swarmp2p.ml.merge.weights_description import WeightsWithMetadata
from swarmp2p.ml.privacy.budget import PrivacyBudget
from swarmp2p.peer.learner import PartialTrainingResult
from swarmp2p.peer.metric_choice import try_evaluation
from swarmp2p.peer.training.learner_capabilities import (
    LearnerCapabilities,
    PersonalWeightsFinder,
    TensorChecksums,
    TrainingPlan,
)
from swarmp2p.peer.training.scoring import preserving_weights
from swarmp2p.peer.training.shared_weights import checksum_learner

SHUTDOWN_POLL_INTERVAL = 1.0
"""Seconds between a waiting thread's checks of whether the process was asked to terminate."""

EvaluateFunction: TypeAlias = Callable[[], float | Mapping[str, float] | None]


class LoopModel(Protocol):
    """The interface through which `TrainingLoop` accesses a framework's model.

    All methods are called in the training thread. A class may also define `view_weights`, which returns the same tensors
    as `get_weights` without copying them. The member then needs no second copy of its model.
    """

    def get_weights(self) -> Mapping[str, Any]:
        """Return copies of the tensors that are shared with the swarm, by name."""

    def set_weights(self, weights: Mapping[str, Any]) -> None:
        """Load merged weights into the model.

        Args:
            weights: The merged tensors, in the same form that `get_weights` returns.
        """

    def evaluating(self) -> AbstractContextManager[None]:
        """Return a context manager that restores the model's training mode after an evaluation.

        The default does nothing, which suits plain arrays.
        """
        return nullcontext()


class TrainingThreadProxyLearner:
    """A learner that forwards the swarm peer's calls, such as `get_weights`, to the thread that runs the user's
    training loop.

    The calls are queued as requests. The training thread executes them in `serve_requests` until the peer asks it to
    train the next round's batches.
    """

    privacy_budget: PrivacyBudget | None
    """The privacy budget of the training. It is set only by frameworks that support differential privacy."""

    def __init__(self, model: LoopModel, evaluate: EvaluateFunction | None, names: Mapping[str, Any]) -> None:
        self._model, self._description = model, WeightsWithMetadata({}, **names)
        self._evaluate = evaluate
        self._count_steps: Callable[[int], int] | None = getattr(model, "count_batch", None)
        self.trained_tensors = LearnerCapabilities(model).trained_tensors
        self.save_personal_weights = self._forward(LearnerCapabilities(model).save_personal_weights)
        self.load_personal_weights = self._forward(LearnerCapabilities(model).load_personal_weights)
        self.find_personal_weights: PersonalWeightsFinder = lambda which: None
        """A function that returns the personal layers of a merged model. Call it after exporting that model."""
        self._requests: queue.SimpleQueue[tuple[Callable[[], Any], Future[Any]] | None] = queue.SimpleQueue()
        self._pending_interval: Future[PartialTrainingResult | None] | None = None
        self._error: BaseException | None = None
        self._closed = False
        self._has_loaded_weights = False
        self._load_count = 0
        self._has_trained_ahead = False
        """Whether the user's loop has trained without being asked to, as it may after a timeout."""
        self._final_weights: Mapping[str, Any] | None = None
        """The last locally trained weights, which are saved when local training ends."""
        self._starting_weights: Mapping[str, Any] | None = None
        self._starting_evaluation: Any = None
        self._end_mode: PostTrainingParticipationMode | None = None
        self.interval = self.longest_interval = 1
        """The number of batches that the peer is currently asking for.

        A slow member trains an interval in parts, so `longest_interval` records the largest request so far.
        """
        self.ended = False
        """Whether the peer has ended, because the swarm stopped or an error occurred."""
        self.shutdown_requested: Callable[[], bool] = lambda: False
        """A function that returns whether the process was asked to terminate.

        It is needed for frameworks that catch the signal and act on it only at the next batch.
        """
        self.privacy_spent: Callable[[], Mapping[str, Any] | None] | None = None
        """A function that returns how much of the privacy budget the training has spent."""
        self.before_update: Callable[[], object] = lambda: None
        """A hook that is called before the weights are handed to the peer as an update."""
        self.on_reset: Callable[[], object] | None = None
        self.extra_state = ExtraState()
        self.row_minimum = RowMinimum()
        self.site_rows: int | None = None
        """The number of rows that the loop trains on, or None if only its weight can tell."""
        self.belongs_to: Callable[[str, str, int], None] | None = None
        """A hook that is told which swarm and member the privacy ledger belongs to, as described in `Learner`."""

    @property
    def is_training(self) -> bool:
        """Whether the swarm peer is waiting for the user's loop to train the current round's batches."""
        return self._pending_interval is not None

    @property
    def finished(self) -> bool:
        """Whether local training has ended for good."""
        return self._end_mode is not None

    @property
    def has_ended_loop(self) -> bool:
        """Whether the user's loop has run out of batches, so that the swarm should not forget this site."""
        return self._end_mode == "stop"

    def has_no_contribution(self, ends_early: bool) -> bool:
        """Return whether this member now only resubmits the merged model without training, so that its updates should
        get the minimum aggregation weight.

        Args:
            ends_early: Whether training can be cut short, as by a spent privacy budget. Such a member gets the minimum
                weight even with `on_train_end="active"`.
        """
        return self._final_weights is None and (
            self._end_mode in ("stop", "inactive") or (ends_early and self.finished)
        )

    def serve_requests(self, timeout: float | None) -> None:
        """Execute the swarm peer's queued calls, such as `get_weights`, in the training thread until the peer asks for
        more training or ends.

        If the peer ended with an error, that error is raised here.

        Args:
            timeout: The number of seconds to wait for each merged model, or `None` for no limit.

        Raises:
            SwarmWaiting: If the timeout expires, or the process is asked to terminate.
        """
        deadline = None if timeout is None else time.monotonic() + timeout
        while self._pending_interval is None and not self.ended:
            loads = self._load_count
            self.serve_one_request(timeout, None if deadline is None else max(0.0, deadline - time.monotonic()))
            if timeout and self._load_count != loads:  # A member that sits out waits here for many rounds.
                deadline = time.monotonic() + timeout
        if self._error is not None:
            raise self._error.with_traceback(None) if isinstance(self._error, SwarmError) else self._error

    def serve_one_request(self, timeout: float | None, remaining: float | None) -> None:
        """Wait for one request from the peer and execute it.

        Args:
            timeout: The overall timeout in seconds, which is used only in the error message.
            remaining: The number of seconds left to wait, or `None` for no limit.
        """
        request = self._next_request(timeout, remaining)
        if request is None:
            self.ended = True
            return
        function, future = request
        try:
            future.set_result(function())
        except BaseException as error:
            future.set_exception(error)

    def _next_request(
        self, timeout: float | None, remaining: float | None
    ) -> tuple[Callable[[], Any], Future[Any]] | None:
        deadline = math.inf if remaining is None else time.monotonic() + remaining
        while True:
            remaining = max(0.0, deadline - time.monotonic())
            try:
                return (
                    self._requests.get(timeout=min(remaining, SHUTDOWN_POLL_INTERVAL))
                    if remaining
                    else self._requests.get_nowait()
                )
            except queue.Empty:
                if self.shutdown_requested():
                    raise SwarmWaiting(
                        "The process was asked to shut down while it was waiting for the swarm."
                    ) from None
                if not remaining:
                    raise SwarmWaiting(
                        f"Timed out after {timeout} s waiting for the aggregated model.",
                        "To wait longer, continue the training loop. Call peer.status() to see which members the "
                        "round is waiting for.",
                    ) from None

    def complete_interval(self, partial_result: PartialTrainingResult | None = None) -> None:
        """Tell the swarm peer that the batches it requested for this round are trained, or that training ended early
        with `partial_result`.
        """
        pending, self._pending_interval = self._pending_interval, None
        if pending is not None:
            pending.set_result(partial_result)

    def end_training(self, end_mode: PostTrainingParticipationMode, batches: int) -> None:
        """End local training, and save the final weights to submit once, or in every remaining round if `end_mode` is
        `"snapshot"`.

        Args:
            end_mode: How this member contributes to the remaining rounds.
            batches: The number of batches that were trained since the last merge.
        """
        # Without new batches, the model holds the swarm's merged weights, which only snapshot mode needs to save.
        is_needed = batches or end_mode == "snapshot"
        self._final_weights = self.extra_state.add_to(self._model.get_weights()) if is_needed else None
        self._end_mode = end_mode
        self.complete_interval(PartialTrainingResult(batches))

    def notify_peer_ended(self, error: BaseException | None) -> None:
        """Record that the peer has ended, and wake the training thread."""
        self._error = error
        self._requests.put(None)

    def close(self) -> None:
        """Fail all pending and future requests, because the training thread no longer serves them."""
        self._closed = True
        self.complete_interval()
        while True:
            try:
                request = self._requests.get_nowait()
            except queue.Empty:
                return
            if request is not None:
                request[1].set_exception(SwarmError("Cannot access the model, because the training loop has ended."))

    def _call_in_training_thread[ResultT](self, function: Callable[[], ResultT]) -> ResultT:
        future: Future[ResultT] = Future()
        self._requests.put((function, future))
        if self._closed:
            self.close()
        return future.result()

    def _forward[ResultT](self, method: Callable[[Path], ResultT] | None) -> Callable[[Path], ResultT] | None:
        """Make an optional method of the model run in the training thread."""
        return None if method is None else lambda path: self._call_in_training_thread(lambda: method(path))

    def use_personal_weights_finder(self, find: PersonalWeightsFinder) -> None:
        """Keep the peer's function for `find_personal_weights`."""
        self.find_personal_weights = find

    def count_batch(self, steps: int) -> int:
        """Return the interval's optimizer steps after a batch that followed `steps`. Call this in the training thread."""
        if self._pending_interval is None:
            self._has_trained_ahead = True
        return steps + 1 if self._count_steps is None else self._count_steps(steps)

    def use_training_plan(self, plan: TrainingPlan) -> None:
        """Pass the plan on to a model that takes one, in the training thread."""
        if (use_plan := LearnerCapabilities(self._model).use_training_plan) is not None:
            self._call_in_training_thread(lambda: use_plan(plan))

    def reset_training_state(self) -> None:
        """Reset the model's and the user's state, in the training thread."""
        self._final_weights = None
        for reset in filter(None, (LearnerCapabilities(self._model).reset_training_state, self.on_reset)):
            self._call_in_training_thread(reset)

    def train(self, interval: int) -> PartialTrainingResult | None:
        """Block until the user's loop has trained `interval` batches or has ended."""
        pending: Future[PartialTrainingResult | None] = Future()

        def begin_interval() -> None:
            if self.finished:
                pending.set_result(PartialTrainingResult(0))
                return
            if (prepare := getattr(self._model, "before_training", None)) is not None:
                prepare()
            self.extra_state.before_training()
            self.interval = interval
            self.longest_interval = max(interval, self.longest_interval)
            self._pending_interval = pending

        self._call_in_training_thread(begin_interval)
        return pending.result()

    def evaluate(self) -> Any:
        """Run the user's evaluation function in the training thread, or return `None` if there is none."""
        if self._starting_weights is not None:
            return self._starting_evaluation
        return None if self._evaluate is None else self._call_in_training_thread(self._evaluate_and_restore_mode)

    def _evaluate_and_restore_mode(self) -> Any:
        """Evaluate the model and restore its mode, since training would otherwise continue without dropout."""
        assert self._evaluate is not None
        with self._model.evaluating():
            return self._evaluate()

    def wrap_predict(self, predict: PredictFunction) -> PredictFunction:
        """Wrap `predict` so that it runs in the training thread, and leaves the model's mode as it was."""

        def apply(rows: Any) -> Any:
            with self._model.evaluating():
                return predict(rows)

        return lambda rows: self._call_in_training_thread(lambda: apply(rows))

    def connect_state_keeper(self, host: ScriptHost) -> None:
        """Let a model that spans several ranks save and restore the objects of `register_checkpoint` on all of them."""
        if (transfer := getattr(self._model, "transfer_state", None)) is not None:
            host.state_keeper.transfer_on_all_ranks = lambda saves, number: self._call_in_training_thread(
                lambda: transfer(saves, number)
            )

    def get_weights(self) -> Mapping[str, Any]:
        """Return the weights to submit, which are the saved final weights if there are any, or else the model's."""
        if (weights := self._starting_weights) is not None:
            return weights
        return self._call_in_training_thread(self._read_update_weights)

    @contextmanager
    def serving_starting_weights(self, *, evaluates: bool) -> Iterator[None]:
        """Let other threads read the weights, while the training thread waits for the swarm to be created or joined.

        With `evaluates`, they can also read the result of `evaluate`, from which a founder takes the swarm's metric.
        """
        if evaluates and self._evaluate is not None:
            with preserving_weights(self._model):
                self._starting_evaluation = try_evaluation(self._evaluate_and_restore_mode)
        self._starting_weights = self._read_update_weights(self.view_model_weights)
        try:
            yield
        finally:
            self._starting_weights = None

    def read_weights_in_place[ResultT](self, read: Callable[[Mapping[str, Any]], ResultT]) -> ResultT:
        """Call `read` with the weights that `get_weights` would return, but without copying them if the model allows it.

        The call runs in the training thread, so the weights cannot change in the meantime.
        """
        if (weights := self._starting_weights) is not None:
            return read(weights)
        context = copy_context()  # The script's settings, such as those of `np.seterr`, are not meant for `read`.
        return self._call_in_training_thread(
            lambda: context.run(read, self._read_update_weights(self.view_model_weights))
        )

    def find_stateful_optimizer(self) -> object | None:
        """Return the optimizer of the user's loop, if the model knows of one with state."""
        return LearnerCapabilities(self._model).stateful_optimizer

    def checksum_weights(self) -> TensorChecksums:
        """Return the checksums of the model's tensors, or none if the user's loop changes them between the peer's calls."""
        if self._has_trained_ahead or self._starting_weights is not None:
            return frozenset()
        return self._call_in_training_thread(
            lambda: frozenset() if self._has_trained_ahead else checksum_learner(self._model)
        )

    def view_model_weights(self) -> Mapping[str, Any]:
        """Return the model's tensors, without copying them if it allows that. Call this in the training thread."""
        model: Any = self._model
        has_view = LearnerCapabilities(model).can_bypass_get_weights("view_weights")
        weights: Mapping[str, Any] = model.view_weights() if has_view else model.get_weights()
        return weights

    def _read_update_weights(self, read: Callable[[], Mapping[str, Any]] | None = None) -> Mapping[str, Any]:
        self.before_update()
        final_weights = self._final_weights
        if self._end_mode != "snapshot":
            self._final_weights = None
        if final_weights is not None:
            return self._description.with_weights(final_weights)
        return self._description.with_weights(self.extra_state.add_to((read or self._model.get_weights)()))

    def untrained(self) -> Collection[str] | None:
        """Return the names of the tensors that no optimizer trains, such as running statistics, or `None` if the model
        lists none.

        The swarm's initial model file records these names.
        """
        list_untrained = getattr(self._model, "untrained", None)
        return None if list_untrained is None else list_untrained()

    def set_weights(self, weights: Mapping[str, Any]) -> None:
        """Load merged weights into the model, in the training thread."""

        def load() -> None:
            self.load_weights(weights)
            self._load_count += 1
            if self.report_rows().has_short_round:  # Such final weights were withheld, and must stay so.
                self._final_weights = None
            self.row_minimum.on_model_loaded()

        self._call_in_training_thread(load)
        self._has_loaded_weights = True

    def load_weights(self, weights: Mapping[str, Any]) -> None:
        """Load weights into the model and its extra state. Call this in the training thread."""
        self._model.set_weights(self.extra_state.take_from(weights))

    def report_rows(self) -> RowReport:
        """Return the rows behind the next update."""
        report_own = LearnerCapabilities(self._model).report_rows  # A `TreeLearner` knows its own rows.
        return (report_own() if report_own else None) or self.row_minimum.report(self.site_rows)

    def pop_new_weights_flag(self) -> bool:
        """Return whether weights were loaded since the last call, and reset the flag."""
        loaded, self._has_loaded_weights = self._has_loaded_weights, False
        return loaded
