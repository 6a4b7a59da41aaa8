"""Swarm learning with JAX, Flax and Optax, through a callback for training steps that return new weights."""

import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Unpack

import jax
import numpy as np

from swarmp2p.adapters.extra_state import ExtraState
from swarmp2p.adapters.jax_leaves import Leaf, Role, find_layer_without_statistics, is_nnx_module, list_leaves
from swarmp2p.adapters.keywords import LoopKeywords
from swarmp2p.adapters.tensor_selection import require_callable, require_matching_shapes
from swarmp2p.adapters.training_loop import LoopModel, TrainingLoop
from swarmp2p.common.tracebacks import simplify_user_facing_errors
from swarmp2p.core.errors import ConfigError, SchemaMismatch
from swarmp2p.ml.auto_method.carried_tensors import guess_untrained
from swarmp2p.ml.merge.tensors import write_weights
from swarmp2p.ml.merge.training_methods import require_general_method
from swarmp2p.ml.merge.weights_description import WeightsWithMetadata
from swarmp2p.peer.auto_learner import AutoModel
from swarmp2p.peer.files.saved_models import load_weights

_WHOLE_STATE = "the NNX model itself, the whole TrainState, or all of Linen's variables"


class JaxModel(LoopModel):
    """An adapter that lets `TrainingLoop` read and replace the model in any JAX pytree, or in a Flax NNX module.

    Random keys, an optimizer's state, functions and other leaves that are not part of the model stay local.

    Args:
        weights: The pytree. Merging replaces the `weights` attribute with a new pytree, but updates an NNX module in place.
    """

    def __init__(self, weights: Any = None) -> None:
        self.weights = weights
        self._roles: dict[str, Role] = {}
        """The role that each leaf had at first. A compiled step turns plain numbers into arrays."""

    def _read_tree(self) -> Any:
        return sys.modules["flax.nnx"].state(self.weights) if is_nnx_module(self.weights) else self.weights

    def _list_leaves(self) -> list[Leaf]:
        leaves = list_leaves(self._read_tree())
        return [leaf._replace(role=self._roles.setdefault(leaf.name, leaf.role)) for leaf in leaves]

    def _read_shared_arrays(self) -> dict[str, Any]:
        shared = [leaf for leaf in self._list_leaves() if leaf.role is not Role.LOCAL]
        if not shared:
            raise ConfigError(
                f"The {type(self.weights).__name__} that was passed as the weights contains no array of a model.",
                f"Pass a pytree of arrays, such as a dict, {_WHOLE_STATE}.",
            )
        return {leaf.name: jax.numpy.asarray(leaf.value) for leaf in shared}

    def require_statistics(self) -> None:
        """Raise `ConfigError` if the pytree has a normalization layer's parameters, but not its running statistics."""
        if name := find_layer_without_statistics(self._list_leaves()):
            raise ConfigError(
                f"The pytree has {name}, but not the running statistics of that layer. The swarm's saved model would lack "
                "them, and predict wrongly.",
                f"Pass {_WHOLE_STATE}. If each site keeps its own statistics on purpose, or the swarm was created without "
                "them, pass local_statistics=True.",
            )

    def get_weights(self) -> dict[str, Any]:
        """Return copies of the model's arrays as NumPy arrays, by their dotted paths, such as `params.Dense_0.kernel`.

        Copies are needed because a training step may reuse the memory of the weights that it receives.
        """
        return {name: np.array(array) for name, array in self._read_shared_arrays().items()}

    def untrained(self) -> list[str]:
        """Return the names of the arrays that no gradient changes, such as running statistics."""
        arrays = self._read_shared_arrays()  # Only their types matter, so they are not fetched from their devices.
        weights = {name: np.broadcast_to(np.zeros((), array.dtype), array.shape) for name, array in arrays.items()}
        guessed = guess_untrained(weights)
        roles = self._roles
        return [
            name for name in weights if roles[name] is Role.STATE or (roles[name] is Role.UNKNOWN and name in guessed)
        ]

    def set_weights(self, weights: Mapping[str, Any]) -> None:
        """Replace the model's arrays with merged ones, keeping each array's dtype and devices.

        Args:
            weights: The merged arrays by name.

        Raises:
            SchemaMismatch: If an array is missing or has a different shape.
        """
        require_matching_shapes(self._read_shared_arrays(), weights)
        values = [
            _convert_like(weights[leaf.name], leaf.value) if leaf.name in weights else leaf.value
            for leaf in self._list_leaves()
        ]
        merged = jax.tree.unflatten(jax.tree.structure(self._read_tree()), values)
        if is_nnx_module(self.weights):
            sys.modules["flax.nnx"].update(self.weights, merged)
        else:
            self.weights = merged

    def copy_for_evaluation(self) -> Any:
        """Return the pytree, or a copy of an NNX module, so that its `eval()` does not outlast the evaluation."""
        return sys.modules["flax.nnx"].clone(self.weights) if is_nnx_module(self.weights) else self.weights


def _convert_like(merged: Any, leaf: Any) -> Any:
    if type(leaf) in (bool, int, float):  # Equinox would train a setting, such as a dropout rate, that became an array.
        number = type(leaf)(np.asarray(merged).item())
        return leaf if np.isclose(number, leaf, rtol=1e-6, atol=0) else number
    array = jax.numpy.asarray(leaf)
    return jax.device_put(np.array(merged, array.dtype).reshape(array.shape), array.sharding)


