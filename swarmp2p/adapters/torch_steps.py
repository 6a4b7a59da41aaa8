"""The observation of how many batches lie between two optimizer steps, which reveals gradient accumulation."""

import statistics
import weakref
from collections import deque

import torch

from swarmp2p.ml.torch_step_hook import steps, watch_all_optimizers

MIN_OBSERVED_STEPS = 4
MAX_OBSERVED_STEPS = 8


class OptimizerStepObserver:
    """An observer of a training loop. It knows nothing of a loop that updates its parameters without an optimizer."""

    def __init__(self) -> None:
        watch_all_optimizers()
        self._seen_steps: int | None = None
        self._batches: int | None = None
        """The batches since the last step, or None before the first one, which mixed precision may have delayed."""
        self._gaps: deque[int] = deque(maxlen=MAX_OBSERVED_STEPS)
        self.batches_per_step: int | None = None
        """The usual number of batches per step, once it is known."""
        self._optimizer: weakref.ref[torch.optim.Optimizer] | None = None

    @property
    def optimizer(self) -> torch.optim.Optimizer | None:
        """The optimizer that took the loop's latest step, if any."""
        return None if self._optimizer is None else self._optimizer()

    def ignore_other_steps(self) -> None:
        """Skip the steps since the last batch, which other simulated members have taken in this thread."""
        self._seen_steps = steps.count

    def after_batch(self) -> None:
        """Count a batch. Call this in the thread that has trained it."""
        has_stepped = self._seen_steps not in (None, steps.count)
        self._seen_steps = steps.count
        if self._batches is not None:
            self._batches += 1
            if has_stepped:
                self._gaps.append(self._batches)
        if has_stepped:
            self._optimizer = steps.last_optimizer
            self._batches = 0
            # The end of a short epoch can make every second gap shorter, so an odd number of gaps could mislead.
            if len(self._gaps) >= MIN_OBSERVED_STEPS and len(self._gaps) % 2 == 0:
                self.batches_per_step = statistics.median_high(self._gaps)
