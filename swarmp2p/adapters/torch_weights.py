"""Access to the tensors of a `torch.nn.Module` that are shared with the swarm, under names that all members use."""

import json
import logging
import re
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, cast

import torch
from torch.nn.modules.loss import _Loss
from torch.nn.parameter import is_lazy

from swarmp2p.adapters.extra_state import ExtraState
from swarmp2p.adapters.frozen_tensors import FrozenTensorCheck
from swarmp2p.adapters.tensor_selection import (
    NormalizationRunningStatistics,
    SharedTensorSelector,
    is_excluded_by_name,
    select_shared_tensor_names,
    with_or_without_prefix,
)
from swarmp2p.adapters.torch_auto_method import TorchAutoMethod, as_real
from swarmp2p.adapters.torch_base_checkpoint import find_unsupplied_tensors
from swarmp2p.adapters.torch_constants import describe_constants, find_plain_tensors, quantized_state
from swarmp2p.adapters.torch_distributed import (
    MULTI_GPU_GUIDE,
    gather_tensor,
    is_sharded,
    is_sharded_tensor,
    require_supported_parallelism,
    shard_like,
    wait_for_all_ranks,
)
from swarmp2p.adapters.torch_example_stores import BufferStoreCheck
from swarmp2p.adapters.torch_feature_scaler import ScalerLayer
from swarmp2p.adapters.torch_frozen import describe_frozen_base, fingerprint_tensors
from swarmp2p.adapters.torch_labels import find_dataset_classes, find_output_weight
from swarmp2p.adapters.torch_master_weights import MasterWeights, OverwriteCheck
from swarmp2p.adapters.torch_modes import preserving_buffers, preserving_modes
from swarmp2p.adapters.torch_names import TensorNames, tensors_by_shared_name, to_shared_name
from swarmp2p.adapters.torch_non_iid_methods import TRAINING_METHOD_CLASSES, FedAvg, find_local_tensors
from swarmp2p.adapters.torch_optimizers import reset_optimizers
from swarmp2p.adapters.torch_personal import PersonalTensors
from swarmp2p.adapters.torch_pretrained import (
    describe_pretrained_model,
    find_pretrained_model,
    warn_if_additions_are_large,
    warn_if_frozen_base_is_shared,
)
from swarmp2p.adapters.torch_spectral_norm import SpectralNormEstimates
from swarmp2p.adapters.torch_steps import OptimizerStepObserver
from swarmp2p.adapters.torch_structure import ModuleStructure
from swarmp2p.adapters.torch_wrappers import has_opacus_wrapper, unwrap_module
from swarmp2p.core.errors import ConfigError, SchemaMismatch
from swarmp2p.ml.merge.dataset_labels import describe_labels
from swarmp2p.ml.merge.tensors import infer_weights_schema, read_weights, write_weights
from swarmp2p.ml.merge.training_methods import parse_training_method
from swarmp2p.ml.merge.weights_description import WeightsWithMetadata
from swarmp2p.ml.merge.wrapped_names import OPACUS_NAME_PREFIX, WRAPPED_METADATA_KEY, has_wrapped_names, to_wrapped_name
from swarmp2p.ml.personal_layers import PERSONAL_MODEL_PREFIX, split_personal_layers
from swarmp2p.ml.pruning_masks import describe_masks, with_rounded_masks
from swarmp2p.ml.tied_tensors import LOCAL_TENSORS_METADATA_KEY, TIED_TENSORS_METADATA_KEY, write_initial_model

_log = logging.getLogger(__name__)

SAMPLED_VALUES_PER_PARAMETER = 256
CLASS_WEIGHTS_NAME = re.compile(r"(class|pos|loss)_?weights?$")
QUEUE_NAME = re.compile(r"(^|_)(queue\d*|memory_bank|feature_bank)(_|$)|^bank(_ptr)?$")
"""The name of a buffer with the latest examples' embeddings or of its pointer, as `queue` and `queue_ptr` in MoCo."""


