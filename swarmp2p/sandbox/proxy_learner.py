"""A `Learner` that forwards each call to a training script in another process, and restarts it after a crash."""

import logging
import math
import re
import shutil
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import IO, Any

from swarmp2p.common.files import fsync_file, link_or_copy, replace_nonatomic
from swarmp2p.common.terminal import SCRIPT_OUTPUT_PREFIX
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.core.errors import LearnerFailed, SchemaMismatch, SwarmError
from swarmp2p.core.tensor_schema import ModelFileSchema
from swarmp2p.ml.disclosure.questions import Operator
from swarmp2p.ml.disclosure.update_rows import RowReport
from swarmp2p.ml.merge.mean_kernels import MAX_MERGE_INPUTS
from swarmp2p.ml.merge.tensors import BeforeChunkWriteCallback, read_schema, read_weights, require_matching_schema
from swarmp2p.ml.privacy.budget import PrivacyBudget
from swarmp2p.ml.privacy.run_share import PrivacyDemand, RunShare
from swarmp2p.ml.privacy.trial import Spending
from swarmp2p.peer.events import Result, Round
from swarmp2p.peer.learner import PartialTrainingResult
from swarmp2p.peer.options import round_to_two_significant_digits
from swarmp2p.peer.training.learner_capabilities import (
    LearnerCapabilities,
    PersonalWeightsFinder,
    SubprocessLearner,
    TrainingPlan,
)
from swarmp2p.sandbox import messages
from swarmp2p.sandbox.devices import ScriptDevices, parse_device_report
from swarmp2p.sandbox.host_channel import (
    SUSPICIOUS_SCRIPT_STOPPED_HINT,
    ModelExporter,
    PrivacyLedgerService,
    ScratchDirectory,
    ScriptFailure,
    TrainingScriptIpcChannel,
    replace_with_link_or_copy,
)
from swarmp2p.sandbox.ipc import (
    EXPORTED_PERSONAL_WEIGHTS_FILE,
    MERGED_MODEL_FILE,
    PERSONAL_WEIGHTS_FILE,
    PREDICTION_INPUT_FILE,
    ChannelClosedError,
    JsonIpcMessage,
)
from swarmp2p.sandbox.message_codec import decode_message, encode_message
from swarmp2p.sandbox.messages import SwarmProgress
from swarmp2p.sandbox.per_case_results import decode_per_case_results, has_per_case_results
from swarmp2p.sandbox.untrusted_output import (
    append_script_error_report,
    mark_model_error_text_as_untrusted,
    sanitize_line,
)
from swarmp2p.sandbox.weights_transfer import (
    ByteReader,
    file_reader,
    receive_header,
    receive_tensors,
    require_same_tensors,
)

_log = logging.getLogger(__name__)

MAX_SCRIPT_START_ATTEMPTS = 3
"""The number of consecutive attempts after which a crashing script is abandoned."""
MAX_JOBS_WITHOUT_PROGRESS = 3
"""The number of new cluster jobs that may be interrupted before they have completed one call of the learner."""
SCRIPT_RESPONSE_TIMEOUT = 3600.0
"""Seconds that a training script may take to start or to answer one request."""
WEIGHTS_FILE_EXTRA_METADATA_BYTES = 1 << 20
"""Bytes by which a script's weights file may exceed twice the model's size, with optional tensors and metadata."""
MAX_PREDICTIONS_BYTES = 1 << 30
"""The size limit of a script's file of test cases or predictions."""

ScriptStarter = Callable[[Path, PrivacyLedgerService, ModelExporter], TrainingScriptIpcChannel]
"""A function that starts a training script, given a directory for its channel, and returns the channel."""


class _ScriptCrashError(Exception):
    """An exception for a script that has stopped answering. Its argument is the `ScriptFailure`."""


