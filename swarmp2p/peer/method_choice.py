"""The choice of a learner's training method: `auto` for a new swarm, and otherwise that of the swarm.

The initial model records the method, because `auto` adds tensors to it. A learner offers those as optional tensors, so one
that has `auto` also trains in a swarm that has FedAvg.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np

from swarmp2p.core.tensor_schema import ModelFileSchema
from swarmp2p.ml.auto_method.carried_tensors import CarriedTensors
from swarmp2p.ml.merge.method_tensors import (
    AUTO_TENSORS,
    MERGES_TENSOR,
    SECOND_MOMENTS_TENSOR,
    uses_auto,
)
from swarmp2p.ml.merge.tensors import infer_weights_schema
from swarmp2p.ml.tied_tensors import write_initial_model
from swarmp2p.peer.auto_learner import AutoLearner
from swarmp2p.peer.learner import LearnerThread
from swarmp2p.peer.training.learner_capabilities import LearnerCapabilities


def use_default_method(learner: object) -> None:
    """Switch a ready-made gradient learner to `auto`, unless it was given a method. Other learners may hold sums."""
    capabilities = LearnerCapabilities(learner)
    if capabilities.has_open_method and capabilities.use_method is not None:
        capabilities.use_method("auto")


def save_founders_model(learner: object, path: Path) -> None:
    """Write a learner's weights as the initial model of a swarm with its training method."""
    use_default_method(learner)
    capabilities = LearnerCapabilities(learner)
    untrained = capabilities.untrained
    capabilities.read_weights(lambda weights: write_initial_model(weights, path, untrained() if untrained else None))


async def take_swarm_method(thread: LearnerThread, swarm: ModelFileSchema) -> None:
    """Make a peer's learner train with the method of the model `swarm`, unless a model has already been loaded."""
    if thread.weights_form is None and uses_auto(swarm):
        await thread.wrap_learner(lambda learner: with_swarm_method(learner, swarm))


def with_swarm_method(learner: Any, swarm: ModelFileSchema) -> Any:
    """Return a learner that trains with the method of the model `swarm`, which is `learner` itself or a wrapper."""
    capabilities = LearnerCapabilities(learner)
    if not uses_auto(swarm) or capabilities.shares_statistics or capabilities.is_subprocess:
        return learner
    use_default_method(learner)
    own = capabilities.read_weights(infer_weights_schema)
    if AUTO_TENSORS & swarm.by_name().keys() <= own.by_name().keys():
        return learner
    return _FollowingLearner(learner, swarm)


class _FollowingLearner(AutoLearner):
    """A wrapper that passes on the swarm's second moments, and gives any learner the parts of `auto` that need none."""

    def __init__(self, learner: Any, swarm: ModelFileSchema) -> None:
        self._wrap(learner)
        self._carried = CarriedTensors(_create_network_tensors(swarm))


def _create_network_tensors(swarm: ModelFileSchema) -> Mapping[str, Any]:
    tensors = swarm.by_name()
    dtypes = {MERGES_TENSOR: np.int64, SECOND_MOMENTS_TENSOR: np.float32}
    return {name: np.zeros(tensors[name].shape, dtype) for name, dtype in dtypes.items() if name in tensors}
