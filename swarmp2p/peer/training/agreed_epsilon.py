"""The checks that a learner applies the differential privacy budget on which its swarm has agreed.

They catch mistakes. Nobody can verify that a learner's own report is true.
"""

import logging
from collections.abc import Mapping
from numbers import Real

from swarmp2p.core.errors import ConfigError, LearnerFailed
from swarmp2p.ml.privacy.budget import PrivacyBudget, resolve_privacy_budget
from swarmp2p.peer.training.learner_capabilities import LearnerCapabilities

_log = logging.getLogger(__name__)


def require_private_learner(learner: object | None, epsilon: float | None) -> None:
    """Raise `ConfigError` unless a learner can train within the agreed `epsilon`, or does not train."""
    if epsilon is None or learner is None:
        return
    capabilities = LearnerCapabilities(learner)
    if capabilities.supports_privacy_budget:
        resolve_privacy_budget(capabilities.privacy_budget, epsilon)
    if capabilities.privacy_spent is None:
        raise ConfigError(
            f"This swarm requires differential privacy with epsilon={epsilon:g}, but this member's learner reports no "
            "privacy spending, so its updates would have no noise.",
            "Train with PyTorch and privacy=PrivacyBudget(…), or add noise in your own learner and give it the method "
            "`privacy_spent`. Otherwise, create the swarm without `epsilon`. See docs/guides/training/privacy.md.",
        )


def require_spending_within(learner: LearnerCapabilities, epsilon: float | None) -> None:
    """Raise `LearnerFailed` unless a learner that keeps its own account reports at most `epsilon` after its training."""
    if epsilon is None or learner.privacy_spent is None or learner.privacy_budget is not None:
        return
    report = learner.privacy_spent()
    spent = report.get("epsilon") if isinstance(report, Mapping) else None
    if not (isinstance(spent, Real) and 0 < float(spent) <= epsilon):
        raise LearnerFailed(
            f"This swarm requires differential privacy with epsilon={epsilon:g}, but after training, the learner's "
            f"`privacy_spent` returned {report!r:.100}. The update was not sent.",
            'Return the privacy loss so far under the key "epsilon", and set `finished` before it exceeds the limit.',
        )


def warn_of_unnamed_budget(learner: object | None) -> None:
    """Warn if a real peer's budget covers only this run."""
    budget = LearnerCapabilities(learner).privacy_budget
    if isinstance(budget, PrivacyBudget) and budget.data is None:
        _log.warning(
            "The differential privacy budget has no dataset name, so its accounting resets on every restart and "
            'may understate the privacy loss. Name the dataset, for example: PrivacyBudget("ward-3", …)'
        )
