"""The learner whose interval is one round of a Flower app."""

from collections.abc import Mapping
from functools import cached_property
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from swarmp2p import swarm_info
from swarmp2p.adapters.flower.client import LocalClient
from swarmp2p.adapters.flower.rounds import StrategyRounds
from swarmp2p.adapters.flower.state import StateSnapshots
from swarmp2p.adapters.migration.arrays import Arrays, ModelLayout
from swarmp2p.adapters.migration.settings import Aggregation, select_metrics


class FlowerLearner:
    """A learner that trains and evaluates with a ClientApp, as the app's strategy instructs it.

    Args:
        rounds: The started strategy.
        aggregation: The aggregation that the swarm must use.
        client: The member's ClientApp.
        state_directory: The directory in which a real member keeps the ClientApp's state.
    """

    def __init__(
        self, rounds: StrategyRounds, aggregation: Aggregation, client: LocalClient, state_directory: Path
    ) -> None:
        self._rounds, self._aggregation, self._client = rounds, aggregation, client
        self._state_directory, self._test_state_directory = state_directory, TemporaryDirectory()
        self._weights: Arrays = {}
        self._instructions = list[Any]()
        """The strategy's instructions for each step so far. Steps are numbered as in the module `state`."""
        self._adopted_round = self._evaluated_round = -1
        self._server_metrics: Mapping[str, Any] = {}
        self._is_trained = False
        self.weight = 1

    @cached_property
    def _layout(self) -> ModelLayout:
        """The layout of the initial model. It is read late, because the ClientApp may have to supply that model."""
        self._aggregation.require_swarm_matches(swarm_info())
        with self._client.step(self._snapshots(), 0):
            initial = self._rounds.initial_model()
        layout = ModelLayout(initial)
        self._weights = layout.to_swarm(initial)
        return layout

    def _snapshots(self) -> StateSnapshots:
        address = swarm_info().address  # Simulations and test runs never resume, and must not touch a member's state.
        return StateSnapshots(self._state_directory / address if address else Path(self._test_state_directory.name))

    def _model(self) -> Arrays:
        return self._layout.to_app(self._weights, initial=swarm_info().round == 1)

    def _instructions_for(self, step: int) -> Any:
        """Return the strategy's instructions for a step.

        The strategy configures each step exactly once and in order, even those that this member has missed, because it
        may keep a schedule in its own attributes.
        """
        while (next_step := len(self._instructions) + 1) <= step:
            round_, training = (next_step + 1) // 2, next_step % 2 == 1
            self._instructions.append(self._rounds.configure(round_, self._model(), training=training))
        return self._instructions[step - 1]

    def train(self, interval: int) -> None:
        info = swarm_info()
        self._aggregation.require_swarm_matches(info)
        step = 2 * info.round - 1
        instructions = self._instructions_for(step)
        with self._client.step(self._snapshots(), step):
            trained, self.weight = self._rounds.train(info.round, instructions, self._model())
        self._weights, self._is_trained = self._layout.to_swarm(trained), True

    def evaluate(self) -> Mapping[str, float] | None:
        if self._is_trained:  # Flower evaluates only aggregated models.
            return None
        info = swarm_info()
        round_ = max(1, info.round - 1)
        instructions = self._instructions_for(2 * round_)
        metrics: Mapping[str, Any] = {}
        if instructions is not None:
            # The node may evaluate further models in the same round, such as the best one when the swarm has stopped.
            is_first, self._evaluated_round = round_ > self._evaluated_round, round_
            with self._client.step(self._snapshots(), 2 * round_):
                metrics = self._rounds.evaluate(round_, instructions, self._model(), record=is_first)
        return select_metrics(metrics or self._server_metrics, info.metric)

    def get_weights(self) -> Arrays:
        _ = self._layout
        return self._weights

    def set_weights(self, weights: Arrays) -> None:
        layout, round_ = self._layout, swarm_info().round - 1
        self._weights, self._is_trained, self._server_metrics = layout.to_swarm(weights), False, {}
        if round_ > self._adopted_round:
            self._adopted_round, self._server_metrics = round_, self._rounds.adopt(round_, self._model())

    def untrained(self) -> list[str]:
        """Return no names, because Flower applies server momentum to all arrays."""
        return []
