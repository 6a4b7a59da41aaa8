"""The training script's side of the sandbox, which finds the swarm's terms and answers the peer's requests.

When the script is run by hand there is no peer, so a thread in the same process sends the requests.
"""

import atexit
import json
import math
import os
import shutil
import socket
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import cache, cached_property
from pathlib import Path
from typing import Any, Self, cast

from multiformats import CID

from swarmp2p.adapters.script_host import PredictFunction, find_main_script_folder, missing_manifest_error
from swarmp2p.adapters.site_minimum import SiteMinimum
from swarmp2p.common.child_environment import PEER_CONNECTION_ENV_VAR
from swarmp2p.common.file_names import DATA_DICTIONARY_FILE, TRAINING_SCRIPT_DIR
from swarmp2p.common.files import open_atomic_write
from swarmp2p.common.tracebacks import simplify_user_facing_errors
from swarmp2p.common.user_code import validate_learner
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.manifest_file import parse_manifest
from swarmp2p.control.terms.program_bundle import TrainingScriptBundle
from swarmp2p.core.errors import ConfigError, MalformedModel, SchemaMismatch, SwarmError
from swarmp2p.ml.disclosure.questions import DecisionNeededError
from swarmp2p.ml.merge.tensors import (
    ArrayFramework,
    Weights,
    detect_array_framework,
    read_weights,
    validate_model_output_path,
    write_weights,
    write_weights_with_framework_metadata,
)
from swarmp2p.ml.privacy import ledger
from swarmp2p.ml.tabular.data_dictionary import loaded_data_dictionary_paths
from swarmp2p.peer.events import Result, Round
from swarmp2p.peer.files.saved_models import parse_model_kind
from swarmp2p.peer.learner import (
    Learner,
    PartialTrainingResult,
    extract_per_case_results,
    imported_package_versions,
    make_deduplicating_warner,
    parse_metrics,
)
from swarmp2p.peer.method_choice import use_default_method
from swarmp2p.peer.metric_choice import require_named_result
from swarmp2p.peer.options import parse_integer_option
from swarmp2p.peer.training.learner_capabilities import LEARNER_PRIVACY_METHOD_NAMES as LEARNER_PRIVACY_METHOD_NAMES
from swarmp2p.peer.training.learner_capabilities import LearnerCapabilities, TrainingPlan
from swarmp2p.programs.project_dir import RESULTS_DIR, ProjectDir
from swarmp2p.programs.study_parameters import load_script_parameters
from swarmp2p.sandbox import messages
from swarmp2p.sandbox.devices import find_visible_devices
from swarmp2p.sandbox.dry_run import StandaloneTrainingThread, load_project_swarm_settings
from swarmp2p.sandbox.ipc import (
    EXPORTED_MODEL_FILE,
    EXPORTED_PERSONAL_WEIGHTS_FILE,
    MERGED_MODEL_FILE,
    PERSONAL_WEIGHTS_FILE,
    PREDICTION_INPUT_FILE,
    SCRIPT_OUTPUT_TENSORS_FILE,
    SWARM_SETTINGS_FILE,
    ChannelClosedError,
    JsonLinesSocket,
)
from swarmp2p.sandbox.message_codec import decode_message, decode_node_request, encode_message
from swarmp2p.sandbox.messages import SwarmProgress
from swarmp2p.sandbox.prediction import handle_prediction_request
from swarmp2p.sandbox.site_minimum import read_site_minimum
from swarmp2p.sandbox.training_state import TRAINING_STATE_DIR, TrainingStateKeeper, require_restorable
from swarmp2p.sandbox.weights_transfer import send_weights


class ScriptToPeerConnection:
    """The training script's ends of the sockets and directories that connect it to its peer."""

    def __init__(
        self, server_socket: socket.socket, client_socket: socket.socket, input_dir: Path, output_dir: Path
    ) -> None:
        self.incoming, self._outgoing = JsonLinesSocket(server_socket), JsonLinesSocket(client_socket)
        self.input_dir, self.output_dir = input_dir, output_dir
        self._lock = threading.Lock()

    def request[ReplyT: messages.NodeReply](self, request: messages.ScriptRequest, reply_type: type[ReplyT]) -> ReplyT:
        """Send a request to the peer and return its answer. This is thread-safe.

        Raises:
            SwarmError: If the peer refuses the request or has ended.
        """
        try:
            with self._lock:
                self._outgoing.send(encode_message(request))
                answer = self._outgoing.receive()
        except ChannelClosedError:
            raise SwarmError("The swarmp2p process that started this training script has exited.") from None
        if "refused" in answer:
            raise ConfigError(*decode_message(messages.Refusal, answer))
        return decode_message(reply_type, answer)


