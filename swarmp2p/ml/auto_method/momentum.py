"""Nesterov momentum across merges, whose coefficient follows from the last three merged models.

Members resume from z + beta (z - g), where z is the merged model and g its predecessor. A steady step thereby grows by
the *gain* 1 / (1 - beta). The gain rises with each merge, and falls when training turns back against the swarm's previous
direction. Members pass beta on in their updates, so the next model says how much of its change was momentum and how much
was training. All state is in the models, so all members agree, also after a restart or a rollback.
"""

import math
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np

from swarmp2p.common.files import pwrite_all
from swarmp2p.core.tensor_schema import ModelFileSchema
from swarmp2p.ml.auto_method.floor import find_floors
from swarmp2p.ml.auto_method.momentum_limits import MomentumBudget
from swarmp2p.ml.auto_method.running_means import lay_out_running_means
from swarmp2p.ml.merge.apply_rules import MergedModelAdoptionRule, extrapolate_model
from swarmp2p.ml.merge.buffers import non_trainable_tensor_names
from swarmp2p.ml.merge.chunk_layout import TensorElementRange, iter_tensor_element_batches, read_in_compute_dtype
from swarmp2p.ml.merge.floats import FLOATS
from swarmp2p.ml.merge.mean_rules import AdaptiveServerOptimizer, FedAvgM
from swarmp2p.ml.merge.method_tensors import BUDGET_TENSOR, MOMENTUM_TENSOR, RUNNING_MEANS_TENSOR, uses_auto
from swarmp2p.ml.merge.rule import Rule
from swarmp2p.ml.merge.tensors import memory_map_model_file

MAX_MOMENTUM = 0.9
MAX_GAIN_PER_MERGE = 2.0
INITIAL_GAIN = 2.0
NEUTRAL_COSINE = -0.25
"""The cosine at which the gain stays as it is. Noise alone makes it slightly negative."""
MAX_MULTIPLE_OF_TRAINING = 9.0
"""The longest extrapolation, relative to the change by training. Momentum thus ends with a learning rate schedule."""
MAX_SHARE_OF_MODEL = 0.06
"""The longest extrapolation, relative to the norm of the trained tensors."""


class MergeGeometry(NamedTuple):
    """The norms of a merged model, of its change, and of the part of that change that came from training.

    `cosine` compares the last with the previous model's change, and is None if either is zero.
    """

    model: float
    change: float
    training: float
    cosine: float | None


def next_momentum(momentum: float, merge: MergeGeometry) -> float:
    """Return the coefficient with which to extrapolate a model that was itself trained with `momentum`."""
    if not merge.change or not merge.training:
        return 0.0
    gain = 1 / (1 - momentum)
    if merge.cosine is None:
        gain = max(gain, INITIAL_GAIN)
    else:
        gain = max(1.0, min(gain + MAX_GAIN_PER_MERGE, gain * math.exp(merge.cosine - NEUTRAL_COSINE)))
    longest = min(MAX_MULTIPLE_OF_TRAINING * merge.training, MAX_SHARE_OF_MODEL * merge.model)
    return min(1 - 1 / gain, MAX_MOMENTUM, longest / merge.change)


def _measure_merge(models: Sequence[Path], momentum: float, weights: ModelFileSchema) -> MergeGeometry:
    files = [memory_map_model_file(path) for path in models]
    untrained = non_trainable_tensor_names(weights)
    sums = np.zeros(5)
    for part in iter_tensor_element_batches(weights):
        if part.tensor.dtype in FLOATS and part.tensor.name not in untrained:
            model, parent, grandparent = (read_in_compute_dtype(part, file).astype(np.float64) for file in files)
            change = model - parent
            earlier = parent - grandparent
            training = change - momentum * earlier
            pairs = (model, model), (change, change), (training, training), (earlier, earlier), (training, earlier)
            sums += [np.einsum("i,i->", *pair) for pair in pairs]
    model_norm, change_norm, training_norm, earlier_norm = np.sqrt(sums[:4]).tolist()
    lengths = training_norm * earlier_norm
    return MergeGeometry(model_norm, change_norm, training_norm, float(sums[4] / lengths) if lengths else None)


def _find_followers(schema: ModelFileSchema) -> list[str]:
    """Return the running means that get the momentum, in order. A model without room for their additions has none."""
    tensors = schema.by_name()
    places = lay_out_running_means(tensors)
    vector = tensors.get(RUNNING_MEANS_TENSOR)
    length = max((place.stop for place in places.values()), default=0)
    return [*places] if vector and (vector.dtype, vector.shape) == ("F32", (length,)) else []


class AdaptiveMomentumRule(MergedModelAdoptionRule):
    """The apply rule of a swarm that uses `auto`, and whose rounds have `interval` batches."""

    NAME = "auto"
    replaces_weights = False
    heads = 2

    def __init__(self, interval: int) -> None:
        super().__init__()
        self._interval = interval

    def extrapolate(self, ancestors: Sequence[Path], merged: Path, out: Path, *, rows: int = 0) -> None:
        model = memory_map_model_file(merged)
        tensors = model.schema.by_name()
        (claimed,) = model.read(TensorElementRange(tensors[MOMENTUM_TENSOR], 0, 1)).tolist()
        momentum = min(max(claimed, 0.0), MAX_MOMENTUM)
        merge = _measure_merge([merged, ancestors[0], ancestors[-1]], momentum, model.schema)
        momentum = next_momentum(momentum, merge)
        stored = model.read(TensorElementRange(tensors[BUDGET_TENSOR], 0, len(MomentumBudget._fields))).tolist()
        budget = MomentumBudget(*stored).with_rows(rows)
        if momentum > 0:
            momentum, budget = budget.spend(momentum, self._interval, merge.change / merge.model, merge.cosine)
        state = {BUDGET_TENSOR: np.array(budget, "<i8").tobytes(), MOMENTUM_TENSOR: np.array(momentum, "<f4").tobytes()}
        followers = _find_followers(model.schema)
        extrapolate_model(ancestors[0], merged, out, momentum, find_floors(model), followers)
        if followers:
            means = [TensorElementRange(tensors[name], 0, math.prod(tensors[name].shape)) for name in followers]
            start = memory_map_model_file(out)
            additions = [read_in_compute_dtype(mean, start) - read_in_compute_dtype(mean, model) for mean in means]
            state[RUNNING_MEANS_TENSOR] = np.concatenate(additions).astype("<f4").tobytes()
        with out.open("r+b") as file:
            for name, values in state.items():
                pwrite_all(file.fileno(), values, tensors[name].start)


def effective_apply_rule(
    agreed: MergedModelAdoptionRule, rule: Rule, model: ModelFileSchema, *, interval: int, allows_momentum: bool
) -> MergedModelAdoptionRule:
    """Return the apply rule that members follow. `auto` leaves momentum to terms that have a server optimizer or an
    apply rule of their own, and has none without `allows_momentum`, for members that must resume from the merged model.
    """
    has_own_momentum = uses_auto(model) and is_plain_averaging(agreed, rule) and allows_momentum
    return AdaptiveMomentumRule(interval) if has_own_momentum else agreed


def is_plain_averaging(apply_rule: MergedModelAdoptionRule, rule: Rule) -> bool:
    """Return whether neither rule extrapolates beyond the members' updates or mixes in local weights."""
    return (
        apply_rule.replaces_weights
        and not rule.TRAINED_ONLY
        and not isinstance(rule, FedAvgM | AdaptiveServerOptimizer)
    )
