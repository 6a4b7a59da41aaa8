"""The rules and settings that let one swarm be a member of another, in a simulation and among real peers."""

from swarmp2p.core.config import PeerSettings
from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.merge.apply_rules import MergedModelAdoptionRule
from swarmp2p.ml.merge.rule import Rule


def require_nestable_merge_rules(inner: Rule, outer: Rule, *apply_rules: MergedModelAdoptionRule) -> None:
    """Raise `ConfigError` unless two swarms' aggregation algorithms (merge rules), and their rules for which weights a
    member resumes from after a merge (apply rules), allow `inner` to be a member of `outer`.
    """
    if outer.wire.masked:
        raise ConfigError(
            "The outer swarm of a nested setup cannot use secure aggregation (wire=masked). Each inner swarm "
            "joins through a smart contract, and a contract cannot register the key needed to mask updates.",
            "Use secure aggregation in the inner swarms instead, to hide each member's update.",
        )
    if inner.HEADS:
        raise ConfigError(
            f"The inner swarm of a nested setup cannot use the aggregation rule {inner.id}. This rule compares "
            f"updates with the previous model, so it would mistake a model received from the outer swarm for "
            f"training progress.",
            "Use weighted_mean, a median or Krum in the inner swarm. The outer swarm may use this rule.",
        )
    if inner.wire.waits:
        codec = inner.wire.name.partition(".")[0]
        raise ConfigError(
            f"The inner swarm of a nested setup cannot use sparse updates (wire={codec}), because sparsification "
            "would drop most of the changes received from the outer swarm.",
            f"Choose another update codec for the inner swarm. The outer swarm may use wire={codec}.",
        )
    for rule in apply_rules:
        if not rule.replaces_weights:
            raise ConfigError(
                f"Nested swarms do not support the setting `apply` = {rule.id}, because members must replace their local "
                f"weights with each aggregated model.",
                'Remove `apply` from the manifests of both swarms. For momentum, set rule = "fedavgm" in the outer swarm.',
            )


def reject_speculative_training_options(settings: PeerSettings) -> None:
    """Raise `ConfigError` if the peer's `speculative` or `overlap` setting is on. In a swarm that is a member of
    another, they would start training before the model to train from is known.
    """
    for name in ("speculative", "overlap"):
        if getattr(settings, name):
            raise ConfigError(
                f"Nested swarms do not support the setting `{name}`, which would let members start training "
                f"before the outer swarm's model has arrived.",
                "Turn this setting off.",
            )