class TrainingScriptContext:
    """The state of a training script's process: its project directory, the swarm's configuration and its connection to
    the local peer. It implements `ScriptHost`.

    Args:
        folder: The project directory.
        settings: The settings that the peer passed in the environment. They are empty if the script was started
            directly with Python.
    """

    def __init__(self, folder: ProjectDir, settings: Mapping[str, Any]) -> None:
        self.folder, self.peer_settings = folder, settings
        """The settings that the peer passed in the environment, or an empty mapping if the script is run by hand."""
        self.standalone_run: StandaloneTrainingThread | None = None
        self.progress: SwarmProgress | None = None
        """The swarm's progress as of the peer's last request."""
        self.parts: int | None = None
        """In a simulation, the number of parts into which the data was split."""
        self.tables: list[Any] = []
        """In a prediction, copies of the tables that the script has read."""
        self.connected_ranks = 1
        """The number of ranks that have created the swarm's callback together."""
        self.has_joined = False
        """Whether this process has told the peer that it is ready to train."""
        self.has_swarm_stopped = False
        """Whether the peer has announced the end of the swarm, to this process or to rank 0."""

    def require_connected_ranks(self) -> None:
        """Raise ConfigError if the peer has started several ranks, but they do not train one model together."""
        ranks = self.peer_settings.get("ranks", 1)
        if ranks not in (1, self.connected_ranks):
            raise ConfigError(
                f"The training script was started as {ranks} ranks, but they do not train one model together.",
                "Run it without --ranks and without `ranks` in data/own.toml. Alternatively, make it call "
                "torch.distributed.init_process_group() and then create a PyTorch callback on every rank. See "
                "docs/guides/training/multi-gpu.md.",
            )

    def make_peer(
        self, learner: Learner, weight: int | Callable[[], int], predict: PredictFunction | None
    ) -> "ScriptSidePeerProxy":
        """Return the object through which the peer outside the sandbox calls `learner`."""
        return ScriptSidePeerProxy(learner, weight, predict)

    def read_site_minimum(self) -> SiteMinimum:
        """Return the site's minimum count and its consent, which only its `own.toml` can give."""
        own = read_site_minimum(self.folder, TrainingScriptBundle.read(self.folder / TRAINING_SCRIPT_DIR), self.terms)
        settings = self.peer_settings
        return replace(own, is_simulated=bool(settings.get("part")), is_predicting="new_rows" in settings)

    def lasting_output_path(self, path: Path) -> Path:
        """Return the path to which a model is saved, which for a file in the working directory is in `results/`.

        If swarmp2p has started the script, that directory is read-only, or without a sandbox, temporary.
        """
        if not self.peer_settings or path.absolute().parent != self.folder.path or path.is_dir():
            return path
        lasting = self.folder / RESULTS_DIR / path.name
        with suppress(OSError):  # Without a sandbox, the script may read the file back under its own name.
            path.unlink(missing_ok=True)
            path.symlink_to(lasting)
        return lasting

    @cached_property
    def terms(self) -> Manifest:
        """The swarm's configuration (its manifest), as sent by the local peer or else as read from the project
        directory.
        """
        if self.peer_settings:
            return parse_manifest((Path(self.peer_settings["read"]) / SWARM_SETTINGS_FILE).read_text(encoding="utf-8"))
        return load_project_swarm_settings(self.folder)

    @cached_property
    def params(self) -> dict[str, Any]:
        """The parameters of a study's run, as sent by the local peer or else as read from the project directory."""
        return dict(self.peer_settings["params"]) if self.peer_settings else load_script_parameters(self.folder.path)

    @cached_property
    def state_keeper(self) -> TrainingStateKeeper:
        """The checkpoints of the objects that the script has passed to `register_checkpoint`."""
        rank, ranks = self.peer_settings.get("rank", 0), self.peer_settings.get("ranks", 1)
        swarm = self.terms.contract.hex()
        return TrainingStateKeeper(self.folder / RESULTS_DIR / TRAINING_STATE_DIR, swarm, rank, ranks)

    @cached_property
    def connection(self) -> ScriptToPeerConnection:
        """The training script's connection to the local peer, or to a thread that stands in for it if the script was
        started directly with Python.
        """
        if self.peer_settings:
            server_socket, client_socket = _open_inherited_sockets(self.peer_settings["sockets"])
            return ScriptToPeerConnection(
                server_socket, client_socket, Path(self.peer_settings["read"]), Path(self.peer_settings["written"])
            )
        self.standalone_run = StandaloneTrainingThread(self.folder, self.terms)
        channel = self.standalone_run.channel
        for end in channel.script_sockets:
            atexit.register(end.close)
        return ScriptToPeerConnection(*channel.script_sockets, channel.input_dir, channel.output_dir)


