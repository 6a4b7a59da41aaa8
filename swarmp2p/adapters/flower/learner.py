"""The learner whose interval is one round of a Flower app."""

import logging
from collections.abc import Mapping, Sequence
from functools import cached_property
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from swarmp2p import ConfigError, swarm_info
from swarmp2p.adapters.flower.apis import decode_model
from swarmp2p.adapters.flower.instructions import HASH_TENSOR, describe_difference, hash_settings
from swarmp2p.adapters.flower.rounds import Instructions, StrategyRounds, SwarmStopped
from swarmp2p.adapters.flower.runtime import FlowerRuntime
from swarmp2p.adapters.flower.server_thread import LOOP_END, LOOP_START, Pause, Position, Stage
from swarmp2p.adapters.flower.state import StateSnapshots
from swarmp2p.adapters.flower.strategies import describe_differences
from swarmp2p.adapters.migration.arrays import Arrays, ModelLayout
from swarmp2p.adapters.migration.settings import select_metrics
from swarmp2p.adapters.row_minimum import RowMinimum, RowReport

_log = logging.getLogger(__name__)


class FlowerLearner:
    """A learner that trains and evaluates with a ClientApp, and keeps the ServerApp in step with the swarm.

    The ServerApp only moves forward. A repeated round reuses its instructions, and the ServerApp does not see it.

    Args:
        runtime: The app.
        state_directory: The directory in which a real member keeps the ClientApp's state.
        local_settings: The keys of the instructions that may differ between members, or `None` to compare nothing.
    """

    has_stateful_evaluation = True
    """An evaluation advances the ServerApp and may change `context.state`."""

    def __init__(self, runtime: FlowerRuntime, state_directory: Path, local_settings: Sequence[str] | None) -> None:
        self._runtime, self._local_settings = runtime, local_settings
        self._state_directory, self._test_state_directory = state_directory, TemporaryDirectory()
        self._weights: Arrays = {}
        self._hash: Arrays = {} if local_settings is None else {HASH_TENSOR: hash_settings({})}
        self._pause, self._instructions = Pause(LOOP_START), dict[Position, Instructions]()
        self._loop_rounds = 0
        self._is_trained = self._server_has_model = self._has_client_evaluated = False
        self.weight = 1
        self._row_minimum = RowMinimum()

    @cached_property
    def _rounds(self) -> StrategyRounds:
        """The strategy. The ServerApp starts late, because the number of members is unknown before the first request."""
        rounds, info = self._runtime.start_server_app(), swarm_info()
        rounds.aggregation.require_swarm_matches(info)
        for notice in () if info.simulated and info.member else describe_differences(rounds.strategy):
            _log.warning("%s", notice)
        return rounds

    @cached_property
    def _layout(self) -> ModelLayout:
        _, self._loop_rounds = self._rounds, swarm_info().max_rounds
        self._resume(self._loop_rounds)
        if self._pause.position == (0, Stage.TRAIN):  # The client supplies the initial model.
            self._resume(self._runtime.client.call(self._pause.value, self._snapshots(), 0))
        layout = ModelLayout(self._pause.value)
        self._weights = layout.to_swarm(self._pause.value)
        return layout

    def _snapshots(self) -> StateSnapshots:
        address = swarm_info().address  # Simulations and test runs never resume, and must not touch a member's state.
        return StateSnapshots(self._state_directory / address if address else Path(self._test_state_directory.name))

    def _model(self) -> Arrays:
        return self._layout.to_app(self._weights, initial=swarm_info().round == 1)

    def _resume(self, answer: Any) -> None:
        self._pause = self._runtime.thread.resume(answer)
        if isinstance(self._pause.value, Instructions):
            self._instructions[self._pause.position] = self._pause.value

    def _advance_to(self, position: Position) -> bool:
        """Skip the stages that this member has missed, and return whether the ServerApp now waits at `position`."""
        while self._pause.position < position:
            self._resume(None)
        if self._pause.position == LOOP_END and position[0] > self._pause.value:
            if swarm_info().max_rounds > self._loop_rounds:  # The node restarts a script after such an error.
                raise RuntimeError("The members have added rounds, so the ServerApp has to start again.")
            if self._pause.value < self._loop_rounds:
                raise ConfigError(
                    f"The app's loop ended after {self._pause.value} of {self._loop_rounds} rounds, but a member "
                    f"cannot stop a swarm alone.",
                    "Train in every round. To stop early, set rounds.patience or metric.target in draft.toml.",
                )
        return self._pause.position == position

    def report_rows(self) -> RowReport:
        """Return the site's minimum. The client states its number of examples as its weight."""
        return self._row_minimum.report(None)

    def train(self, interval: int) -> None:
        info, model, api = swarm_info(), self._model(), self._rounds.api
        self._rounds.aggregation.require_swarm_matches(info)
        if info.round > info.max_rounds:  # The strategy has no such round, and the swarm would not merge it.
            return
        is_awaited = self._advance_to((info.round, Stage.TRAIN))
        instructions = self._instructions[info.round, Stage.TRAIN]
        reply = self._runtime.client.call(instructions.to_message(model), self._snapshots(), 2 * info.round - 1)
        trained, self.weight = api.read_update(api.to_result(reply))
        self._weights, self._is_trained = self._layout.to_swarm(decode_model(trained)), True
        if self._local_settings is not None:
            self._hash = {HASH_TENSOR: hash_settings(instructions.settings(self._local_settings))}
        if is_awaited:
            self._resume(reply)

    def evaluate(self) -> Mapping[str, float] | None:
        if self._is_trained:  # Flower evaluates only aggregated models.
            return None
        info = swarm_info()
        metrics = self._evaluate_on_client(max(1, info.round - 1))
        self._has_client_evaluated |= info.metric in (metrics or {})
        on_server = self._rounds.server_metrics.get(info.round - 1, {}) if self._server_has_model else {}
        if info.metric in on_server and not self._has_client_evaluated:
            metrics = on_server
        return None if metrics is None else select_metrics(metrics or on_server, info.metric)

    def _evaluate_on_client(self, round_: int) -> Mapping[str, Any] | None:
        """Return the client's metrics, or `None` if it has failed or the strategy cannot supply the swarm's metric."""
        model, rounds, position = self._model(), self._rounds, (round_, Stage.EVALUATE)
        # The node may evaluate further models in the same round, such as the best one when the swarm has stopped.
        is_awaited = self._advance_to(position) and self._server_has_model
        if (instructions := self._instructions.get(position)) is None:
            return {}
        reply = self._runtime.client.evaluate(instructions.to_message(model), self._snapshots(), 2 * round_)
        is_empty = rounds.api.is_empty_evaluation(reply)
        if is_awaited:
            self._resume(None if is_empty else reply)
        if is_empty or (reported := rounds.api.read_evaluation(reply)) is None:
            return None
        if is_awaited and round_ in rounds.client_metrics:
            return {**reported, **rounds.client_metrics[round_]}
        if rounds.evaluation_override:  # It may save the model, so it must not see another model's metrics.
            return reported if swarm_info().metric in reported else None
        return {**reported, **rounds.api.to_metrics(rounds.api.aggregate_evaluation(round_, reply))}

    def get_weights(self) -> Arrays:
        _ = self._layout
        return self._weights | self._hash

    def set_weights(self, weights: Arrays) -> None:
        round_ = swarm_info().round - 1
        self._hash = {name: weights[name].copy() for name in self._hash}
        self._weights = self._layout.to_swarm({name: weights[name] for name in weights if name not in self._hash})
        self._is_trained, self._server_has_model = False, self._advance_to((round_, Stage.MERGE))
        if self._server_has_model:
            self._require_same_instructions(round_)
            self._resume(self._model())

    def _require_same_instructions(self, round_: int) -> None:
        if self._local_settings is None or not round_:
            return
        settings = self._instructions[round_, Stage.TRAIN].settings(self._local_settings)
        if (difference := describe_difference(settings, self._hash[HASH_TENSOR])) is None:
            return
        error = ConfigError(
            f"The members' strategies gave different instructions in round {round_}: {difference}. Each member runs "
            f"its own ServerApp, which sees only local metrics.",
            "Compute the value from the round number and the run configuration. If it may differ, as an output path "
            'may, pass local_settings=["KEY"] in program/train.py.',
        )
        if self._rounds.aggregation.rule != "krum":  # Krum copies one member's hash, which must not stop the others.
            raise error
        _log.warning("%s", error)

    def untrained(self) -> list[str]:
        """Return no names, because Flower applies server momentum to all arrays."""
        return []

    def finish(self) -> None:
        """Let the ServerApp run to its end, once the swarm has stopped."""
        model = self._model()
        while self._pause.position < LOOP_END:
            self._resume(SwarmStopped() if self._pause.position[1] is Stage.TRAIN else None)
        self._resume(model)
