"""The running means of BatchNorm layers, which take part in the momentum although no gradient trains them.

Such a mean follows the weights before its layer, and in Keras and Flax it does so about 100 batches late. If only the weights
had momentum, they would move up to ten times as far in that time, and the merged model would subtract an outdated mean. With
the same momentum, the mean lags no more than it does at a single site.

Only these layers qualify. A normalizer that averages all its inputs since the start would never forget an extrapolation.

An extrapolated model records in one vector what the momentum has added to these means. A member that has just joined or
restarted can thus recover the merged means too.
"""

import math
from collections.abc import Collection, Mapping
from typing import Any


def find_running_means(names: Collection[str]) -> set[str]:
    """Return those of a model's tensor `names` that PyTorch, Keras or Flax gives to a BatchNorm layer's mean."""
    return {name for name in names if _is_running_mean(name, names)}


def lay_out_running_means(tensors: Mapping[str, Any]) -> dict[str, slice]:
    """Return the place of each running mean in the vector of additions, in the order of their names."""
    places, start = {}, 0
    for name in sorted(find_running_means(tensors)):
        places[name] = slice(start, start := start + math.prod(tensors[name].shape))
    return places


def _is_running_mean(name: str, names: Collection[str]) -> bool:
    if name.endswith("running_mean"):
        return name.removesuffix("running_mean") + "num_batches_tracked" in names
    if name.endswith(".mean.value"):  # Flax NNX
        layer = name.removesuffix("mean.value")
        return f"{layer}scale.value" in names or f"{layer}bias.value" in names
    return name.endswith(".moving_mean") or (name.endswith(".mean") and "batch_stats" in name)
