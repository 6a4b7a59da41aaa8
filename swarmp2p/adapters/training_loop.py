"""The core of all framework callbacks, which joins a user's training loop to a swarm with one call per batch."""

import atexit
import logging
import os
import tempfile
import threading
from collections.abc import Callable, Collection, Mapping
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace, TracebackType
from typing import TYPE_CHECKING, Any, Literal, Self, cast, get_args

from swarmp2p.adapters.extra_state import as_extra_state
from swarmp2p.adapters.hpe_swarm_learning_arguments import RelativeWeight, accepts_hpe_arguments
from swarmp2p.adapters.keywords import NewSwarm
from swarmp2p.adapters.keywords import PostTrainingParticipationMode as PostTrainingParticipationMode
from swarmp2p.adapters.loop_learner import EvaluateFunction, TrainingThreadProxyLearner
from swarmp2p.adapters.loop_learner import LoopModel as LoopModel
from swarmp2p.adapters.row_minimum import RowMinimum, rows_in_weight
from swarmp2p.adapters.script_host import PredictFunction, ScriptPeer, find_script_host, require_script_host
from swarmp2p.adapters.swarm_access import SwarmAccess
from swarmp2p.adapters.tensor_selection import require_callable
from swarmp2p.common.files import require_safe_output_path
from swarmp2p.common.forks import require_same_process
from swarmp2p.common.tracebacks import simplify_user_facing_errors
from swarmp2p.control.terms.manifest import Metric, ModelKind
from swarmp2p.control.terms.metric_direction import known_direction
from swarmp2p.core.errors import ConfigError, LearnerFailed, SwarmError, SwarmWaiting
from swarmp2p.ml.merge.tensors import TORCH_PICKLE_SUFFIXES, read_weights
from swarmp2p.ml.merge.training_methods import require_general_method
from swarmp2p.peer.auto_learner import AutoModel
from swarmp2p.peer.events import Result, Round
from swarmp2p.peer.files.saved_models import names_release, parse_model_kind
from swarmp2p.peer.hosting.keywords import Terms
from swarmp2p.peer.options import parse_integer_option
from swarmp2p.peer.round.ended_loops import has_end
from swarmp2p.peer.training.learner_capabilities import (
    LearnerCapabilities,
)

if TYPE_CHECKING:
    from swarmp2p.peer import BlockingSwarmPeer

_log = logging.getLogger(__name__)
_NO_BATCHES_TRAINED_WARNING = (
    "This member has not trained on any batch, so %s. Check whether the dataset is smaller than one batch and "
    "drop_last=True is set."
)
_active_training_loop_thread_local = threading.local()
"""Thread-local state whose `open` attribute holds the unfinished loop that `on_train_begin` started."""
_completed_swarm_runs: set[tuple[Path, str, str]] = set()
"""The manifest path, home and experiment of each loop in this process that trained in a swarm until it stopped."""
_process = SimpleNamespace(id=os.getpid())
"""The ID of this process, which spares each batch a system call."""
os.register_at_fork(after_in_child=lambda: setattr(_process, "id", os.getpid()))


