"""The count of a training loop's optimizer steps, in which a batch that only accumulates gradients has no part."""

import weakref

import torch

from swarmp2p.ml.torch_step_hook import steps, watch_all_optimizers

MAX_BATCHES_PER_STEP = 1024
"""The number of batches without a step after which a loop is taken to update its parameters in another way."""


class OptimizerStepObserver:
    """An observer of a training loop. Each batch counts as a step until an optimizer has been seen to take one."""

    def __init__(self) -> None:
        watch_all_optimizers()
        self._seen_steps = steps.count
        self._batches_since_step: int | None = None
        """None as long as the loop seems to have no optimizer."""
        self._optimizer: weakref.ref[torch.optim.Optimizer] | None = None
        self._optimizers: weakref.WeakValueDictionary[int, torch.optim.Optimizer] = weakref.WeakValueDictionary()

    @property
    def optimizer(self) -> torch.optim.Optimizer | None:
        """The optimizer that took the loop's latest step, if any."""
        return None if self._optimizer is None else self._optimizer()

    def list_optimizers(self) -> list[torch.optim.Optimizer]:
        """Return all optimizers that have taken a step in the loop."""
        return [*self._optimizers.values()]

    def ignore_other_steps(self) -> None:
        """Skip the steps since the last batch, which an evaluation or other simulated members have taken in this thread."""
        self._seen_steps = steps.count

    def count_batch(self, counted: int) -> int:
        """Return the interval's steps after a batch that followed `counted` ones. Call this in the thread that trained it."""
        earlier_steps, self._seen_steps = self._seen_steps, steps.count
        if earlier_steps != steps.count:
            if steps.count - earlier_steps > 1 or self._optimizer is not steps.last_optimizer:
                self._note_optimizers(earlier_steps)
            is_first = self._optimizer is None  # Then the batches that were counted so far have only accumulated.
            self._optimizer = steps.last_optimizer
            self._batches_since_step = 0
            return 1 if is_first else counted + 1
        if self._batches_since_step is None or self._batches_since_step >= MAX_BATCHES_PER_STEP:
            return counted + 1
        self._batches_since_step += 1
        return counted

    def _note_optimizers(self, earlier_steps: int) -> None:
        switched = [reference for number, reference in steps.switches if number > earlier_steps]
        for reference in filter(None, [*switched, steps.last_optimizer]):
            if (optimizer := reference()) is not None:
                self._optimizers[id(optimizer)] = optimizer
