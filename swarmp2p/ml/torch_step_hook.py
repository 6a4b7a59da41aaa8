"""A record of the steps that PyTorch's optimizers take in each thread, because most programs never pass their optimizer."""

import sys
import threading
import weakref
from collections import deque
from collections.abc import Callable
from functools import cache
from typing import Any

MAX_OPTIMIZERS_PER_BATCH = 8


class _ThreadSteps(threading.local):
    count = 0
    last_optimizer: weakref.ref[Any] | None = None

    def __init__(self) -> None:
        self.switches: deque[tuple[int, weakref.ref[Any]]] = deque(maxlen=MAX_OPTIMIZERS_PER_BATCH)
        """The latest steps whose optimizer differed from that of the step before, each with its number."""


steps = _ThreadSteps()
"""The number of steps that any optimizer has taken in the current thread, and the optimizer of the last one."""
_used_optimizers: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
"""The optimizers of all threads by `id`, in the order of their first steps."""


def _count_step(optimizer: object, *_: object) -> None:
    # A changing number would make the step compile again and again.
    if not sys.modules["torch"].compiler.is_compiling():
        steps.count += 1
        if steps.last_optimizer is None or steps.last_optimizer() is not optimizer:
            steps.last_optimizer = weakref.ref(optimizer)
            steps.switches.append((steps.count, steps.last_optimizer))
            _used_optimizers[id(optimizer)] = optimizer


@cache
def watch_all_optimizers() -> None:
    """Register one hook for the whole process, which must have imported PyTorch."""
    sys.modules["torch.optim.optimizer"].register_optimizer_step_pre_hook(_count_step)


def list_used_optimizers() -> list[Any]:
    """Return the optimizers that have taken a step since `watch_all_optimizers`, beginning with the newest."""
    references = _used_optimizers.valuerefs()  # Unlike an iteration, this allows other threads to add one.
    return [optimizer for reference in reversed(references) if (optimizer := reference()) is not None]


def watch_next_steps() -> Callable[[], object | None]:
    """Return a function that returns the optimizer of this thread's latest step from now on, if there has been any."""
    # The module alone would not do, because another thread may still be importing it.
    if hasattr(sys.modules.get("torch.optim.optimizer"), "register_optimizer_step_pre_hook"):
        watch_all_optimizers()
    count = steps.count
    return lambda: steps.last_optimizer() if steps.last_optimizer and steps.count != count else None
