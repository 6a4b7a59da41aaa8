"""The requests and replies that a node and its training script exchange.

Field names are the JSON keys, and `message_codec` checks received values against the annotations. Ranges and lengths
are checked where a value is used, and all text from the script remains untrusted. Unless a request names its reply, that
reply is `Done`.

Messages are named tuples, which cost a script far less start-up time than dataclasses.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum
from typing import Any, Literal, NamedTuple, TypeAlias, TypedDict

from swarmp2p.ml.disclosure.questions import Question
from swarmp2p.ml.disclosure.update_rows import RowReport
from swarmp2p.ml.privacy.ledger import LedgerEntry
from swarmp2p.peer.events import Result
from swarmp2p.peer.training.learner_capabilities import TrainingPlan
from swarmp2p.sandbox.ipc import JsonIpcMessage


class Absent(Enum):
    """The value of a missing key, for fields in which None means something else."""

    KEY = 0


class Done(NamedTuple):
    """A reply without content."""


# The first socket pair: the script's greeting, and then requests from the node


class DeclaredBudget(NamedTuple):
    """The parts of a script's `PrivacyBudget` that the node checks."""

    data: str | None
    epsilon: float | None


class Hello(NamedTuple):
    """The script's first message, once it has read its data and built its model."""

    has: list[str]
    """The methods of `PrivateLearner` that its learner has."""
    packages: dict[str, str]
    parts: int | None = None
    """In a simulation, the number of parts into which it has split its data."""
    budget: DeclaredBudget | Absent | None = Absent.KEY
    """None if the learner supports a budget but has none."""
    has_stateful_evaluation: bool | Absent = Absent.KEY
    manages_rounds: bool | Absent = Absent.KEY
    shares_statistics: bool | Absent = Absent.KEY
    only_evaluates: bool | Absent = Absent.KEY
    has_personal_weights: bool | Absent = Absent.KEY
    """Whether its learner has the methods of `PersonalLearner`."""


@dataclass(frozen=True, slots=True)
class SwarmProgress:
    """The swarm's training progress as the node reports it to a training script, with the same fields as in the node's
    `Status`.
    """

    round: int
    merged_rounds: int
    max_rounds: int
    interval: int
    model_round: int | None = None
    """The number of merges that produced the model in the learner, if it can differ from `merged_rounds`."""
    member: int = 0
    members: int = 1
    swarm: str | None = None
    """The address of the swarm's contract, or `None` if the script runs without a swarm."""


class RequestHeader(NamedTuple):
    """The keys that the node adds to each request."""

    standing: SwarmProgress
    rounds: list[JsonIpcMessage]
    """Each new `Round`. Parsing a CID is slow, so only a script with an `on_round` function decodes them."""


class ReplyHeader(NamedTuple):
    """The keys that the script adds to each reply."""

    finished: bool
    has_ended_loop: bool = False
    row_report: RowReport | None = None


class TrainBatches(NamedTuple):
    """A request to train. The reply is `BatchesTrained`."""

    batches: int
    plan: TrainingPlan | None = None
    """None if the script runs without a swarm."""


class BatchesTrained(NamedTuple):
    """The number of batches that were actually trained."""

    batches: int
    trained_tensors: list[str] | None = None
    """The tensors that these batches should have changed, if the learner knows them."""
    only_evaluates: bool = False
    question: Question | None = None
    """What the site's operator must decide before any batch is trained. The node then repeats its request."""


class GetUpdateWeight(NamedTuple):
    """A request for `UpdateWeight`."""


class UpdateWeight(NamedTuple):
    """The aggregation weight of the script's next update."""

    weight: int


class WriteWeights(NamedTuple):
    """A request to write the weights to `SCRIPT_OUTPUT_TENSORS_FILE`. The reply is `WeightsSent`."""


class StreamWeights(NamedTuple):
    """A request for the raw bytes of the weights' header and of these tensors, followed by `WeightsSent`."""

    tensors: list[str]


class PrivacySpent(TypedDict):
    """The keys that the node reads from the result of a learner's `privacy_spent`."""

    data: Any
    epsilon: float
    budget: float
    delta: float


class WeightsSent(NamedTuple):
    """The confirmation that the weights are complete."""

    privacy: PrivacySpent | None


class LoadModel(NamedTuple):
    """A request to load `MERGED_MODEL_FILE`."""


class WritePersonalWeights(NamedTuple):
    """A request to write the personal weights to `SCRIPT_OUTPUT_TENSORS_FILE`. The reply is `PersonalWeightsWritten`."""


class PersonalWeightsWritten(NamedTuple):
    """Whether there are any personal weights, and therefore a file."""

    has_file: bool


class LoadPersonalWeights(NamedTuple):
    """A request to load `PERSONAL_WEIGHTS_FILE`. The reply is `PersonalWeightsLoaded`."""


class PersonalWeightsLoaded(NamedTuple):
    """The reason why the personal weights do not fit the script's model, or "" if they were loaded."""

    mismatch: str


class ResetTrainingState(NamedTuple):
    """A call of `StatefulLearner.reset_training_state`, which also applies to the saved training state."""


class Evaluate(NamedTuple):
    """A request for `Evaluation`."""


