"""An inner member's settings for the outer swarm, and the checks that two swarms can be nested."""

import math
from collections.abc import Sequence
from dataclasses import KW_ONLY, dataclass
from numbers import Real
from pathlib import Path

from swarmp2p.common.files import anchor_path
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.merge.apply_rules import parse_model_adoption_rule
from swarmp2p.ml.merge.nesting import require_nestable_merge_rules
from swarmp2p.ml.merge.registry import rule_from_id
from swarmp2p.peer.events import StepHook
from swarmp2p.peer.options import DEFAULT_LISTEN_ADDRESSES, PeerOptions

DEFAULT_REPRESENTATIVE_TIMEOUT = 30.0
"""The default seconds of silence after which a speaker is replaced.

This is half of the usual `linger`, so that the successor of a dead speaker still gets the final model.
"""


@dataclass(frozen=True, slots=True)
class Outer:
    """The higher-level (outer) swarm in which this member's whole swarm takes part as one member, and the settings for
    doing so.

    Args:
        manifest: The path of the outer swarm's `swarm.toml`. That swarm must already be founded on chain.
        invitation: The file with which the outer swarm invited the contract that stands for this member's swarm (its
            delegate).
        listen: The addresses to listen on for the outer swarm while this member represents its swarm there, as the
            speaker.
        announce: The addresses at which outer members reach this one, if they differ from `listen`.
        patience: Seconds of silence from the speaker after which this member votes to replace it.
        on_step: A callback that is called just before each step that this member takes in the outer swarm.

    Raises:
        ConfigError: If an argument is invalid.
    """

    manifest: str | Path
    """The path of the outer swarm's founded `swarm.toml`."""
    invitation: str | Path
    """The file that invites the inner swarm's delegate. It identifies the delegate, so every start needs it."""
    _: KW_ONLY
    listen: Sequence[str] = DEFAULT_LISTEN_ADDRESSES
    """The addresses to listen on for the outer swarm while this member is the speaker, separate from its inner ones."""
    announce: Sequence[str] = ()
    patience: float = DEFAULT_REPRESENTATIVE_TIMEOUT
    """Seconds of silence from the speaker after which this member votes to replace it."""
    on_step: StepHook | None = None
    """A callback that is called just before each step that this member takes in the outer swarm.

    In addition to those of `StepHook`, there are three steps: "speak" registers the speaker's key, "bring" makes an
    outer model available to the inner swarm, and "begin" makes the inner swarm train from it.
    """

    def __post_init__(self) -> None:
        for name in ("manifest", "invitation"):
            if not isinstance(getattr(self, name), str | Path):
                raise ConfigError(
                    f"Invalid value for the outer swarm's `{name}`: {getattr(self, name)!r:.60}.", "Pass a file path."
                )
            object.__setattr__(self, name, anchor_path(getattr(self, name)))
        if not isinstance(self.patience, Real) or not 0 < self.patience < math.inf:
            raise ConfigError(
                f"Invalid value for `patience`: {self.patience!r:.60}.", "Pass a positive number of seconds."
            )
        PeerOptions(learner=None, listen=self.listen, announce=self.announce, on_step=self.on_step)


def compute_inner_rounds_per_outer_round(inner: Manifest, outer: Manifest) -> int:
    """Return how many rounds the swarm `inner` must merge for each round of the swarm `outer`, of which it is a member,
    to train the number of batches in the outer `sync_interval`.
    """
    return -(-outer.sync_interval // inner.sync_interval)


def require_nestable_swarms(inner: Manifest, outer: Manifest, rounds: int) -> None:
    """Raise `ConfigError` unless `inner` can be a member of `outer` with `rounds` inner merges per outer update."""
    if inner.chain_id != outer.chain_id:
        raise ConfigError(
            f"The inner swarm {inner.name!r} is on chain {inner.chain_id}, but the outer swarm {outer.name!r} "
            f"is on chain {outer.chain_id}.",
            "Create both swarms on the same blockchain, because the contract that links them must call both.",
        )
    if inner.contract == outer.contract:
        raise ConfigError(
            f"The swarm {inner.name!r} cannot be a member of itself.",
            "Pass the outer swarm's swarm.toml as the outer manifest.",
        )
    for manifest in (inner, outer):
        if manifest.contracts < 3:
            raise ConfigError(
                f"The swarm {manifest.name!r} uses contract version {manifest.contracts}, but nested swarms "
                f"require version 3 or later.",
                "Create a new swarm that starts from the old swarm's best model. See "
                "docs/guides/operations/migrate-a-contract.md.",
            )
    rule = rule_from_id(outer.rule)
    require_nestable_merge_rules(
        rule_from_id(inner.rule), rule, parse_model_adoption_rule(inner.apply), parse_model_adoption_rule(outer.apply)
    )
    # A rule that reads earlier models may add its own tensors, so its schema is checked later.
    if not rule.HEADS and inner.schema != outer.schema:
        raise schema_mismatch_error(inner, outer)
    if inner.max_rounds < rounds * outer.max_rounds:
        raise ConfigError(
            f"The inner swarm {inner.name!r} stops after {inner.max_rounds} rounds, but needs "
            f"{rounds * outer.max_rounds} rounds ({rounds} for each of the outer swarm's "
            f"{outer.max_rounds} rounds).",
            f"Create the inner swarm with max_rounds = {rounds * outer.max_rounds} or more, or choose fewer "
            f"inner rounds per outer round when you run `swarmp2p delegate new`.",
        )
    _require_compatible_manifests(inner, outer)


def schema_mismatch_error(inner: Manifest, outer: Manifest) -> ConfigError:
    """Return the error for an inner and an outer swarm whose models have different schemas."""
    return ConfigError(
        f"The models of the inner swarm {inner.name!r} and the outer swarm {outer.name!r} differ in tensor "
        f"names, shapes or dtypes.",
        "Create both swarms from the same initial model.",
    )


def _require_compatible_manifests(inner: Manifest, outer: Manifest) -> None:
    """Raise `ConfigError` unless the agreed settings of the swarm `inner` impose on its members everything that the
    swarm `outer`, which it joins, requires of its own.
    """
    if outer.rewards is not None:
        raise ConfigError(
            f"The outer swarm {outer.name!r} uses stakes or rewards, but an inner swarm cannot deposit a stake "
            f"or pass rewards on to its members.",
            "Remove the [rewards] section from the outer swarm's manifest. Inner swarms may have their own rewards.",
        )
    if outer.epsilon is not None and (inner.epsilon is None or inner.epsilon > outer.epsilon):
        raise ConfigError(
            f"The outer swarm {outer.name!r} requires differential privacy with epsilon = {outer.epsilon:g}, "
            f"but the inner swarm {inner.name!r} has a larger epsilon or none.",
            f"Create the inner swarm with an epsilon of {outer.epsilon:g} or less.",
        )
    if outer.program not in (None, inner.program):
        raise ConfigError(
            f"The inner swarm {inner.name!r} does not use the training script or data dictionary that the outer "
            f"swarm {outer.name!r} requires.",
            "Create the inner swarm with the same training script and data dictionary.",
        )
    if outer.public is False and inner.public is not False:
        raise ConfigError(
            f"The outer swarm {outer.name!r} keeps its models private, but the inner swarm {inner.name!r} "
            f"allows its members to publish models derived from them.",
            "Create the inner swarm with public = false too.",
        )
