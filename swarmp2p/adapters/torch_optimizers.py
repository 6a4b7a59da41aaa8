"""The reset of the optimizers that train a PyTorch module."""

import gc

import torch
from torch.optim import Adagrad, Optimizer


def reset_optimizers(module: torch.nn.Module) -> None:
    """Give the module's parameters the state that they have in a new optimizer. Learning rates stay as they are."""
    parameters = {*module.parameters()}
    for optimizer in _find_optimizers():
        states = vars(optimizer).get("state") or {}  # A wrapper, such as Accelerate's, has none of its own.
        # Another thread may be changing an unrelated optimizer's state, so that is never iterated.
        for parameter in (each for each in parameters if each in states):
            if isinstance(optimizer, Adagrad):  # It creates its state in its constructor, and not in its first step.
                states[parameter]["step"].zero_()
                states[parameter]["sum"].fill_(optimizer.defaults["initial_accumulator_value"])
            else:
                del states[parameter]


def _find_optimizers() -> list[Optimizer]:
    """Search the whole process, because most programs never pass their optimizer, and parameters do not refer to it."""
    classes = [Optimizer]
    for parent in classes:
        classes.extend(parent.__subclasses__())
    gc.unfreeze()  # Frozen objects are not searched.
    # `gc.get_objects` would also hold on to tuples that other threads are still building, which makes those fail.
    return [item for item in gc.get_referrers(*classes) if issubclass(type(item), Optimizer)]
