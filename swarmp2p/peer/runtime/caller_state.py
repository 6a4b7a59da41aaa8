"""The settings that a learner's thread takes from the thread that opened the peer.

These are the context variables, in which PyTorch's compiler and NumPy keep settings, and PyTorch's per-thread state. This
module imports neither library, and initializes CUDA only if that is the default device.
"""

import sys
from collections.abc import Collection, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from contextvars import Context, ContextVar, copy_context
from dataclasses import dataclass, field
from typing import Any

_AUTOCAST_DEVICE_TYPES = ("cpu", "cuda", "mps", "xpu")


@dataclass(frozen=True, slots=True)
class TorchThreadState:
    """A thread's current CUDA device, its default device, and the dtype of each type of device for which it has enabled
    autocast.
    """

    cuda_device: int | None = None
    autocast_dtypes: Mapping[str, Any] = field(default_factory=dict)
    default_device: Any = None
    """The device of new tensors, or None if that is the CPU. Setting it slows every operation a little."""

    @classmethod
    def capture(cls) -> "TorchThreadState":
        """Return the state of the current thread."""
        torch: Any = sys.modules.get("torch")
        with suppress(AttributeError):  # PyTorch is absent, is still being imported, or is older than 2.4.
            available = filter(torch.amp.is_autocast_available, _AUTOCAST_DEVICE_TYPES)
            default_device = torch.get_default_device()
            return cls(
                torch.cuda.current_device() if torch.cuda.is_initialized() else None,
                {kind: torch.get_autocast_dtype(kind) for kind in available if torch.is_autocast_enabled(kind)},
                None if default_device == torch.device("cpu") else default_device,
            )
        return cls()

    @contextmanager
    def applied(self) -> Iterator[None]:
        """Give the current thread this state until the block ends, since the learner's next peer may have another one."""
        torch: Any = sys.modules.get("torch")
        with ExitStack() as stack:
            if self.cuda_device is not None:
                stack.enter_context(torch.cuda.device(self.cuda_device))
            if self.default_device is not None:
                torch.set_default_device(self.default_device)
                stack.callback(torch.set_default_device, None)
            for kind, dtype in self.autocast_dtypes.items():
                # The block spans many optimizer steps, and cached casts would keep the weights from before the first.
                stack.enter_context(torch.autocast(kind, dtype, cache_enabled=False))
            yield


@dataclass(frozen=True, slots=True)
class CallerState:
    """The context variables and the PyTorch state of the code that opened a peer."""

    context: Context
    torch: TorchThreadState

    @classmethod
    def capture(cls) -> "CallerState":
        """Return the state of the thread that opened the peer, with a copy of its context that the caller may change."""
        opener = opening_thread_state.get()
        if opener is None:
            return cls(copy_context(), TorchThreadState.capture())
        context = opener.context.copy()
        for variable, value in copy_context().items():  # The peer has added variables of its own.
            context.run(variable.set, value)
        # A learner that opens a peer is that peer's caller.
        context.run(opening_thread_state.set, None)
        return cls(context, opener.torch)


opening_thread_state: ContextVar[CallerState | None] = ContextVar("opening_thread_state", default=None)
"""The state of the thread that opened the peer, if the peer runs in a thread of its own."""


def list_raised_numpy_errors() -> list[str]:
    """Return the kinds of floating-point errors for which NumPy raises an exception in the current context."""
    read_modes = getattr(sys.modules.get("numpy"), "geterr", dict)
    return [kind for kind, mode in read_modes().items() if mode == "raise"]


def numpy_error_mode(kinds: Collection[str], mode: str) -> AbstractContextManager[Any]:
    """Return a context manager in which NumPy treats these kinds of floating-point errors in another `mode`."""
    return sys.modules["numpy"].errstate(**dict.fromkeys(kinds, mode)) if kinds else nullcontext()
