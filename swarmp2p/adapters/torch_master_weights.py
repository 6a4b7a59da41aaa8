"""Master weights: copies of a module's parameters that an optimizer trains instead, usually in a higher precision.

Each step overwrites the parameters with these copies. A merged model that is loaded only into the module would therefore be
lost in the next step, and each member would in effect train alone.
"""

from collections.abc import Iterable

import torch
from torch import Tensor
from torch.optim import Optimizer


class MasterWeights:
    """The master weights of one member's module. Most training loops have none."""

    def __init__(self) -> None:
        self._masters: dict[Tensor, Tensor] = {}
        """Each parameter's master."""

    def find(self, optimizer: Optimizer | None, parameters: Iterable[Tensor]) -> None:
        """Recognize masters by their values, which training has just copied into `parameters`."""
        if optimizer is None:
            return
        own = {id(each): each for each in parameters}
        trained = {id(each): each for group in optimizer.param_groups for each in group["params"]}
        candidates = {key: each for key, each in own.items() if key not in trained}
        masters = {}
        for master in (each for key, each in trained.items() if key not in own):
            key = next((key for key, each in candidates.items() if _is_copy(master, each)), None)
            if key is None:
                # This optimizer belongs to another model. Its earlier matches were coincidences, such as two zero biases.
                return
            masters[candidates.pop(key)] = master
        self._masters = masters or self._masters

    def get_trained_tensor(self, parameter: Tensor) -> Tensor:
        """Return the tensor that an optimizer trains for `parameter`: its master, or else the parameter itself."""
        return self._masters.get(parameter, parameter)

    @torch.no_grad()
    def follow_parameters(self) -> None:
        """Give each master its parameter's value, plus the changes that are still too small for the parameter's precision."""
        for parameter, master in self._masters.items():
            remainder = master - master.to(parameter.dtype)
            master.copy_(parameter).add_(remainder.nan_to_num(0, 0, 0))


def _is_copy(master: Tensor, parameter: Tensor) -> bool:
    is_plain = {type(master), type(parameter)} <= {Tensor, torch.nn.Parameter}  # A sharded tensor would communicate.
    return is_plain and master.shape == parameter.shape and torch.equal(master.detach().to(parameter), parameter)