class TrainingLoop:
    """A callback for any training loop, which merges a model with the swarm every `sync_interval` batches.

    Use it as a context manager around the training, or call `on_train_begin` before it and `on_train_end` after it. The
    model is read, written and evaluated only in the training thread, while that thread is inside one of these methods,
    so no lock is needed. Optimizer state is preserved from round to round.

    Args:
        manifest: The swarm's manifest file. It is `None` with `ticket` or `create`, and in a project's training script
            (see docs/guides/training/training-script.md).
        model: The adapter for the framework's model.
        weight: This member's weight in the merge, which is taken for its number of samples. A function is called for
            each update.
        ticket: The ticket with which to join a swarm or resume in it, or the `Path` of its file.
        create: The swarm to create or resume if there is no `ticket`, as a `NewSwarm` dict. Its tickets are handed out
            when the loop starts.
        approve: A function that accepts or refuses the terms of `ticket`, as in `SwarmPeer.join`.
        experiment: With `ticket` or `create`, the name of the swarm to take part in. A new name starts another swarm
            with the same homes and tickets. Defaults to the experiment that the home ran last.
        evaluate: A function that returns metrics on local validation data by name, or as a bare number the metric that
            the swarm's settings name. With `None`, no metrics are reported.
        method: The training method of a new swarm. Pass `"auto"` if gradients train the weights, and none of them is a sum
            or a count. A joining member takes the swarm's (see docs/guides/training/non-iid-data.md).
        extra_state: Fitted state outside the model, such as a normalizer, as arrays or objects by name. It is merged,
            loaded and exported with the model (see docs/guides/training/index.md).
        predict: In a project's training script, a function that applies the model to a table of unlabeled rows for
            `swarmp2p predict`.
        sync_interval: The number of optimizer steps between two merges, as in `SwarmPeer.open`. Defaults to the
            manifest's value.
        timeout: Seconds to wait for a merge, and for the swarm when the block is entered. With `None`, there is no
            limit.
        on_train_end: What happens if this member's loop ends before the swarm does. With the default, `"stop"`, the
            swarm stops before the model forgets this member's data. The other values let the swarm continue: `"inactive"`
            contributes nothing, `"active"` submits each merged model at full weight, and `"snapshot"` its final weights.
            With `"leave"`, which needs a `manifest`, the member disconnects and may come back later. A `with` block does
            that by default if there is a `manifest` and the swarm has a pace or no end.
        restore_best_weights: Whether to end with the best merged weights or with the latest ones. By default, the loop
            ends with the model that `load_weights` returns.
        on_round: A function that is called with each `Round`, in the training thread.
        on_reset: A function that resets your own training state, such as an Optax optimizer's, after a rollback. It is
            called in the training thread. The optimizers of PyTorch, Keras and scikit-learn are reset without it.
        columns: The names of the data's columns, as in `save_initial_model`. A member is refused if its columns, classes
            or vocabulary differ from the swarm's.
        classes: The names of the model's classes.
        vocabulary: A tokenizer, or the words in the order of their IDs.
        send_small_groups: Whether this member consents to updates from fewer than ten rows, which can reveal them (see
            docs/guides/training/small-sites.md).
        after_end: Pass `"load"` to reload the model of a swarm in which this process has already trained to the end.
            Otherwise that is an error, because the second fold of a cross-validation would start from a model that has
            seen its test data.
        **options: Arguments of `SwarmPeer.open`, such as `home`, `listen` and `invitation`, and with a `ticket`,
            `allow_validator`.

    Raises:
        ConfigError: If an argument is missing, unknown or invalid.

    Example:
        ```python
        with TrainingLoop("swarm.toml", model, home="alice", weight=len(x)) as loop:
            while not loop.stopped:
                train_one_batch()
                loop.on_batch_end()
        loop.save("best.safetensors")
        ```
    """

    _may_end_early = False
    """Whether training may have to end before the user's loop does, as when a privacy budget runs out.

    In that case, `_follow_remaining_rounds` may be called more than once.
    """
    _owner: int | None = None
    """The ID of the process in which the peer is open, or None while it is not."""
    _default_model: ModelKind = "best"
    """The swarm's `Manifest.default_model`. It is set when the peer has started."""
    _swarm_key: tuple[Path, str, str]
    """This loop's entry in `_completed_swarm_runs`. It is set when the peer has started and selected its experiment."""

    @simplify_user_facing_errors()
    @accepts_hpe_arguments
    def __init__(
        self,
        manifest: str | Path | None,
        model: LoopModel,
        *,
        weight: int | Callable[[], int],
        ticket: str | Path | None = None,
        create: NewSwarm | None = None,
        approve: Callable[[Terms], bool] | None = None,
        experiment: str | None = None,
        evaluate: EvaluateFunction | None = None,
        method: str = "fedavg",
        extra_state: Any = None,
        predict: PredictFunction | None = None,
        sync_interval: Any = None,
        timeout: float | None = None,
        on_train_end: PostTrainingParticipationMode | None = None,
        restore_best_weights: bool | None = None,
        on_round: Callable[[Round], object] | None = None,
        on_reset: Callable[[], object] | None = None,
        columns: Collection[Any] | None = None,
        classes: Collection[Any] | None = None,
        vocabulary: Any = None,
        send_small_groups: bool = False,
        after_end: Literal["load"] | None = None,
        **options: Any,
    ) -> None:
        if on_train_end is not None and on_train_end not in get_args(PostTrainingParticipationMode):
            raise ConfigError(
                f"Invalid value for `on_train_end`: {on_train_end!r}.",
                f"Pass one of {', '.join(get_args(PostTrainingParticipationMode))}, or None.",
            )
        # A project's training script would be restarted if it exited early, and a founder may host the chain.
        if on_train_end == "leave" and manifest is None:
            raise ConfigError(
                'on_train_end="leave" needs a manifest.', 'Pass "inactive" to let the other members continue.'
            )
        if after_end not in ("load", None):
            raise ConfigError(f"Invalid value for `after_end`: {after_end!r}.", 'Pass "load" or None.')
        if not require_general_method(method, "This callback").is_plain:
            model = AutoModel(model)
        self._model = model
        self._timeout = timeout
        self._end_mode = on_train_end
        self._may_leave = manifest is not None
        self._restore_best = restore_best_weights
        self._on_round = require_callable("on_round", on_round)
        self._interval_batches = 0
        """The number of batches trained in the current interval."""
        self._has_trained = False
        self._batches_after_stop = 0
        self._round_counts: tuple[int, int] | None = None
        """The number of merged rounds, and the number after which the swarm stops."""
        self._reported_rounds = 0
        """The number of entries in `history` that have been passed to `on_round`."""
        names = {"columns": columns, "classes": classes, "vocabulary": vocabulary}
        self._learner = TrainingThreadProxyLearner(model, require_callable("evaluate", evaluate), names)
        self._learner.on_reset = require_callable("on_reset", on_reset)
        self._learner.row_minimum = RowMinimum(
            send_small_groups, has_relative_weight=isinstance(weight, RelativeWeight)
        )
        self._learner.site_rows = None if isinstance(weight, RelativeWeight) else rows_in_weight(weight)
        self._learner.extra_state = as_extra_state(extra_state)
        self._learner.extra_state.report_rows = self._learner.report_rows
        loop_weight = AggregationWeightProvider(weight, lambda: self._learner.has_no_contribution(self._may_end_early))
        selection = {"ticket": ticket, "create": create, "approve": approve, "experiment": experiment}
        self._access = SwarmAccess(manifest, options | selection)
        self._peer = self._create_peer(
            self._access, self._learner, loop_weight, timeout, predict, sync_interval=sync_interval, **options
        )
        self._run_key = Path(self._access.manifest or "").resolve(), str(options.get("home"))
        self._after_end = after_end
        self._peer_thread: threading.Thread | None = None
        self._used_as_context_manager = True
        self.history: list[Round] = []
        """The merged rounds that this loop has loaded, starting with the round of the model that it began with."""
        self.result: Result | None = None
        """The swarm's final result, or `None` while the swarm is running."""

    def _create_peer(self, *arguments: Any, **options: Any) -> "BlockingSwarmPeer | ScriptPeer":
        return _create_peer(*arguments, **options)

    def _close_interrupted_loop(self) -> None:
        """Close a loop that `on_train_begin` opened and a notebook's stop button interrupted.

        A loop with a different home trains a different model, so it stays open.
        """
        previous_loop: TrainingLoop | None = getattr(_active_training_loop_thread_local, "open", None)
        if previous_loop is not None and previous_loop._run_key[1] == self._run_key[1]:
            previous_loop._close(SwarmError("Training was interrupted."))

    @simplify_user_facing_errors()
    def __enter__(self) -> Self:
        self._learner.extra_state.refuse_privacy_budget(LearnerCapabilities(self._learner).privacy_budget)
        self._close_interrupted_loop()
        serving = self._learner.serving_starting_weights(evaluates=self._access.lacks_metric)
        with serving if self._access.uses_tickets else nullcontext():
            self._peer.__enter__()
        self._owner = os.getpid()
        self._peer_thread = threading.Thread(target=self._run_peer, name="swarmp2p-loop", daemon=True)
        self._peer_thread.start()
        try:
            if self._access.uses_tickets:
                self._access.issue_tickets(cast("BlockingSwarmPeer", self._peer))
            self._learner.serve_requests(self._timeout)  # The model loads the head before the first batch.
            self._learner.pop_new_weights_flag()
            self._default_model = self._access.terms().default_model
            status = self._peer.status()
            self._round_counts = status.merged_rounds, status.max_rounds
            self._swarm_key = *self._run_key, self._access.current_experiment()
            if self.stopped and self._swarm_key in _completed_swarm_runs and self._after_end != "load":
                self._load_final_model()  # A next stage must start from the same model as without this error.
                raise self._second_run_error()
            if self.stopped:
                self._after_merge()
            has_no_progress_output = self._on_round is None and self._access.manifest is not None
            if (
                has_no_progress_output and not self.stopped
            ):  # This is a warning because few scripts display lower log levels.
                _log.warning(
                    "Joined the swarm. To follow its progress, pass on_round=print or run `swarmp2p dashboard %s`.",
                    self._run_key[0],
                )
        except BaseException:
            self._close(SwarmError("closing"))
            raise
        return self

    def _second_run_error(self) -> ConfigError:
        new_swarm = (
            'pass a new name such as experiment="second" at every member'
            if self._access.uses_tickets
            else "found another swarm, and pass its manifest"
        )
        return ConfigError(
            "This process has already completed a training run in this swarm, which has stopped.",
            f"To train again, {new_swarm}. Keep the model for a further stage, as in fine-tuning, and otherwise build a "
            "new one, because this one has seen the training data. For cross-validation, use `simulate` or create a "
            'swarm for each fold (see docs/guides/training/index.md). To only load the final model, pass after_end="load".',
        )

    @simplify_user_facing_errors()
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if self._is_forked:
            return
        try:
            if error is None and ((self.stopped and self.result is not None) or self._stays_after_block()):
                self.on_train_end()
            elif error is None and not (self._has_trained or self._learner.finished or self.stopped):
                _log.warning(_NO_BATCHES_TRAINED_WARNING, "the other members are left waiting for its update")
        except BaseException as exit_error:
            self._close(exit_error)
            raise
        self._close(error)

    def _stays_after_block(self) -> bool:
        """Return whether the end of the `with` block ends this member's training, rather than interrupting it."""
        if self._end_mode is None and self._may_leave:
            return self._has_trained and has_end(self._access.terms())
        return self._end_mode != "leave"

    def _close(self, error: BaseException | None) -> None:
        atexit.unregister(self._warn_on_early_exit)
        if getattr(_active_training_loop_thread_local, "open", None) is self:
            _active_training_loop_thread_local.open = None
        if not self._is_forked:
            self._close_peer(error)
            self._owner = None

    def _close_peer(self, error: BaseException | None) -> None:
        # Close the peer first, because a running peer would warn about a learner that rejects its calls.
        self._peer.__exit__(None, error or SwarmError("closing"), None)
        self._learner.close()
        if self._peer_thread is not None:
            self._peer_thread.join()

    @simplify_user_facing_errors()
    def on_train_begin(self) -> None:
        """Start the peer and load the swarm's current model, for code that does not use a `with` block.

        Raises:
            SwarmWaiting: If the swarm's model does not arrive within the timeout.
            ConfigError: If this process has already trained in the swarm to its end, and `after_end` is not `"load"`.
        """
        self.__enter__()
        self._used_as_context_manager, _active_training_loop_thread_local.open = False, self
        atexit.register(self._warn_on_early_exit)

    def start(self) -> Self:
        """Call `on_train_begin`, and return this callback."""
        self.on_train_begin()
        return self

    @property
    def stopped(self) -> bool:
        """Whether the swarm has stopped. The model then holds the merged weights that `restore_best_weights` selects."""
        return self._learner.ended

    @property
    def progress(self) -> float:
        """The fraction of the swarm's rounds that is complete, from 0 to 1.

        A learning rate schedule based on this value ends with the swarm, however many local epochs that takes.
        """
        if self._round_counts is None:
            return 0.0
        merged_rounds, max_rounds = self._round_counts
        interval_fraction = 0.0 if self.stopped else min(1.0, self._interval_batches / self._learner.longest_interval)
        return min(1.0, (merged_rounds + interval_fraction) / max_rounds)

    def end_when(self, told_to_end: Callable[[], bool]) -> None:
        """Register a shutdown check that interrupts any wait for the swarm with `SwarmWaiting`.

        Args:
            told_to_end: A function that returns whether the process was asked to terminate.
        """
        self._learner.shutdown_requested = told_to_end

    @property
    def peer(self) -> "BlockingSwarmPeer | ScriptPeer":
        """The swarm peer behind this loop, which provides `head` (the latest merged model), `best` (the best one) and
        `status()`.
        """
        return self._peer

    @simplify_user_facing_errors()
    def save(self, path: str | Path, which: str | None = None) -> Path:
        """Write a merged model to a file. This also works after the `with` block has ended.

        Args:
            path: The file to write, by default in safetensors format and with only the shared tensors. For a PyTorch
                model, a `.pt`, `.pth`, `.bin` or `.ckpt` file gets a complete state dict, as in `SwarmCallback.save`.
            which: `"best"` for the best merged model, or `"latest"` for the latest one. By default, the same one as in
                `load_weights`.

        Returns:
            The path of the written file.

        Raises:
            ConfigError: If `which` is invalid, or `path` cannot be written.
            ContentUnavailable: If the model is not stored locally and cannot be fetched.
        """
        if which is None or not names_release(which):
            which = parse_model_kind(which, self._default_model)
        save_state_dict = getattr(self._model, "_save_state_dict", None)
        if save_state_dict is None or Path(path).suffix not in TORCH_PICKLE_SUFFIXES:
            return self._peer.export(path, which)
        host = find_script_host()
        destination = require_safe_output_path(Path(path) if host is None else host.lasting_output_path(Path(path)))
        with tempfile.TemporaryDirectory(prefix="swarmp2p-") as temp_dir:
            merged = self._peer.export(Path(temp_dir) / "model.safetensors", which)
            save_state_dict(merged, self._learner.find_personal_weights(which), destination)
        return destination

    def on_batch_end(self, timeout: float | None = None) -> bool:
        """Count one batch, and merge with the swarm after every `sync_interval` optimizer steps.

        With PyTorch and Keras, a batch that only accumulates gradients is not counted. With other frameworks, call this
        once per optimizer step.

        If the peer has ended with an error, such as `LearnerFailed` or `NotAMember`, that error is raised here.

        Args:
            timeout: Seconds to wait for the merge. Defaults to the loop's timeout.

        Returns:
            Whether the model has newly merged weights. The result is also `False` once the swarm has stopped, so check
            `stopped`.

        Raises:
            SwarmWaiting: If the merge does not arrive in time. Training may continue. Later calls check for the merge
                again, and it replaces whatever was trained in the meantime.
        """
        # A small model's batch takes microseconds, so a batch without a merge only counts and compares.
        if self._owner != _process.id:
            with simplify_user_facing_errors():
                self._require_open()
        learner = self._learner
        if learner.ended:
            self._count_batch_after_stop()
            return False
        earlier_steps = self._interval_batches
        self._interval_batches = steps = learner.count_batch(earlier_steps)
        self._has_trained = True
        if steps == earlier_steps or (steps < learner.interval and learner.is_training):
            return False
        with simplify_user_facing_errors():
            return self._merge(timeout)

    def _merge(self, timeout: float | None) -> bool:
        learner = self._learner
        waited_already = not learner.is_training
        learner.complete_interval()
        wait_timeout = self._timeout if timeout is None else timeout
        if waited_already and self._interval_batches % learner.longest_interval:
            wait_timeout = 0.0
        try:
            learner.serve_requests(wait_timeout)
        except SwarmWaiting:
            if wait_timeout == 0.0 and timeout is None:
                return False
            raise
        self._interval_batches = 0
        has_new_weights = learner.pop_new_weights_flag()
        self._after_merge()
        return has_new_weights

    def on_epoch_end(self, epoch: int | None = None) -> None:
        """Do nothing. This method exists because scripts written for HPE Swarm Learning call it."""

    @simplify_user_facing_errors()
    def on_train_end(self) -> None:
        """Submit the last trained weights, and take part in the remaining rounds until the swarm stops.

        By default, the swarm stops before the model forgets this member's data. The `on_train_end` option changes that.
        The end of a `with` block calls this method automatically, unless the member leaves.

        Raises:
            SwarmWaiting: If the swarm needs nothing from this member for `timeout` seconds.
        """
        self._require_open()
        try:
            self._finish()
        finally:
            if not self._used_as_context_manager:
                self._close(None if self.stopped else SwarmError("closing"))

    def _finish(self) -> None:
        if not self._learner.ended and self._end_mode != "leave":
            self._follow_remaining_rounds(self._end_mode or "stop")
        self._load_final_model()

    def _load_final_model(self, *, best: bool = False) -> None:
        """Load the swarm's final model again, in case another callback has replaced it, such as with averaged weights.

        This also works after the `with` block has ended. It does nothing if the swarm has not stopped.

        Args:
            best: Whether to load the best model, whatever `restore_best_weights` says.
        """
        if self.result is not None:
            self._load_merged_model("best" if best else self._final_model)

    @property
    def _final_model(self) -> ModelKind:
        if self._restore_best is None:
            return self._default_model
        return "best" if self._restore_best else "latest"

    def _follow_remaining_rounds(self, end_mode: PostTrainingParticipationMode) -> None:
        """Stop submitting newly trained weights, even if the user's loop continues, and answer the local peer's
        requests until the swarm stops.

        Raises:
            SwarmWaiting: If the swarm needs nothing from this member for `timeout` seconds.
        """
        learner = self._learner
        if not (self._has_trained or self._may_end_early or learner.finished):
            _log.warning(_NO_BATCHES_TRAINED_WARNING, "it contributes almost nothing to the aggregated model")
            end_mode = "inactive"
        if not (self._may_end_early and learner.finished):
            learner.end_training(end_mode, self._interval_batches)
            self._interval_batches = 0
        while not learner.ended:
            learner.serve_one_request(self._timeout, self._timeout)
            self._report_new_rounds()
        learner.serve_requests(None)  # This raises the error with which the peer ended, if any.
        self._after_merge()

    @property
    def _is_open(self) -> bool:
        return self._peer_thread is not None

    @property
    def _is_forked(self) -> bool:
        return self._owner not in (None, os.getpid())

    def _require_open(self) -> None:
        if (owner := self._owner) is not None:
            require_same_process(owner)
        if not self._is_open:
            raise SwarmError(
                "The swarm callback has not been started.",
                "Train inside `with SwarmCallback(…) as callback:`, or call callback.on_train_begin() first.",
            )

    def _warn_on_early_exit(self) -> None:
        if not (self.stopped or self._is_forked):
            _log.warning(
                "The script is exiting without calling on_train_end(). The other members will keep waiting for "
                "this member's updates for up to `max_missed` rounds (a swarm setting). Call "
                "on_train_end() after the training loop, "
                "or restart the script."
            )

    def _count_batch_after_stop(self) -> None:
        self._batches_after_stop += 1
        if self._batches_after_stop == 2:  # Some frameworks train one more batch before they can be stopped.
            _log.warning(
                "The swarm has stopped, so further training changes only the local model. End the training loop "
                "when the callback's `stopped` attribute is True."
            )

    def _after_merge(self) -> None:
        self._report_new_rounds()
        if self._access.manifest is None:  # A script's peer may learn of a round only together with the next one.
            self._round_counts = self._peer.status().merged_rounds, self._peer.status().max_rounds
        if self._learner.ended:  # After a stop by vote, the model may hold weights that were never merged.
            self._load_final_model()

    def _report_new_rounds(self) -> None:
        while self._reported_rounds < len(self.history):
            round_ = self.history[self._reported_rounds]
            self._reported_rounds, self._round_counts = (
                self._reported_rounds + 1,
                (round_.merged_rounds, round_.max_rounds),
            )
            if self._on_round is not None:
                self._on_round(round_)

    def _load_merged_model(self, which: ModelKind) -> None:
        """Load the swarm's best or latest merged weights into the model."""
        with tempfile.TemporaryDirectory(prefix="swarmp2p-") as temp_dir:
            path = self._peer.export(Path(temp_dir) / "model.safetensors", which)
            self._learner.load_weights(read_weights(path, self._learner.view_model_weights()))
        load_personal = LearnerCapabilities(self._model).load_personal_weights
        if which == "best" and load_personal and (personal := self._learner.find_personal_weights(which)):
            load_personal(personal)

    def _run_peer(self) -> None:
        try:
            self.result = self._peer.run(self.history.append)
            if self._has_trained:
                _completed_swarm_runs.add(self._swarm_key)
            self._learner.notify_peer_ended(None)
        except BaseException as error:
            self._learner.notify_peer_ended(error)


