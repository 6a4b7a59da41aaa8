"""Unpredictable random numbers for a client that shares its process with the app's server code.

Flower and NVIDIA FLARE run the two in separate processes. Here, a seed in the server code, which every member can read,
would also determine the noise with which the client protects its data.
"""

import os
import random
import secrets
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import numpy as np

_TORCH_TWISTER_WORDS = slice(3, 3 + 624)
"""The position of the Mersenne Twister's words in `torch.get_rng_state()`, in units of 8 bytes."""


def seed_from_entropy() -> None:
    """Seed the global generators of Python, NumPy, PyTorch and TensorFlow from the operating system."""
    random.seed()
    np.random.seed()
    os.environ.pop("PL_GLOBAL_SEED", None)  # Lightning would restore the seed of `seed_everything` from it.
    if (tensorflow := sys.modules.get("tensorflow")) is not None:
        tensorflow.random.set_seed(None)
    if (torch := sys.modules.get("torch")) is not None:
        torch.manual_seed(secrets.randbits(63))  # This also covers GPUs that are not initialized yet.
        # The CPU's generator uses only 32 bits of a seed, which are few enough to try them all.
        state = torch.get_rng_state()
        words = state.numpy().view(np.uint64)[_TORCH_TWISTER_WORDS]
        words[:] = np.frombuffer(os.urandom(4 * len(words)), np.uint32)
        torch.set_rng_state(state)


@contextmanager
def private_randomness() -> Iterator[None]:
    """Seed the global generators from entropy for the block, and then restore those of Python, NumPy and PyTorch."""
    with ExitStack() as stack:
        stack.callback(random.setstate, random.getstate())
        stack.callback(np.random.set_state, np.random.get_state())
        if (torch := sys.modules.get("torch")) is not None:
            stack.callback(torch.set_rng_state, torch.get_rng_state())
            if torch.cuda.is_initialized():
                stack.callback(torch.cuda.set_rng_state_all, torch.cuda.get_rng_state_all())
        seed_from_entropy()
        yield
