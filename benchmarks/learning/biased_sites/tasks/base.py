"""The description of a task, and the parts that several tasks share."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, Literal

import pandas as pd
import torch
from torch import Tensor, nn

from benchmarks.learning.biased_sites.encoding import encode_columns

HIDDEN_UNITS = 64
DEFAULT_RATES = {"SGD": 0.1, "momentum": 0.01, "Adam": 0.001, "AdamW": 0.001}


@dataclass(frozen=True)
class Task:
    """A dataset, and how one would train on it at a single site.

    Attributes:
        sources: The origin of each row, such as its hospital, if the dataset has one.
        rates: The learning rate of each optimizer.
        rounds: The number of rounds in the scenarios that do not set their own.
        schedule: The decay of the learning rate: "linear" as in the Transformers `Trainer`, or "cosine" after a warmup.
            With either, the gradients are also clipped to a norm of 1.
        is_time_series: Whether each source's rows are in the order of time, so that the last ones must be the test.
    """

    x: Tensor
    y: Tensor
    make_model: Callable[[], nn.Module]
    sources: Any = None
    rates: Mapping[str, float] = field(default_factory=DEFAULT_RATES.copy)
    batch_size: int = 32
    rounds: int = 30
    schedule: Literal["linear", "cosine"] | None = None
    is_time_series: bool = False


def make_mlp(inputs: int, outputs: int) -> nn.Module:
    return nn.Sequential(nn.Linear(inputs, HIDDEN_UNITS), nn.ReLU(), nn.Linear(HIDDEN_UNITS, outputs))


def encode_table(table: pd.DataFrame) -> Tensor:
    """Return a table as a tensor of standardized numbers and one-hot categories."""
    return torch.tensor(encode_columns(table))
