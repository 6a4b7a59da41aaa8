"""FedProx, SCAFFOLD, Ditto and FedBN for a user's own PyTorch training loop (see docs/guides/training/non-iid-data.md).

The first three add a term to the gradients right before the optimizer's step, after clipping and after differential
privacy noise.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor
from torch.nn.modules.batchnorm import _BatchNorm
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from swarmp2p.adapters.torch_feature_scaler import ScalerLayer
from swarmp2p.adapters.torch_names import TensorNames
from swarmp2p.core.errors import ConfigError, SchemaMismatch
from swarmp2p.ml.merge.method_tensors import CONTROL_VARIATE_SUFFIX
from swarmp2p.ml.merge.training_methods import TrainingMethod


class FedAvg:
    """Plain local training, and the base class that defines the hooks of all training methods.

    Args:
        method: The training method and its parameters.
        module: The unwrapped module.
        shared: The parameters that are both trained and shared, by their names among the weights.
    """

    def __init__(self, method: TrainingMethod, module: torch.nn.Module, shared: Mapping[str, Tensor]) -> None:
        self._method, self._module, self._shared = method, module, shared
        self.extra_names: frozenset[str] = frozenset()
        """The names of the tensors that this method adds to the shared weights."""
        self.optional_names: frozenset[str] = frozenset()
        """Those of them that a loaded model may lack."""

    def attach(self, optimizer: Optimizer | Sequence[Optimizer] | None) -> None:
        """Register this federated training method's hook on the optimizer's steps, after any existing hooks.

        Raises:
            ConfigError: If the method needs an optimizer and this one is missing or unsuitable.
        """

    def detach(self) -> None:
        """Remove this federated training method's step hook from the optimizer."""

    def get_extra_tensors(self) -> dict[str, Tensor]:
        """Return copies of the tensors that this training method shares along with the weights, such as SCAFFOLD's
        control variates.
        """
        return {}

    def on_weights_loaded(self, weights: Mapping[str, Any]) -> None:
        """Update this federated training method's internal state after `weights` have been loaded into the PyTorch
        module.
        """

    def reset(self) -> None:
        """Forget what earlier rounds have left for the next ones."""

    def before_training(self) -> None:
        """Prepare for some batches. An interval may be trained in several parts."""

    def adjusted_tensors(self) -> list[Tensor]:
        """Return the module's vectors that `before_training` may change."""
        return []

    def get_personal_model(self) -> Mapping[str, Tensor]:
        """Return the trained tensors of this member's personalized model, if the training method keeps one."""
        return {}

    def set_personal_model(self, tensors: Mapping[str, Tensor]) -> None:
        """Restore the result of `get_personal_model`, or raise `SchemaMismatch` if it does not fit."""

    def train_batch(self, step: Callable[[], object]) -> None:
        """Train on one batch by calling `step`."""
        step()

    @contextmanager
    def personal(self) -> Iterator[None]:
        """Make the PyTorch module hold this member's personalized model, if the training method keeps one, for the
        duration of the `with` block.
        """
        yield


