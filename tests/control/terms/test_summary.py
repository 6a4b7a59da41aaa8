"""The manifest summary and warnings that people review before joining."""

from dataclasses import replace
from typing import Any

import pytest

from swarmp2p.control.terms.manifest import Metric, Rewards
from swarmp2p.control.terms.summary import (
    describe_privacy_budget,
    describe_stake_vs_cheating_gain,
    founder_takeover_warning,
    metric_direction_warning,
    review,
    secure_aggregation_stall_warning,
    single_founder_trust_warning,
    sparse_update_aggregation_warning,
    unstake_delay_warning,
)
from tests.control.terms.summary_support import DRAFT

THREE = tuple(bytes([number]) * 20 for number in (1, 2, 3))


@pytest.mark.parametrize(
    ("founders", "signatures", "f", "says"),
    [
        (THREE[:1], 1, 1, "The swarm's only founder"),
        (THREE, 1, 1, "Any single founder"),
        (THREE, 2, 2, "Any 2 founders together"),
        (THREE, 2, 1, ""),
        (THREE, 1, 0, ""),
    ],
)
def test_review_warns_when_few_founders_control_admission(
    founders: tuple[bytes, ...], signatures: int, f: int, says: str
) -> None:
    """With several founders, only version 1 contracts allowed so few signatures."""
    swarm = replace(DRAFT, founders=founders, k_invite=signatures, f=f, contracts=1)
    told = founder_takeover_warning(swarm)
    assert told.startswith(says)
    assert bool(told) == bool(says)
    shown = "\n".join(review(swarm.with_genesis(b"\1" * 32, 8, b"\2" * 32)))
    assert told in shown


@pytest.mark.parametrize(
    ("changes", "says"),
    [
        (
            {"rule": "weighted_mean/1;wire=masked"},
            "use them to defeat secure aggregation, and therefore controls every decision",
        ),
        ({"epsilon": 8.0}, "accounts that it controls, and therefore controls every decision"),
        (
            {"rewards": Rewards(b"\7" * 20, "equal", 5)},
            "collect rewards through them, and therefore controls every decision",
        ),
        ({}, ""),
    ],
)
def test_warning_lists_the_powers_of_a_single_founder(changes: dict[str, Any], says: str) -> None:
    swarm = replace(DRAFT, founders=THREE[:1], k_invite=1, **changes)
    told = single_founder_trust_warning(swarm)
    assert says in told
    assert bool(told) == bool(says)
    assert told in founder_takeover_warning(swarm)
    assert not single_founder_trust_warning(replace(swarm, founders=THREE, k_invite=2))


def test_review_shows_the_stake_and_notice_period() -> None:
    swarm = replace(DRAFT, rewards=Rewards(b"\7" * 20, "equal", 5, min_stake=50)).with_genesis(
        b"\1" * 32, 8, b"\2" * 32
    )
    assert "50 units" in "\n".join(review(swarm))
    assert "with a notice period of 3 days" in "\n".join(review(swarm))


@pytest.mark.parametrize(
    ("changes", "covers", "too_soon"),
    [
        ({}, "a cheating member could collect in 40 rounds. A cheater that is detected later", ""),
        ({"min_stake": 1250}, "a cheating member could collect in 5 rounds. A cheater", ""),
        (
            {"min_stake": 1249},
            'could collect in 4 rounds, so cheating is profitable. Set min_stake = "1250"',
            "",
        ),
        (
            {"min_stake": 0, "unstake_delay": 0},
            "a cheating member could collect in 0 rounds, so cheating is profitable",
            "",
        ),
        ({"policy": "weight"}, "a cheating member could collect in 10 rounds. A cheater", ""),
        ({"per_round": 0}, "", ""),
        (
            {"unstake_delay": 99},
            "could collect in 40 rounds",
            "can withdraw its stake after 99 s, before the others can vote to slash it",
        ),
    ],
)
def test_review_compares_the_stake_with_the_gain_from_cheating(
    changes: dict[str, Any], covers: str, too_soon: str
) -> None:
    """The cases assume four members and a round reward of 1000."""
    rewards = Rewards(b"\7" * 20, "equal", 1000, min_stake=10_000, unstake_delay=100, notice=100)
    swarm = replace(DRAFT, rewards=replace(rewards, **changes)).with_genesis(b"\1" * 32, 8, b"\2" * 32)
    for told, says in ((describe_stake_vs_cheating_gain(swarm), covers), (unstake_delay_warning(swarm), too_soon)):
        assert says in told
        assert bool(told) == bool(says)
        assert told in "\n".join(review(swarm))
    assert describe_stake_vs_cheating_gain(DRAFT) == unstake_delay_warning(DRAFT) == ""


