"""The differences between Flower's Message API and its older API with `NumPyClient`. Both send `Message` objects."""

from collections.abc import Mapping
from typing import Any

from flwr.app import Array, ArrayRecord, Message
from flwr.common import Code, Parameters, ndarrays_to_parameters
from flwr.compat.common import recorddict_compat as compat
from flwr.serverapp.strategy.strategy_utils import validate_message_reply_consistency

from swarmp2p import ConfigError
from swarmp2p.adapters.flower.server_thread import Stage
from swarmp2p.adapters.flower.strategies import find_builtin_class
from swarmp2p.adapters.migration.arrays import Arrays
from swarmp2p.adapters.migration.settings import parse_aggregation_weight


class MessageApi:
    """The data formats of a strategy from `flwr.serverapp.strategy`. A *result* is a reply as the strategy gets it."""

    AGGREGATE = "aggregate_train"

    def __init__(self, strategy: Any) -> None:
        self.strategy, self.builtin = strategy, find_builtin_class(strategy)

    def model_key(self, stage: Stage) -> str:
        """Return the name of the record in which the strategy sends the model."""
        return str(self.strategy.arrayrecord_key)

    def encode_model(self, model: Arrays) -> Any:
        """Convert a model to the strategy's format."""
        return to_record(model)

    def to_result(self, reply: Message) -> Any:
        """Convert a reply to a training request."""
        return reply

    def read_update(self, result: Any) -> tuple[Any, int]:
        """Return the encoded model and the aggregation weight of a training result."""
        content, key = result.content, self.strategy.weighted_by_key
        validate_message_reply_consistency([content], key, check_arrayrecord=True)
        (arrays,), (metrics,) = content.array_records.values(), content.metric_records.values()
        return arrays, parse_aggregation_weight(metrics[key], key)

    def aggregate_training_metrics(self, result: Any | None) -> Any:
        """Return the metrics that the built-in aggregation returns for one result, or for none."""
        if result is None:
            return None
        return self.strategy.train_metrics_aggr_fn([result.content], self.strategy.weighted_by_key)

    def is_empty_evaluation(self, reply: Message) -> bool:
        """Return whether a client has evaluated no examples, so that a mean over its reply alone is undefined."""
        records = () if reply.has_error() else reply.content.metric_records.values()
        key = getattr(self.strategy, "weighted_by_key", "num_examples")
        return self.read_evaluation(reply) is not None and any(record.get(key) == 0 for record in records)

    def read_evaluation(self, reply: Message) -> Mapping[str, Any] | None:
        """Return the metrics in a client's reply, or `None` if its evaluation failed."""
        if reply.has_error():
            return None
        metrics = {key: value for record in reply.content.metric_records.values() for key, value in record.items()}
        return {key: value for key, value in metrics.items() if key != self.strategy.weighted_by_key}

    def aggregate_evaluation(self, round_: int, reply: Message | None) -> Any:
        """Call the built-in `aggregate_evaluate` with one successful reply, or with none."""
        return self.builtin.aggregate_evaluate(self.strategy, round_, [] if reply is None else [reply])

    def to_metrics(self, evaluation: Any) -> Mapping[str, Any]:
        """Convert the return value of `aggregate_evaluate` or of the server's own evaluation."""
        return dict(evaluation or {})


class NumPyClientApi(MessageApi):
    """The data formats of a strategy from `flwr.server.strategy`."""

    AGGREGATE = "aggregate_fit"

    def model_key(self, stage: Stage) -> str:
        return "fitins.parameters" if stage is Stage.TRAIN else "evaluateins.parameters"

    def encode_model(self, model: Arrays) -> Any:
        return ndarrays_to_parameters([*model.values()])

    def to_result(self, reply: Message) -> Any:
        response = compat.recorddict_to_fitres(reply.content, keep_input=True)
        if response.status.code != Code.OK:
            raise ConfigError(
                f"The client's method fit failed: {response.status.message}.", "Implement fit in the client."
            )
        return None, response

    def read_update(self, result: Any) -> tuple[Any, int]:
        return result[1].parameters, parse_aggregation_weight(result[1].num_examples, "num_examples")

    def aggregate_training_metrics(self, result: Any | None) -> Any:
        aggregate = self.strategy.fit_metrics_aggregation_fn
        return aggregate([(result[1].num_examples, result[1].metrics)]) if result and aggregate else {}

    def read_evaluation(self, reply: Message) -> Mapping[str, Any] | None:
        if reply.has_error() or (response := compat.recorddict_to_evaluateres(reply.content)).status.code != Code.OK:
            return None
        return {"loss": response.loss, **response.metrics}

    def aggregate_evaluation(self, round_: int, reply: Message | None) -> Any:
        results = [] if reply is None else [(None, compat.recorddict_to_evaluateres(reply.content))]
        return self.builtin.aggregate_evaluate(self.strategy, round_, results, [])

    def to_metrics(self, evaluation: Any) -> Mapping[str, Any]:
        if evaluation is None or evaluation[0] is None:
            return {}
        return {"loss": evaluation[0], **evaluation[1]}


def call_numpy_clients(
    message_type: str, client_instructions: list[tuple[Any, Any]], max_workers: Any, timeout: Any, group_id: int
) -> tuple[list[Any], list[Any]]:
    """Replace Flower's `fit_clients` or `evaluate_clients`, and send all messages in one call, as the Message API does."""
    is_training = message_type == "train"
    encode = compat.fitins_to_recorddict if is_training else compat.evaluateins_to_recorddict
    proxies = {proxy.node_id: proxy for proxy, _ in client_instructions}
    messages = [
        Message(encode(instructions, keep_input=True), proxy.node_id, message_type, group_id=str(group_id))
        for proxy, instructions in client_instructions
    ]
    results, failures = list[Any](), list[Any]()
    for reply in client_instructions[0][0].grid.send_and_receive(messages) if messages else ():
        if reply.has_error():
            failures.append(ValueError(reply.error.reason))
            continue
        if is_training:
            response = compat.recorddict_to_fitres(reply.content, keep_input=True)
        else:
            response = compat.recorddict_to_evaluateres(reply.content)
        (results if response.status.code == Code.OK else failures).append(
            (proxies[reply.metadata.src_node_id], response)
        )
    return results, failures


def to_record(model: Arrays) -> ArrayRecord:
    """Convert a model to the record that a message carries."""
    return ArrayRecord({name: Array(array) for name, array in model.items()})


def _as_record(encoded: Any) -> Any:
    if isinstance(encoded, Parameters):
        return compat.parameters_to_arrayrecord(encoded, keep_input=True) if encoded.tensors else ArrayRecord()
    return encoded if isinstance(encoded, ArrayRecord) else ArrayRecord()


def snapshot_model(encoded: Any) -> dict[str, bytes]:
    """Return the bytes of a model in either API's format, to detect later changes. Nothing is copied."""
    return {name: array.data for name, array in _as_record(encoded).items()}


def decode_model(encoded: Any) -> Arrays:
    """Convert a model from either API's format.

    Raises:
        ConfigError: If it does not consist of NumPy arrays.
    """
    record = _as_record(encoded)
    for name, array in record.items():
        if array.stype != "numpy.ndarray":
            raise ConfigError(
                f"The array {name!r} is serialized as {array.stype!r}, which a swarm cannot aggregate.",
                "Exchange NumPy arrays or PyTorch tensors.",
            )
    return {name: array.numpy() for name, array in record.items()}
