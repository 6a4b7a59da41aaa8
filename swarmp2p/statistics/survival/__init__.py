"""Federated Kaplan-Meier curves and Cox models that equal those of the pooled data (see docs/guides/training/survival.md)."""

from swarmp2p.statistics.survival.cox import CoxLearner, StratifiedCoxLearner, read_cox
from swarmp2p.statistics.survival.cox_model import CoxModel
from swarmp2p.statistics.survival.kaplan_meier import KaplanMeier, KaplanMeierLearner, read_kaplan_meier

__all__ = [
    "CoxLearner",
    "CoxModel",
    "KaplanMeier",
    "KaplanMeierLearner",
    "StratifiedCoxLearner",
    "read_cox",
    "read_kaplan_meier",
]
