"""The state of the method `auto` that a learner receives with each model, and returns in its update.

For the momentum and the drift correction, which the peer computes, a learner has to do no more than that.
"""

import re
from collections.abc import Collection, Mapping
from types import MappingProxyType
from typing import Any

import numpy as np

from swarmp2p.ml.auto_method.momentum_limits import MomentumBudget
from swarmp2p.ml.auto_method.running_means import lay_out_running_means
from swarmp2p.ml.merge.buffers import NON_TRAINABLE_METADATA_KEY, mark_tensors_non_trainable, parse_json_string_list
from swarmp2p.ml.merge.floats import TensorElementArray
from swarmp2p.ml.merge.method_tensors import (
    AUTO_TENSORS,
    BUDGET_TENSOR,
    FLOOR_METADATA_KEY,
    MOMENTUM_TENSOR,
    RUNNING_MEANS_TENSOR,
)
from swarmp2p.ml.merge.tensors import infer_weights_schema
from swarmp2p.ml.merge.weights_description import OPTIONAL_TENSORS_METADATA_KEY, WeightsWithMetadata
from swarmp2p.ml.update_size import TensorRole, tensor_roles

_FLAX_STATISTIC = re.compile(r"batch_stats|\.(mean|var)(\.value)?$")


def guess_untrained(weights: Mapping[str, Any]) -> set[str]:
    """Return the names of integers, of a scaler's tensors, and of running statistics with usual names."""
    roles = tensor_roles(infer_weights_schema(weights))
    return {name for name in weights if roles.get(name) is not TensorRole.TRAINED or _FLAX_STATISTIC.search(name)}


class CarriedTensors:
    """The method's tensors in the model that a learner has loaded last.

    A learner offers the tensors of the newest recipe as optional ones, and its swarm takes those that its model has.

    Args:
        extra: The initial values of further tensors.
        has_momentum: Whether the learner's optimizer has a momentum of its own, or might have.
        needs_floor: Whether the learner may have running statistics that it does not list as untrained.
    """

    _needs_floor = False  # A stored pickle may lack these attributes.
    _mean_places: Mapping[str, slice] = MappingProxyType({})

    def __init__(
        self,
        extra: Mapping[str, TensorElementArray] | None = None,
        *,
        has_momentum: bool = True,
        needs_floor: bool = False,
    ) -> None:
        self.has_momentum = has_momentum
        self._needs_floor = needs_floor
        self._initial: dict[str, TensorElementArray] = {
            MOMENTUM_TENSOR: np.zeros(1, np.float32),
            BUDGET_TENSOR: np.array(MomentumBudget(0, 0), np.int64),
            **(extra or {}),
        }
        self.reset()

    @property
    def names(self) -> frozenset[str]:
        """The names of the tensors that the learner offers."""
        return frozenset(self._initial)

    def note_tensors(self, tensors: Mapping[str, Any]) -> None:
        """Offer the further tensors that a model with these `tensors` needs."""
        if places := lay_out_running_means(tensors):
            self._mean_places = places
            self._initial[RUNNING_MEANS_TENSOR] = np.zeros(max(place.stop for place in places.values()), np.float32)

    def reset(self) -> None:
        """Return to the state before the first model."""
        self._received: dict[str, TensorElementArray] = {}
        self._has_loaded = False

    def on_weights_loaded(self, weights: Mapping[str, Any]) -> Mapping[str, Any]:
        """Keep the method's tensors of a model that is being loaded, and return its other tensors."""
        self._has_loaded = True
        if MOMENTUM_TENSOR not in weights:  # A member may reload an export of its own swarm, so the state stays.
            return weights
        self._received = {name: np.asarray(weights[name]).copy() for name in self._initial if name in weights}
        return {name: value for name, value in weights.items() if name not in AUTO_TENSORS}

    def _is_unused(self, name: str) -> bool:
        """Return whether models have been loaded, and lacked this tensor."""
        return self._has_loaded and name not in self._received

    def _undo_momentum(self, name: str, mean: TensorElementArray) -> TensorElementArray:
        """Return a running mean of the loaded model as it was merged."""
        if name not in self._mean_places or RUNNING_MEANS_TENSOR not in self._received:
            return mean
        return mean - self._received[RUNNING_MEANS_TENSOR][self._mean_places[name]].reshape(mean.shape)

    def before_training(self) -> None:
        """Prepare for the next batches. The momentum and the drift correction need no preparation."""

    def update_tensors(self) -> dict[str, TensorElementArray]:
        """Return the method's tensors for this member's update."""
        tensors = {name: self._received.get(name, initial).copy() for name, initial in self._initial.items()}
        if RUNNING_MEANS_TENSOR in tensors:
            tensors[RUNNING_MEANS_TENSOR][:] = 0
        budget = MomentumBudget(*tensors[BUDGET_TENSOR].tolist())
        tensors[BUDGET_TENSOR][:] = budget._replace(is_only_momentum=not self.has_momentum)
        return tensors

    def add_to(self, weights: Mapping[str, Any], untrained: Collection[str] | None = None) -> WeightsWithMetadata:
        """Return a learner's `weights` with the method's tensors, and with a list of the tensors that get no momentum.

        Those are the `untrained` ones. By default, they are those of `guess_untrained`.
        """
        self.note_tensors(weights)
        described = WeightsWithMetadata(weights)
        optional = parse_json_string_list(described.metadata.get(OPTIONAL_TENSORS_METADATA_KEY, "")) or ()
        described = WeightsWithMetadata(described, optional={*optional, *self._initial})
        described.update(self.update_tensors())
        schema = infer_weights_schema(described)
        if untrained is None:
            untrained = guess_untrained(weights)
        marked = mark_tensors_non_trainable(schema, {*untrained, *self._initial})
        described.metadata[NON_TRAINABLE_METADATA_KEY] = marked.metadata[NON_TRAINABLE_METADATA_KEY]
        if self._needs_floor:
            described.metadata[FLOOR_METADATA_KEY] = "1"
        return described