class _GradientCorrectingTrainingMethod(FedAvg):
    """The base class of training methods that change the gradients before each optimizer step."""

    _hook: RemovableHandle | None = None
    _has_stepped = False
    _loaded_versions: list[int] | None = None
    """Each parameter's write count when weights were loaded, or `None` once the optimizer has made a step."""

    def attach(self, optimizer: Optimizer | Sequence[Optimizer] | None) -> None:
        name = self._method.name
        if not isinstance(optimizer, Optimizer):
            raise ConfigError(
                f"The training method {name} requires the `optimizer` argument.",
                "Pass the optimizer that trains the model: optimizer=….",
            )
        trained = {parameter for group in optimizer.param_groups for parameter in group["params"]}
        for tensor_name, parameter in self._shared.items():
            if parameter not in trained:
                raise ConfigError(
                    f"The optimizer does not include the parameter {tensor_name}, so the training method {name} "
                    f"cannot adjust its gradients.",
                    "Use one optimizer for all shared parameters, or freeze this parameter with requires_grad_(False).",
                )
        self.detach()
        self._optimizer, self._hook = optimizer, optimizer.register_step_pre_hook(self._before_step)

    def detach(self) -> None:
        if self._hook is not None:
            self._hook.remove()
        self._hook = self._loaded_versions = None

    def get_extra_tensors(self) -> dict[str, Tensor]:
        if self._loaded_versions is not None and self._loaded_versions != self._parameter_versions():
            raise ConfigError(
                f"The training method {self._method.name} cannot be applied, because the model is not being "
                f"trained by the optimizer that you passed.",
                "Pass the optimizer that actually trains the model as `optimizer`.",
            )
        return {}

    def on_weights_loaded(self, weights: Mapping[str, Any]) -> None:
        if self._hook is not None and not self._has_stepped:
            self._loaded_versions = self._parameter_versions()

    def _parameter_versions(self) -> list[int]:
        return [parameter._version for parameter in self._shared.values()]

    def _before_step(self, optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        name, self._has_stepped, self._loaded_versions = self._method.name, True, None
        if any(callable(value) for value in (*args, *kwargs.values())):
            raise ConfigError(
                f"optimizer.step(closure) is not supported with the training method {name}.",
                "Call backward(), and then step() without a closure.",
            )
        gradients = {tensor_name: value.grad for tensor_name, value in self._shared.items() if value.grad is not None}
        for tensor_name, gradient in gradients.items():
            if gradient.is_sparse:
                raise ConfigError(
                    f"Parameter {tensor_name} has sparse gradients, which the training method {name} does not support.",
                    "Remove sparse=True from that layer.",
                )
        # A GradScaler leaves it to fused optimizers to unscale the gradients and to skip a step that overflowed.
        scale, overflowed = getattr(optimizer, "grad_scale", None), getattr(optimizer, "found_inf", None)
        if gradients and not overflowed:
            with torch.no_grad():
                self._correct_gradients(gradients, 1.0 if scale is None else float(scale))

    def _correct_gradients(self, gradients: Mapping[str, Tensor], scale: float) -> None:
        """Add the training method's correction, such as FedProx's proximal term, to the gradients in place. They are
        `scale` times their true values.
        """
        raise NotImplementedError


class FedProx(_GradientCorrectingTrainingMethod):
    """The FedProx method, which changes the gradient g at w to g + mu (w - z) for the last loaded weights z.

    See T. Li et al., "Federated optimization in heterogeneous networks", 2020.
    """

    _anchor_weights: Mapping[str, Tensor] | None = None

    def on_weights_loaded(self, weights: Mapping[str, Any]) -> None:
        super().on_weights_loaded(weights)
        self._anchor_weights = None

    def _get_anchor(self) -> Mapping[str, Tensor]:
        """Return the global weights that were loaded last, toward which FedProx's proximal term pulls the model.

        They are copied only at the first step, because a member trains from few of the models that it loads.
        """
        if self._anchor_weights is None:
            self._anchor_weights = {name: parameter.detach().clone() for name, parameter in self._shared.items()}
        return self._anchor_weights

    def _correct_gradients(self, gradients: Mapping[str, Tensor], scale: float) -> None:
        (strength,), anchor = self._method.parameters.values(), self._get_anchor()
        for name, gradient in gradients.items():
            gradient.add_(self._shared[name] - anchor[name], alpha=strength * scale)


class Scaffold(_GradientCorrectingTrainingMethod):
    """The SCAFFOLD method, which changes the gradient g to g - c_i + c with control variates.

    The member's variate c_i is the mean of its gradients in its last interval. It is shared along with the weights, so
    the merge produces the swarm's variate c. A member without a variate, as after a restart, trains one interval
    without correction.

    This is option II of S. P. Karimireddy et al., "SCAFFOLD: stochastic controlled averaging for federated learning",
    2020. With plain SGD, the paper's c_i - c + (x - y) / (K eta) equals the mean gradient. Using gradients needs no
    learning rate, so any optimizer and schedule works.
    """

    def __init__(self, method: TrainingMethod, module: torch.nn.Module, shared: Mapping[str, Tensor]) -> None:
        super().__init__(method, module, shared)
        self.extra_names = frozenset(name + CONTROL_VARIATE_SUFFIX for name in shared)
        # The variates are flat, because flat tensors count as untrained even if the initial model lists none, so they
        # get no momentum.
        self._swarm_variates = {
            name: torch.zeros(
                parameter.numel(), dtype=torch.promote_types(parameter.dtype, torch.float32), device="cpu"
            )
            for name, parameter in shared.items()
        }
        self._local_variates: Mapping[str, Tensor] | None = None
        self._corrections: dict[str, Tensor] = {}
        """The correction c - c_i for each parameter, in its shape and on its device."""
        self._gradient_sums: dict[str, Tensor] = {}
        self._steps = 0

    def reset(self) -> None:
        for variate in self._swarm_variates.values():
            variate.zero_()
        self._local_variates = None
        self._gradient_sums = {}
        self._steps = 0

    def _mean_gradients(self) -> dict[str, Tensor]:
        """Return the mean of each parameter's gradients since weights were last loaded."""
        return {
            name: self._gradient_sums[name].cpu().flatten() / self._steps
            if name in self._gradient_sums
            else torch.zeros_like(variate)
            for name, variate in self._swarm_variates.items()
        }

    def get_extra_tensors(self) -> dict[str, Tensor]:
        super().get_extra_tensors()
        variates = (
            self._mean_gradients()
            if self._steps
            else {name: swarm_variate.clone() for name, swarm_variate in self._swarm_variates.items()}
        )
        return {name + CONTROL_VARIATE_SUFFIX: variate for name, variate in variates.items()}

    def on_weights_loaded(self, weights: Mapping[str, Any]) -> None:
        super().on_weights_loaded(weights)
        if self._steps:
            means = self._mean_gradients()  # The means of a diverged interval would corrupt all later intervals.
            self._local_variates = means if all(mean.isfinite().all() for mean in means.values()) else None
        for name, variate in self._swarm_variates.items():
            variate.copy_(torch.as_tensor(weights[name + CONTROL_VARIATE_SUFFIX], device="cpu"))
        if not any(variate.any() for variate in self._swarm_variates.values()):
            self._local_variates = None  # All updates were withheld, so the correction would cancel the gradient.
        self._corrections, self._gradient_sums, self._steps = {}, {}, 0

    def _correct_gradients(self, gradients: Mapping[str, Tensor], scale: float) -> None:
        self._steps += 1
        for name, gradient in gradients.items():
            if name not in self._gradient_sums:
                self._gradient_sums[name] = torch.zeros_like(gradient, dtype=self._swarm_variates[name].dtype)
                if self._local_variates is not None:
                    self._corrections[name] = (
                        (self._swarm_variates[name] - self._local_variates[name]).view(gradient.shape).to(gradient)
                    )
            self._gradient_sums[name].add_(gradient, alpha=1 / scale)
            if self._local_variates is not None:
                gradient.add_(self._corrections[name], alpha=scale)


class Ditto(FedProx):
    """The Ditto method, which trains a personal model alongside the swarm's model.

    The swarm's model is trained as usual. The personal model v is trained on the same batches with the gradient g +
    lambda (v - z), where z is the last loaded weights. It starts as a copy of the swarm's model and has its own running
    statistics and optimizer state. The two models take turns in one module, because that is the module that the user's
    step trains.

    See T. Li et al., "Ditto: fair and robust federated learning through personalization", 2021.
    """

    _inactive_tensors: list[Tensor] | None = None
    """The tensors of whichever model is not currently in the module."""
    _is_personal = False
    _was_read = False
    """Whether a peer has read the personal model, and so may replace it by an earlier copy."""
    _restored: Mapping[str, Tensor] = {}
    """The saved tensors of the personal model, until it is first used. Its other tensors are those of the swarm's model."""

    def attach(self, optimizer: Optimizer | Sequence[Optimizer] | None) -> None:
        super().attach(optimizer)
        self._inactive_optimizer_state: defaultdict[Tensor, Any] = defaultdict(dict)

    def reset(self) -> None:
        self._inactive_optimizer_state = defaultdict(dict)  # The personal model itself belongs to the member.

    def get_extra_tensors(self) -> dict[str, Tensor]:
        if self._is_personal:
            raise ConfigError(
                "Cannot read the shared model's weights while Ditto's personalized model is active.",
                "Exit the `with learner.personal():` block first.",
            )
        return super().get_extra_tensors()

    def get_personal_model(self) -> Mapping[str, Tensor]:
        self._was_read = True
        if self._inactive_tensors is None:
            return self._restored
        pairs = zip(self._swappable_by_name().items(), self._inactive_tensors, strict=True)
        return {
            name: personal
            for (name, own), personal in pairs
            if own.requires_grad or not isinstance(own, torch.nn.Parameter)
        }

    def set_personal_model(self, tensors: Mapping[str, Tensor]) -> None:
        if self._inactive_tensors is not None and not self._was_read:  # The program has loaded a personal model itself.
            return
        own = self._swappable_by_name()
        for name, tensor in tensors.items():
            if name not in own or own[name].shape != tensor.shape:
                raise SchemaMismatch(f"The model no longer trains a tensor {name} of the shape {[*tensor.shape]}.")
        if self._inactive_tensors is None:
            self._restored = tensors
        else:
            self._inactive_tensors = [*map(tensors.get, own, self._inactive_tensors)]

    def train_batch(self, step: Callable[[], object]) -> None:
        self._get_anchor()
        with self.personal():
            step()
        step()

    def _correct_gradients(self, gradients: Mapping[str, Tensor], scale: float) -> None:
        if self._is_personal:
            super()._correct_gradients(gradients, scale)

    @contextmanager
    def personal(self) -> Iterator[None]:
        if self._is_personal:
            yield
            return
        tensors = self._swappable_tensors()
        # Fork the generator, so that the personal model's random draws, such as dropout, do not affect the swarm's
        # model.
        with torch.random.fork_rng(devices={tensor.device for tensor in tensors if tensor.is_cuda}):
            self._swap_models(tensors)
            try:
                yield
            finally:
                self._swap_models(self._swappable_tensors())

    def _swappable_tensors(self) -> list[Tensor]:
        return [tensor.data for tensor in self._swappable_by_name().values()]

    def _swappable_by_name(self) -> dict[str, Tensor]:
        """Return the tensors to swap between Ditto's personal model and the swarm's model.

        These are the optimizer's parameters and the persistent buffers, except those of feature scalers, which both
        models share.
        """
        if self._inactive_tensors is None:
            named = TensorNames(self._module)
            parameters = (tensor for group in self._optimizer.param_groups for tensor in group["params"])
            self._trained_parameters = {
                (named.list_names(tensor) or [f"#{index}"])[-1]: tensor for index, tensor in enumerate(parameters)
            }
            self._buffers = {
                names[0]: (layer, attribute)
                for layer in self._module.modules()
                for attribute, buffer in layer.named_buffers(recurse=False)
                if not isinstance(layer, ScalerLayer) and (names := named.list_names(buffer))
            }
        return self._trained_parameters | {name: getattr(*place) for name, place in self._buffers.items()}

    def _swap_models(self, tensors: list[Tensor]) -> None:
        outgoing = [current.clone() for current in tensors]
        if self._inactive_tensors is None:
            self._inactive_tensors = [*map(self._restored.get, self._swappable_by_name(), outgoing)]
            self._restored = {}
        for tensor, incoming in zip(tensors, self._inactive_tensors, strict=True):
            tensor.copy_(incoming)
        self._optimizer.state, self._inactive_optimizer_state = self._inactive_optimizer_state, self._optimizer.state
        self._inactive_tensors, self._is_personal = outgoing, not self._is_personal


TRAINING_METHOD_CLASSES: Mapping[str, type[FedAvg]] = {
    "fedavg": FedAvg, "fedprox": FedProx, "scaffold": Scaffold, "ditto": Ditto, "fedbn": FedAvg,
}  # fmt: skip
"""The class that implements each training method other than `auto`, by the method's name."""


def find_local_tensors(method: TrainingMethod, module: torch.nn.Module) -> list[Tensor]:
    """Return the tensors that the training method keeps local to each member.

    FedBN keeps the scale, shift and running statistics of each batch normalization layer. See X. Li et al., "FedBN:
    federated learning on non-IID features via local batch normalization", 2021.

    Raises:
        ConfigError: If the method is FedBN and the model has no batch normalization layer.
    """
    if method.name != "fedbn":
        return []
    layers = [layer for layer in module.modules() if isinstance(layer, _BatchNorm) and layer is not module]
    if not layers:
        raise ConfigError(
            'method="fedbn" keeps BatchNorm layers local to each member, but the model has no BatchNorm layers.',
            'Add BatchNorm layers, or keep other layers local by name, for example: share="!head.*".',
        )
    return [tensor for layer in layers for tensor in (*layer.parameters(), *layer.buffers())]
