"""The learner whose interval is one round of an NVIDIA FLARE client script."""

import importlib
import logging
import math
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache
from typing import Any

import numpy as np
from nvflare.app_common.abstract.fl_model import FLModel, MetaKey, ParamsType

from swarmp2p import swarm_info
from swarmp2p.adapters.migration.arrays import Arrays, ModelLayout
from swarmp2p.adapters.migration.settings import select_metrics
from swarmp2p.adapters.nvflare.client_api import ClientScript
from swarmp2p.adapters.nvflare.recipes import JobPlan

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class _RoundResult:
    round: int
    start: Arrays
    trained: Arrays
    weight: int
    metrics: Mapping[str, Any]


class NVFlareLearner:
    """A learner that trains with a Client API script.

    Such a script sends the metrics of the model that it received together with the model that it trained. `evaluate`
    therefore runs the next round, and `train` uses that result. As in NVIDIA FLARE, the last model is not evaluated.

    Args:
        plan: The job's settings.
        site_name: The name that a real member has chosen for itself, if any.
    """

    has_stateful_evaluation = True

    def __init__(self, plan: JobPlan, site_name: str | None) -> None:
        self._plan, self._site_name = plan, site_name
        self._layout = ModelLayout(plan.initial_model)
        self._weights = self._layout.to_swarm(plan.initial_model)
        self._script: ClientScript | None = None
        self._last: _RoundResult | None = None
        self._is_trained = False
        self._warn_once = cache(_log.warning)
        self.weight = 1

    def _run_round(self) -> _RoundResult:
        """Return the script's result for the current model. The script runs only once for each round and model."""
        info, last, start = swarm_info(), self._last, self._weights
        self._plan.aggregation.require_swarm_matches(info)
        if (
            last is not None
            and last.round == info.round
            and all(np.array_equal(last.start[k], start[k]) for k in start)
        ):
            return last
        if self._script is None:
            chosen = None if info.simulated else self._site_name
            self._script = ClientScript(self._plan, str(chosen or f"site-{info.member + 1}"))
        params: dict[str, Any] = self._layout.to_app(start, initial=info.round == 1)
        if self._plan.uses_torch:
            torch = importlib.import_module("torch")
            params = {name: torch.as_tensor(array, device="cpu") for name, array in params.items()}
        task = FLModel(
            params=params,
            start_round=0,
            current_round=info.round - 1,
            total_rounds=info.max_rounds,
            meta=dict(self._plan.meta),
        )
        result = self._script.train(task)
        weight = self._read_weight(result.meta.get(MetaKey.NUM_STEPS_CURRENT_ROUND))
        self._last = _RoundResult(info.round, start, self._read_model(result), weight, result.metrics or {})
        return self._last

    def _read_model(self, result: FLModel) -> Arrays:
        start, sent, is_difference = self._weights, result.params, result.params_type == ParamsType.DIFF
        if not (is_difference or self._plan.sends_differences):
            return self._layout.to_swarm(sent)
        if start.keys() - sent.keys():
            self._warn_once(
                "The client script sends only some tensors, and the others count as unchanged. This matches NVIDIA "
                "FLARE only if all sites send the same tensors."
            )
        if not is_difference:
            return self._layout.to_swarm(start | sent)
        changes = self._layout.to_swarm({name: np.zeros_like(array) for name, array in start.items()} | sent)
        return {name: np.asarray(start[name] + change) for name, change in changes.items()}

    def _read_weight(self, reported: Any) -> int:
        """Return the weight for a number of steps. As in NVIDIA FLARE, it is 1 unless that is positive and finite."""
        try:
            steps = float(reported)
        except (TypeError, ValueError, OverflowError):
            return 1
        if not 0 < steps < math.inf:
            return 1
        weight = max(1, round(steps))
        if steps < 10 and weight != steps:  # Larger weights are rounded to two digits anyway.
            self._warn_once(
                f"NUM_STEPS_CURRENT_ROUND = {steps:g} becomes the aggregation weight {weight}, which must be an "
                f"integer. To keep the sites' proportions, multiply it by 100 in the client script."
            )
        return weight

    def train(self, interval: int) -> None:
        result = self._run_round()
        self._weights, self.weight, self._is_trained = result.trained, result.weight, True

    def evaluate(self) -> Mapping[str, float] | None:
        info = swarm_info()
        if self._is_trained or info.round > info.max_rounds:
            return None
        return select_metrics(self._run_round().metrics, info.metric)

    def get_weights(self) -> Arrays:
        return self._weights

    def set_weights(self, weights: Arrays) -> None:
        self._weights, self._is_trained = self._layout.to_swarm(weights), False

    def finish(self) -> None:
        """Let the script run to its end."""
        if self._script is not None:
            self._script.finish()