def _open_inherited_sockets(descriptors: Sequence[int]) -> list[socket.socket]:
    """Return the sockets that connect this process to the peer, or raise ConfigError if it has not inherited them."""
    with suppress(OSError):
        sockets = [socket.socket(fileno=descriptor) for descriptor in descriptors]
        if sockets and all(end.family == socket.AF_UNIX for end in sockets):
            return sockets
    raise ConfigError(
        "This process of the training script is not connected to swarmp2p, because swarmp2p did not start it as rank 0.",
        "Do not start the ranks in the script. Use `swarmp2p run --ranks N`. See docs/guides/training/multi-gpu.md.",
    )


@cache
def get_script_context() -> TrainingScriptContext | None:
    """Return the context of this process's training script, or `None` if it is not running a project's script."""
    settings = json.loads(os.environ.get(PEER_CONNECTION_ENV_VAR, "{}"))
    if settings:
        folder = ProjectDir(Path.cwd())
    elif (path := find_main_script_folder()) is not None and (detected := ProjectDir.detect(path)) is not None:
        folder = detected
    else:
        return None
    ledger.privacy_ledger_class = PrivacyLedgerProxy
    return TrainingScriptContext(folder, settings)


def _require_script_context() -> TrainingScriptContext:
    if (context := get_script_context()) is None:
        raise missing_manifest_error()
    return context


class PrivacyLedgerProxy(ledger.Ledger):
    """A training script's proxy for the record of differential privacy spending (the ledger) that the local peer keeps.

    It ignores any ledger directory that the script's `PrivacyBudget` specifies.
    """

    def __init__(self, data: str, folder: str | Path | None = None) -> None:
        self.path = Path("the peer's ledger directory") / data
        self.entries = []
        self._data = data

    def _request[ReplyT: messages.NodeReply](self, request: messages.LedgerRequest, reply_type: type[ReplyT]) -> ReplyT:
        return _require_script_context().connection.request(request, reply_type)

    @contextmanager
    def open(self) -> Iterator[None]:
        request = messages.OpenLedger(self._data, known=len(self.entries))
        self.entries += self._request(request, messages.LedgerEntries).entries
        try:
            yield
        finally:
            self._request(messages.CloseLedger(self._data), messages.Done)

    def write(self, entry: ledger.LedgerEntry) -> None:
        self._request(messages.WriteLedgerEntry(self._data, entry), messages.Done)
        self.entries.append(entry)

    def request_share(self, **demand: Any) -> tuple[float, int] | None:
        request = messages.RequestBudgetShare(self._data, messages.PlannedTraining(**demand))
        return self._request(request, messages.BudgetShare).share

    def record_example_hashes(self, hashes: frozenset[str]) -> list[str]:
        return self._request(messages.RecordExamples(self._data, sorted(hashes)), messages.OverlappingDatasets).others

    def count_updates(self, swarm: str, member: str) -> int:
        return self._request(messages.CountUpdates(self._data, swarm, member), messages.UpdateCount).updates


