"""The part of `auto` that needs a network's layers and optimizer: what a learner does before a round's first batch,
and what it adds to its update.
"""

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple, Protocol

import numpy as np

from swarmp2p.ml.auto_method.batch_norm import BatchNormTensors, BatchNormValues, SiteNormalization
from swarmp2p.ml.auto_method.carried_tensors import CarriedTensors
from swarmp2p.ml.auto_method.second_moments import MAX_STEP, Block, BlockReader, MomentSummary, SharedRoots
from swarmp2p.ml.merge.floats import TensorElementArray
from swarmp2p.ml.merge.method_tensors import MERGES_TENSOR, SECOND_MOMENTS_TENSOR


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

    def has_momentum(self) -> bool:
        """Return whether an optimizer has a momentum of its own, or might have."""

    def read(self, tensor: Any, block: Block = ()) -> TensorElementArray:
        """Return the values of a tensor or of a block in at least single precision, possibly without copying them."""

    def write(self, tensor: Any, values: BlockReader) -> None:
        """Overwrite a tensor in place, one block at a time."""


class AutoTraining(CarriedTensors):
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
        super().__init__(
            {MERGES_TENSOR: np.zeros(1, np.int64), SECOND_MOMENTS_TENSOR: np.zeros(self._summary.length, np.float32)}
        )

    def reset(self) -> None:
        """Return to the state before the first model."""
        for layer in self._layers.values():
            layer.reset()
        super().reset()
        self._is_training = False
        self._had_outlier: set[str] = set()
        """The parameters whose own moments have been far larger than the swarm's."""
        self._unshared: set[str] = set()
        """Those of them that keep their own moments in this round, and pass on the swarm's."""
        self._round = 0
        """The number of the merge for which this member trained last."""
        self._starts: dict[BatchNormTensors[str], tuple[BatchNormValues, BatchNormValues]] = {}
        """Each layer as it was loaded, and as training began."""
        self._trained: dict[BatchNormTensors[str], BatchNormValues] = {}

    def on_weights_loaded(self, weights: Mapping[str, Any]) -> Mapping[str, Any]:
        self._is_training = False
        return super().on_weights_loaded(weights)

    def before_training(self) -> None:
        """Prepare the network and its optimizer for training from the loaded model. Further calls do nothing."""
        if self._is_training or self._is_unused(MERGES_TENSOR):
            return
        received = super().update_tensors()
        merges = int(received[MERGES_TENSOR][0])
        for names, layer in self._layers.items():
            merged = self._read_layer(names)
            if merges == self._round and names in self._trained:  # A member that was absent keeps its last measure.
                mean = self._undo_momentum(names.mean, merged.mean)
                layer.measure(self._trained[names], merged._replace(mean=mean))
            for name, values in zip(names, layer.to_site(merged), strict=True):
                self._network.write(self._network.tensor(name), values.__getitem__)
            self._starts[names] = merged, self._read_layer(names)
        self._unshared = set()
        for name, part in self._summary.slices.items():
            self._adopt_second_moments(name, received[SECOND_MOMENTS_TENSOR][part])
        self._trained = {}
        self._round = merges + 1
        self._is_training = True

    def _adopt_second_moments(self, name: str, received: TensorElementArray) -> None:
        network = self._network
        if (state := network.adam_state(name)) is None:
            return
        roots = self._summary.rebuild(name, partial(network.read, state.second), state.bias_correction, received)
        if roots is None:
            return
        if roots.is_outlier:
            # Small moments help to forget one extreme batch. If it recurs, they would give it a full step in each round.
            if name in self._had_outlier:
                self._unshared.add(name)
                return
            self._had_outlier.add(name)
        network.write(state.second, lambda block: np.square(roots.read(block)) * state.bias_correction)
        network.write(state.first, partial(self._limit_first_moments, state, roots))

    def _limit_first_moments(self, state: AdamState, roots: SharedRoots, block: Block) -> TensorElementArray:
        limit = roots.read(block) * MAX_STEP
        limited: TensorElementArray = np.clip(np.nan_to_num(self._network.read(state.first, block)), -limit, limit)
        return limited

    def update_tensors(self) -> dict[str, TensorElementArray]:
        """Return the method's own tensors, and those that the update has in place of the network's."""
        if not self._is_training:
            return super().update_tensors()
        self.has_momentum = self._network.has_momentum()
        tensors = super().update_tensors()
        tensors[MERGES_TENSOR] += 1
        summary = tensors[SECOND_MOMENTS_TENSOR]
        for name, part in self._summary.slices.items():
            if name not in self._unshared and (state := self._network.adam_state(name)):
                moments = partial(self._network.read, state.second)
                summary[part] = self._summary.summarize(name, moments, state.bias_correction, summary[part])
        for names, layer in self._layers.items():
            self._trained[names] = self._read_layer(names)
            tensors.update(zip(names, layer.to_swarm(*self._starts[names], self._trained[names]), strict=True))
        return tensors

    def _read_layer(self, names: BatchNormTensors[str]) -> BatchNormValues:
        return BatchNormTensors(*(self._network.read(self._network.tensor(name)).astype(np.float64) for name in names))
