"""A learner's part of the method `auto`: what it does before a round's first batch, and what it adds to its update."""

import logging
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, Protocol

import numpy as np

from swarmp2p.ml.auto_method.batch_norm import BatchNormTensors, BatchNormValues, SiteNormalization
from swarmp2p.ml.auto_method.second_moments import MAX_STEP, MomentSummary
from swarmp2p.ml.merge.floats import TensorElementArray
from swarmp2p.ml.merge.method_tensors import AUTO_TENSORS, MERGES_TENSOR, MOMENTUM_TENSOR, SECOND_MOMENTS_TENSOR

_log = logging.getLogger(__name__)


class AdamState(NamedTuple):
    """The framework's tensors with a parameter's moments, and the number by which the optimizer divides the second."""

    first: Any
    second: Any
    bias_correction: float


class NetworkAccess(Protocol):
    """The access to a framework's tensors. Names are those among the shared weights."""

    def tensor(self, name: str) -> Any:
        """Return a parameter or running statistic of the network."""

    def adam_state(self, name: str) -> AdamState | None:
        """Return a parameter's state, or None unless an optimizer of the Adam family has trained it."""

    def read(self, tensor: Any) -> TensorElementArray:
        """Return a tensor's values in at least single precision, possibly without copying them."""

    def write(self, tensor: Any, values: TensorElementArray) -> None:
        """Overwrite a tensor in place."""


class AutoTraining:
    """The adjustment of a learner's Adam moments and BatchNorm layers. Its state is rebuilt after a restart.

    A loaded model stays exactly as it is until `before_training`, because most models are only evaluated.

    Args:
        network: The access to the framework's tensors.
        shapes: The shapes of the shared parameters by name, including frozen ones, which other sites may train.
        batch_norms: The epsilon of each BatchNorm layer that is trained and shared, by the names of its tensors.
    """

    def __init__(
        self,
        network: NetworkAccess,
        shapes: Mapping[str, Sequence[int]],
        batch_norms: Mapping[BatchNormTensors[str], float],
    ) -> None:
        self._network = network
        self._summary = MomentSummary(shapes)
        self._layers = {names: SiteNormalization(epsilon) for names, epsilon in batch_norms.items()}
        self._has_warned = False
        self.reset()

    def reset(self) -> None:
        """Return to the state before the first model."""
        for layer in self._layers.values():
            layer.reset()
        self._received: dict[str, TensorElementArray] = {
            MERGES_TENSOR: np.zeros(1, np.int64),
            MOMENTUM_TENSOR: np.zeros(1, np.float32),
            SECOND_MOMENTS_TENSOR: np.zeros(self._summary.length, np.float32),
        }
        self._is_plain_model = False
        self._has_received = False
        self._is_training = False
        self._round = 0
        """The number of the merge for which this member trained last."""
        self._starts: dict[BatchNormTensors[str], tuple[BatchNormValues, BatchNormValues]] = {}
        """Each layer as it was loaded, and as training began."""
        self._trained: dict[BatchNormTensors[str], BatchNormValues] = {}

    def on_weights_loaded(self, weights: Mapping[str, Any]) -> None:
        self._is_training = False
        self._has_received |= weights.keys() >= AUTO_TENSORS
        self._is_plain_model = not self._has_received  # A member may reload an export of its own swarm.
        if weights.keys() >= AUTO_TENSORS:
            self._received = {name: np.asarray(weights[name]).copy() for name in AUTO_TENSORS}

    def before_training(self) -> None:
        """Prepare the network and its optimizer for training from the loaded model. Further calls do nothing."""
        if self._is_plain_model and not self._has_warned:
            self._has_warned = True
            _log.warning(
                'This member has method="auto", but the loaded model was not created with it, so it trains with plain '
                "FedAvg. The founder chooses the method for each new swarm, in its learner or in save_initial_model()."
            )
        if self._is_training or self._is_plain_model:
            return
        merges = int(self._received[MERGES_TENSOR][0])
        for names, layer in self._layers.items():
            merged = self._read_layer(names)
            if merges == self._round and names in self._trained:  # A member that was absent keeps its last measure.
                layer.measure(self._trained[names], merged)
            for name, values in zip(names, layer.to_site(merged), strict=True):
                self._network.write(self._network.tensor(name), values)
            self._starts[names] = merged, self._read_layer(names)
        self._adopt_second_moments()
        self._trained = {}
        self._round = merges + 1
        self._is_training = True

    def _adopt_second_moments(self) -> None:
        network = self._network
        for name, part in self._summary.slices.items():
            if (state := network.adam_state(name)) is None:
                continue
            received = self._received[SECOND_MOMENTS_TENSOR][part]
            roots = self._summary.rebuild(name, network.read(state.second), state.bias_correction, received)
            if roots is not None:
                network.write(state.second, np.square(roots) * state.bias_correction)
                roots *= MAX_STEP
                network.write(state.first, np.clip(np.nan_to_num(network.read(state.first)), -roots, roots))

    def update_tensors(self) -> dict[str, TensorElementArray]:
        """Return the method's own tensors, and those that the update has in place of the network's."""
        tensors = {name: values.copy() for name, values in self._received.items()}
        if not self._is_training:
            return tensors
        tensors[MERGES_TENSOR] += 1
        summary = tensors[SECOND_MOMENTS_TENSOR]
        for name, part in self._summary.slices.items():
            if state := self._network.adam_state(name):
                moments = self._network.read(state.second)
                summary[part] = self._summary.summarize(name, moments, state.bias_correction, summary[part])
        for names, layer in self._layers.items():
            self._trained[names] = self._read_layer(names)
            tensors.update(zip(names, layer.to_swarm(*self._starts[names], self._trained[names]), strict=True))
        return tensors

    def _read_layer(self, names: BatchNormTensors[str]) -> BatchNormValues:
        return BatchNormTensors(*(self._network.read(self._network.tensor(name)).astype(np.float64) for name in names))