class ScriptSidePeerProxy:
    """The replacement for `BlockingSwarmPeer` inside a training script, which only answers the real peer's requests.

    Use it as a context manager.
    """

    def __init__(
        self, learner: Learner, weight: int | Callable[[], int], predict: PredictFunction | None = None
    ) -> None:
        self._context, self._learner, self._weight = _require_script_context(), learner, weight
        self._context.require_connected_ranks()
        self._predict, self._capabilities = predict, LearnerCapabilities(learner)
        terms = self._context.terms
        self._progress = SwarmProgress(1, 0, terms.max_rounds, terms.sync_interval)
        self._weights_kind: ArrayFramework | Path | None = None
        self._warn = make_deduplicating_warner()
        self.result: Result | None = None
        if use_finder := self._capabilities.use_personal_weights_finder:
            use_finder(self._find_exported_personal_weights)

    def _find_exported_personal_weights(self, which: str) -> Path | None:
        path = self._context.connection.input_dir / EXPORTED_PERSONAL_WEIGHTS_FILE
        return path if path.exists() else None

    def __enter__(self) -> Self:
        if (
            self._context.folder / TRAINING_SCRIPT_DIR / DATA_DICTIONARY_FILE
        ).exists() and not loaded_data_dictionary_paths:
            raise ConfigError(
                f"The project has a data dictionary ({TRAINING_SCRIPT_DIR}/{DATA_DICTIONARY_FILE}) that defines "
                f"the columns, but the training script did not use it to read a table.",
                "Read the data with swarmp2p.read_table(), or delete the data dictionary.",
            )
        hello = messages.Hello(
            self._capabilities.privacy_method_names, imported_package_versions(), self._context.parts
        )
        if self._capabilities.supports_privacy_budget:
            budget = self._capabilities.privacy_budget
            declared = None if budget is None else messages.DeclaredBudget(budget.data, budget.epsilon)
            hello = hello._replace(budget=declared)
        if self._capabilities.has_stateful_evaluation:
            hello = hello._replace(has_stateful_evaluation=True)
        if self._capabilities.manages_rounds:
            hello = hello._replace(manages_rounds=True)
        elif self._capabilities.shares_statistics:
            hello = hello._replace(shares_statistics=True)
        if self._capabilities.only_evaluates:
            hello = hello._replace(only_evaluates=True)
        if self._capabilities.save_personal_weights is not None:
            hello = hello._replace(has_personal_weights=True)
        self._context.has_joined = True
        try:
            self._context.connection.incoming.send(encode_message(hello))
        except ChannelClosedError:
            raise ConfigError(
                "This training script has already joined the swarm once, and cannot join again.",
                "Train only one model per script, with one callback or one call to run_learner(). See "
                "docs/guides/training/training-script.md.",
            ) from None
        return self

    def __exit__(self, *_: object) -> None:
        self._context.connection.incoming.hang_up()
        if self._context.standalone_run is not None and self.result is not None:
            self._context.standalone_run.join()

    def run(self, on_round: Callable[[Round], object] | None = None) -> Result:
        """Answer the peer's requests until the swarm stops, and return its result."""
        incoming = self._context.connection.incoming
        try:
            while True:
                values = incoming.receive()
                header, request = decode_message(messages.RequestHeader, values), decode_node_request(values)
                self._progress = self._context.progress = header.standing
                if on_round is not None:
                    for round_ in header.rounds:
                        on_round(decode_message(Round, round_))
                if isinstance(request, messages.SwarmStopped):
                    self.result, self._context.has_swarm_stopped = request.result, True
                    return self.result
                reply = encode_message(self._handle_request(request))
                capabilities = self._capabilities
                state = messages.ReplyHeader(
                    capabilities.has_finished(), capabilities.has_ended_loop, capabilities.read_row_report()
                )
                incoming.send(reply | encode_message(state))
        except ChannelClosedError:
            standalone_run = self._context.standalone_run
            raise (standalone_run and standalone_run.join()) or SwarmError(
                "The swarmp2p process that started this training script has exited."
            ) from None

    def _handle_request(self, request: messages.NodeRequest) -> messages.ScriptReply:
        learner, connection = self._learner, self._context.connection
        match request:
            case messages.TrainBatches(batches, plan):
                self._context.state_keeper.before_training()
                if use_plan := self._capabilities.use_training_plan:
                    use_plan(plan or TrainingPlan(0, self._progress.max_rounds * self._progress.interval))
                try:
                    trained = learner.train(batches)
                except DecisionNeededError as error:
                    return messages.BatchesTrained(0, question=error.question)
                if isinstance(trained, PartialTrainingResult):
                    batches = int(trained.batches)
                tensors = sorted(self._capabilities.trained_tensors) or None
                return messages.BatchesTrained(batches, tensors, self._capabilities.only_evaluates)
            case messages.GetUpdateWeight():
                weight = self._weight() if callable(self._weight) else self._weight
                return messages.UpdateWeight(parse_integer_option("weight", weight))
            case messages.WriteWeights() | messages.StreamWeights():
                self._context.state_keeper.save()
                self._capabilities.read_weights(lambda weights: self._hand_over(weights, request))
                spent = self._capabilities.privacy_spent
                return messages.WeightsSent(cast("messages.PrivacySpent | None", spent() if spent else None))
            case messages.LoadModel():
                model = connection.input_dir / MERGED_MODEL_FILE
                self._context.state_keeper.before_loading_model(model)
                learner.set_weights(
                    model if isinstance(self._weights_kind, Path) else read_weights(model, self._weights_kind)
                )
            case messages.WritePersonalWeights() if save := self._capabilities.save_personal_weights:
                return messages.PersonalWeightsWritten(save(connection.output_dir / SCRIPT_OUTPUT_TENSORS_FILE))
            case messages.LoadPersonalWeights():
                return self._load_personal_weights()
            case messages.ResetTrainingState() if reset := self._capabilities.reset_training_state:
                self._context.state_keeper.reset_with(reset)
            case messages.Evaluate():
                return self._evaluate()
            case messages.ListDevices():
                return find_visible_devices()
            case messages.Predict():
                tables = self._context.tables
                return handle_prediction_request(
                    learner,
                    self._predict,
                    tables,
                    connection.input_dir / PREDICTION_INPUT_FILE,
                    connection.output_dir / SCRIPT_OUTPUT_TENSORS_FILE,
                )
            case messages.SetLedgerOwner() if belongs_to := self._capabilities.belongs_to:
                belongs_to(*request.arguments)
            case messages.NoteUpdate() if note_update := self._capabilities.note_update:
                note_update(*request.arguments)
        return messages.Done()

    def _load_personal_weights(self) -> messages.PersonalWeightsLoaded:
        try:
            if load := self._capabilities.load_personal_weights:
                load(self._context.connection.input_dir / PERSONAL_WEIGHTS_FILE)
        except (MalformedModel, SchemaMismatch) as error:
            return messages.PersonalWeightsLoaded(error.args[0])
        return messages.PersonalWeightsLoaded("")

    def _hand_over(self, weights: Weights, request: messages.NodeRequest) -> None:
        connection, list_untrained = self._context.connection, self._capabilities.untrained
        self._weights_kind = weights if isinstance(weights, Path) else detect_array_framework(weights)
        if isinstance(request, messages.StreamWeights):
            send_weights(weights, request.tensors, connection.incoming.send_bytes)
        else:
            write_weights_with_framework_metadata(
                weights,
                connection.output_dir / SCRIPT_OUTPUT_TENSORS_FILE,
                untrained=list_untrained() if list_untrained else None,
            )

    def _evaluate(self) -> messages.Evaluation:
        name, returned = self._context.terms.metric.name, self._learner.evaluate()
        require_named_result(returned, self._context.terms.metric)
        cases = extract_per_case_results(returned)
        metrics = parse_metrics(
            returned, name, self._warn if cases is None else lambda _: None
        )  # For test cases, the peer logs the warnings itself.
        if cases is None:
            return messages.Evaluation({name: metrics[name]} | metrics if name in metrics else {})
        from swarmp2p.sandbox.per_case_results import encode_per_case_results

        answer, arrays = encode_per_case_results(cases, {name: metrics.get(name, math.nan)} | metrics)
        write_weights(arrays, self._context.connection.output_dir / SCRIPT_OUTPUT_TENSORS_FILE)
        return answer

    def status(self) -> SwarmProgress:
        """Return the swarm's progress as of the peer's last request."""
        return self._progress

    @property
    def head(self) -> CID | None:
        """The CID of the last merged model, or `None` until the swarm has stopped."""
        return None if self.result is None else self.result.head

    @property
    def best(self) -> CID | None:
        """The CID of the best merged model, or `None` until the swarm has stopped."""
        return None if self.result is None else self.result.best

    def load_final_model(self) -> None:
        """Replace the latest model in the learner by the best one, if that is the default. The swarm must have stopped."""
        if self._context.terms.default_model != "best" or self.best == self.head:
            return
        # Flower apps and NVIDIA FLARE jobs would take the model for another round's, and run their server's code on it.
        if self._capabilities.manages_rounds or self._capabilities.has_stateful_evaluation:
            return
        connection = self._context.connection
        connection.request(messages.ExportModel("best"), messages.Done)
        model = connection.input_dir / EXPORTED_MODEL_FILE
        self._learner.set_weights(
            model if isinstance(self._weights_kind, Path) else read_weights(model, self._weights_kind)
        )
        if (load := self._capabilities.load_personal_weights) and (
            personal := self._find_exported_personal_weights("best")
        ):
            load(personal)

    def export(self, path: str | Path, which: str | None = None) -> Path:
        """Write a merged model as `SwarmPeer.export` does, and return the file's path."""
        kind = parse_model_kind(which, self._context.terms.default_model)
        connection = self._context.connection
        destination = validate_model_output_path(self._context.lasting_output_path(Path(path)))
        connection.request(messages.ExportModel("best" if kind == "best" else "head"), messages.Done)
        with (connection.input_dir / EXPORTED_MODEL_FILE).open("rb") as source, open_atomic_write(destination) as copy:
            shutil.copyfileobj(source, copy)
        return destination


