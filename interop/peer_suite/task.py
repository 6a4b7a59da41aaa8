"""The task that every member trains on, and the files that follow from it.

The mean is computed here from the specification's formula, and not with swarmp2p's merge rule.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

Values = NDArray[np.float32]

TENSOR_SHAPES = {"bias": (7,), "weight": (250, 1000)}
"""A model of four chunks, so that three slices differ in size and each of four members can lead one."""
HEADER_LENGTH_BYTES = 8


@dataclass(frozen=True)
class Share:
    """A member's part of the task: the number toward which it trains, and the weight of its updates."""

    target: int
    weight: int


def train(values: Values, target: int) -> Values:
    return (values + np.float32(target)) / np.float32(2)


class TaskLearner:
    def __init__(self, share: Share) -> None:
        generator = np.random.default_rng(0)
        self.weight = share.weight
        self._target = share.target
        self._tensors = {name: generator.standard_normal(shape, np.float32) for name, shape in TENSOR_SHAPES.items()}

    def train(self, interval: int) -> None:
        for _ in range(interval):
            self._tensors = {name: train(values, self._target) for name, values in self._tensors.items()}

    def evaluate(self) -> None:
        return None

    def get_weights(self) -> dict[str, Values]:
        return self._tensors

    def set_weights(self, weights: Mapping[str, Values]) -> None:
        self._tensors = {name: values.copy() for name, values in weights.items()}


def read_values(file: bytes) -> Values:
    """Return a copy of all values in a safetensors file of float32 tensors, in file order."""
    offset = HEADER_LENGTH_BYTES + int.from_bytes(file[:HEADER_LENGTH_BYTES], "little")
    return np.frombuffer(file, "<f4", offset=offset).copy()


def with_values(template: bytes, values: Values) -> bytes:
    return template[: -values.nbytes] + values.tobytes()


def expected_update(head: bytes, share: Share) -> bytes:
    return with_values(head, train(read_values(head), share.target))


def expected_model(head: bytes, shares: Sequence[Share]) -> bytes:
    """Return the merge of the members' updates. `shares` must be in ascending order of their addresses."""
    total = sum(share.weight for share in shares)
    values = read_values(head)
    mean = np.zeros_like(values)
    for share in shares:
        mean += np.float32(share.weight / total) * train(values, share.target)
    return with_values(head, mean)


def overwrite_in_each_chunk(file: bytes, value: float) -> bytes:
    """Return a file with `value` in every chunk, so that the merger of any slice comes across it."""
    values = read_values(file)
    values[::10_000] = value
    return with_values(file, values)


def overwrite_last_value(file: bytes, value: float) -> bytes:
    values = read_values(file)
    values[-1] = value
    return with_values(file, values)
