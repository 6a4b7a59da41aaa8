"""Compatibility of inner and outer swarms, and validation of `Outer`."""

from dataclasses import replace
from typing import Any

import pytest
from multiformats import CID

from swarmp2p import ConfigError, NestedPeer, Outer, PeerSettings
from swarmp2p.control.terms.manifest import Manifest, Rewards
from swarmp2p.ml.merge.apply_rules import parse_model_adoption_rule
from swarmp2p.ml.merge.nesting import reject_speculative_training_options
from swarmp2p.ml.merge.registry import rule_from_draft
from swarmp2p.peer.nested.outer_swarm import compute_inner_rounds_per_outer_round, require_nestable_swarms
from swarmp2p.testing.local_swarm import local_draft

PROGRAM = CID.decode("bafkreihdwdcefgh4dqkjv67uzcmw7ojee6xedzdetojuzjevtenxquvyku")


def founded(number: int, **settings: Any) -> Manifest:
    if "rule" in settings:
        settings["rule"] = rule_from_draft(settings["rule"]).id
    draft = local_draft((bytes(20),), 4, 20 // number, ()).with_genesis(b"g" * 32, 100, b"s" * 32)
    return replace(draft.with_contract(1, bytes([number]) * 20), **settings)


@pytest.mark.parametrize(
    ("inner", "outer"),
    [
        ({"rule": "weighted_mean;wire=masked"}, {"rule": "coordinate_median;wire=sparse"}),
        ({"rule": "geometric_median;wire=int8"}, {"rule": "fedadam", "schema": b"m" * 32}),
        ({"epsilon": 2.0, "public": False, "program": PROGRAM}, {"epsilon": 2.0, "public": False, "program": PROGRAM}),
        ({"rewards": Rewards(bytes(20), "equal", 1), "epsilon": 8.0}, {}),
    ],
)
def test_compatible_swarms_can_be_nested(inner: dict[str, Any], outer: dict[str, Any]) -> None:
    require_nestable_swarms(founded(1, **inner), founded(2, **outer), 2)


@pytest.mark.parametrize(
    ("inner", "outer", "said"),
    [
        ({}, {"chain_id": 2}, "Create both swarms on the same blockchain"),
        ({}, {"contract": bytes([1]) * 20}, "member of itself"),
        ({"contracts": 2}, {}, "require version 3"),
        ({}, {"contracts": 2}, "require version 3"),
        ({}, {"schema": b"t" * 32}, "same initial model"),
        ({}, {"max_rounds": 11}, "max_rounds = 22 or more"),
        ({}, {"rule": "weighted_mean;wire=masked"}, "Use secure aggregation in the inner swarms"),
        ({"rule": "fedavgm"}, {}, "The outer swarm may use this rule"),
        ({"rule": "weighted_mean;wire=sparse"}, {}, "cannot use sparse updates"),
        ({"rule": "weighted_mean;wire=topk"}, {}, "cannot use sparse updates"),
        ({"apply": parse_model_adoption_rule("nesterov", complete=False).id}, {}, "Remove `apply` from the manifests"),
        ({}, {"apply": parse_model_adoption_rule("elastic", complete=False).id}, "Remove `apply` from the manifests"),
        ({}, {"rewards": Rewards(bytes(20), "equal", 1)}, "stakes or rewards"),
        ({}, {"epsilon": 2.0}, "epsilon of 2 or less"),
        ({"epsilon": 3.0}, {"epsilon": 2.0}, "epsilon of 2 or less"),
        ({}, {"program": PROGRAM}, "data dictionary"),
        ({}, {"public": False}, "public = false"),
    ],
)
def test_incompatible_swarms_are_rejected(inner: dict[str, Any], outer: dict[str, Any], said: str) -> None:
    with pytest.raises(ConfigError, match=said):
        require_nestable_swarms(founded(1, **inner), founded(2, **outer), 2)


def test_members_train_as_many_batches_as_the_outer_swarm_asks_for() -> None:
    assert [
        compute_inner_rounds_per_outer_round(founded(1, sync_interval=20), founded(2, sync_interval=n))
        for n in (1, 60, 61)
    ] == [
        1,
        3,
        4,
    ]


@pytest.mark.parametrize("settings", [PeerSettings(speculative=True), PeerSettings(overlap=True)])
def test_nested_swarms_reject_speculation_and_overlap(settings: PeerSettings) -> None:
    with pytest.raises(ConfigError, match=r"Nested swarms do not support the setting .* Turn this setting off"):
        reject_speculative_training_options(settings)


@pytest.mark.parametrize(
    ("given", "said"),
    [
        ({"manifest": None}, "Invalid value for the outer swarm's `manifest`: None"),
        ({"patience": 0}, "Invalid value for `patience`: 0"),
        ({"patience": "long"}, "Invalid value for `patience`: 'long'"),
        ({"listen": 4002}, "Invalid value for `listen`: 4002"),
    ],
)
def test_invalid_outer_options_are_rejected(given: dict[str, Any], said: str) -> None:
    with pytest.raises(ConfigError, match=said):
        Outer(**{"manifest": "swarm.toml", "invitation": "invitation.json", **given})


async def test_outer_argument_must_not_be_a_plain_path() -> None:
    path: Any = "outer.toml"
    with pytest.raises(ConfigError, match=r"Pass an `Outer` object, for example: Outer\("):
        async with NestedPeer.open("swarm.toml", outer=path, learner=None):
            pass
