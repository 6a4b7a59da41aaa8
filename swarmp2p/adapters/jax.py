"""Swarm learning with JAX, Flax and Optax, through a callback for training steps that return new weights."""

from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar, Unpack

import jax
import numpy as np

from swarmp2p.adapters.keywords import LoopKeywords
from swarmp2p.adapters.tensor_selection import require_callable, require_matching_shapes
from swarmp2p.adapters.training_loop import LoopModel, TrainingLoop
from swarmp2p.ml.merge.tensors import write_weights
from swarmp2p.ml.merge.training_methods import require_general_method
from swarmp2p.ml.merge.weights_description import WeightsWithMetadata
from swarmp2p.peer.auto_learner import AutoModel

Tree = TypeVar("Tree")


class JaxModel(LoopModel):
    """An adapter that lets `TrainingLoop` read and replace weights held in any JAX pytree, such as nested lists and
    dicts or a module.

    Args:
        weights: The pytree of weights. Merging replaces the `weights` attribute with a new pytree.
    """

    def __init__(self, weights: Any = None) -> None:
        self.weights = weights

    def _arrays_by_path(self) -> dict[str, Any]:
        """Return the leaves of the pytree by their dotted paths, such as `params.Dense_0.kernel`."""
        leaves = jax.tree_util.tree_leaves_with_path(self.weights)
        return {
            jax.tree_util.keystr(key_path, simple=True, separator=".") or "weights": jax.numpy.asarray(array)
            for key_path, array in leaves
        }

    def get_weights(self) -> dict[str, Any]:
        """Return copies of the weights as NumPy arrays, by name.

        Copies are needed because a training step may reuse the memory of the weights that it receives.
        """
        return {name: np.array(array) for name, array in self._arrays_by_path().items()}

    def set_weights(self, weights: Any) -> None:
        """Replace the pytree with merged weights, keeping each array's dtype and devices.

        Args:
            weights: The merged arrays by name.

        Raises:
            SchemaMismatch: If an array is missing or has a different shape.
        """
        current = self._arrays_by_path()
        require_matching_shapes(current, weights)
        merged = [
            jax.device_put(np.array(weights[name], array.dtype).reshape(array.shape), array.sharding)
            for name, array in current.items()
        ]
        self.weights = jax.tree.unflatten(jax.tree.structure(self.weights), merged)


def save_initial_model(weights: Any, path: str | Path, *, method: str = "auto", **names: Any) -> None:
    """Write a swarm's initial model as a safetensors file for `swarmp2p found`.

    Args:
        weights: The pytree of weights, in the structure that the members' training steps return.
        path: The file to write.
        method: The swarm's training method, `"auto"` or `"fedavg"`.
        **names: The `columns`, `classes` and `vocabulary` (a tokenizer, or words in order) that all members must have
            in common.
    """
    model = JaxModel(weights) if require_general_method(method, "JAX").is_plain else AutoModel(JaxModel(weights))
    write_weights(WeightsWithMetadata(model.get_weights(), **names), path)


class SwarmCallback:
    """A callback that merges a JAX pytree of weights with the swarm.

    Each method takes the current weights and returns the weights with which to continue.

    Args:
        manifest: The swarm's manifest file. Omit it with `ticket` or `create`, and in a project's training script.
        evaluate: A function that takes merged weights and returns the manifest's metric, or several metrics by name.
        method: The training method of a new swarm, `"auto"` (the default) or `"fedavg"`. A joining member takes the
            swarm's (see docs/guides/training/non-iid-data.md).
        **options: Arguments of `TrainingLoop`, such as `weight`, and of `SwarmPeer.open`.

    Example:
        ```python
        callback = SwarmCallback(ticket=ticket, home="state", weight=len(x))
        params = callback.on_train_begin(params)
        for batch in batches:
            if callback.loop.stopped:
                break
            params = callback.on_batch_end(train_step(params, batch))
        params = callback.on_train_end(params)
        ```
    """

    def __init__(
        self,
        manifest: str | Path | None = None,
        *,
        evaluate: Callable[[Any], Any] | None = None,
        method: str = "auto",
        **options: Unpack[LoopKeywords],
    ) -> None:
        self._model = JaxModel()
        require_callable("evaluate", evaluate)
        arguments: dict[str, Any] = {**options, "method": method}
        if evaluate is not None:
            arguments["evaluate"] = lambda: evaluate(self._model.weights)
        self.loop = TrainingLoop(manifest, self._model, **arguments)
        """The underlying `TrainingLoop`, which provides `stopped`, `history`, `result`, `progress` and `save`."""

    def on_train_begin(self, weights: Tree) -> Tree:
        """Join the swarm and load its current model.

        Args:
            weights: The local weights, which define the structure of the pytree.

        Returns:
            The swarm's current weights.

        Raises:
            SwarmWaiting: If the swarm's model does not arrive within the timeout.
        """
        return self._call_with_weights(weights, self.loop.on_train_begin)

    def on_batch_end(self, weights: Tree) -> Tree:
        """Count one training step, and merge with the swarm after every `sync_interval` steps.

        Args:
            weights: The weights that the step returned.

        Returns:
            The merged weights after a merge, and otherwise `weights` unchanged.

        Raises:
            SwarmWaiting: If the merge does not arrive within the timeout. Training may continue.
        """
        return self._call_with_weights(weights, self.loop.on_batch_end)

    def on_train_end(self, weights: Tree) -> Tree:
        """End local training, and take part in the remaining rounds until the swarm stops.

        Args:
            weights: The final local weights.

        Returns:
            The swarm's final weights, which are by default the best ones (see `restore_best_weights`).

        Raises:
            SwarmWaiting: If the swarm needs nothing from this member for `timeout` seconds.
        """
        return self._call_with_weights(weights, self.loop.on_train_end)

    def _call_with_weights(self, weights: Tree, call: Callable[[], object]) -> Tree:
        self._model.weights = weights
        call()
        merged: Tree = self._model.weights
        return merged