class Evaluation(NamedTuple):
    """The metrics of the model. With `scores` or `classes`, per-case results are in `SCRIPT_OUTPUT_TENSORS_FILE`."""

    metrics: dict[str, float]
    scores: list[str] | None = None
    """The names in a `SampleScores` object. The remaining fields describe a `ClassificationResults` object."""
    classes: tuple[str, ...] | None = None
    calibration: bool = False
    threshold: float | None = None
    groups: tuple[tuple[str, tuple[str, ...]], ...] = ()


class Predict(NamedTuple):
    """A request to apply the model to `PREDICTION_INPUT_FILE`. The reply is `Predictions`."""


class Predictions(NamedTuple):
    """The description of the predictions in `SCRIPT_OUTPUT_TENSORS_FILE`."""

    classes: list[str] | Absent | None = Absent.KEY
    """None for a regression, and absent if the script cannot predict."""


class ListDevices(NamedTuple):
    """A request for `DeviceReport`."""


class DeviceReport(NamedTuple):
    """The GPU device files, and for each framework its GPUs and whether its build supports any."""

    files: list[str]
    frameworks: dict[str, tuple[list[str], bool]]


class SetLedgerOwner(NamedTuple):
    """A call of `PrivateLearner.belongs_to`."""

    arguments: tuple[str, str, int]


class NoteUpdate(NamedTuple):
    """A call of `PrivateLearner.note_update`."""

    arguments: tuple[int]


class SwarmStopped(NamedTuple):
    """The last request, which has no reply."""

    result: Result


NodeRequest: TypeAlias = (
    TrainBatches
    | GetUpdateWeight
    | WriteWeights
    | StreamWeights
    | LoadModel
    | WritePersonalWeights
    | LoadPersonalWeights
    | ResetTrainingState
    | Evaluate
    | Predict
    | ListDevices
    | SetLedgerOwner
    | NoteUpdate
    | SwarmStopped
)
ScriptReply: TypeAlias = (
    Done
    | BatchesTrained
    | UpdateWeight
    | WeightsSent
    | PersonalWeightsWritten
    | PersonalWeightsLoaded
    | Evaluation
    | Predictions
    | DeviceReport
)
NODE_COMMANDS: Mapping[type, str] = {
    TrainBatches: "train",
    GetUpdateWeight: "weigh",
    WriteWeights: "give",
    StreamWeights: "stream",
    LoadModel: "take",
    WritePersonalWeights: "write_personal",
    LoadPersonalWeights: "load_personal",
    ResetTrainingState: "reset",
    Evaluate: "judge",
    Predict: "predict",
    ListDevices: "devices",
    SetLedgerOwner: "belongs_to",
    NoteUpdate: "note_update",
    SwarmStopped: "end",
}
"""The value of the key `do` in each request."""


# The second socket pair: requests from the script


class OpenLedger(NamedTuple):
    """A request to lock the privacy ledger of the dataset `data`. The reply is `LedgerEntries`."""

    data: str
    known: int


class LedgerEntries(NamedTuple):
    """The entries after the `known` ones that the script already has."""

    entries: list[LedgerEntry]


class CloseLedger(NamedTuple):
    """A request to unlock the ledger."""

    data: str


class WriteLedgerEntry(NamedTuple):
    """A request to append to the open ledger."""

    data: str
    entry: LedgerEntry


class PlannedTraining(NamedTuple):
    """The numeric fields of `PrivacyDemand`."""

    epsilon: float
    delta: float
    rate: float
    steps: int | None
    noise: float | None


class RequestBudgetShare(NamedTuple):
    """A request for `BudgetShare`, while the ledger is open."""

    data: str
    demand: PlannedTraining


class BudgetShare(NamedTuple):
    """The noise multiplier and the number of steps that a study allows this run, or None outside a study."""

    share: tuple[float, int] | None


class RecordExamples(NamedTuple):
    """A request to store hashes of the dataset's examples. The reply is `OverlappingDatasets`."""

    data: str
    hashes: list[str]


class OverlappingDatasets(NamedTuple):
    """The names of other datasets that share examples with this one."""

    others: list[str]


class CountUpdates(NamedTuple):
    """A request for `UpdateCount`."""

    data: str
    swarm: str
    member: str


class UpdateCount(NamedTuple):
    """The number of the member's updates that the ledger accounts for."""

    updates: int


class ExportModel(NamedTuple):
    """A request to write a merged model to `EXPORTED_MODEL_FILE`."""

    model: Literal["best", "head"]


class ReportFailure(NamedTuple):
    """The script's fatal error, a hint, and whether a restart may help."""

    failed: str
    mend: str
    again: bool


class Refusal(NamedTuple):
    """The problem and the hint with which the node may reply to any request."""

    refused: str
    mend: str


LedgerRequest: TypeAlias = (
    OpenLedger | CloseLedger | WriteLedgerEntry | RequestBudgetShare | RecordExamples | CountUpdates
)
ScriptRequest: TypeAlias = LedgerRequest | ExportModel | ReportFailure
NodeReply: TypeAlias = Done | LedgerEntries | BudgetShare | OverlappingDatasets | UpdateCount | Refusal
LEDGER_OPERATIONS: Mapping[type, str] = {
    OpenLedger: "open",
    CloseLedger: "close",
    WriteLedgerEntry: "write",
    RequestBudgetShare: "share",
    RecordExamples: "examples",
    CountUpdates: "updates",
}
"""The value of the key `ledger` in each request."""
