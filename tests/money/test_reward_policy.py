"""Reward policies follow the rules, and their Solidity and Python versions agree exactly."""

from collections.abc import Sequence
from functools import cache
from pathlib import Path

import pytest
from hypothesis import given, settings

from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.chain.treasury import BUILTIN_REWARD_POLICY_CONTRACTS
from swarmp2p.core.errors import ConfigError
from swarmp2p.core.treasury_types import Entry
from swarmp2p.money.reward_policy import EqualShares, RewardPolicy, WeightShares, get_reward_policy
from swarmp2p.testing.reward_checks import check_policy_contract, check_reward_policy
from tests.control.chain.paid_swarm import paid_swarm
from tests.money.policy_on_evm import PolicyOnEvm
from tests.money.strategies import amounts, entries, entry

ALL = (EqualShares(), WeightShares())


@cache
def on_evm(contract: str) -> PolicyOnEvm:
    return PolicyOnEvm(contract)


@pytest.mark.parametrize("policy", ALL, ids=lambda policy: policy.name)
def test_builtin_policies_pass_the_conformance_check(policy: RewardPolicy) -> None:
    check_reward_policy(policy)


@pytest.mark.integration
@pytest.mark.parametrize("policy", ALL, ids=lambda policy: policy.name)
@given(pot=amounts, included=entries)
@settings(max_examples=60)
def test_contract_shares_match_python(policy: RewardPolicy, pot: int, included: tuple[Entry, ...]) -> None:
    assert on_evm(BUILTIN_REWARD_POLICY_CONTRACTS[policy.name]).shares(7, pot, included) == list(
        policy.shares(7, pot, included)
    )


@given(pot=amounts, included=entries)
def test_rounding_loses_less_than_one_unit_per_member(pot: int, included: tuple[Entry, ...]) -> None:
    total = sum(each.weight for each in included)
    for policy, parts in ((EqualShares(), [1] * len(included)), (WeightShares(), [each.weight for each in included])):
        shares = policy.shares(1, pot, included)
        whole = len(included) if policy.name == "equal" else total
        assert pot - sum(shares) < len(included)
        assert all(0 <= pot * part - share * whole < whole for part, share in zip(parts, shares, strict=True))


def test_zero_total_weight_pays_nothing() -> None:
    none = [entry(0, 0), entry(1, 0)]
    assert WeightShares().shares(1, 100, none) == [0, 0] == on_evm("WeightShares").shares(1, 100, none)


def test_builtin_policies_are_found_by_name() -> None:
    assert set(BUILTIN_REWARD_POLICY_CONTRACTS) == {
        get_reward_policy(name).name for name in BUILTIN_REWARD_POLICY_CONTRACTS
    }
    with pytest.raises(ConfigError, match='built-in policies are "equal", "weight"'):
        get_reward_policy("0x" + "ab" * 20)


class Racing:
    """The first one gets what rounding leaves."""

    name = "racing"

    def shares(self, round_: int, pot: int, included: Sequence[Entry]) -> list[int]:
        share, rest = divmod(pot, len(included))
        return [share + rest, *[share] * (len(included) - 1)]


class Generous(EqualShares):
    """Rounds up."""

    def shares(self, round_: int, pot: int, included: Sequence[Entry]) -> list[int]:
        return [-(-pot // len(included)) for _ in included]


class Forgetful(EqualShares):
    """Pays all but one."""

    def shares(self, round_: int, pot: int, included: Sequence[Entry]) -> list[int]:
        return super().shares(round_, pot, included)[1:]


class Lucky(EqualShares):
    """Pays depending on the update's digest."""

    def shares(self, round_: int, pot: int, included: Sequence[Entry]) -> list[int]:
        return [share * (each.digest[0] & 1) for share, each in zip(super().shares(round_, pot, included), included)]  # noqa: B905


@pytest.mark.parametrize(
    ("policy", "rule"),
    [
        (Racing(), "order in which updates were submitted"),
        (Generous(), "exceeds the round reward"),
        (Forgetful(), "0 shares for 1"),
        (Lucky(), "depend on the updates' hashes"),
    ],
    ids=lambda value: value if isinstance(value, str) else value.name,
)
def test_conformance_check_names_the_violated_rule(policy: RewardPolicy, rule: str) -> None:
    with pytest.raises(AssertionError, match=rule):
        check_reward_policy(policy)


@pytest.mark.integration
async def test_deployed_policy_is_checked_against_its_python_version(tmp_path: Path) -> None:
    async with paid_swarm(tmp_path, 1, policy="weight", f=0, min_updates=1) as swarm:
        address = (await swarm.treasury(0).terms()).policy
        await check_policy_contract(swarm.rpc, address, WeightShares())
        with pytest.raises(AssertionError, match=r"equal \(round 1, round reward 2, weights"):
            await check_policy_contract(swarm.rpc, address, EqualShares())
        with pytest.raises(AssertionError, match="the contract call failed"):
            await check_policy_contract(swarm.rpc, swarm.manifest.contract, EqualShares())
        assert (await SwarmContract(swarm.rpc, swarm.manifest.contract, swarm.keys[0].secret).state()).round == 1
