"""The differential privacy budget, which bounds what others can learn about any one of a member's records."""

import math
import re
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from swarmp2p.common.files import anchor_path
from swarmp2p.core.errors import ConfigError

BUDGET_EXHAUSTED_AT_SPENT_FRACTION = 0.99
"""The spent fraction of a budget above which further training would consist of noise only."""


@dataclass(frozen=True, slots=True)
class PrivacyBudget:
    """An (epsilon, delta) differential privacy budget for all training on one dataset.

    Args:
        data: This member's name for the dataset. All training under this name on this machine, in any swarm, is
            recorded in one ledger and counts together, so always give the same data the same name. With None, only the
            current training run is counted.
        epsilon: The maximum privacy loss. An example is well hidden at 1, and hardly hidden above 10. With None, the
            value that the swarm agreed on applies.
        delta: The probability that the privacy loss exceeds epsilon. The default is 1 / (10 x examples).
        noise_multiplier: The standard deviation of the noise, in units of `max_grad_norm`. By default, it is chosen so
            that the budget lasts for `steps`.
        steps: The number of optimizer steps for which the budget should last. By default, it lasts until the swarm's
            last round.
        max_grad_norm: The maximum norm of an example's gradient. Larger gradients are scaled down.
        folder: The directory of the ledgers. The default is `swarmp2p/ledgers` in `$XDG_DATA_HOME`, or in
            `~/.local/share` if that variable is not set.

    Raises:
        ConfigError: The name is invalid, or a number is out of range.

    Example:
        ```python
        budget = PrivacyBudget("ward-3", epsilon=8)
        ```
    """

    data: str | None
    epsilon: float | None = None
    delta: float | None = None
    noise_multiplier: float | None = None
    steps: int | None = None
    max_grad_norm: float = 1.0
    folder: str | Path | None = None

    def __post_init__(self) -> None:
        object.__setattr__(self, "folder", anchor_path(self.folder))
        if self.data is not None and not (isinstance(self.data, str) and re.fullmatch(r"\w[\w. -]*", self.data)):
            raise ConfigError(
                f"Invalid dataset name for the privacy budget: data={self.data!r}.",
                "Use only letters, digits, dots, dashes and spaces, and start with a letter or digit.",
            )
        for name in ("epsilon", "noise_multiplier", "steps", "max_grad_norm"):
            value = getattr(self, name)
            if value is not None and not _is_between_zero_and_bound(value, math.inf):
                raise ConfigError(
                    f"Invalid value for `{name}` in the privacy budget: {value!r:.60}.", "Pass a positive number."
                )
        if self.delta is not None and not _is_between_zero_and_bound(self.delta, 1):
            raise ConfigError(
                f"Invalid value for `delta` in the privacy budget: {self.delta!r:.60}.",
                "Pass a positive probability that is much smaller than 1 / (number of examples).",
            )

    def delta_of(self, examples: int) -> float:
        """Return the delta that applies to a dataset.

        Args:
            examples: The number of examples in the dataset.

        Returns:
            `delta` if it is set, and 1 / (10 x examples) otherwise.
        """
        return self.delta or 1 / (10 * examples)


def _is_between_zero_and_bound(value: Any, upper_bound: float) -> bool:
    """Return whether `value` is a number, of any library's type, strictly between 0 and `upper_bound`."""
    try:
        return bool(0 < value < upper_bound)
    except (TypeError, ValueError, RuntimeError):
        return False


def require_budget_or_none(privacy: Any) -> None:
    """Raise `ConfigError` if a training script's `privacy` argument is neither a `PrivacyBudget` nor None."""
    if privacy is not None and not isinstance(privacy, PrivacyBudget):
        raise ConfigError(
            f"`privacy` must be a PrivacyBudget or None, not {privacy!r:.60}.",
            'For example, pass privacy=PrivacyBudget("ward-3", epsilon=8).',
        )


def resolve_privacy_budget(local_budget: PrivacyBudget | None, epsilon: float | None) -> PrivacyBudget | None:
    """Combine a member's own budget with the epsilon that its swarm agreed on, if any.

    Returns:
        The budget to train with, or None if the member does not train privately.

    Raises:
        ConfigError: The swarm agreed on an epsilon, and the member has no budget or a larger epsilon, or the member has
            a budget for which nobody states an epsilon.
    """
    if epsilon is None:
        if local_budget is not None and local_budget.epsilon is None:
            raise ConfigError(
                "Neither the privacy budget nor the swarm's settings have an epsilon, so the training would not be private.",
                f"Set one, as in PrivacyBudget({local_budget.data!r}, epsilon=8), or as `privacy.epsilon` in the draft.",
            )
        return local_budget
    if local_budget is None:
        raise ConfigError(
            f"This swarm requires differential privacy with epsilon={epsilon:g}, but this member has no privacy budget.",
            "Pass privacy=PrivacyBudget(…) in your training code.",
        )
    if local_budget.epsilon is None:
        return replace(local_budget, epsilon=epsilon)
    if local_budget.epsilon > epsilon:
        raise ConfigError(
            f"Your privacy budget has epsilon={local_budget.epsilon:g}, but this swarm allows at most {epsilon:g}.",
            f"Set epsilon={epsilon:g} or less in PrivacyBudget(…).",
        )
    return local_budget