@simplify_user_facing_errors()
def register_checkpoint(**objects: Any) -> None:
    """Save objects such as an optimizer after each training interval, and restore them when the script is restarted.

    Call this before `with SwarmCallback(…)` or `run_learner`, on every rank. The objects are restored in place when the
    script receives its first model. A script that is run by hand, simulated or used for predictions keeps no state.

    Args:
        **objects: Dictionaries, or objects with the methods `state_dict` and `load_state_dict`, under names of your
            choice. Their state must be picklable.

    Raises:
        ConfigError: If an object cannot be restored, training has started, or the caller is not a project's script.

    Example:
        ```python
        swarmp2p.register_checkpoint(optimizer=optimizer, scheduler=scheduler)
        ```
    """
    require_restorable(objects)
    if (context := get_script_context()) is None:
        raise ConfigError(
            "register_checkpoint() works only in a project's training script.",
            "In your own program, save a checkpoint whenever `on_batch_end()` returns true.",
        )
    settings = context.peer_settings
    if settings and settings["part"] is None and "new_rows" not in settings:
        context.state_keeper.register(objects)


@simplify_user_facing_errors()
def run_learner(
    learner: Learner,
    *,
    weight: int | Callable[[], int] | None = None,
    on_round: Callable[[Round], object] | None = None,
    predict: PredictFunction | None = None,
) -> Result:
    """Train with a learner in a project's training script until the swarm stops.

    The learner then holds the swarm's best model. When run by hand, the script trains alone. Under `swarmp2p simulate`
    it is one of the simulated members, and under `swarmp2p run` it is a real member.

    Args:
        learner: The learner to train.
        weight: This member's weight in the merge, or a function that returns it. Defaults to the learner's `weight`.
        on_round: A function that is called with each merged `Round`.
        predict: A function that applies the learner's model to a table of unlabeled rows, for `swarmp2p predict` (see
            docs/guides/results/export-and-publish.md). A `SklearnLearner` that is trained on unchanged rows of
            `read_table()` needs none.

    Returns:
        The swarm's final result.

    Raises:
        ConfigError: If the learner is invalid or has no weight, or the caller is not a project's training script.
        SwarmError: If the peer ends before the swarm does.

    Example:
        ```python
        rows = swarmp2p.read_table()
        learner = SklearnLearner(SGDClassifier(), rows.drop(columns="disease"), rows["disease"], classes=[0, 1])
        swarmp2p.run_learner(learner, on_round=print)
        ```
    """
    validate_learner(learner, "learner")
    use_default_method(learner)
    capabilities = LearnerCapabilities(learner)
    if weight is None and capabilities.declared_weight is None:
        raise ConfigError(
            "run_learner() needs an aggregation weight, but the learner has no `weight` attribute.",
            "Pass weight=… with the number of local training samples.",
        )
    with ScriptSidePeerProxy(learner, capabilities.read_weight if weight is None else weight, predict) as peer:
        result = peer.run(on_round)
        peer.load_final_model()
        return result
