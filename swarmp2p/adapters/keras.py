"""Swarm learning with Keras 3, through a callback for `model.fit` on the PyTorch, TensorFlow or JAX backend."""

import logging
import re
import threading
import zlib
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import cached_property
from pathlib import Path
from typing import Any, Unpack, cast

import keras
import ml_dtypes
import numpy as np

from swarmp2p.adapters.attribute_constants import find_attribute_constants
from swarmp2p.adapters.extra_state import ExtraState
from swarmp2p.adapters.frozen_tensors import FINGERPRINT_SAMPLE_SIZE, FrozenTensorCheck, TensorFingerprint
from swarmp2p.adapters.hpe_swarm_learning_arguments import (
    accepted_callback_keyword_names,
    explain_missing_callback_arguments,
    find_missing_callback_arguments,
    translate_hpe_arguments,
)
from swarmp2p.adapters.keras_auto_method import create_auto_training
from swarmp2p.adapters.keras_example_stores import VariableStoreCheck
from swarmp2p.adapters.keras_optimizers import reset_optimizer
from swarmp2p.adapters.keywords import CallbackKeywords, select_declared_classes
from swarmp2p.adapters.swarm_access import SwarmAccess
from swarmp2p.adapters.tensor_selection import (
    NormalizationRunningStatistics,
    SharedTensorSelector,
    is_excluded_by_name,
    require_matching_shapes,
    select_shared_tensor_names,
)
from swarmp2p.adapters.training_loop import (
    TrainingLoop,
    UnstartedLoop,
    copy_metric_to_main_metric_name,
    require_same_direction,
)
from swarmp2p.common.files import anchor_path
from swarmp2p.common.tracebacks import simplify_user_facing_errors
from swarmp2p.control.terms.manifest import Metric
from swarmp2p.core.errors import ConfigError, SchemaMismatch, SwarmError, SwarmWaiting
from swarmp2p.ml.merge.constant_digests import (
    constants_metadata,
    describe_constant,
    is_comparable_constant,
    sample_constant,
    select_constants,
)
from swarmp2p.ml.merge.dataset_labels import describe_labels
from swarmp2p.ml.merge.tensors import read_weights, write_weights
from swarmp2p.ml.merge.training_methods import require_general_method
from swarmp2p.ml.merge.weights_description import WeightsWithMetadata
from swarmp2p.ml.personal_layers import split_personal_layers
from swarmp2p.peer.files.saved_models import load_weights
from swarmp2p.peer.runtime.path_arguments import anchor_path_arguments

_log = logging.getLogger(__name__)
_FLOAT32_ERROR = 1e-6
_PREPROCESSING_SETTINGS = {
    keras.layers.Discretization: ("bin_boundaries",),
    keras.layers.Normalization: ("input_mean", "input_variance"),
    keras.layers.Rescaling: ("scale", "offset"),
}
"""The attributes in which Keras's layers keep numbers that are often computed from the data, but are no weights."""
_active_fit_thread_local = threading.local()
"""Thread-local state whose `loop` attribute holds the `TrainingLoop` of this thread's unfinished `fit` call.

If `fit` was interrupted, that loop is still open.
"""


