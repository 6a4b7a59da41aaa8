"""A strategy's rounds, in which the app's own code runs around the swarm's aggregation and may not change it.

This code runs in the ServerApp's thread. The learner answers a pause with `None` if the member has missed that stage,
for example before a restart.
"""

import copy
import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from typing import Any, NoReturn
from unittest.mock import patch

from flwr.app import Message, RecordDict

from swarmp2p import ConfigError
from swarmp2p.adapters.flower.apis import MessageApi, decode_model, snapshot_model, to_record
from swarmp2p.adapters.flower.client import encode_state, own_node_id, own_workflow_error
from swarmp2p.adapters.flower.server_thread import LOOP_END, LOOP_START, Position, ServerThread, Stage
from swarmp2p.adapters.flower.strategies import (
    changed_aggregation_error,
    find_override,
    match_strategy,
    require_builtin_aggregation,
    samples_clients,
)
from swarmp2p.adapters.migration.arrays import Arrays

_log = logging.getLogger(__name__)
STAGE_BY_MESSAGE_TYPE = {"train": Stage.TRAIN, "evaluate": Stage.EVALUATE}


class SwarmStopped(BaseException):
    """A signal that leaves the strategy's loop if the swarm stops before the last round."""


class _MergeMissed(BaseException):
    """A signal that leaves the app's aggregation method if the member never receives the round's model."""


@dataclass(frozen=True, slots=True)
class Instructions:
    """A strategy's message without the model."""

    message_type: str
    group_id: str
    model_key: str
    records: Mapping[str, Any]

    def to_message(self, model: Arrays) -> Message:
        """Return the message with a model, for this member's client."""
        content = RecordDict({self.model_key: to_record(model), **self.records})
        return Message(content, own_node_id(), self.message_type, group_id=self.group_id)

    def settings(self, ignored: Sequence[str]) -> dict[str, Any]:
        """Return the plain values by `RECORD.KEY`, without the `ignored` keys."""
        return {"message type": self.message_type} | {
            f"{name}.{key}": value
            for name, (_, entries) in encode_state(self.records).items()
            for key, value in entries.items()
            if key not in ignored and f"{name}.{key}" not in ignored
        }