class TrainingScriptProxyLearner(SubprocessLearner):
    """A learner that runs a training script in another process and forwards each call to it.

    The constructor starts the script and waits until it has read its data and built its model. Call `close` when done.

    Args:
        start: A function that starts the script.
        scratch: The directory in which the learner creates its temporary directory.
        terms: The swarm's configuration (its manifest), which may be that of a swarm that is not founded yet.
        ledger: The dataset name under which differential privacy spending is recorded. An empty string uses the name
            that the script gives. `None` marks a dry run, which spends no budget.
        share: The part of the privacy budget that the script may spend, if it runs for a study.
        timeout: Seconds that the script may take to start or to answer one request.
        max_starts: The number of consecutive attempts after which a crashing script is abandoned.
        store: The directory of the peer's content store. Its files never change, so models in it are not copied.

    Raises:
        LearnerFailed: If the script fails. Every method that calls the script can raise this too.
    """

    privacy_budget: PrivacyBudget | None
    """The script's privacy budget. Like the ledger methods, it exists only if the script's framework supports one."""

    def __init__(
        self,
        start: ScriptStarter,
        scratch: Path,
        terms: Manifest,
        *,
        ledger: str | None = None,
        share: RunShare | None = None,
        timeout: float = SCRIPT_RESPONSE_TIMEOUT,
        max_starts: int = MAX_SCRIPT_START_ATTEMPTS,
        store: Path | None = None,
    ) -> None:
        self._store = store and store.resolve()
        self._start_script, self._terms, self._ledger_name = start, terms, ledger
        self._timeout, self._max_starts, self._share = timeout, max_starts, share
        self._scratch = ScratchDirectory(scratch)
        self._merged_file, self._weights_file = (
            self._scratch.path / f"{name}.safetensors" for name in ("model", "given")
        )
        self._personal_file = self._scratch.path / PERSONAL_WEIGHTS_FILE
        self._unapplied_personal_file = self._scratch.path / f"next-{PERSONAL_WEIGHTS_FILE}"
        """The personal weights after the batches that a restarted script would repeat."""
        self._has_personal_weights = False
        self._find_personal_weights: PersonalWeightsFinder = lambda which: None
        self._channel: TrainingScriptIpcChannel | None = None
        self._start_count = self._batches = self._updates = 0
        """Counters of script starts, of batches trained since the last merged model, and of trained updates."""
        self._pending_change: tuple[ScriptStarter, Callable[[], None]] | None = None
        self._ledger_owner: messages.SetLedgerOwner | None = None
        self._plan: TrainingPlan | None = None
        self._row_report: RowReport | None = None
        self._privacy_spent: Mapping[str, Any] | None = None
        self._packages: Mapping[str, str] = {}
        self._unsent_rounds: deque[JsonIpcMessage] = deque(maxlen=1000)
        self._close_lock = threading.Lock()
        self._closed = self.finished = self.has_ended_loop = False
        self.parts: int | None = None
        """In a simulation, the number of parts into which the script has split its data."""
        self.get_progress: Callable[[], SwarmProgress] = self._dry_run_progress
        self.export: ModelExporter = self._export_last
        self.operator: Operator | None = None
        """Whoever answers the script's questions. Without one, the script asks none."""
        try:
            self._call_with_restarts(lambda channel: None)
        except BaseException:
            self.close()
            raise

    # The Learner interface

    def use_training_plan(self, plan: TrainingPlan) -> None:
        """Keep the plan for the next requests to train, so that a restarted script receives it too."""
        self._plan = plan

    def train(self, interval: int) -> PartialTrainingResult:
        """Ask the script to train `interval` batches, and return how many it trained."""
        trained = self._call_with_restarts(lambda channel: self._request_training(channel, interval))
        self._batches += trained
        return PartialTrainingResult(trained)

    def report_rows(self) -> RowReport | None:
        """Return the report that came with the script's latest reply."""
        if (report := self._row_report) is None:
            return None
        return report._replace(consent_hint=SCRIPT_OUTPUT_PREFIX + sanitize_line(report.consent_hint, 500))

    def weight(self) -> int:
        """Return the aggregation weight of the script's update, which is rounded in swarms and simulations alike."""
        return round_to_two_significant_digits(self.exact_weight())

    @property
    def data_version(self) -> int:
        """The number of times that a script has started, and so has read its data, including a scheduled start."""
        return self._start_count + (self._pending_change is not None)

    def exact_weight(self) -> int:
        """Ask the training script how much its model update should count in the weighted average, usually its number of
        samples.
        """
        return self._call_with_restarts(
            lambda channel: _require_int_in_range(
                self._send_request(channel, messages.GetUpdateWeight(), messages.UpdateWeight).weight, 1, 2**63
            )
        )

    def evaluate(self) -> Mapping[str, float] | None:
        """Ask the script to evaluate its model, and return the sanitized metrics, or `None` if there are none."""

        def request_metrics(channel: TrainingScriptIpcChannel) -> Mapping[str, float]:
            answer = self._send_request(channel, messages.Evaluate(), messages.Evaluation)
            metrics = {sanitize_line(name, 64): float(value) for name, value in [*answer.metrics.items()][:100]}
            if metrics:  # Displays treat the first metric as the swarm's main metric.
                main_metric = self._terms.metric.name
                metrics = {main_metric: float(answer.metrics[main_metric])} | metrics
            return self._read_per_case_results(channel, answer, metrics) if has_per_case_results(answer) else metrics

        return self._call_with_restarts(request_metrics) or None

    def _read_per_case_results(
        self, channel: TrainingScriptIpcChannel, answer: messages.Evaluation, metrics: Mapping[str, float]
    ) -> Mapping[str, float]:
        file = self._scratch.path / "cases.safetensors"
        channel.copy_output(file, MAX_PREDICTIONS_BYTES)
        try:
            arrays = read_weights(file)
        except SwarmError as error:
            raise ValueError(error.args[0]) from None
        return decode_per_case_results(answer, arrays, metrics)

    def predict[ResultT](self, rows: Path, read: Callable[[list[str] | None, Path], ResultT]) -> ResultT | None:
        """Ask the script to apply its current model to new rows.

        Args:
            rows: A file that `swarmp2p.tables.dataframe_serialization.write_table_json` has written.
            read: A function that validates the script's class names and a private copy of its output file. It raises
                `ValueError` if they are invalid.

        Returns:
            The result of `read`, or `None` if the script offers no prediction.
        """

        def request_predictions(channel: TrainingScriptIpcChannel) -> ResultT | None:
            channel.send_file(rows, PREDICTION_INPUT_FILE)
            classes = self._send_request(channel, messages.Predict(), messages.Predictions).classes
            file = self._scratch.path / "predictions.safetensors"
            if classes is messages.Absent.KEY:
                return None
            channel.copy_output(file, MAX_PREDICTIONS_BYTES)
            return read(classes, file)

        return self._call_with_restarts(request_predictions)

    def visible_devices(self) -> ScriptDevices:
        """Ask the script which GPUs it sees."""
        return self._call_with_restarts(
            lambda channel: parse_device_report(
                self._send_request(channel, messages.ListDevices(), messages.DeviceReport)
            )
        )

    def packages_in_use(self) -> Mapping[str, str]:
        """Return the package versions that the script reported when it started."""
        return self._packages

    def get_weights(self) -> Path:
        """Ask the script for its weights, and return the path of a private copy of the file."""
        self._call_with_restarts(self._fetch_weights)
        return self._weights_file

    def require_matching_model(self, schema: ModelFileSchema) -> None:
        """Raise `SchemaMismatch` if the script's tensors, columns, classes or vocabulary differ from those of `schema`."""
        self._call_with_restarts(lambda channel: self._check_header(channel, schema))

    def write_weights_into(self, file: IO[bytes], schema: ModelFileSchema, on_chunks: BeforeChunkWriteCallback) -> None:
        """Write the script's weights straight into `file`, as `SubprocessLearner` describes."""

        def transfer(channel: TrainingScriptIpcChannel) -> Exception | None:
            names = [tensor.name for tensor in schema.tensors]
            with self._stream_weights(channel, names) if channel.is_local else self._open_weights_file(channel) as read:
                sent = receive_header(read)
                with mark_model_error_text_as_untrusted():
                    require_same_tensors(sent, schema)
                return receive_tensors(read, sent, schema, file, on_chunks)

        # Diverged weights or a full disk must not stop the script, because a new one would repeat the interval.
        if (error := self._call_with_restarts(transfer)) is not None:
            raise error

    def delete_weight_files(self) -> None:
        """Delete the file that `get_weights` produced."""
        self._weights_file.unlink(missing_ok=True)

    def set_weights(self, weights: Path) -> None:
        """Pass a merged model to the script, after switching to a new script if one is scheduled."""
        source, incoming = weights.resolve(), self._merged_file.with_suffix(".new")
        is_immutable = self._store is not None and source.is_relative_to(self._store)
        replace_with_link_or_copy(source, incoming, may_link=is_immutable)
        replace_nonatomic(incoming, self._merged_file)
        self._finish_interval()
        change, self._pending_change = self._pending_change, None
        if change is None:
            self._call_with_restarts(self._send_merged_model)
            return
        self.stop_script()
        self._start_script, on_changed = change
        self._call_with_restarts(lambda channel: None)
        on_changed()

    def save_personal_weights(self, path: Path) -> bool:
        """Write the tensors that the script has trained but does not share, and return whether there are any."""

        def fetch(channel: TrainingScriptIpcChannel) -> bool:
            if not self._has_personal_weights:
                return False
            if not self._send_request(
                channel, messages.WritePersonalWeights(), messages.PersonalWeightsWritten
            ).has_file:
                return False
            channel.copy_output(self._unapplied_personal_file, shutil.disk_usage(self._scratch.path).free)
            return True

        if not self._call_with_restarts(fetch):
            return False
        path.unlink(missing_ok=True)
        link_or_copy(self._unapplied_personal_file, path)
        fsync_file(path)
        return True

    def load_personal_weights(self, path: Path) -> None:
        """Pass the result of `save_personal_weights` to the script, and to any script that replaces it."""
        replace_with_link_or_copy(path, self._personal_file, may_link=True)
        self._unapplied_personal_file.unlink(missing_ok=True)
        self._call_with_restarts(self._send_personal_weights)

    def use_personal_weights_finder(self, find: PersonalWeightsFinder) -> None:
        """Keep the function that finds the personal weights for the models that the script exports."""
        self._find_personal_weights = find

    def _export_with_personal_weights(self, which: str, path: Path) -> None:
        self.export(which, path)
        destination = path.with_name(EXPORTED_PERSONAL_WEIGHTS_FILE)
        destination.unlink(missing_ok=True)
        if (personal := self._find_personal_weights(which)) is not None:
            replace_with_link_or_copy(personal, destination, may_link=False)

    def reset_training_state(self) -> None:
        """Make the script forget what it has derived from earlier models."""
        self._finish_interval()
        request = messages.ResetTrainingState()
        self._call_with_restarts(lambda channel: self._send_request(channel, request, messages.Done))

    def _finish_interval(self) -> None:
        """Make a restarted script continue after the trained batches, instead of repeating them."""
        self._updates += bool(self._batches)
        self._batches = 0
        if self._unapplied_personal_file.exists():
            replace_nonatomic(self._unapplied_personal_file, self._personal_file)

    # Control by the code that runs the script

    @property
    def has_spent_budget(self) -> bool:
        """Whether the running training script has recorded any use of its differential privacy budget."""
        return self._channel is not None and self._channel.ledgers.has_entries

    @property
    def privacy_demand(self) -> PrivacyDemand | None:
        """The private training that the running script has announced, if any."""
        return None if self._channel is None else self._channel.ledgers.demand

    def list_spending(self, ledger: str) -> tuple[Spending, ...]:
        """Return what the running script has spent in a trial. `ledger` is the site's name for the dataset, if it has one."""
        return () if self._channel is None else self._channel.ledgers.list_spending(ledger)

    def queue_round(self, round_: Round) -> None:
        """Queue the report of a completed training round, to send to the training script with the next request. This is
        thread-safe.
        """
        self._unsent_rounds.append(encode_message(replace(round_, metrics=dict(round_.metrics), reports={})))

    def schedule_script_change(self, change: tuple[ScriptStarter, Callable[[], None]] | None) -> None:
        """Schedule another script to take over from the next merged model. This is thread-safe.

        Args:
            change: The function that starts the new script and a callback to run once it has taken over, or `None` to
                cancel a scheduled change.
        """
        self._pending_change = change

    def notify_swarm_stopped(self, result: Result) -> None:
        """Tell the script that the swarm has stopped, and wait for its code after the training to finish.

        A failure at this point is only logged, because the swarm's work is already done.
        """

        def let_script_finish(channel: TrainingScriptIpcChannel) -> None:
            with suppress(ChannelClosedError, TimeoutError):
                channel.connection.send(self._build_request(messages.SwarmStopped(result)), self._timeout)
            if not channel.wait(self._timeout):
                _log.warning(
                    "Terminating the training script, because it is still running %g s after the swarm finished.",
                    self._timeout,
                )
            elif channel.failure is not None and channel.failure.interrupted:
                raise _ScriptCrashError(channel.failure)
            elif channel.failure is not None:
                problem = append_script_error_report(channel.failure.problem, channel.failure.report)
                raise LearnerFailed(problem, channel.failure.hint)

        try:
            if self._channel is not None:
                self._call_with_restarts(let_script_finish)
        except LearnerFailed as error:
            _log.warning("Error in the training script after the swarm finished: %s", error)

    def stop_script(self) -> None:
        """Stop the script. It is restarted when it is next needed."""
        channel, self._channel = self._channel, None
        if channel is not None:
            channel.close()

    def close(self) -> None:
        """Stop the script and remove the temporary files. This is idempotent and thread-safe."""
        with self._close_lock:
            self._closed = True
        self.stop_script()
        self._scratch.close()

    def _dry_run_progress(self) -> SwarmProgress:
        return SwarmProgress(self._updates + 1, self._updates, self._terms.max_rounds, self._terms.sync_interval)

    def _export_last(self, which: str, path: Path) -> None:
        replace_with_link_or_copy(self._merged_file, path, may_link=False)

    # Requests to the script

    def _call_with_restarts[ResultT](self, operation: Callable[[TrainingScriptIpcChannel], ResultT]) -> ResultT:
        """Run `operation` against the script, starting the script if needed and restarting it after a crash or
        after the end of its cluster job.
        """
        attempts_left, jobs_left = self._max_starts, MAX_JOBS_WITHOUT_PROGRESS + (self._channel is not None)
        while True:
            try:
                return operation(self._channel or self._start_and_restore())
            except _ScriptCrashError as crash:
                failure: ScriptFailure = crash.args[0]
            except (KeyError, TypeError, ValueError, OverflowError) as error:
                failure = ScriptFailure(
                    "The training script sent an invalid response to the swarmp2p process.",
                    SUSPICIOUS_SCRIPT_STOPPED_HINT,
                    False,
                    sanitize_line(repr(error), 100),
                )
            except BaseException:
                self.stop_script()
                raise
            self.stop_script()
            if failure.interrupted and not self._closed:
                if not (jobs_left := jobs_left - 1):
                    raise LearnerFailed(
                        f"{failure.problem} The last {MAX_JOBS_WITHOUT_PROGRESS} jobs all ended before the training "
                        f"script made any progress.",
                        failure.hint,
                    )
                continue
            attempts_left -= 1
            if not (attempts_left and failure.retryable) or self._closed:
                break
            restart = f"{failure.problem} Restarting the script from the latest aggregated model."
            _log.warning("%s", append_script_error_report(restart, failure.report).rstrip())
        repeat_note = f" This happened {self._max_starts} times in a row." * (
            failure.retryable and self._max_starts > 1
        )
        raise LearnerFailed(append_script_error_report(failure.problem + repeat_note, failure.report), failure.hint)

    def _start_and_restore(self) -> TrainingScriptIpcChannel:
        """Start the script, and bring it to the state that the previous process had."""
        self._start_count += 1
        dry_run_ledgers = self._scratch.path / "ledgers" if self._ledger_name is None else None
        with self._close_lock:
            if self._closed:
                raise SwarmError(
                    "Cannot start the training script, because the object that manages the script's process has "
                    "already been closed."
                )
            folder, ledgers = (
                self._scratch.path / str(self._start_count),
                PrivacyLedgerService(self._ledger_name or "", dry_run_ledgers, self._share),
            )
            channel = self._channel = self._start_script(folder, ledgers, self._export_with_personal_weights)
        channel.wait_until_launched()
        with self._translate_channel_errors(channel, "start"):
            hello = decode_message(messages.Hello, channel.connection.receive(self._timeout))
        self._apply_hello(hello)
        if self._ledger_owner is not None:
            self._send_request(channel, self._ledger_owner, messages.Done)
        if self._personal_file.exists():
            self._send_personal_weights(channel)
        if self._merged_file.exists():
            self._check_header(channel, read_schema(self._merged_file))
            self._send_merged_model(channel)
        if self._batches:
            self._request_training(channel, self._batches)
        return channel

    def _apply_hello(self, hello: messages.Hello) -> None:
        """Store what the training script reports about itself in its first message (the hello), such as its package
        versions.

        This includes its differential privacy budget and accounting methods, which the peer checks against the swarm's
        agreed settings.
        """
        packages = [*hello.packages.items()][:50]
        self._packages = dict(
            package for package in packages if all(re.fullmatch(r"[\w.+!-]{1,80}", word) for word in package)
        )
        self.has_stateful_evaluation = hello.has_stateful_evaluation is True
        self.manages_rounds = hello.manages_rounds is True
        self.shares_statistics = hello.shares_statistics is True
        self.only_evaluates = hello.only_evaluates is True
        self._has_personal_weights = hello.has_personal_weights is True
        self.parts = None if hello.parts is None else _require_int_in_range(hello.parts, 1, MAX_MERGE_INPUTS)
        if (budget := hello.budget) is not messages.Absent.KEY:
            try:
                self.privacy_budget = None if budget is None else PrivacyBudget(budget.data, budget.epsilon)
            except SwarmError as error:  # Its message quotes the script.
                raise ValueError(error.args[0]) from None
            if budget is not None and budget.data is None:  # Without a name, the script would not request a ledger.
                raise LearnerFailed(
                    "The privacy budget has no dataset name, so its spending cannot be tracked across restarts.",
                    'Pass a name for the dataset, for example: PrivacyBudget("patients").',
                )
        methods: dict[str, object] = {
            "belongs_to": self._belongs_to,
            "note_update": self._note_update,
            "privacy_spent": lambda: self._privacy_spent,
        }
        for name, method in methods.items():
            setattr(self, name, method if name in hello.has else None)

    def _belongs_to(self, swarm: str, member: str, updates: int) -> None:
        owner = messages.SetLedgerOwner((swarm, member, updates))
        self._call_with_restarts(lambda channel: self._send_request(channel, owner, messages.Done))
        self._ledger_owner = owner

    def _note_update(self, round_: int) -> None:
        self._call_with_restarts(
            lambda channel: self._send_request(channel, messages.NoteUpdate((round_,)), messages.Done)
        )

    def _request_training(self, channel: TrainingScriptIpcChannel, batches: int) -> int:
        while True:
            plan = self._plan
            if plan is not None and self.operator is not None:
                plan = plan._replace(answers=self.operator.list_answers())
            answer = self._send_request(channel, messages.TrainBatches(batches, plan), messages.BatchesTrained)
            if answer.question is None or self.operator is None or not self.operator.wait_for_answer(answer.question):
                break
        self.trained_tensors = frozenset(answer.trained_tensors or ())
        self.only_evaluates = answer.only_evaluates
        return _require_int_in_range(answer.batches, 0, batches)

    def _fetch_weights(self, channel: TrainingScriptIpcChannel) -> None:
        self._record_privacy_spent(self._send_request(channel, messages.WriteWeights(), messages.WeightsSent).privacy)
        channel.copy_output(self._weights_file, self._max_weights_bytes(channel))

    def _max_weights_bytes(self, channel: TrainingScriptIpcChannel) -> int:
        size = self._terms.size
        return 2 * size + WEIGHTS_FILE_EXTRA_METADATA_BYTES if size else shutil.disk_usage(channel.folder).free

    def _check_header(self, channel: TrainingScriptIpcChannel, schema: ModelFileSchema) -> None:
        with self._stream_weights(channel, ()) as read:
            sent = receive_header(read)
        with mark_model_error_text_as_untrusted():
            require_matching_schema(sent, schema)

    @contextmanager
    def _stream_weights(self, channel: TrainingScriptIpcChannel, names: Sequence[str]) -> Iterator[ByteReader]:
        """Ask the script for its header and the tensors `names`, all of which the block must read from the socket."""
        with self._translate_channel_errors(channel, "give"):
            channel.before_request()
            channel.connection.send(self._build_request(messages.StreamWeights([*names])), self._timeout)
            deadline = time.monotonic() + self._timeout
            yield lambda buffer, _: channel.connection.receive_into(buffer, deadline)
            answer = self._receive_reply(channel, messages.WeightsSent)
        self._record_privacy_spent(answer.privacy)

    @contextmanager
    def _open_weights_file(self, channel: TrainingScriptIpcChannel) -> Iterator[ByteReader]:
        self._record_privacy_spent(self._send_request(channel, messages.WriteWeights(), messages.WeightsSent).privacy)
        with channel.open_output(self._max_weights_bytes(channel)) as (handle, _):
            yield file_reader(handle)

    def _record_privacy_spent(self, spent: messages.PrivacySpent | None) -> None:
        if spent is not None:
            numbers = {name: float(spent[name]) for name in ("epsilon", "budget", "delta")}
            if all(map(math.isfinite, numbers.values())):
                name, budget = sanitize_line(spent["data"], 80), LearnerCapabilities(self).privacy_budget
                is_valid = budget is not None and name == budget.data
                self._privacy_spent = {
                    "data": self._ledger_name or (name if is_valid else SCRIPT_OUTPUT_PREFIX + name),
                    **numbers,
                }

    def _send_merged_model(self, channel: TrainingScriptIpcChannel) -> None:
        channel.send_file(self._merged_file, MERGED_MODEL_FILE, is_immutable=True)
        self._send_request(channel, messages.LoadModel(), messages.Done)

    def _send_personal_weights(self, channel: TrainingScriptIpcChannel) -> None:
        if not self._has_personal_weights:
            return
        channel.send_file(self._personal_file, PERSONAL_WEIGHTS_FILE, is_immutable=True)
        if mismatch := self._send_request(
            channel, messages.LoadPersonalWeights(), messages.PersonalWeightsLoaded
        ).mismatch:
            raise SchemaMismatch(
                SCRIPT_OUTPUT_PREFIX + sanitize_line(mismatch, 300),
                "The saved personal layers do not fit the script. To train them anew, move the home's personal/ away.",
            )

    def _build_request(self, request: messages.NodeRequest) -> JsonIpcMessage:
        rounds = [self._unsent_rounds.popleft() for _ in range(len(self._unsent_rounds))]
        return encode_message(request) | encode_message(messages.RequestHeader(self.get_progress(), rounds))

    def _send_request[ReplyT: messages.ScriptReply](
        self, channel: TrainingScriptIpcChannel, request: messages.NodeRequest, reply_type: type[ReplyT]
    ) -> ReplyT:
        with self._translate_channel_errors(channel, messages.NODE_COMMANDS[type(request)]):
            channel.before_request()
            channel.connection.send(self._build_request(request), self._timeout)
            return self._receive_reply(channel, reply_type)

    def _receive_reply[ReplyT: messages.ScriptReply](
        self, channel: TrainingScriptIpcChannel, reply_type: type[ReplyT]
    ) -> ReplyT:
        values = channel.connection.receive(self._timeout)
        self.finished, self.has_ended_loop, self._row_report = decode_message(messages.ReplyHeader, values)
        return decode_message(reply_type, values)

    @contextmanager
    def _translate_channel_errors(self, channel: TrainingScriptIpcChannel, command: str) -> Iterator[None]:
        """Treat a disconnect or a timeout during the request `command` as a crash of the script."""
        try:
            yield
        except ChannelClosedError:
            raise _ScriptCrashError(
                ScriptFailure("The training script was stopped because its learner was closed.", "", False)
                if self._closed
                else channel.diagnose_failure()
            ) from None
        except TimeoutError:
            problem = (
                f"The training script did not respond within {self._timeout:g} s when asked to "
                f"{_SCRIPT_COMMAND_DESCRIPTIONS.get(command, command)}."
            )
            raise _ScriptCrashError(
                ScriptFailure(problem, "If the script needs more time, increase the timeout with --timeout.")
            ) from None


_SCRIPT_COMMAND_DESCRIPTIONS = {
    "give": "return its model weights",
    "take": "load a model",
    "write_personal": "return its personal layers",
    "load_personal": "load its personal layers",
    "reset": "reset its training state",
    "judge": "evaluate the model",
    "belongs_to": "check its privacy ledger",
    "note_update": "record an update in its privacy ledger",
    "devices": "list its GPUs",
    "weigh": "report its aggregation weight",
}


def _require_int_in_range(value: int, minimum: int, maximum: int) -> int:
    if not minimum <= value <= maximum:
        raise ValueError(f"expected an integer from {minimum} to {maximum}, got {value!r:.40}")
    return value
