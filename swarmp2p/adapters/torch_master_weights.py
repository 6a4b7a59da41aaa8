"""Master weights: copies of a module's parameters that an optimizer trains instead, usually in a higher precision.

Each step overwrites the parameters with these copies. A merged model that is loaded only into the module would therefore be
lost in the next step, and each member would in effect train alone.

`MasterWeights` gives the merged model to masters that have their parameters' shapes. `OverwriteCheck` stops a member whose
masters have any other form, such as one flat tensor.
"""

from collections.abc import Collection, Iterable, Sequence

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from swarmp2p.core.errors import LearnerFailed

SAMPLED_VALUES_PER_TENSOR = 256
MAX_OVERWRITTEN_DISTANCE = 0.5
"""An overwritten model's distance from the member's last update, as a fraction of its distance from the merged model."""


class MasterWeights:
    """The master weights of one member's module. Most training loops have none."""

    def __init__(self) -> None:
        self._masters: dict[Tensor, Tensor] = {}
        """Each parameter's master."""

    def find(self, optimizer: Optimizer, parameters: Iterable[Tensor]) -> None:
        """Recognize masters by their values, which training has just copied into `parameters`."""
        own = {id(each): each for each in parameters}
        trained = {id(each): each for each in _list_tensors([optimizer])}
        candidates = {key: each for key, each in own.items() if key not in trained}
        masters = {}
        for master in (each for key, each in trained.items() if key not in own):
            key = next((key for key, each in candidates.items() if _is_copy(master, each)), None)
            if key is None:
                # This optimizer belongs to another model. Its earlier matches were coincidences, such as two zero biases.
                return
            masters[candidates.pop(key)] = master
        self._masters |= masters

    def get_trained_tensor(self, parameter: Tensor) -> Tensor:
        """Return the tensor that an optimizer trains for `parameter`: its master, or else the parameter itself."""
        return self._masters.get(parameter, parameter)

    @torch.no_grad()
    def follow_parameters(self) -> None:
        """Give each master its parameter's value, plus the changes that are still too small for the parameter's precision."""
        for parameter, master in self._masters.items():
            remainder = master - master.to(parameter.dtype)
            master.copy_(parameter).add_(remainder.nan_to_num(0, 0, 0))


class OverwriteCheck:
    """A check that the first step after a merge continues from the merged model.

    It watches only a loop that has both parameters which no optimizer trains, and optimizers with unknown tensors. The
    member fails if those tensors have missed the merge, and the step then takes the parameters back to their earlier values.
    The latter alone would prove nothing, because a healthy step can return to a site's own optimum too.
    """

    def __init__(self) -> None:
        self._has_trained = False
        self._parameters: list[Tensor] = []
        """The parameters that no optimizer trains, neither directly nor through a known master."""
        self._unknown: list[Tensor] = []
        self._trained_sample = self._unknown_sample = torch.zeros(0, device="cpu")
        self._merged_sample: Tensor | None = None
        """The parameters' values before an interval's first step, until that step has been checked."""
        self._has_missed_merge: bool | None = None
        """Whether the unknown tensors were unchanged when that step began, or None before it."""
        self._hooks: list[RemovableHandle] = []
        self._is_overwritten = False

    def on_update(
        self, optimizers: Sequence[Optimizer], module: torch.nn.Module, masters: MasterWeights, shared: Iterable[Tensor]
    ) -> None:
        """Record the result of the training, or raise `LearnerFailed` if it has overwritten the `shared` parameters."""
        if self._is_overwritten:
            raise LearnerFailed(
                "The training step overwrites the merged model with this site's earlier weights, so "
                "this member would train alone. Its optimizer trains other tensors than the model's parameters.",
                "Give the optimizer the model's parameters, or one master for each, with that parameter's shape. Train "
                "any further tensors with another optimizer.",
            )
        if not self._has_trained:
            return
        self._has_trained = False
        trained = {id(each): each for each in _list_tensors(optimizers)}
        known = {id(masters.get_trained_tensor(each)) for each in module.parameters()}
        self._unknown = [each for key, each in trained.items() if key not in known and _is_plain(each)]
        self._parameters = [
            each
            for each in (shared if self._unknown else ())
            if id(masters.get_trained_tensor(each)) not in trained and _is_plain(each)
        ]
        if self._parameters:
            self._trained_sample, self._unknown_sample = _sample(self._parameters), _sample(self._unknown)

    def before_training(self, optimizers: Sequence[Optimizer]) -> None:
        """Watch the next step, which should start from the module's current values."""
        self._stop_watching()
        if self._parameters:
            self._merged_sample = _sample(self._parameters)
            self._hooks = [each.register_step_pre_hook(self._before_step) for each in optimizers]

    def _before_step(self, optimizer: Optimizer, *_: object) -> None:
        if self._has_missed_merge is None:
            self._has_missed_merge = torch.equal(_sample(self._unknown), self._unknown_sample)

    def after_batch(self) -> None:
        """Check the batch if it took the interval's first step."""
        self._has_trained = True
        if self._merged_sample is None or self._has_missed_merge is None:
            return
        current = _sample(self._parameters)
        limit = MAX_OVERWRITTEN_DISTANCE * torch.dist(current, self._merged_sample)
        if self._has_missed_merge and torch.dist(current, self._trained_sample) < limit:
            self._is_overwritten = True
        self._stop_watching()

    def _stop_watching(self) -> None:
        while self._hooks:
            self._hooks.pop().remove()
        self._merged_sample = self._has_missed_merge = None


def _list_tensors(optimizers: Iterable[Optimizer]) -> list[Tensor]:
    return [each for optimizer in optimizers for group in optimizer.param_groups for each in group["params"]]


def _sample(tensors: Collection[Tensor]) -> Tensor:
    """Return a copy of evenly spaced values of the tensors."""
    flat = (each.detach().real.reshape(-1) for each in tensors)
    return torch.cat([values[:: len(values) // SAMPLED_VALUES_PER_TENSOR | 1].cpu().double() for values in flat])


def _is_plain(tensor: Tensor) -> bool:
    """Return whether a tensor can be read as usual. A sharded one would communicate."""
    return type(tensor) in (Tensor, torch.nn.Parameter) and tensor.layout is torch.strided


def _is_copy(master: Tensor, parameter: Tensor) -> bool:
    is_plain = _is_plain(master) and _is_plain(parameter)
    return is_plain and master.shape == parameter.shape and torch.equal(master.detach().to(parameter), parameter)