def test_review_shows_the_model_sharing_policy() -> None:
    swarm = DRAFT.with_genesis(b"\1" * 32, 8, b"\2" * 32)
    for public, says in (
        (True, "share aggregated models with anyone"),
        (False, "may not share aggregated models with non-members"),
        (None, "any third party that a member grants access"),
    ):
        assert says in "\n".join(review(replace(swarm, public=public)))


def test_review_shows_the_privacy_budget_and_hidden_metrics() -> None:
    swarm = DRAFT.with_genesis(b"\1" * 32, 8, b"\2" * 32)
    assert describe_privacy_budget(swarm) == ""
    shown = "\n".join(review(replace(swarm, epsilon=8.0)))
    assert "budget of epsilon = 8 per training example" in shown
    assert "Metric values are not recorded on the blockchain" in shown


@pytest.mark.parametrize("name", ["loss", "eval_loss", "RMSE", "val_mae", "word error rate"])
def test_review_warns_about_maximizing_a_loss(name: str) -> None:
    swarm = replace(DRAFT, metric=Metric(name, True, None, 0.0)).with_genesis(b"\1" * 32, 8, b"\2" * 32)
    assert f"The swarm maximizes {name}. If lower values are better" in "\n".join(review(swarm))
    for better in (
        Metric(name, False, None, 0.0),
        Metric("accuracy", True, None, 0.0),
        Metric("maestro", True, None, 0),
    ):
        assert not metric_direction_warning(replace(swarm, metric=better))


@pytest.mark.parametrize(
    ("wire", "f", "members", "updates", "says"),
    [
        (";wire=masked", 1, 3, 3, "A single malicious member could block secure aggregation"),
        (";wire=masked", 1, 4, 3, ""),
        (";wire=masked", 2, 8, 4, "2 colluding members"),
        (";wire=masked", 2, 8, 5, ""),
        (";wire=masked", 0, 2, 2, ""),
        (";group=4;wire=masked", 1, 3, 3, ""),
        ("", 1, 3, 2, ""),
    ],
)
def test_review_warns_when_colluders_can_stall_secure_aggregation(
    wire: str, f: int, members: int, updates: int, says: str
) -> None:
    swarm = replace(DRAFT, rule="weighted_mean/1" + wire, f=f, initial_members=members, min_updates=updates)
    told = secure_aggregation_stall_warning(swarm)
    assert told.startswith(says)
    assert bool(told) == bool(says)
    assert told in "\n".join(review(swarm.with_genesis(b"\1" * 32, 8, b"\2" * 32)))


@pytest.mark.parametrize(
    ("rule", "warns"),
    [
        ("weighted_mean/1;down=int4;wire=sparse", False),
        ("fedavgm/2;momentum=0.9;rate=1.0;wire=sparse", True),
        ("coordinate_median/1;wire=sparse", True),
        ("coordinate_median/1;wire=sparse.2", True),
        ("fedavgm/2;momentum=0.9;rate=1.0;wire=int4", False),
    ],
)
def test_review_warns_about_sparse_updates_without_weighted_mean(rule: str, warns: bool) -> None:
    swarm = replace(DRAFT, rule=rule).with_genesis(b"\1" * 32, 8, b"\2" * 32)
    assert (
        "(wire=sparse) work well only with the aggregation rule weighted_mean"
        in sparse_update_aggregation_warning(swarm)
    ) == warns
    assert ("(wire=sparse) work well only" in "\n".join(review(swarm))) == warns
