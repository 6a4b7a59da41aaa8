"""The parts of a round in each of Flower's two APIs, apart from the aggregation."""

import copy
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Protocol

from flwr.app import Array, ArrayRecord, ConfigRecord, Message, RecordDict
from flwr.common import Code, EvaluateIns, FitIns, GetParametersIns, ndarrays_to_parameters, parameters_to_ndarrays
from flwr.server import History
from flwr.serverapp.strategy import Result
from flwr.serverapp.strategy.strategy_utils import validate_message_reply_consistency

from swarmp2p import ConfigError
from swarmp2p.adapters.flower.client import FIRST_CLIENT_NODE_ID, SwarmGrid
from swarmp2p.adapters.migration.arrays import Arrays
from swarmp2p.adapters.migration.settings import parse_aggregation_weight


class StrategyRounds(Protocol):
    """A started strategy. It collects the results that the ServerApp receives at the end."""

    strategy: Any
    planned_rounds: int

    def initial_model(self) -> Arrays:
        """Return the app's initial model."""

    def configure(self, round_: int, model: Arrays, *, training: bool) -> Any:
        """Return the strategy's instructions for training or evaluation without the model, or `None` to skip it."""

    def train(self, round_: int, instructions: Any, model: Arrays) -> tuple[Arrays, int]:
        """Let the ClientApp train, and return its model and its aggregation weight."""

    def evaluate(self, round_: int, instructions: Any, model: Arrays, *, record: bool) -> Mapping[str, Any]:
        """Let the ClientApp evaluate a model, and return its metrics. With `record`, add them to the results."""

    def adopt(self, round_: int, model: Arrays) -> Mapping[str, Any]:
        """Record the aggregated model of a round, and return the metrics of the ServerApp's own evaluation."""


def _require_same_for_all(strategy: Any, instructions: Sequence[Any], has_same_model: bool) -> None:
    name = type(strategy).__name__
    if any(other != instructions[0] for other in instructions):
        raise ConfigError(
            f"The strategy {name} sends different instructions to different clients, which a swarm cannot do.",
            "Send one configuration to all clients. Put each site's own settings in data/node_config.toml.",
        )
    if not has_same_model:
        raise ConfigError(
            f"The strategy {name} changes the model before it sends it to the clients, which a swarm cannot do.",
            "Send the aggregated model unchanged, and transform it in the ClientApp.",
        )


def _require_all_selected(strategy: Any, selected: int, nodes: int | None, fraction: float) -> None:
    if fraction == 1 and selected != nodes:  # Otherwise, the user has chosen to ignore the sampling.
        raise ConfigError(
            f"The strategy {type(strategy).__name__} selects clients in its own way, but in a swarm, all members that "
            f"are online take part in each round.",
            "Send each round's instructions to all clients.",
        )


class MessageApiRounds:
    """The rounds of a strategy from `flwr.serverapp.strategy`. It takes the arguments of `Strategy.start`."""

    def __init__(
        self,
        strategy: Any,
        grid: SwarmGrid,
        initial_arrays: ArrayRecord,
        num_rounds: int = 3,
        timeout: float = 3600,
        train_config: ConfigRecord | None = None,
        evaluate_config: ConfigRecord | None = None,
        evaluate_fn: Callable[[int, ArrayRecord], Any] | None = None,
    ) -> None:
        self.strategy, self.planned_rounds, self.result = strategy, num_rounds, Result()
        self._grid, self._initial, self._evaluate_fn = grid, initial_arrays, evaluate_fn
        self._train_config = ConfigRecord() if train_config is None else train_config
        self._evaluate_config = ConfigRecord() if evaluate_config is None else evaluate_config

    def initial_model(self) -> Arrays:
        return _from_record(self._initial)

    def configure(self, round_: int, model: Arrays, *, training: bool) -> tuple[str, RecordDict] | None:
        strategy, key = self.strategy, self.strategy.arrayrecord_key
        configure = strategy.configure_train if training else strategy.configure_evaluate
        config = self._train_config if training else self._evaluate_config
        messages = [*configure(round_, _to_record(model), config, self._grid)]
        if not messages and not training:
            return None
        fraction = strategy.fraction_train if training else strategy.fraction_evaluate
        _require_all_selected(strategy, len(messages), self._grid.node_count, fraction if messages else 1)
        instructions = [
            (message.metadata.message_type, {name: record for name, record in message.content.items() if name != key})
            for message in messages
        ]
        sent = _to_record(model)
        _require_same_for_all(strategy, instructions, all(message.content.get(key) == sent for message in messages))
        return instructions[0][0], RecordDict(copy.deepcopy(instructions[0][1]))

    def _send(self, instructions: tuple[str, RecordDict], model: Arrays) -> Message:
        message_type, records = instructions
        content = RecordDict({self.strategy.arrayrecord_key: _to_record(model), **records})
        return self._grid.client(Message(content, FIRST_CLIENT_NODE_ID, message_type))

    def train(self, round_: int, instructions: tuple[str, RecordDict], model: Arrays) -> tuple[Arrays, int]:
        content, key = self._send(instructions, model).content, self.strategy.weighted_by_key
        validate_message_reply_consistency([content], key, check_arrayrecord=True)
        (arrays,), (metrics,) = content.array_records.values(), content.metric_records.values()
        weight = parse_aggregation_weight(metrics[key], key)
        self.result.train_metrics_clientapp[round_] = self.strategy.train_metrics_aggr_fn([content], key)
        return _from_record(arrays), weight

    def evaluate(
        self, round_: int, instructions: tuple[str, RecordDict], model: Arrays, *, record: bool
    ) -> Mapping[str, Any]:
        metrics = self.strategy.aggregate_evaluate(round_, [self._send(instructions, model)])
        if record and metrics is not None:
            self.result.evaluate_metrics_clientapp[round_] = metrics
        return dict(metrics or {})

    def adopt(self, round_: int, model: Arrays) -> Mapping[str, Any]:
        self.result.arrays = _to_record(model)
        metrics = None if self._evaluate_fn is None else self._evaluate_fn(round_, _to_record(model))
        if metrics is not None:
            self.result.evaluate_metrics_serverapp[round_] = metrics
        return dict(metrics or {})