class UnstartedLoop:
    """The `loop` of a trainer's callback until training starts, when learning rate schedules already read `progress`."""

    progress = 0.0
    stopped = False

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        raise SwarmError(
            f"The callback's `loop.{name}` is not available, because swarm training has not started in this process.",
            "Start the trainer first. In distributed training, only rank 0 joins the swarm.",
        )


def _create_peer(
    access: SwarmAccess,
    loop_learner: TrainingThreadProxyLearner,
    weight: "AggregationWeightProvider",
    timeout: float | None,
    predict: PredictFunction | None,
    **options: Any,
) -> "BlockingSwarmPeer | ScriptPeer":
    if access.manifest is not None:
        return access.make_peer(learner=loop_learner, weight=weight, timeout=timeout, **options)
    host = require_script_host()
    peer = host.make_peer(loop_learner, weight, predict and loop_learner.wrap_predict(predict))
    if given_options := [name for name, value in options.items() if value is not None]:
        raise ConfigError(
            f"`{given_options[0]}` is a per-member setting, so it cannot be set in the project's shared training script.",
            "Remove the argument, and pass the setting to `swarmp2p run` instead.",
        )
    loop_learner.connect_state_keeper(host)
    return peer


class AggregationWeightProvider:
    """A callable that returns how much a member's update counts in the weighted average, or 1 once the member has no
    more training to contribute.
    """

    def __init__(self, weight: int | Callable[[], int], has_no_contribution: Callable[[], bool]) -> None:
        declared = getattr(weight, "declared", None) if callable(weight) else weight
        self.declared = None if callable(weight) and declared is None else parse_integer_option("weight", declared)
        """The weight that the member's invitation must allow, or `None` if the weight is a function that declares none."""
        self._weight, self._has_no_contribution = weight, has_no_contribution

    def __call__(self) -> int:
        weight = self._weight() if callable(self._weight) else self._weight
        return 1 if self._has_no_contribution() else parse_integer_option("weight", weight, minimum=0)


