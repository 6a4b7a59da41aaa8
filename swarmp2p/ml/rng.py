"""Separate random number generator state for each member of a simulation or of an in-memory swarm."""

import random
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import numpy as np


class IsolatedRng:
    """One member's private state of the global Python, NumPy and PyTorch random number generators.

    A member's random numbers therefore do not depend on how many other members there are or on what they draw. The
    calling program's random numbers are not affected either.

    Args:
        seed: The seed. The member draws the same numbers as a process that starts by passing it to `random.seed`,
            `numpy.random.seed` and `torch.manual_seed`.
    """

    def __init__(self, seed: int) -> None:
        self._seed = seed
        self._states: Mapping[str, Any] = {}

    @contextmanager
    def activate(self) -> Iterator[None]:
        """Switch the global generators to this member's state inside the block, and restore them afterward."""
        saved_states = _capture_global_rng_states()
        for name, (_, set_state, set_seed) in _get_rng_accessors_of_imported_libs().items():
            if name in self._states:
                set_state(self._states[name])
            else:
                set_seed(self._seed)
        try:
            yield
        finally:
            self._states = _capture_global_rng_states()
            for name, (_, set_state, _) in _get_rng_accessors_of_imported_libs().items():
                if name in saved_states:
                    set_state(saved_states[name])


def fingerprint_global_rngs() -> object:
    """Return a value that changes whenever one of the global generators is used."""

    def freeze(state: Any) -> object:
        if isinstance(state, list | tuple):
            return tuple(each if isinstance(each, int) else freeze(each) for each in state)
        return np.asarray(state).tobytes() if hasattr(state, "shape") else state

    return freeze([*_capture_global_rng_states().values()])


def _capture_global_rng_states() -> dict[str, Any]:
    return {name: get_state() for name, (get_state, _, _) in _get_rng_accessors_of_imported_libs().items()}


def _get_rng_accessors_of_imported_libs() -> dict[
    str, tuple[Callable[[], Any], Callable[[Any], object], Callable[[int], object]]
]:
    """Return the (get state, set state, seed) functions of each global generator that this process has loaded."""
    backends: dict[str, tuple[Callable[[], Any], Callable[[Any], object], Callable[[int], object]]] = {
        "random": (random.getstate, random.setstate, random.seed),
        "numpy": (np.random.get_state, np.random.set_state, lambda seed: np.random.seed(seed % 2**32)),
    }
    torch = sys.modules.get("torch")
    if torch is not None:
        backends["torch"] = torch.get_rng_state, torch.set_rng_state, torch.default_generator.manual_seed
        if torch.cuda.is_initialized():
            backends["cuda"] = torch.cuda.get_rng_state_all, torch.cuda.set_rng_state_all, torch.cuda.manual_seed_all
        if torch.backends.mps.is_available():
            backends["mps"] = torch.mps.get_rng_state, torch.mps.set_rng_state, torch.mps.manual_seed
    return backends


def seed_all(seed: int) -> None:
    """Seed all global generators as `IsolatedRng` does, for a member that runs in a process of its own."""
    for _, _, set_seed in _get_rng_accessors_of_imported_libs().values():
        set_seed(seed)
    if (torch := sys.modules.get("torch")) is not None:
        torch.manual_seed(seed)  # It also reaches the GPUs that have not been used yet.