@simplify_user_facing_errors()
def load_pytree[Tree](like: Tree, source: str | Path | Mapping[str, Any]) -> Tree:
    """Load a swarm's model into a pytree, without a network.

    Args:
        like: A new model in the form that the callback received. It supplies the structure, the dtypes and the local
            leaves, such as random keys. A Flax NNX module is updated in place.
        source: An exported `.safetensors` file, a member's home directory, or the result of `load_weights`.

    Returns:
        A pytree like `like` with the swarm's arrays.

    Raises:
        SchemaMismatch: If the saved model and `like` have different arrays.
        ContentUnavailable: If `source` has no model.

    Example:
        ```python
        variables = load_pytree(model.init(key, x), "best.safetensors")
        ```
    """
    weights = source if isinstance(source, Mapping) else load_weights(source, framework="numpy")
    model = JaxModel(like)
    leaves = model._list_leaves()
    missing = [leaf.name for leaf in leaves if leaf.role is not Role.LOCAL and leaf.name not in weights]
    unknown = sorted(weights.keys() - {leaf.name for leaf in leaves})
    if missing or unknown:
        sides = {"only `like` has": missing, "only the saved model has": unknown}
        differences = "; ".join(f"{side} {', '.join(names):.200}" for side, names in sides.items() if names)
        raise SchemaMismatch(
            f"Cannot load the model into `like`: {differences}.",
            "Pass the same pytree as to the callback. Arrays that the callback did not receive were not saved.",
        )
    model.set_weights(weights)
    loaded: Tree = model.weights
    return loaded


def save_initial_model(
    weights: Any,
    path: str | Path,
    *,
    method: str = "auto",
    extra_state: Any = None,
    local_statistics: bool = False,
    **names: Any,
) -> None:
    """Write a swarm's initial model as a safetensors file for `swarmp2p found`.

    Args:
        weights: The model, in the form that the members pass to their callbacks.
        path: The file to write.
        method: The swarm's training method, `"auto"` or `"fedavg"`.
        extra_state: The fitted state outside the model that the members pass to their callbacks.
        local_statistics: The value that the members pass to their callbacks.
        **names: The `columns`, `classes` and `vocabulary` (a tokenizer, or words in order) that all members must have
            in common.
    """
    adapter = JaxModel(weights)
    if not local_statistics:
        adapter.require_statistics()
    model = adapter if require_general_method(method, "JAX").is_plain else AutoModel(adapter)
    write_weights(WeightsWithMetadata(model.get_weights(), **names), path, untrained=model.untrained())
    ExtraState(extra_state).add_to_file(path)


class SwarmCallback:
    """A callback that merges a JAX model with the swarm.

    Each method takes the current weights and returns the weights with which to continue. They may be any pytree, such as
    Linen's variables, a `TrainState` or an Equinox module, or a Flax NNX module, which is updated in place. Random keys, an
    optimizer's state and functions stay local.

    Args:
        manifest: The swarm's manifest file. Omit it with `ticket` or `create`, and in a project's training script.
        evaluate: A function that takes merged weights and returns the manifest's metric, or several metrics by name.
        method: The training method of a new swarm, `"auto"` (the default) or `"fedavg"`. A joining member takes the
            swarm's (see docs/guides/training/non-iid-data.md).
        local_statistics: Whether the weights may lack a BatchNorm layer's running statistics. Each site then keeps
            its own, and the saved model is incomplete.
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
        local_statistics: bool = False,
        **options: Unpack[LoopKeywords],
    ) -> None:
        self._model = JaxModel()
        self._has_local_statistics = local_statistics
        require_callable("evaluate", evaluate)
        arguments: dict[str, Any] = {**options, "method": method}
        if evaluate is not None:
            arguments["evaluate"] = lambda: evaluate(self._model.copy_for_evaluation())
        self.loop = TrainingLoop(manifest, self._model, **arguments)
        """The underlying `TrainingLoop`, which provides `stopped`, `history`, `result`, `progress` and `save`."""

    def on_train_begin[Tree](self, weights: Tree) -> Tree:
        """Join the swarm and load its current model.

        Args:
            weights: The local weights, which define the structure of the pytree.

        Returns:
            The swarm's current weights.

        Raises:
            ConfigError: If `weights` has a BatchNorm layer without its running statistics.
            SwarmWaiting: If the swarm's model does not arrive within the timeout.
        """
        self._model.weights = weights
        if not self._has_local_statistics:
            self._model.require_statistics()
        return self._call_with_weights(weights, self.loop.on_train_begin)

    def on_batch_end[Tree](self, weights: Tree) -> Tree:
        """Count one training step, and merge with the swarm after every `sync_interval` steps.

        Args:
            weights: The weights that the step returned.

        Returns:
            The merged weights after a merge, and otherwise `weights` unchanged.

        Raises:
            SwarmWaiting: If the merge does not arrive within the timeout. Training may continue.
        """
        return self._call_with_weights(weights, self.loop.on_batch_end)

    def on_train_end[Tree](self, weights: Tree) -> Tree:
        """End local training, and take part in the remaining rounds until the swarm stops.

        Args:
            weights: The final local weights.

        Returns:
            The swarm's final weights, which are by default the best ones (see `restore_best_weights`).

        Raises:
            SwarmWaiting: If the swarm needs nothing from this member for `timeout` seconds.
        """
        return self._call_with_weights(weights, self.loop.on_train_end)

    def _call_with_weights[Tree](self, weights: Tree, call: Callable[[], object]) -> Tree:
        self._model.weights = weights
        call()
        merged: Tree = self._model.weights
        return merged