class StrategyRounds:
    """A started strategy.

    Attributes:
        model: The model that the strategy received last, in its own format.
        client_metrics: The results of `aggregate_evaluate`, by round.
        server_metrics: The results of the server's own evaluation, by round.
    """

    def __init__(self, api: MessageApi, planned_rounds: int, thread: ServerThread) -> None:
        self.api, self.planned_rounds, self._thread = api, planned_rounds, thread
        self.strategy, self.aggregation = api.strategy, match_strategy(api.strategy)
        require_builtin_aggregation(api.strategy, api.AGGREGATE)
        self.override = find_override(api.strategy, api.AGGREGATE)
        self.evaluation_override = find_override(api.strategy, "aggregate_evaluate")
        self.client_metrics, self.server_metrics = dict[int, Mapping[str, Any]](), dict[int, Mapping[str, Any]]()
        self.model: Any = None
        self._position: Position = LOOP_START
        self._model_bytes = dict[str, bytes]()
        self._updates = list[tuple[dict[str, bytes], int]]()
        """The models and weights that must reach the built-in aggregation. It is empty in a missed round."""
        self._has_current_model = self._has_evaluated = False

    @property
    def _round(self) -> int:
        return max(0, self._position[0])

    @property
    def has_ended(self) -> bool:
        """True once the Flower strategy has run its last round."""
        return self._position == LOOP_END

    def intercept_aggregation(self, stack: ExitStack) -> None:
        """Replace the built-in aggregation, and supervise the app's methods around it, until `stack` closes."""
        strategy, name = self.strategy, self.api.AGGREGATE
        stack.enter_context(patch.object(self.api.builtin, name, lambda *args, **kw: self._merge(*args, **kw)))
        for method, supervise in ((name, self._aggregate), ("aggregate_evaluate", self._aggregate_evaluation)):
            stack.enter_context(patch.object(strategy, method, partial(supervise, getattr(strategy, method))))

    def _pause(self, position: Position, value: Any = None) -> Any:
        if self._position[1] is Stage.TRAIN and position != (self._round, Stage.MERGE):
            self._refuse_change("does not pass the replies to the built-in aggregation")
        if position <= self._position:
            self._thread.fail(own_workflow_error())
        self._position = position
        return self._thread.pause(position, value)

    def _receive_model(self, initial: Arrays | None = None) -> Any:
        model = self._pause((self._round, Stage.MERGE), initial)
        self._has_current_model = model is not None
        return None if model is None else self._keep(self.api.encode_model(model))

    def _keep(self, encoded: Any) -> Any:
        self.model, self._model_bytes = encoded, snapshot_model(encoded)
        return encoded

    def exchange_initial_model(self, encoded: Any) -> Any:
        """Offer the app's initial model, and return the swarm's."""
        self._receive_model(decode_model(self._keep(encoded)))
        return self.model

    def wait_for_swarm_to_stop(self) -> Any:
        """Return the swarm's last model if the strategy has not received it, as after a rollback, or else `None`."""
        last = self.api.encode_model(self._pause(LOOP_END, self._round))
        return None if snapshot_model(last) == self._model_bytes else last

    def exchange(self, messages: Sequence[Message], node_count: int) -> list[Message]:
        """Let the member's client answer the messages of one stage."""
        kind = messages[0].metadata.message_type.partition(".")[0]
        if kind == "get_parameters" and self.model is None:
            return [self._pause((0, Stage.TRAIN), messages[0])]
        if (stage := STAGE_BY_MESSAGE_TYPE.get(kind)) is None or self.model is None:
            self._thread.fail(own_workflow_error())
        instructions = self._read_instructions(messages, stage, node_count)
        try:
            reply = self._pause((self._round + (stage is Stage.TRAIN), stage), instructions)
        except SwarmStopped:
            self._position = self._round - 1, Stage.EVALUATE
            raise
        if stage is Stage.EVALUATE:
            self._has_evaluated = reply is not None
            messages = [each for each in messages if each.metadata.dst_node_id == own_node_id()] or messages[:1]
        else:  # One copy of the reply for each node exposes a strategy that drops or reweights some of them.
            self._updates = [] if reply is None else [self._snapshot(self.api.to_result(reply))] * len(messages)
        if reply is None:
            return []
        body = reply.error if reply.has_error() else reply.content
        return [Message(copy.deepcopy(body), reply_to=message) for message in messages]

    def _read_instructions(self, messages: Sequence[Message], stage: Stage, node_count: int) -> Instructions:
        key = self.api.model_key(stage)
        first, *others = (
            Instructions(
                each.metadata.message_type,
                each.metadata.group_id,
                key,
                {name: record for name, record in each.content.items() if name != key},
            )
            for each in messages
        )
        if len(messages) != node_count and not samples_clients(self.strategy, stage):
            self._refuse("selects clients in its own way", "Send each round's instructions to all clients.")
        if any(other != first for other in others):
            self._refuse(
                "sends different instructions to different clients",
                "Send one configuration to all clients. Put each site's own settings in data/node_config.toml.",
            )
        if any(snapshot_model(each.content.get(key)) != self._model_bytes for each in messages):
            self._refuse(
                "changes the model before it sends it to the clients",
                "Send the aggregated model unchanged, and transform it in the ClientApp.",
            )
        return copy.deepcopy(first)

    def _snapshot(self, result: Any) -> tuple[dict[str, bytes], int]:
        model, weight = self.api.read_update(result)
        return snapshot_model(model), weight

    def _aggregate(self, method: Callable[..., Any], server_round: int, *args: Any, **kwargs: Any) -> Any:
        """Call the app's aggregation method, unless the member has no reply to give it."""
        if self._position != (server_round, Stage.TRAIN):
            self._refuse("does not train exactly once in each round", "Send training instructions in rounds 1, 2, ….")
        no_metrics = self.api.aggregate_training_metrics(None)
        if not self._updates:
            if (model := self._receive_model()) is not None and self.override:
                _log.warning(
                    "%s is not called for round %d, which this process has missed.", self.override, server_round
                )
            return model, no_metrics
        try:
            returned = method(server_round, *args, **kwargs)
        except _MergeMissed:
            return None, no_metrics
        if self._position != (server_round, Stage.MERGE):
            self._refuse_change("does not pass the replies to the built-in aggregation")
        if snapshot_model(returned[0]) != self._model_bytes:
            self._refuse_change("changes or discards the aggregated model")
        return returned

    def _merge(
        self, strategy: Any, server_round: int, replies: Iterable[Any] = (), failures: Any = (), results: Any = ()
    ) -> tuple[Any, Any]:
        """Stand in for the built-in `aggregate_train` or `aggregate_fit`, and return the swarm's model."""
        results = [*replies, *results]
        if strategy is not self.strategy or self._position != (server_round, Stage.TRAIN):
            self._refuse_change("aggregates more than once, for another round or with another strategy")
        if len(results) != len(self._updates) or failures:
            self._refuse_change("drops or adds replies")
        try:
            if [*map(self._snapshot, results)] != self._updates:
                self._refuse_change("changes the arrays or aggregation weights of replies")
            if match_strategy(strategy) != self.aggregation:
                self._refuse_change("changes its hyperparameters during training")
        except ConfigError as error:
            self._thread.fail(error)
        if (model := self._receive_model()) is None:
            raise _MergeMissed
        if hasattr(strategy, "current_weights"):  # Subclasses of the older FedAdam and FedYogi save this attribute.
            strategy.current_weights = [*decode_model(model).values()]
        return model, self.api.aggregate_training_metrics(results[0] if results else None)

    def _aggregate_evaluation(self, method: Callable[..., Any], server_round: int, *args: Any, **kwargs: Any) -> Any:
        """Call the app's `aggregate_evaluate`, unless the member has missed something on which it may rely."""
        is_missed = self._position[1] is Stage.EVALUATE and not self._has_evaluated
        if is_missed or not self._has_current_model or (self.override and not self._updates):
            return self.api.aggregate_evaluation(server_round, None)
        returned = method(server_round, *args, **kwargs)
        self.client_metrics[self._round] = self.api.to_metrics(returned)
        return returned

    def evaluate_on_server(self, function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Call the server's own evaluation, but never with another round's model, which it might save."""
        returned = function(*args, **kwargs) if self._has_current_model else None
        self.server_metrics[self._round] = self.api.to_metrics(returned)
        return returned

    def _refuse(self, behavior: str, hint: str) -> NoReturn:
        name = type(self.strategy).__name__
        self._thread.fail(ConfigError(f"The strategy {name} {behavior}, which a swarm cannot do.", hint))

    def _refuse_change(self, behavior: str) -> NoReturn:
        culprit = self.override or f"The strategy {type(self.strategy).__name__}"
        self._thread.fail(changed_aggregation_error(culprit, behavior, self.api.AGGREGATE))
