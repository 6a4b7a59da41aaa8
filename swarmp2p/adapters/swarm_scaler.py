"""The `swarm_scaler` factory, which creates the right scaler for PyTorch tensors or for other tables."""

import sys
from typing import TYPE_CHECKING, Any, overload

from swarmp2p.adapters.feature_scaler import SwarmScaler

if TYPE_CHECKING:
    import torch

    from swarmp2p.adapters.torch_feature_scaler import ScalerLayer


@overload
def swarm_scaler(
    x: "torch.Tensor", *, fill_missing: bool = False, robust: bool = False, send_small_groups: bool = False
) -> "ScalerLayer": ...


@overload
def swarm_scaler(
    x: Any, *, fill_missing: bool = False, robust: bool = False, send_small_groups: bool = False
) -> "SwarmScaler": ...


def swarm_scaler(x: Any, *, fill_missing: bool = False, robust: bool = False, send_small_groups: bool = False) -> Any:
    """Create a scaler that standardizes each column with the mean and standard deviation of all members' data.

    The result is what scikit-learn's `StandardScaler` would give on the pooled data. The scaler starts with the
    statistics of `x`, which are shared along with the weights. The first merge turns them into the swarm's statistics.
    These equal those of the pooled data if every member's weight is its number of rows.

    After that merge, the statistics stay fixed, as for any model that was trained with its scaler. Only columns in
    which no member has had two different values can still change.

    Args:
        x: This member's training data as a table, with NaN for missing values. Without rows, the scaler has no
            statistics until it loads a model.
        fill_missing: Whether missing values become 0, which is the swarm's mean, instead of staying NaN.
        robust: Whether to limit the influence of mistyped values. Each member then winsorizes its columns before it
            computes their statistics, and scaled values are clipped to ±8. All members must make the same choice, and so
            must a program that loads the model.
        send_small_groups: Whether this member consents to statistics of fewer than ten rows. Otherwise, it leaves out
            the values of a column that fewer rows have, and logs that. In a project, only `own.toml` can consent.

    Returns:
        A `ScalerLayer` to use as a model's first layer if `x` is a PyTorch tensor, and otherwise a `SwarmScaler`.

    Raises:
        ConfigError: If `x` is not a numeric table or contains an infinite value.

    Example:
        ```python
        model = torch.nn.Sequential(swarm_scaler(x), torch.nn.Linear(x.shape[1], 2))
        ```
    """
    torch = sys.modules.get("torch")
    if torch is not None and isinstance(x, torch.Tensor):
        from swarmp2p.adapters.torch_feature_scaler import ScalerLayer

        return ScalerLayer(
            SwarmScaler(
                x.detach().cpu().numpy(), fill_missing=fill_missing, robust=robust, send_small_groups=send_small_groups
            )
        )
    return SwarmScaler(x, fill_missing=fill_missing, robust=robust, send_small_groups=send_small_groups)
