"""The handling of a PyTorch module whose structure changes during training, as by pruning or an added layer."""

from collections.abc import Collection, Iterable

import torch
from torch.nn.utils.prune import BasePruningMethod

from swarmp2p.adapters.tensor_selection import SharedTensorSelector, select_shared_tensor_names
from swarmp2p.adapters.torch_names import TensorNames, to_shared_name
from swarmp2p.core.errors import LearnerFailed

BUILD_FIRST_HINT = (
    "Give the model its final structure before you pass it to the learner or callback, in a new experiment."
)


class ModuleStructure:
    """The tensors that a module has when it is given to a swarm, whose model keeps them for all rounds.

    Args:
        module: The unwrapped module.
        share: The selection of the tensors to share.
    """

    def __init__(self, module: torch.nn.Module, share: SharedTensorSelector) -> None:
        self._module = module
        self._share = share
        named = TensorNames(module)
        self._names = frozenset(named.tensors)
        self.binary_masks = named.collect_names(filter(_is_binary, _list_pruning_masks(module)))
        """The names of the pruning masks that hold only 0 and 1."""

    def require_unchanged(
        self, state: Collection[str], shared_keys: Iterable[str], optimizers: Iterable[torch.optim.Optimizer]
    ) -> None:
        """Raise `LearnerFailed` if the `state` dict lacks a shared tensor, or has a new trained one that `share` selects."""
        if missing := [key for key in shared_keys if key not in state]:
            hint = BUILD_FIRST_HINT
            if f"{missing[0]}_mask" in state:
                hint += (
                    " To prune during training, first call torch.nn.utils.prune.identity on each layer to be pruned."
                )
            raise LearnerFailed(f"The model no longer has the tensor {missing[0]}, which the swarm shares.", hint)
        if self._names.issuperset(map(to_shared_name, state)):
            return
        named = TensorNames(self._module)
        groups = (group for optimizer in optimizers for group in optimizer.param_groups)
        trained = named.collect_names(
            parameter
            for group in groups
            for parameter in group["params"]
            if parameter.requires_grad and self._names.isdisjoint(named.list_names(parameter))
        )
        if not trained:
            return
        if added := trained.intersection(select_shared_tensor_names(named.tensors, trained, self._share)):
            raise LearnerFailed(
                f"The parameter {min(added)} was added to the model later, so the swarm cannot merge it, and this "
                f"site would train it alone.",
                f'{BUILD_FIRST_HINT} To keep a layer personal, exclude it by name, as in share="!head.*".',
            )


def _list_pruning_masks(module: torch.nn.Module) -> list[torch.Tensor]:
    return [
        getattr(layer, f"{hook._tensor_name}_mask")
        for layer in module.modules()
        for hook in layer._forward_pre_hooks.values()
        if isinstance(hook, BasePruningMethod)
    ]


def _is_binary(mask: torch.Tensor) -> bool:
    return not mask.is_meta and bool(((mask == 0) | (mask == 1)).all())