def require_same_direction(name: str, metric: Metric) -> None:
    """Raise `ConfigError` if reporting the result `name` as the swarm's metric could select the worst model."""
    direction = known_direction(name)
    if name != metric.name and direction != metric.maximize and (direction is not None or metric.named_only):
        raise ConfigError(
            f"`metric` is {name!r}, but the swarm selects the model with the "
            f"{'highest' if metric.maximize else 'lowest'} {metric.name}.",
            f"Pass the name under which you compute the {metric.name}, or create a swarm with metric={name!r}.",
        )


def copy_metric_to_main_metric_name(metrics: Mapping[str, Any], name: str, metric: Metric) -> dict[str, Any]:
    """Return `metrics` with the value of `name` also stored under the name of the swarm's metric.

    Raises:
        LearnerFailed: If `metrics` contains neither `name` nor `name` with the suffix `_epoch`.
        ConfigError: If the swarm would judge `name` in the wrong direction.
    """
    require_same_direction(name, metric)
    # Lightning adds this suffix to a metric that is also logged per step.
    if name not in metrics and f"{name}_epoch" in metrics:
        name = f"{name}_epoch"
    if name not in metrics:
        hint = (
            f"Set `metric` to one of: {', '.join(metrics)}."
            if metrics
            else "Provide validation data, so that metrics are computed."
        )
        raise LearnerFailed(f"The evaluation results do not include the metric {name}.", hint)
    return {**metrics, metric.name: metrics[name]}
