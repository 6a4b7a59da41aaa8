"""The access to a PyTorch module and its optimizers that the training method `auto` needs."""

import weakref
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor
from torch.nn.modules.batchnorm import _BatchNorm
from torch.optim import Optimizer

from swarmp2p.adapters.torch_distributed import is_sharded
from swarmp2p.adapters.torch_master_weights import MasterWeights
from swarmp2p.adapters.torch_names import TensorNames
from swarmp2p.adapters.torch_non_iid_methods import FedAvg
from swarmp2p.ml.auto_method.batch_norm import BatchNormTensors
from swarmp2p.ml.auto_method.local_training import AdamState, AutoTraining
from swarmp2p.ml.auto_method.second_moments import Block, BlockReader, iter_blocks
from swarmp2p.ml.merge.floats import TensorElementArray
from swarmp2p.ml.merge.method_tensors import AUTO_TENSORS
from swarmp2p.ml.merge.training_methods import TrainingMethod
from swarmp2p.ml.torch_step_hook import list_used_optimizers, watch_all_optimizers, watch_next_steps

_BATCH_NORM_ATTRIBUTES = ("weight", "bias", "running_mean", "running_var")


class TorchAutoMethod(FedAvg):
    """The method `auto` for an unwrapped `module` whose tensors `shared_names` are shared.

    It finds the module's optimizers when they take their first step. With `is_private`, it reads only the attached one,
    and nothing else that could have seen the data without noise. A sharded module has neither whole moments nor whole
    BatchNorm layers, so it passes on the swarm's.
    """

    def __init__(
        self, module: torch.nn.Module, shared_names: Collection[str], masters: MasterWeights, *, is_private: bool
    ) -> None:
        tensor_names = TensorNames(module)
        own, parameters = tensor_names.tensors, tensor_names.find_parameters()
        super().__init__(
            TrainingMethod("auto"), module, {name: parameters[name] for name in parameters.keys() & shared_names}
        )
        self._masters = masters
        self._is_private = is_private
        self._attached: Sequence[Optimizer] = ()
        self._optimizers: Sequence[Optimizer] = ()
        self._latest_step: Callable[[], Any] = lambda: None
        self._own_optimizer: Callable[[], Optimizer | None] = lambda: None
        """The optimizer of this member's latest step. Simulated members may share a module, but not its optimizer."""
        watch_all_optimizers()
        self._attributes: dict[str, tuple[torch.nn.Module, str]] = {}
        batch_norms = {}
        for names, layer in () if is_private or is_sharded(module) else _find_batch_norms(module):
            if all(name in shared_names for name in names):
                batch_norms[names] = layer.eps
                self._attributes.update(zip(names, ((layer, key) for key in _BATCH_NORM_ATTRIBUTES), strict=True))
        shapes = {name: as_real(parameter).shape for name, parameter in self._shared.items()}
        self._training = AutoTraining(self, shapes, batch_norms)
        self._training.note_tensors({name: own[name] for name in own.keys() & shared_names})
        self.extra_names = self.optional_names = self._training.names

    def attach(self, optimizer: Optimizer | Sequence[Optimizer] | None) -> None:
        given = optimizer if isinstance(optimizer, Sequence) else [optimizer]
        self._attached = [each for each in given if isinstance(each, Optimizer)]
        for each in self._attached if self._is_private else ():
            for parameter in [key for key, state in each.state.items() if "exp_avg_sq" in state]:
                del each.state[parameter]

    def detach(self) -> None:
        self._attached = ()

    @contextmanager
    def _reaching_optimizers(self) -> Iterator[None]:
        """List the optimizers of the shared parameters, this member's and then the newest, and keep none alive afterward."""
        shared = {*map(self._masters.get_trained_tensor, self._shared.values())}
        used = () if self._is_private else filter(None, [self._own_optimizer(), *list_used_optimizers()])
        self._optimizers = [
            optimizer
            for optimizer in (*used, *self._attached)
            if any(not shared.isdisjoint(group["params"]) for group in optimizer.param_groups)
        ]
        try:
            yield
        finally:
            self._optimizers = ()

    def on_weights_loaded(self, weights: Mapping[str, Any]) -> None:
        self._training.on_weights_loaded(
            {name: torch.as_tensor(weights[name], device="cpu") for name in AUTO_TENSORS & weights.keys()}
        )

    def reset(self) -> None:
        self._training.reset()

    def before_training(self) -> None:
        with self._reaching_optimizers():
            self._training.before_training()
        self._latest_step = watch_next_steps()

    def adjusted_tensors(self) -> list[Tensor]:
        return [*map(self.tensor, self._attributes)]

    def get_extra_tensors(self) -> dict[str, Tensor]:
        if (optimizer := self._latest_step()) is not None:
            self._own_optimizer = weakref.ref(optimizer)
        self._latest_step = lambda: None
        with self._reaching_optimizers():
            tensors = self._training.update_tensors()
        return {
            name: torch.from_numpy(values)
            if name in AUTO_TENSORS
            else torch.from_numpy(values).to(self.tensor(name).dtype)
            for name, values in tensors.items()
        }

    # NetworkAccess

    def tensor(self, name: str) -> Any:
        return getattr(*self._attributes[name])

    def adam_state(self, name: str) -> AdamState | None:
        parameter = self._masters.get_trained_tensor(self._shared[name])
        for optimizer in self._optimizers:
            state = optimizer.state.get(parameter, {})
            moments = state.get("exp_avg"), state.get("exp_avg_sq")
            if all(type(each) is Tensor and each.shape == parameter.shape for each in moments) and state.get("step"):
                for group in optimizer.param_groups:
                    if "betas" in group and any(each is parameter for each in group["params"]):
                        first, second = map(as_real, moments)
                        return AdamState(first, second, 1 - float(group["betas"][1]) ** float(state["step"]))
        return None

    def has_momentum(self) -> bool:
        groups = [group for optimizer in self._optimizers for group in optimizer.param_groups]
        return not groups or any(group.get("momentum") != 0 for group in groups)

    def read(self, tensor: Tensor, block: Block = ()) -> TensorElementArray:
        return tensor.detach()[block].to("cpu", torch.promote_types(tensor.dtype, torch.float32)).numpy()

    def write(self, tensor: Tensor, values: BlockReader) -> None:
        for block in iter_blocks(tensor.shape):
            tensor.detach()[block].copy_(torch.as_tensor(values(block), device="cpu"))


def as_real(tensor: Tensor) -> Tensor:
    """Return a complex tensor as pairs of floats, which is how both Adam and the swarm treat it, and any other as it is."""
    return torch.view_as_real(tensor.detach()) if tensor.is_complex() else tensor


def _find_batch_norms(module: torch.nn.Module) -> list[tuple[BatchNormTensors[str], _BatchNorm]]:
    """Return the trained layers with their tensors' names. One that has several names is left as it is."""
    named = TensorNames(module)
    found = []
    for layer in module.modules():
        if isinstance(layer, _BatchNorm) and all(parameter.requires_grad for parameter in layer.parameters()):
            names = [named.list_names(getattr(layer, key)) for key in _BATCH_NORM_ATTRIBUTES]
            if all(len(each) == 1 for each in names):
                found.append((BatchNormTensors(*(name for (name,) in names)), layer))
    return found
