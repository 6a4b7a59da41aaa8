"""The standard terms that a merge rule may be written with, and their translation into the terms of signed rule IDs."""

from importlib.metadata import entry_points

RULE_ENTRY_POINT_GROUP = "swarmp2p.merge_rules"
DEFAULT_DRAFT_RULE = "weighted_mean"
"""The rule of a draft that states none. It has no version, so the initial model chooses its codec."""
MASKED_SUMS_RULE = "weighted_mean;codec=masked;top=1;hides=sums"
"""The rule with which the members learn only the exact total of their sums."""


def normalize_rule_spelling(rule: str) -> str:
    """Replace `fedavg` with `weighted_mean`, and `codec=` with `wire=`, in a rule without whitespace.

    A third-party rule is left alone, because it may define these words itself.
    """
    name = rule.partition(";")[0].partition("/")[0]
    normalized = rule.replace(";codec=", ";wire=")
    if name == "fedavg":
        normalized = "weighted_mean" + normalized.removeprefix(name)
    if normalized == rule or ";package=" in rule or entry_points(group=RULE_ENTRY_POINT_GROUP, name=name):
        return rule
    return normalized