def _to_record(model: Arrays) -> ArrayRecord:
    return ArrayRecord({name: Array(array) for name, array in model.items()})


def _from_record(record: ArrayRecord) -> Arrays:
    for name, array in record.items():
        if array.stype != "numpy.ndarray":
            raise ConfigError(
                f"The array {name!r} is serialized as {array.stype!r}, which a swarm cannot aggregate.",
                "Create the ArrayRecord from NumPy arrays or PyTorch tensors.",
            )
    return {name: array.numpy() for name, array in record.items()}


class NumPyClientRounds:
    """The rounds of a strategy from `flwr.server.strategy`. It takes the arguments of `Server.fit`."""

    def __init__(self, server: Any, grid: SwarmGrid, num_rounds: int, timeout: float | None) -> None:
        self.strategy, self.planned_rounds, self.history = server.strategy, num_rounds, History()
        self._server, self._grid, self._timeout = server, grid, timeout

    def _call(self, method: str, instructions: Any, round_: int) -> tuple[Any, Any]:
        """Call a method of the client, and return the client's proxy and the response."""
        proxy = next(iter(self._server.client_manager().all().values()))
        response = getattr(proxy, method)(instructions, self._timeout, round_)
        if response.status.code not in (Code.OK, Code.EVALUATE_NOT_IMPLEMENTED):
            raise ConfigError(
                f"The client's method {method} failed: {response.status.message}.", f"Implement {method} in the client."
            )
        return proxy, response

    def initial_model(self) -> Arrays:
        parameters = self.strategy.initialize_parameters(client_manager=self._server.client_manager())
        if parameters is None:
            parameters = self._call("get_parameters", GetParametersIns({}), 0)[1].parameters
        return _from_parameters(parameters)

    def configure(self, round_: int, model: Arrays, *, training: bool) -> dict[str, Any] | None:
        strategy = self.strategy
        configure = strategy.configure_fit if training else strategy.configure_evaluate
        pairs = configure(
            server_round=round_, parameters=_to_parameters(model), client_manager=self._server.client_manager()
        )
        if not pairs and not training:
            return None
        fraction = strategy.fraction_fit if training else strategy.fraction_evaluate
        _require_all_selected(strategy, len(pairs), self._grid.node_count, fraction if pairs else 1)
        sent, configs = _to_parameters(model), [instructions.config for _, instructions in pairs]
        _require_same_for_all(strategy, configs, all(instructions.parameters == sent for _, instructions in pairs))
        return dict(configs[0])

    def train(self, round_: int, instructions: dict[str, Any], model: Arrays) -> tuple[Arrays, int]:
        _, response = self._call("fit", FitIns(_to_parameters(model), instructions), round_)
        weight = parse_aggregation_weight(response.num_examples, "num_examples")
        if (aggregate := self.strategy.fit_metrics_aggregation_fn) is not None:
            self.history.add_metrics_distributed_fit(round_, aggregate([(weight, response.metrics)]))
        return _from_parameters(response.parameters), weight

    def evaluate(self, round_: int, instructions: dict[str, Any], model: Arrays, *, record: bool) -> Mapping[str, Any]:
        proxy, response = self._call("evaluate", EvaluateIns(_to_parameters(model), instructions), round_)
        if response.status.code != Code.OK:
            return {}
        loss, metrics = self.strategy.aggregate_evaluate(round_, [(proxy, response)], [])
        if record:
            self.history.add_loss_distributed(round_, loss)
            self.history.add_metrics_distributed(round_, metrics)
        return {"loss": loss, **response.metrics, **metrics}

    def adopt(self, round_: int, model: Arrays) -> Mapping[str, Any]:
        self._server.parameters = _to_parameters(model)
        evaluation = self.strategy.evaluate(round_, parameters=self._server.parameters)
        if evaluation is None:
            return {}
        loss, metrics = evaluation
        self.history.add_loss_centralized(round_, loss)
        self.history.add_metrics_centralized(round_, metrics)
        return {"loss": loss, **metrics}


def _to_parameters(model: Arrays) -> Any:
    return ndarrays_to_parameters([*model.values()])


def _from_parameters(parameters: Any) -> Arrays:
    if parameters.tensor_type != "numpy.ndarray":
        raise ConfigError(
            f"The app's parameters are serialized as {parameters.tensor_type!r}, which a swarm cannot aggregate.",
            "Exchange NumPy arrays, as NumPyClient does.",
        )
    return {str(index): array for index, array in enumerate(parameters_to_ndarrays(parameters))}