class KerasModel:
    """An adapter that lets `TrainingLoop` read and write the weights of a Keras model.

    The same layer may be called `dense_3` in one process and `dense_5` in another, so tensors are named by position, as
    in `000.dense.kernel`. The state of random generators stays local, because members that shared it would all drop the
    same units in dropout layers.

    Args:
        model: A function that returns the model, with its current weights in its variables.
        share: The tensors to share with the swarm (see `SharedTensorSelector`). Other tensors are neither read nor
            written.
        names: The `columns`, `classes` and `vocabulary` that the user has declared.
        dataset: Local data whose `class_names`, if it has any, show how this site numbers its classes.
        method: The training method.

    Raises:
        ConfigError: If the model has no weights yet, or `share` selects no tensor.
    """

    def __init__(
        self,
        model: Callable[[], keras.Model],
        share: SharedTensorSelector = None,
        *,
        names: Mapping[str, Any] | None = None,
        dataset: Any = None,
        method: str = "fedavg",
    ) -> None:
        if not model().weights:
            raise ConfigError(
                "The Keras model has no weights because it has not been built yet.",
                "Start the model with keras.Input(…), or call it once on a batch.",
            )
        self._model = model
        if isinstance(share, Iterable) and not isinstance(share, str):
            share = list(share)
        variables = {_tensor_name(index, variable): variable for index, variable in enumerate(model().weights)}
        trainable = {name for name, variable in variables.items() if variable.trainable}
        statistic_ids = {id(variable) for variable in _moving_statistics_variables(model())}
        self._statistics = NormalizationRunningStatistics(
            (name for name, candidate in variables.items() if id(candidate) in statistic_ids), share
        )
        shared_names = self._statistics.names.union(select_shared_tensor_names(variables, trainable, share))
        self.variables = {name: variable for name, variable in variables.items() if name in shared_names}
        _unscale_constant_columns(model())
        changing_ids = statistic_ids | {id(variable) for variable in _spectral_norm_vectors(model())}
        self._frozen = {
            name: variable
            for name, variable in variables.items()
            if name not in shared_names and not variable.trainable and id(variable) not in changing_ids
        }
        self._personal = {
            name: variable
            for name, variable in variables.items()
            if name not in shared_names and name not in self._frozen
        }
        self._frozen_check = FrozenTensorCheck(
            self._fingerprint_tensors, required=self._frozen if share == "trainable" else (), expected=self._frozen
        )
        named = shared_names if callable(share) else share if isinstance(share, list) else ()
        self._store_check = VariableStoreCheck(
            model, {name: variable for name, variable in self.variables.items() if name not in named}
        )
        unshared = self._frozen | _find_plain_arrays(model()) | _find_preprocessing_settings(model())
        constants = {name: value for name, value in unshared.items() if not is_excluded_by_name(name, share)}
        has_personal_layers = not trainable <= shared_names  # The members' models then differ on purpose.
        discovered = {} if has_personal_layers else _discover_names(model(), dataset)
        self._description = WeightsWithMetadata({}, **{**discovered, **(names or {})})
        self._description.metadata |= {} if has_personal_layers else _describe_constants(constants)
        self._finalized_weights: list[bytes] = []
        self.batches_per_step = 1
        """The number of batches over which the optimizer accumulates gradients, as of `before_training`."""
        self._counted_batches = 0
        self.use_method(method)

    def use_method(self, method: str) -> None:
        """Switch to the training method `"fedavg"` or `"auto"` before any training. Peers and simulations call this."""
        self.method = require_general_method(method, "Keras")
        self.has_open_method = False
        self._auto = None if self.method.is_plain else create_auto_training(self._model(), self.variables)
        self._extra_names = sorted(self._auto.names) if self._auto else []

    def find_trained_model(self) -> object:
        """Return the model. Peers and simulations call this."""
        return self._model()

    def reset_training_state(self) -> None:
        """Reset the model's optimizer and the training method. A peer calls this after a rollback."""
        reset_optimizer(self._model())
        if self._auto is not None:
            self._auto.reset()

    def before_training(self) -> None:
        """Let the training method prepare for the next batches."""
        optimizer = getattr(self._model(), "optimizer", None)
        optimizer = getattr(optimizer, "inner_optimizer", optimizer)  # Mixed precision wraps it.
        self.batches_per_step = getattr(optimizer, "gradient_accumulation_steps", None) or 1
        if self._auto is not None:
            self._auto.before_training()

    def count_batch(self, steps: int) -> int:
        """Return the interval's optimizer steps after a batch that followed `steps`. A training loop calls this."""
        self._counted_batches += 1
        self._store_check.after_batch({})
        return steps if self._counted_batches % self.batches_per_step else steps + 1

    def _fingerprint_tensors(self, names: Collection[str]) -> dict[str, TensorFingerprint]:
        fingerprints = {}
        for name, variable in self._frozen.items():
            if name in names and "float" in variable.dtype and all(variable.shape):
                values = np.ravel(keras.ops.convert_to_numpy(variable))
                sample = values[:: len(values) // FINGERPRINT_SAMPLE_SIZE | 1].astype(np.float32)
                epsilon = float(ml_dtypes.finfo(values.dtype).eps)  # type: ignore[no-untyped-call]
                fingerprints[name] = TensorFingerprint(
                    zlib.crc32(values.view(np.uint8).data), sample, epsilon, variable.trainable
                )
        return fingerprints

    def get_weights(self) -> dict[str, Any]:
        """Return copies of the shared variables as NumPy arrays, by name.

        Raises:
            LearnerFailed: If a variable that was left out as frozen has changed, or a shared one stores single examples.
        """
        self._model()
        self._frozen_check.check()
        self._store_check.check()
        weights = {name: keras.ops.convert_to_numpy(variable) for name, variable in self.variables.items()}
        for name, values in self._auto.update_tensors().items() if self._auto else ():
            weights[name] = values.astype(weights.get(name, values).dtype)
        optional = self._statistics.names.union(self._extra_names)
        return WeightsWithMetadata(self._description.with_weights(weights), optional=optional)

    def set_weights(self, weights: Mapping[str, Any]) -> None:
        """Load merged weights into the shared variables, and apply their constraints.

        Args:
            weights: The merged arrays by name.

        Raises:
            SchemaMismatch: If a required array is missing or has a different shape.
        """
        self._model()
        self._description.require_same_meaning(weights)
        missing = self._statistics.names.difference(weights)
        variables = {name: variable for name, variable in self.variables.items() if name not in missing}
        require_matching_shapes(variables, weights)
        self._statistics.warn_if_missing(missing)
        _, own = split_personal_layers(weights)
        personal = {name: variable for name, variable in self._personal.items() if name in own}
        require_matching_shapes(personal, weights)
        for name, variable in (variables | personal).items():
            variable.assign(weights[name])
            if variable.trainable and variable.constraint is not None:  # Momentum and codecs do not respect it.
                variable.assign(variable.constraint(variable))
        self._refresh_derived_state()
        self._frozen_check.start()
        self._store_check.observe()
        if self._auto is not None:
            self._auto.on_weights_loaded(weights)

    def save_personal_weights(self, path: Path) -> bool:
        """Write the variables that are trained but not shared, and return whether there are any. A peer calls this."""
        if self._personal:
            self._model()
            write_weights({name: keras.ops.convert_to_numpy(each) for name, each in self._personal.items()}, path)
        return bool(self._personal)

    def load_personal_weights(self, path: Path) -> None:
        """Restore the variables that are trained but not shared. A peer calls this.

        Raises:
            SchemaMismatch: If the model lacks a saved variable, or has another shape for it.
        """
        self._model()
        saved = read_weights(path, "numpy")
        if unknown := saved.keys() - {*self._personal, *self._frozen, *self.variables}:
            raise SchemaMismatch(f"The model no longer has the tensor {min(unknown)}.")
        variables = {name: variable for name, variable in self._personal.items() if name in saved}
        require_matching_shapes(variables, saved)
        for name, variable in variables.items():
            variable.assign(saved[name])
        self._refresh_derived_state()

    def _refresh_derived_state(self) -> None:
        """Update layers such as `Normalization`, which compute with constants that they derive from their weights."""
        layers = self._model()._flatten_layers()
        adapted = [layer for layer in layers if hasattr(layer, "finalize_state") and layer.weights]
        weights = [array.tobytes() for layer in adapted for array in layer.get_weights()]
        if weights == self._finalized_weights:
            return
        self._finalized_weights = weights
        for layer in adapted:
            layer.finalize_state()
        for layer in layers:  # Compiled functions contain the old constants.
            for function in ("train_function", "test_function", "predict_function"):
                if getattr(layer, function, None) is not None:
                    getattr(layer, f"make_{function}")(force=True)

    def untrained(self) -> list[str]:
        """Return the names of the shared variables that are not trainable, such as moving averages."""
        return [name for name, variable in self.variables.items() if not variable.trainable] + self._extra_names

    @contextmanager
    def evaluating(self) -> Iterator[None]:
        """Return a context manager for a mid-epoch evaluation, which afterwards restores the running Keras metrics and
        the training mode of PyTorch modules.
        """
        model = self._model()
        metrics = [(variable, keras.ops.convert_to_numpy(variable)) for variable in model.metrics_variables]
        modes = [
            (module, module.training) for module in (model.modules() if keras.backend.backend() == "torch" else ())
        ]
        try:
            yield
        finally:
            for variable, value in metrics:
                variable.assign(value)
            for module, training in modes:
                module.training = training


def save_initial_model(
    model: keras.Model,
    path: str | Path,
    share: SharedTensorSelector = None,
    *,
    method: str = "auto",
    extra_state: Any = None,
    **names: Any,
) -> None:
    """Write a swarm's initial model as a safetensors file for `swarmp2p found`.

    The file lists the tensors that are not trained, such as the moving averages of a `BatchNormalization` layer. Merge
    rules with momentum only average these tensors, and compression leaves them unchanged.

    Args:
        model: The Keras model, which must already have weights.
        path: The file to write.
        share: The tensors to share, by default all. Every member must pass the same value to its callback.
        method: The swarm's training method, `"auto"` or `"fedavg"`.
        extra_state: The fitted state outside the model that the members pass to their callbacks.
        **names: The `columns`, `classes` and `vocabulary` (a tokenizer, or words in order) that all members must have
            in common.

    Raises:
        ConfigError: If the model has no weights yet, or `share` selects no tensor.
    """
    adapter = KerasModel(lambda: model, share, names=names, method=method)
    write_weights(adapter.get_weights(), path, untrained=adapter.untrained())
    ExtraState(extra_state).add_to_file(path)


@simplify_user_facing_errors()
def load_variables(model: keras.Model, source: str | Path | Mapping[str, Any]) -> None:
    """Load a swarm's model into a Keras model, without a network.

    Unlike `model.set_weights`, this also makes a `Normalization` layer compute with the loaded statistics.

    Args:
        model: A model that was built as in training. It keeps its frozen variables that the swarm did not share.
        source: An exported `.safetensors` file, a member's home directory, or the result of `load_weights`.

    Raises:
        SchemaMismatch: If the saved model and `model` have different variables.
        ContentUnavailable: If `source` has no model.

    Example:
        ```python
        load_variables(model, "best.safetensors")
        ```
    """
    weights = source if isinstance(source, Mapping) else load_weights(source, framework="numpy")
    variables = {_tensor_name(index, variable): variable for index, variable in enumerate(model.weights)}
    trainable = {name for name, variable in variables.items() if variable.trainable}
    if variables and (differing := (weights.keys() - variables.keys()) | (trainable - weights.keys())):
        name = min(differing)
        raise SchemaMismatch(
            f"Only {'the saved model' if name in weights else '`model`'} has the variable {name}.",
            "Build the model as in training, and freeze the same layers.",
        )
    KerasModel(lambda: model, lambda name: name in weights).set_weights(weights)


class SwarmCallback(keras.callbacks.Callback):  # type: ignore[misc]  # Keras has no types
    """A Keras callback that merges the model with the swarm during `fit`, and ends `fit` when the swarm stops.

    Args:
        manifest: The swarm's manifest file. Omit it with `ticket` or `create`, and in a project's training script.
        validation_data: The data on which each merged model is evaluated, in a form that `fit` accepts.
        metric: The evaluation result to report as the swarm's metric, such as `"loss"` or `"val_loss"`. Defaults to the
            result that has the name of the swarm's metric.
        share: The tensors to share, as in `save_initial_model`.
        method: The training method of a new swarm, `"auto"` (the default) or `"fedavg"`. A joining member takes the
            swarm's (see docs/guides/training/non-iid-data.md).
        **options: Arguments of `TrainingLoop`, such as `ticket`, `create`, `weight`, `evaluate` and `on_round`, and
            of `SwarmPeer.open`, such as `home`.

    Raises:
        ConfigError: If an argument is missing or unknown, or `metric` is given without `validation_data`.

    Example:
        ```python
        swarm = SwarmCallback(ticket=ticket, home="state", weight=len(x), validation_data=(x_val, y_val))
        model.fit(x, y, epochs=100, callbacks=[swarm])
        ```
    """

    loop: TrainingLoop = cast(TrainingLoop, UnstartedLoop())
    """The `TrainingLoop` that `fit` opened, which provides `history`, `result`, `progress` and `save`."""

    @simplify_user_facing_errors()
    @explain_missing_callback_arguments("manifest", "weight")
    def __init__(
        self,
        manifest: str | Path | None = None,
        *,
        validation_data: Any = None,
        metric: str | None = None,
        share: SharedTensorSelector = None,
        method: str = "auto",
        **options: Unpack[CallbackKeywords],
    ) -> None:
        super().__init__()
        manifest, options = anchor_path(manifest), anchor_path_arguments(options)
        self._manifest, self._share, self._validation_data, self._metric = manifest, share, validation_data, metric
        self._method = require_general_method(method, "Keras")
        self._access = SwarmAccess(manifest, options)
        known = accepted_callback_keyword_names(type(self), TrainingLoop)
        self._options: dict[str, Any] = {"on_train_end": "stop"} | translate_hpe_arguments(
            options,
            known,
            self._access.terms,
            find_missing_callback_arguments(options, "weight"),
        )
        if validation_data is not None:
            self._options.setdefault("evaluate", self._evaluate)
            self._options["create"] = self._access.create_with_defaults(metric=metric or "loss")
        elif metric is not None:
            raise ConfigError(
                "`metric` was passed without `validation_data` to compute it on.",
                "Pass `validation_data` to the callback too. It does not use that of `fit`.",
            )

    @cached_property
    def _swarm_metric(self) -> Metric:
        return self._access.terms().metric

    def _evaluate(self) -> Any:
        x, y, sample_weight = keras.utils.unpack_x_y_sample_weight(self._validation_data)
        metrics = self.model.evaluate(x, y, sample_weight=sample_weight, verbose=0, return_dict=True)
        name = self._metric or self._swarm_metric.name
        # `fit` adds this prefix, but `evaluate` does not.
        if name not in metrics and name.removeprefix("val_") in metrics:
            name = name.removeprefix("val_")
        return copy_metric_to_main_metric_name(metrics, name, self._swarm_metric)

    @simplify_user_facing_errors()
    def on_train_begin(self, logs: Any = None) -> None:
        """Start the peer and load the swarm's current model."""
        if (interrupted_loop := getattr(_active_fit_thread_local, "loop", None)) is not None:
            interrupted_loop.__exit__(None, SwarmError("Training was interrupted."), None)
        # During an epoch, the JAX backend keeps the weights outside the variables. Reading `self.model` copies them
        # back, which takes time.
        model = KerasModel(
            lambda: self.model,
            self._share,
            names=select_declared_classes(self._options),
            dataset=self._validation_data,
            method=str(self._method),
        )
        self.loop = _active_fit_thread_local.loop = TrainingLoop(self._manifest, model, **self._options).__enter__()
        if self._validation_data is not None:
            require_same_direction(self._metric or self._swarm_metric.name, self._swarm_metric)
        self.model.stop_training = self.loop.stopped
        self._batches_per_call = self.model.steps_per_execution

    @simplify_user_facing_errors()
    def on_train_batch_end(self, batch: int, logs: Any = None) -> None:
        """Count the finished batches, and merge with the swarm if the sync interval is complete."""
        if getattr(_active_fit_thread_local, "loop", None) is not self.loop:
            raise ConfigError(
                "Keras is calling SwarmCallback asynchronously while training continues, which is not supported.",
                "Pass the callback to `fit` in a list: callbacks=[…].",
            )
        steps = (self.params or {}).get("steps") or batch + 1  # Training loops other than `fit` set no params.
        with suppress(SwarmWaiting):  # A late merge is loaded when it arrives.
            for _ in range(batch + 1 - self._batches_per_call, min(batch + 1, steps)):
                if self.loop.on_batch_end():
                    break  # The remaining batches of this call were also trained before the merge.
        if self.loop.stopped:
            self.model.stop_training = True

    @simplify_user_facing_errors()
    def on_train_end(self, logs: Any = None) -> None:
        """Keep taking part in the swarm's rounds after `fit` has ended, until the swarm stops."""
        _active_fit_thread_local.loop = None
        try:
            self.loop.__exit__(None, None, None)
        except SwarmWaiting as waiting:
            _log.warning(
                "Did not receive the swarm's final model, so the local model keeps its locally trained weights. Reason: %s",
                waiting,
            )
        self._load_final_model_last()

    def _load_final_model_last(self) -> None:
        """Load the final model again after later callbacks, such as `EarlyStopping`, have restored local weights.

        Keras has no hook after `on_train_end`, but it appends a `History` to the callbacks of each `fit` call.
        """
        history = getattr(self.model, "history", None)
        if history is None or history.params is not self.params:
            return

        def on_train_end(logs: Any = None) -> None:
            del history.on_train_end
            history.on_train_end(logs)
            if history.params is self.params:
                self.loop._load_final_model()

        history.on_train_end = on_train_end


def _moving_statistics_variables(model: keras.Model) -> Iterator[Any]:
    """Yield the Keras variables with normalization layers' statistics of the local data. Unlike PyTorch,
    Keras does not update the moving statistics of a frozen layer.
    """
    for layer in model._flatten_layers():
        is_updated = isinstance(layer, keras.layers.BatchNormalization) and layer.trainable
        if is_updated or isinstance(layer, keras.layers.Normalization):
            yield from layer.non_trainable_weights


def _unscale_constant_columns(model: keras.Model) -> None:
    """Give each constant column of a `Normalization` layer the variance 1, which changes no input at this site.

    Keras would multiply such a column by ten million, and at another site it may vary.
    """
    for layer in model._flatten_layers():
        if isinstance(layer, keras.layers.Normalization) and layer.weights:
            mean, variance = map(keras.ops.convert_to_numpy, (layer.adapt_mean, layer.adapt_variance))
            if (is_constant := np.sqrt(variance) <= _FLOAT32_ERROR * np.abs(mean)).any():
                layer.adapt_variance.assign(np.where(is_constant, 1, variance))
                layer.finalize_state()


def _spectral_norm_vectors(model: keras.Model) -> Iterator[Any]:
    """Yield the vectors with which `SpectralNormalization` rescales a kernel in training. Predictions do not use them."""
    for layer in model._flatten_layers():
        if isinstance(layer, keras.layers.SpectralNormalization) and layer.built:
            yield layer.vector_u


def _discover_names(model: keras.Model, dataset: Any) -> dict[str, Any]:
    """Return the dataset's labels, and the vocabularies of layers such as `TextVectorization`, which are not weights."""
    classes = getattr(dataset, "class_names", None)
    matrices = [variable for variable in model.weights if len(variable.shape) > 1]
    is_classifier = isinstance(classes, list | tuple) and matrices and len(matrices[-1].shape) == 2
    lookups = [layer for layer in model._flatten_layers() if hasattr(layer, "get_vocabulary")]
    # Whether a layer delegates to an inner one may depend on the release of Keras.
    inner = {id(each) for layer in lookups for each in layer._flatten_layers(include_self=False)}
    return {
        "labels": describe_labels(dict(enumerate(map(str, classes or ()))), matrices[-1].shape[1])
        if is_classifier
        else [],
        "lookups": [[*map(str, layer.get_vocabulary())] for layer in lookups if id(layer) not in inner],
    }


def _find_plain_arrays(model: keras.Model) -> dict[str, Any]:
    """Return the arrays that a user's own layers read from plain attributes. Keras derives its layers' from weights."""
    own = [layer for layer in model._flatten_layers() if not type(layer).__module__.startswith("keras.")]
    layers = {f"{index:03}.{type(layer).__name__}.": layer for index, layer in enumerate(own)}
    arrays = find_attribute_constants(layers, "call", (np.ndarray, type(keras.ops.zeros(()))))
    values = {name: keras.ops.convert_to_numpy(array) for name, array in arrays.items()}
    return {name: array for name, array in values.items() if array.dtype.kind in "biuf"}


def _find_preprocessing_settings(model: keras.Model) -> dict[str, Any]:
    """Return the `_PREPROCESSING_SETTINGS` as arrays. Their names count the layers of each type."""
    settings = {}
    for layer_type, attributes in _PREPROCESSING_SETTINGS.items():
        layers = [layer for layer in model._flatten_layers() if isinstance(layer, layer_type)]
        for index, layer in enumerate(layers):
            for attribute in attributes:
                if (value := getattr(layer, attribute, None)) is not None:
                    array = np.asarray(keras.ops.convert_to_numpy(value), np.float32)
                    settings[f"{index:03}.{layer_type.__name__}.{attribute}"] = array.ravel()
    return settings


def _describe_constants(variables: Mapping[str, Any]) -> dict[str, str]:
    """Return the metadata with which members compare variables that they do not exchange."""
    entries = []
    for name in select_constants({name: variable.shape for name, variable in variables.items()}):
        variable = variables[name]
        sample = sample_constant(np.ravel(keras.ops.convert_to_numpy(variable)))
        if is_comparable_constant(str(variable.dtype), sample.size):
            entries.append(describe_constant(name, variable.shape, str(variable.dtype), sample))
    return constants_metadata(entries)


def _tensor_name(index: int, variable: Any) -> str:
    """Build a name that is the same in all processes, such as `000.dense.kernel` for `sequential/dense_3/kernel`."""
    return ".".join([f"{index:03}", *re.sub(r"_\d+(?=/|$)", "", variable.path).split("/")[-2:]])
