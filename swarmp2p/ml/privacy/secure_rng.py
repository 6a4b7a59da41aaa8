"""Cryptographically secure random numbers for differential privacy.

The randomness that hides an example must be unpredictable, even from other outputs of the generator. PyTorch's
generators are not designed for that, and training scripts often seed them.
"""

import os
from typing import Any

import numpy as np
import numpy.typing as npt
from cryptography.hazmat.primitives.ciphers import Cipher
from cryptography.hazmat.primitives.ciphers.algorithms import AES
from cryptography.hazmat.primitives.ciphers.modes import CTR


class SecureRng:
    """A cryptographically secure random number generator based on AES-256 in counter mode.

    The key comes from the operating system. Tests can pass a 32-byte `key` instead.
    """

    def __init__(self, key: bytes | None = None) -> None:
        self._stream = Cipher(AES(key or os.urandom(32)), CTR(bytes(16))).encryptor()

    def integers(self, count: int) -> npt.NDArray[np.int64]:
        """Return `count` uniform random integers from 0 to 2**52 - 1."""
        return np.frombuffer(self._stream.update(bytes(8 * count)), np.int64) & (2**52 - 1)

    def uniform(self, count: int) -> npt.NDArray[np.float64]:
        """Return `count` uniform random floats strictly between 0 and 1."""
        return to_open_unit_interval(self.integers(count).astype(np.float64))


def to_open_unit_interval[ArrayT: Any](values: ArrayT) -> ArrayT:
    """Map results of `SecureRng.integers`, given as a float64 array or tensor, in place to the interval (0, 1)."""
    values += 0.5
    values *= 2.0**-52
    return values
