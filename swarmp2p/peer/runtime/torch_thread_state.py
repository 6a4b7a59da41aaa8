"""PyTorch's per-thread settings, which a learner's worker threads take from the thread that opened the peer.

This module never imports PyTorch, and never initializes CUDA.
"""

import sys
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any

_AUTOCAST_DEVICE_TYPES = ("cpu", "cuda", "mps", "xpu")


@dataclass(frozen=True, slots=True)
class TorchThreadState:
    """A thread's current CUDA device, and the dtype of each type of device for which it has enabled autocast."""

    cuda_device: int | None = None
    autocast_dtypes: Mapping[str, Any] = field(default_factory=dict)

    @classmethod
    def capture(cls) -> "TorchThreadState":
        """Return the state of the current thread."""
        torch: Any = sys.modules.get("torch")
        with suppress(AttributeError):  # PyTorch is absent, is still being imported, or is older than 2.4.
            available = filter(torch.amp.is_autocast_available, _AUTOCAST_DEVICE_TYPES)
            return cls(
                torch.cuda.current_device() if torch.cuda.is_initialized() else None,
                {kind: torch.get_autocast_dtype(kind) for kind in available if torch.is_autocast_enabled(kind)},
            )
        return cls()

    @contextmanager
    def applied(self) -> Iterator[None]:
        """Give the current thread this state until the block ends, since other peers share the worker threads."""
        torch: Any = sys.modules.get("torch")
        with ExitStack() as stack:
            if self.cuda_device is not None:
                stack.enter_context(torch.cuda.device(self.cuda_device))
            for kind, dtype in self.autocast_dtypes.items():
                # The block spans many optimizer steps, and cached casts would keep the weights from before the first.
                stack.enter_context(torch.autocast(kind, dtype, cache_enabled=False))
            yield


opening_thread_state: ContextVar[TorchThreadState | None] = ContextVar("opening_thread_state", default=None)
"""The state of the thread that opened the peer, if the peer runs in a thread of its own."""