class TorchModel:
    """An adapter that lets `TrainingLoop` read and write the weights of a PyTorch module.

    The module may be wrapped, as by `torch.compile`, so members that compile their module and members that do not can
    share one model.

    Args:
        module: The module, on any device.
        share: The tensors to share with the swarm (see `SharedTensorSelector`). Other tensors are neither read nor
            written.
        keeps_buffers: Whether to submit buffers exactly as they were received, and to evaluate without gradients.
            Differential privacy needs this, because buffers that are updated from examples are not private.
        method: The local training method, which may keep some tensors local and share additional ones.
        allow_sharded: Whether the module may be sharded with FSDP2. All ranks must then construct the adapter, read
            weights and load weights at the same time.
        names: The `columns`, `classes` and `vocabulary` that the user has declared.
        dataset: The training data, which may show how this site numbers its classes.

    Raises:
        ConfigError: If `module` is not a module or is sharded in an unsupported way, no tensor would be shared, a
            trainable parameter is missing from the state dict, or the method does not suit the module.
        SchemaMismatch: If a shared tensor cannot be averaged.
    """

    def __init__(
        self,
        module: torch.nn.Module,
        share: SharedTensorSelector = None,
        *,
        keeps_buffers: bool = False,
        method: str = "fedavg",
        allow_sharded: bool = False,
        names: Mapping[str, Any] | None = None,
        dataset: Any = None,
    ) -> None:
        if not isinstance(module, torch.nn.Module):
            raise ConfigError(
                f"Expected `model` to be a torch.nn.Module, but got {type(module).__name__}.",
                "Pass the torch.nn.Module instance itself.",
            )
        require_supported_parallelism(module, allow_sharded=allow_sharded)
        if is_sharded(module) and (keeps_buffers or parse_training_method(method).name == "scaffold"):
            raise ConfigError(
                f"{'Differential privacy' if keeps_buffers else 'The training method ' + method} is not supported "
                f"for a model that is sharded with FSDP, because it needs the whole gradient of each parameter.",
                f"Train without fully_shard. See {MULTI_GPU_GUIDE}.",
            )
        self._module = inner = unwrap_module(module)
        self._module_with_wrappers = module
        self._keeps_buffers = keeps_buffers
        if isinstance(share, Iterable) and not isinstance(share, str):
            share = list(share)
        self._share = share
        state = inner.state_dict()
        packed = quantized_state(inner, state)
        # A module's get_extra_state can add values to the state dict that are not tensors.
        tensors = {
            to_shared_name(name): name
            for name, value in state.items()
            if isinstance(value, torch.Tensor) and name not in packed
        }
        named = TensorNames(inner)
        trainable = named.collect_names(parameter for parameter in inner.parameters() if parameter.requires_grad)
        self._derived_values = sum(state[key].numel() for name, key in tensors.items() if name not in named.tensors)
        """The size of the entries that the module computes for its state dict, such as the parts of a fused weight."""
        self._accepts_wrapped_names = has_opacus_wrapper(module)
        self._uses_wrapped_names = False
        selector = with_or_without_prefix(share, OPACUS_NAME_PREFIX, tensors) if self._accepts_wrapped_names else share
        selected = set(select_shared_tensor_names(tensors, trainable, selector))
        self._statistics = NormalizationRunningStatistics(_normalization_buffer_names(inner) & tensors.keys(), share)
        selected |= self._statistics.names
        self._unsupplied = find_unsupplied_tensors(inner, selected) & tensors.keys()
        """The frozen tensors that `share` leaves out, although the base checkpoint cannot supply them."""
        self._additions = self._unsupplied if share == "trainable" else frozenset()
        """Those of them that are shared all the same. They are optional, because a stored swarm's model may lack them."""
        self._has_warned_of_missing_additions = False
        warn_if_additions_are_large(inner, self._additions)
        selected |= self._additions
        self._selected_names = {shared_name: name for shared_name, name in tensors.items() if shared_name in selected}
        """The module's name for each tensor that `share` selects, keyed by its name among the weights."""
        self._omits_aliases = share is None or share == "trainable"  # Patterns and functions are taken literally.
        self._shares_trainable = share == "trainable"
        unnamed = selected.difference(share if isinstance(share, list) else ())
        pickled = {name for name, key in tensors.items() if _is_serialized_extra_state(key, state[key])}
        self._local_buffers = set() if callable(share) else (_local_buffer_names(inner) | pickled) & unnamed
        """The buffers that stay local, unless the swarm's model has them."""
        self._unchecked_settings = (_local_buffer_names(inner) | {*filter(CLASS_WEIGHTS_NAME.search, tensors)}) & (
            unnamed - trainable
        )
        """The tensors that seem to hold this site's settings, until a model has been loaded."""
        self._possible_stores = set() if callable(share) or keeps_buffers else unnamed
        """The tensors whose values leave this site, although the user has not named them."""
        self._store_check = BufferStoreCheck()
        self._declared_names = dict(names or {})
        self._dataset_classes = find_dataset_classes(dataset)
        self._steps = OptimizerStepObserver()
        self._masters = MasterWeights()
        self._overwrite_check = OverwriteCheck()
        self._structure = ModuleStructure(inner, selector)
        self._shared_names: dict[str, str] = {}
        self._set_method(method)
        if share is None:
            warn_if_frozen_base_is_shared(inner)

    def _set_method(self, text: str) -> None:
        method = parse_training_method(text)
        named = TensorNames(self._module)
        needs_parameters = self._share is not None or method.corrects_gradients
        _require_named_parameters(self._module, named, 0 if needs_parameters else self._derived_values)
        local = named.collect_names(find_local_tensors(method, self._module))
        names = {shared_name: name for shared_name, name in self._selected_names.items() if shared_name not in local}
        if not names:
            raise ConfigError(
                f"The training method {method} keeps all selected tensors local, so there is nothing to share "
                f"with the swarm.",
                "Set `share` to include layers other than BatchNorm.",
            )
        shared = {name: each for name, each in named.find_parameters().items() if each.requires_grad and name in names}
        self.method = method
        self._trained_names = [names[shared_name] for shared_name in shared]
        self._trained_parameters = [*shared.values()]
        self.by_method: FedAvg = (
            TorchAutoMethod(self._module, names.keys() - self._additions, self._masters, is_private=self._keeps_buffers)
            if method.name == "auto"
            else TRAINING_METHOD_CLASSES[method.name](method, self._module, shared)
        )
        """The object that implements the training method."""
        if names != self._shared_names:  # Describing a large frozen base takes time.
            self._select_tensors(names, local)

    def _select_tensors(self, names: dict[str, str], local: Collection[str]) -> None:
        state = self._module.state_dict()
        for shared_name, name in names.items():
            _require_shareable(shared_name, state[name])
        self._shared_names = names
        self._aliases = _find_tied_parameters(self._module, names)
        """The first shared name of each tied parameter, by its further names. A swarm's model may omit those."""
        self._spectral_norms = SpectralNormEstimates(self._module, names)
        self._frozen_buffer_names = self._shared_buffer_names() if self._keeps_buffers else set()
        self._received_buffers: dict[str, torch.Tensor] = {}
        """The buffers that are submitted as they were when the swarm's model was loaded."""
        self._frozen_check = self._create_frozen_check(local)
        own_settings = {*_local_buffer_names(self._module), *filter(CLASS_WEIGHTS_NAME.search, self._buffer_names())}
        self._personal = PersonalTensors(self._module, {*names, *own_settings})
        self._description = self._discover_description(local)

    def _discover_description(self, local: Collection[str]) -> WeightsWithMetadata:
        discovered: dict[str, Any] = {}
        output = find_output_weight(self._module)
        output_names = {name for name, tensor in tensors_by_shared_name(self._module).items() if tensor is output}
        has_personal_head = output is not None and output.requires_grad and output_names.isdisjoint(self._shared_names)
        if not has_personal_head:
            discovered["classes"] = get_class_labels(self._module)
            discovered["labels"] = [] if output is None else describe_labels(self._dataset_classes, len(output))
        description = WeightsWithMetadata({}, **discovered | self._declared_names)
        base = describe_frozen_base(self._module, self._shared_names, self._additions, self._share)
        description.metadata |= base
        description.metadata |= describe_constants(self._find_constants(local, includes_base=not base))
        description.metadata |= describe_pretrained_model(self._module, self._shared_names, self._unsupplied)
        description.metadata |= describe_masks(self._structure.binary_masks & self._shared_names.keys())
        if self._accepts_wrapped_names:
            description.metadata[WRAPPED_METADATA_KEY] = "opacus"
        return description

    def _find_constants(self, local: Collection[str], *, includes_base: bool) -> dict[str, Any]:
        """Return the unshared buffers, attributes and quantized weights that should be the same for all members, by name.

        A quantized base, as in QLoRA, has no digest, so `includes_base` adds its remaining float parameters.
        """
        tensors = tensors_by_shared_name(self._module)
        shared = {id(tensors[name]) for name in self._shared_names.keys() & tensors.keys()}
        unshared = {name: tensor for name, tensor in tensors.items() if id(tensor) not in shared and name not in local}
        if any(tensor.requires_grad for tensor in unshared.values()):  # The members' models differ on purpose.
            return {}
        names = {
            name
            for name, tensor in unshared.items()
            if not isinstance(tensor, torch.nn.Parameter)
            or (includes_base and tensor.is_floating_point() and ".original_module." not in name)
        }
        names -= _normalization_buffer_names(self._module) | _local_buffer_names(self._module)
        names -= self._spectral_norms.vector_names
        state = self._module.state_dict()
        names |= {*map(to_shared_name, quantized_state(self._module, state))}
        constants = {name: value for key, value in state.items() if (name := to_shared_name(key)) in names}
        return {
            name: value
            for name, value in (_find_unsaved_tensors(self._module, tensors.values()) | constants).items()
            if not (CLASS_WEIGHTS_NAME.search(name) or is_excluded_by_name(name, self._share))
        }

    def _create_frozen_check(self, local: Collection[str]) -> FrozenTensorCheck:
        tensors = tensors_by_shared_name(self._module)
        exempt = {id(tensors[name]) for name in {*self._shared_names, *_local_buffer_names(self._module)} & {*tensors}}
        exempt |= {id(tensors[name]) for name in self._spectral_norms.vector_names}
        # An embedding with `max_norm` rescales its rows on use, with the same result at every site.
        exempt |= {
            id(getattr(layer, "weight", None))
            for layer in self._module.modules()
            if getattr(layer, "max_norm", None) is not None
        }
        unshared = {
            name
            for name, tensor in tensors.items()
            if not (tensor.requires_grad or id(tensor) in exempt or name in local)
        }
        parameters = {name for name in unshared if isinstance(tensors[name], torch.nn.Parameter)}
        fingerprint = partial(fingerprint_tensors, self._module)
        if self._shares_trainable:
            return FrozenTensorCheck(fingerprint, required=parameters, expected=unshared)
        return FrozenTensorCheck(fingerprint, expected=parameters)

    def get_weights(self) -> dict[str, torch.Tensor]:
        """Return CPU copies of the shared tensors, by name."""
        return self.describe_weights({name: tensor.to("cpu", copy=True) for name, tensor in self.gather_tensors()})

    def view_weights(self) -> dict[str, torch.Tensor]:
        """Return the shared tensors by name, on their device and without copying them."""
        return self.describe_weights(dict(self.gather_tensors()))

    def read_weights_in_place(self, read: Callable[[Mapping[str, Any]], Any]) -> Any:
        """Return `read(self.view_weights())`. A peer calls this instead of `get_weights`, unless that is overridden."""
        return read(self.view_weights())

    def gather_tensors(self) -> Iterator[tuple[str, torch.Tensor]]:
        """Yield each shared tensor with its name, on its device. Sharded tensors are gathered one at a time.

        Raises:
            LearnerFailed: If a parameter that was left out as frozen has changed, the module has lost or gained a
                tensor to share, a shared buffer stores single examples, or training overwrites merged models.
        """
        self._frozen_check.check()
        self._store_check.check()
        optimizers = self._steps.list_optimizers()
        state = self._module.state_dict()
        self._structure.require_unchanged(state, self._shared_names.values(), optimizers)
        for optimizer in optimizers:
            self._masters.find(optimizer, self._module.parameters())
        self._overwrite_check.on_update(optimizers, self._module, self._masters, self._trained_parameters)
        for shared_name, name in self._shared_names.items():
            yield shared_name, gather_tensor(state[name])

    def describe_weights(self, tensors: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
        """Return copies of the shared `tensors` as an update, with metadata and the training method's own tensors."""
        optional = {*self._statistics.names, *self._aliases, *self._local_buffers, *self._additions}.intersection(
            tensors
        )
        optional |= self.by_method.optional_names
        tensors = tensors | self._received_buffers | self.by_method.get_extra_tensors()
        if self._uses_wrapped_names:
            tensors = {to_wrapped_name(name): tensor for name, tensor in tensors.items()}
            optional = {*map(to_wrapped_name, optional)}
        weights = WeightsWithMetadata(tensors, optional=optional)
        weights.metadata |= self._description.metadata
        if self._aliases and self._omits_aliases:
            weights.metadata[TIED_TENSORS_METADATA_KEY] = json.dumps(self._aliases, sort_keys=True)
        if self._local_buffers:
            weights.metadata[LOCAL_TENSORS_METADATA_KEY] = json.dumps(sorted(self._local_buffers))
        return weights

    def shard_tensors(self, tensors: Iterable[tuple[str, Any]]) -> dict[str, Any]:
        """Return whole `tensors` by name, with only this rank's part of those that are sharded in the module."""
        state = self._module.state_dict() if is_sharded(self._module) else {}
        return {name: shard_like(value, state.get(self._shared_names.get(name, ""))) for name, value in tensors}

    def has_unshared_shards(self) -> bool:
        """Return whether the module has sharded tensors that are not shared with the swarm."""
        state, shared = self._module.state_dict(), {*self._shared_names.values()}
        return any(is_sharded_tensor(value) and name not in shared for name, value in state.items())

    def layout(self) -> list[str]:
        """Return the training method, and the name, shape and dtype of each shared tensor, to compare between ranks."""
        state = self._module.state_dict()
        tensors = (
            f"{shared} {[*state[name].shape]} {state[name].dtype}" for shared, name in self._shared_names.items()
        )
        return [str(self.method), *tensors]

    def sample_parameters(self) -> torch.Tensor:
        """Return evenly spaced values of the trained and shared parameters of which every rank has a whole copy."""
        state, samples = self._module.state_dict(), [torch.zeros(0, device="cpu")]
        for name in self._trained_names:
            if not is_sharded_tensor(state[name]):
                values = as_real(state[name].detach()).reshape(-1)
                samples.append(values[:: max(1, len(values) // SAMPLED_VALUES_PER_PARAMETER)].float().cpu())
        return torch.cat(samples)

    def set_weights(self, weights: Mapping[str, Any]) -> None:
        """Load merged weights into the module.

        Args:
            weights: The merged tensors by name. A result of `load_weights` may also have personal layers.

        Raises:
            SchemaMismatch: If their names differ from those of the shared tensors, or they describe another model.
        """
        require_supported_parallelism(self._module, allow_sharded=True)  # DeepSpeed may have wrapped it since.
        self._description.require_same_meaning(weights)
        weights, personal = split_personal_layers(weights)
        self._uses_wrapped_names = self._accepts_wrapped_names and has_wrapped_names(weights)
        weights = with_rounded_masks(self._without_wrapped_names(weights), self._structure.binary_masks)
        names = {shared_name: name for shared_name, name in self._shared_names.items() if shared_name in weights}
        required = self._shared_names.keys() - self._statistics.names - self._aliases.keys() - self._local_buffers
        required -= self._additions
        expected = names.keys() | required | self.by_method.extra_names
        if mismatched := sorted((weights.keys() ^ expected) - self.by_method.optional_names):
            raise SchemaMismatch(
                f"The swarm's model contains the tensor {mismatched[0]}, which is not among the local model's shared tensors."
                if mismatched[0] in weights
                else f"The local model shares the tensor {mismatched[0]}, but the swarm's model does not contain it.",
                "Use the same model, `share` and `method` at every site.",
            )
        self._statistics.warn_if_missing((self._shared_names.keys() - names.keys()) & self._statistics.names)
        self._warn_if_additions_are_missing(weights)
        self._warn_if_settings_are_replaced(weights)
        loaded = self.shard_tensors((shared_name, weights[shared_name]) for shared_name in names)
        self._load_state({names[shared_name]: value for shared_name, value in loaded.items()})
        vectors = self._spectral_norms.refresh(names)
        torch.clear_autocast_cache()  # Inside an autocast block, it holds casts of the previous weights.
        self._frozen_check.start()
        self._personal.start()
        self._store_check.observe(self._module, (self._possible_stores & names.keys()) - self._structure.binary_masks)
        if personal:
            self._personal.restore({name: torch.as_tensor(value) for name, value in personal.items()})
        self.by_method.on_weights_loaded(weights)
        self._received_buffers = {
            name: torch.as_tensor(weights[name], device="cpu").clone()
            for name in self._frozen_buffer_names & names.keys()
        }
        # The members' own vectors may point in opposite directions, so their average could make a saved model explode.
        self._received_buffers |= {name: vector.cpu() for name, vector in vectors.items() if name in names}

    def _without_wrapped_names(self, weights: Mapping[str, Any]) -> Mapping[str, Any]:
        if not (self._accepts_wrapped_names and has_wrapped_names(weights)):
            return weights
        return {name.removeprefix(OPACUS_NAME_PREFIX): value for name, value in weights.items()}

    def _warn_if_additions_are_missing(self, weights: Mapping[str, Any]) -> None:
        missing = self._additions - weights.keys() - self._aliases.keys()
        if missing and not self._has_warned_of_missing_additions:
            self._has_warned_of_missing_additions = True
            _log.warning(
                "Neither the base checkpoint nor the swarm's model has the frozen tensor %s, so an export will not "
                "reproduce the trained model. Save this site's whole model after the training, or create a new swarm.",
                min(missing),
            )

    def may_have_personal_weights(self) -> bool:
        """Return whether training can change any tensor that is not shared."""
        return bool(self._personal.list_candidates() or self.by_method.get_personal_model())

    def gather_personal_weights(self) -> dict[str, torch.Tensor]:
        """Return the unshared tensors that training has changed, and those of Ditto's personal model."""
        personal_model = {
            PERSONAL_MODEL_PREFIX + name: tensor for name, tensor in self.by_method.get_personal_model().items()
        }
        return self._personal.gather() | personal_model

    def set_personal_weights(self, weights: Mapping[str, torch.Tensor]) -> None:
        """Restore the result of `gather_personal_weights`, or raise `SchemaMismatch` if it does not fit."""
        own = {name: value for name, value in weights.items() if not name.startswith(PERSONAL_MODEL_PREFIX)}
        self._personal.restore(own)
        self.by_method.set_personal_model(
            {name.removeprefix(PERSONAL_MODEL_PREFIX): value for name, value in weights.items() if name not in own}
        )

    def save_personal_weights(self, path: Path) -> bool:
        """Write the trained tensors that are not shared, and return whether there are any. A peer calls this."""
        if weights := self.gather_personal_weights():
            write_weights(weights, path)
        return bool(weights)

    def load_personal_weights(self, path: Path) -> None:
        """Restore the trained tensors that are not shared. A restarted peer calls this."""
        self.set_personal_weights(read_weights(path, "torch"))

    def count_batch(self, steps: int) -> int:
        """Return the interval's optimizer steps after a batch that followed `steps`. A training loop calls this."""
        self._overwrite_check.after_batch()
        self._store_check.count_batch()
        return self._steps.count_batch(steps)

    def find_trained_model(self) -> object:
        """Return the module without its wrappers. Peers and simulations call this."""
        return self._module

    def find_personal_tensors(self) -> Collection[object]:
        """Return the tensors that are trained but not shared. Simulations call this."""
        return self._personal.list_known()

    def find_stateful_optimizer(self) -> object | None:
        """Return the optimizer if it has state of its own or serves a training method. Peers and simulations call this."""
        optimizer = self._steps.optimizer
        if optimizer is None:
            return None
        # Some optimizers keep a counter beside the parameters' entries.
        states = (each.values() if isinstance(each, Mapping) else [each] for each in optimizer.state.values())
        has_state = any(value is not None for values in states for value in values)
        return optimizer if has_state or self.method.corrects_gradients else None

    def reset_training_state(self) -> None:
        """Reset the module's optimizers and the training method. A peer calls this after a rollback."""
        reset_optimizers(self._module)
        self.by_method.reset()

    def before_training(self) -> None:
        """Let the training method prepare for the next batches."""
        self._steps.ignore_other_steps()
        self.by_method.before_training()
        self._masters.follow_parameters()
        self._overwrite_check.before_training(self._steps.list_optimizers())

    def _load_state(self, tensors: Mapping[str, Any]) -> None:
        """Load a part of the state dict."""
        state: Any = OrderedDict(tensors)
        own = self._module.state_dict()
        if packed := quantized_state(self._module, own):
            state.update(packed)
            state._metadata = getattr(own, "_metadata", None)  # It has the versions of the layers' formats.
        report = self._module.load_state_dict(state, strict=False)
        # A wrapper that renames its tensors for saving may not rename them for loading, as when it is a submodule.
        if skipped := tensors.keys() & getattr(report, "unexpected_keys", ()):
            targets = tensors_by_shared_name(self._module)
            for key in skipped:
                _copy_into(targets.get(to_shared_name(key)), tensors[key], key)

    def _warn_if_settings_are_replaced(self, weights: Mapping[str, Any]) -> None:
        for name in sorted(self._unchecked_settings & weights.keys()):
            own = self._module.state_dict()[self._shared_names[name]]
            if not (
                is_sharded_tensor(own)
                or torch.equal(own, torch.as_tensor(weights[name], dtype=own.dtype, device=own.device))
            ):
                _log.warning(
                    "The swarm's model contains the buffer %s, so it replaces this site's values, such as class "
                    'weights. To keep them, compute the loss outside the model, or create a swarm with share="!%s".',
                    name,
                    name,
                )
        self._unchecked_settings = set()

    @contextmanager
    def evaluating(self) -> Iterator[None]:
        """Put the model in evaluation mode for the duration of the block, and then restore its modes and its buffers."""
        # With a privacy budget, the gradients of an evaluation would be mistaken for those of the next step.
        allows_gradients = torch.is_grad_enabled() and not self._keeps_buffers
        with (
            preserving_modes(self._module_with_wrappers),
            preserving_buffers(self._module),
            torch.set_grad_enabled(allows_gradients),
        ):
            with suppress(NotImplementedError):  # A module from `torch.export` has no modes.
                self._module_with_wrappers.eval()
            yield

    def untrained(self) -> set[str]:
        """Return the names of the shared tensors that no optimizer trains: buffers such as running statistics, and
        extras such as SCAFFOLD's control variates.
        """
        return self._shared_buffer_names() | self.by_method.extra_names | self._additions

    def _shared_buffer_names(self) -> set[str]:
        return self._buffer_names() & self._shared_names.keys()

    def _buffer_names(self) -> set[str]:
        return TensorNames(self._module).collect_names(self._module.buffers())

    def whole(self, weights: Mapping[str, Any], personal: Mapping[str, Any] | None = None) -> dict[str, Any]:
        """Build a complete state dict from merged weights.

        Args:
            weights: The merged tensors by name.
            personal: A result of `gather_personal_weights` that replaces the module's own values.

        Returns:
            A state dict with `weights`, and with the module's own values for all other entries.
        """
        weights = with_rounded_masks(self._without_wrapped_names(weights), self._structure.binary_masks)
        model_weights = {name: value for name, value in weights.items() if name not in self.by_method.extra_names}
        model_weights = {
            alias: weights[name] for alias, name in self._aliases.items() if name in weights
        } | model_weights
        own = self._module.state_dict()
        state: Any = OrderedDict((to_shared_name(name), value) for name, value in own.items())
        if personal:
            tensors = tensors_by_shared_name(self._module)
            by_identity = {id(tensors[name]): value for name, value in personal.items() if name in tensors}
            # A tied tensor is saved under only one of its names.
            for name in state.keys() & tensors.keys():
                state[name] = by_identity.get(id(tensors[name]), state[name])
        state.update(model_weights)
        state.update(self._spectral_norms.estimate(state))
        if quantized_state(self._module, own):
            state._metadata = getattr(own, "_metadata", None)
        return cast(dict[str, Any], state)

    def _save_state_dict(self, merged: Path, personal: Path | None, destination: Path) -> None:
        """Write the result of `whole` for `torch.load`, from the files of a merged model and of its personal layers."""
        self._require_no_unshared_shards(destination)
        scored = {} if personal is None else read_weights(personal, "torch")
        torch.save(self.whole(read_weights(merged, "torch"), scored), destination)

    def _require_no_unshared_shards(self, destination: Path) -> None:
        if self.has_unshared_shards():
            raise ConfigError(
                f"Cannot save a complete state dict to {destination.name}, because the model has sharded tensors that "
                f"the swarm does not share.",
                f"Save the shared tensors to a .safetensors file instead. See {MULTI_GPU_GUIDE}.",
            )


def save_initial_model(
    model: torch.nn.Module,
    path: str | Path,
    share: SharedTensorSelector = None,
    *,
    method: str = "auto",
    extra_state: Any = None,
    **names: Any,
) -> None:
    """Write a swarm's initial model as a safetensors file for `swarmp2p found`.

    The file holds the shared tensors of the model's `state_dict` and lists its buffers, such as the running statistics
    of batch normalization. Buffers are not trained, so merge rules with momentum only average them, and compression
    leaves them unchanged. A parameter with several names (tied weights) is stored once, unless `share` is a pattern or a
    function. The buffers of a loss, such as class weights, and queues of examples are left out.

    If the model is sharded with FSDP2, every rank must call this function, and rank 0 writes the file.

    Args:
        model: The module.
        path: The file to write.
        share: The tensors to share, by default all. Every member must pass the same value to its callback.
        method: The swarm's training method (see docs/guides/training/non-iid-data.md).
        extra_state: The fitted state outside the model that the members pass to their callbacks.
        **names: The `columns`, `classes` and `vocabulary` (a tokenizer, or words in order) that all members must have
            in common.

    Raises:
        ConfigError: If `model` is not a module or is sharded in an unsupported way, or no tensor would be shared.
    """
    if any(base.__module__.partition(".")[0] == "keras" for base in type(model).__mro__):
        _log.warning(
            "A Keras model was passed to the PyTorch save_initial_model(). If members train it with `fit`, use "
            "swarmp2p.adapters.keras.save_initial_model() instead, so that the tensor names match."
        )
    if needs_all_ranks := isinstance(model, torch.nn.Module) and is_sharded(model):
        wait_for_all_ranks("call save_initial_model() for a sharded model")
    adapter = TorchModel(model, share, method=method, allow_sharded=True, names=names)
    if needs_all_ranks and torch.distributed.get_rank() != 0:
        for _ in adapter.gather_tensors():
            pass
    else:
        weights = adapter.get_weights() if needs_all_ranks else adapter.view_weights()  # Shards may exceed one GPU.
        write_initial_model(weights, path, untrained=adapter.untrained())
        ExtraState(extra_state).add_to_file(path)
    if needs_all_ranks:
        torch.distributed.barrier()


def get_class_labels(module: torch.nn.Module) -> list[str] | None:
    """Return the class labels in a Transformers model's config, or `None` if they are absent or only the defaults."""
    model = unwrap_module(module)
    if not hasattr(model, "config") and (found := find_pretrained_model(model)):
        model = found[1]
    labels = getattr(getattr(model, "config", None), "id2label", None)
    names = [str(labels[index]) for index in sorted(labels)] if isinstance(labels, dict) else []
    return None if all(name == f"LABEL_{index}" for index, name in enumerate(names)) else names


def _require_named_parameters(module: torch.nn.Module, named: TensorNames, derived_values: int) -> None:
    """Raise `ConfigError` for a trainable parameter outside the state dict, unless its `derived_values` can hold it."""
    unnamed = {
        path: parameter
        for path, parameter in module.named_parameters()
        if parameter.requires_grad and not named.list_names(parameter)
    }
    if sum(parameter.numel() for parameter in unnamed.values()) > derived_values:
        raise ConfigError(
            f"The parameter {min(unnamed)} is trainable, but the model's state_dict() does not have it, so it can be "
            f"neither shared nor saved.",
            "Let state_dict() return the parameter. If no optimizer trains it, freeze it with requires_grad_(False).",
        )


def _require_shareable(name: str, tensor: torch.Tensor) -> None:
    if is_lazy(tensor) or tensor.is_meta:  # The program may still create its values.
        return
    try:
        infer_weights_schema({name: tensor})
    except SchemaMismatch as error:
        raise SchemaMismatch(
            error.args[0],
            f'Make it a dense float32 tensor. If training does not change it, pass share=["!{name}"] at every site, or '
            f'share="trainable" to leave out all frozen tensors.',
        ) from None


def _copy_into(target: torch.Tensor | None, value: torch.Tensor, key: str) -> None:
    if target is None or target.shape != value.shape:
        raise SchemaMismatch(
            f"The model's load_state_dict() does not load the swarm's tensor {key}.",
            "Use the same model at every site, and make sure that it can load its own state_dict().",
        )
    with torch.no_grad():
        target.copy_(value)


def _find_tied_parameters(module: torch.nn.Module, shared_names: Collection[str]) -> dict[str, str]:
    """Return each shared name of a parameter that already has an earlier shared name, together with that earlier name."""
    first_names: dict[int, str] = {}
    names = {
        name: first_names.setdefault(id(tensor), name)
        for name, tensor in tensors_by_shared_name(module).items()
        if name in shared_names and isinstance(tensor, torch.nn.Parameter)
    }
    return {alias: name for alias, name in names.items() if alias != name}


def _find_unsaved_tensors(module: torch.nn.Module, saved: Iterable[torch.Tensor]) -> dict[str, torch.Tensor]:
    """Return the buffers and attributes that are not `saved` in the state dict, except those that each site fills itself."""
    skipped = {*map(id, (*saved, *_list_local_buffers(module), *_list_normalization_buffers(module)))}
    tensors = {to_shared_name(path): buffer for path, buffer in module.named_buffers()}
    tensors |= find_plain_tensors({path: layer for path, layer in module.named_modules() if not _is_loss(layer)})
    return {name: tensor for name, tensor in tensors.items() if id(tensor) not in skipped}


def _local_buffer_names(module: torch.nn.Module) -> set[str]:
    return TensorNames(module).collect_names(_list_local_buffers(module))


def _list_local_buffers(module: torch.nn.Module) -> list[torch.Tensor]:
    """Return the buffers that belong to one site: those of loss functions, and queues of its examples."""
    return [
        buffer
        for layer in module.modules()
        for name, buffer in layer.named_buffers(recurse=False)
        if QUEUE_NAME.search(name) or (layer is not module and _is_loss(layer))
    ]


def _is_serialized_extra_state(key: str, tensor: torch.Tensor) -> bool:
    """Return whether an entry of a state dict holds the bytes of an object, which an average would corrupt."""
    return key.rpartition(".")[2] == "_extra_state" and tensor.dtype == torch.uint8


def _is_loss(layer: torch.nn.Module) -> bool:
    """Return whether a layer is a loss function. One with parameters, such as `NetWithLoss`, is a model."""
    is_named_so = isinstance(layer, _Loss) or type(layer).__name__.endswith(("Loss", "Criterion"))
    return is_named_so and next(layer.parameters(), None) is None


def _normalization_buffer_names(module: torch.nn.Module) -> set[str]:
    return TensorNames(module).collect_names(_list_normalization_buffers(module))


def _list_normalization_buffers(module: torch.nn.Module) -> list[torch.Tensor]:
    """Return the buffers that normalization layers update in training mode, even if they are frozen."""
    return [
        buffer
        for layer in module.modules()
        if getattr(layer, "track_running_stats", False) or isinstance(layer, ScalerLayer)
        for buffer in layer.buffers(recurse=False)
    ]
