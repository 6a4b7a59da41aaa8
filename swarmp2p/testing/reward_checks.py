"""Conformance checks for built-in and custom reward policies, both in Python and as contracts.

If the two versions of a policy agree, anyone can predict what a settlement will pay (see `money.settlement`).
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from random import Random

from swarmp2p.common.event_loops import require_trio
from swarmp2p.control.chain.abi_codec import load_compiled_contract
from swarmp2p.control.chain.json_rpc import JsonRpcResponseError
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.core.treasury_types import Entry
from swarmp2p.core.types import Address
from swarmp2p.money.reward_policy import RewardPolicy

MAX_ROUND_REWARD = 2**128 - 1
MAX_UPDATE_WEIGHT = 2**32 - 1
MAX_ROUND_NUMBER = 2**32 - 1
SAMPLE_ROUND_REWARDS = (0, 1, 2, 3, 7, 1000, 10**18, MAX_ROUND_REWARD)


def reward_test_cases() -> Iterator[tuple[int, int, tuple[Entry, ...]]]:
    """Yield a fixed series of (round, reward, included updates) test cases: edge cases first, then random ones."""
    rng = Random(0)
    weights: list[Sequence[int]] = [
        [1],
        [MAX_UPDATE_WEIGHT],
        [1, 1],
        [1, MAX_UPDATE_WEIGHT],
        [MAX_UPDATE_WEIGHT, 1],
        [MAX_UPDATE_WEIGHT] * 3,
        [1, 2, 3, 4, 5],
        [1] * 256,
        [MAX_UPDATE_WEIGHT] * 256,
    ]
    for group in weights:
        for pot in SAMPLE_ROUND_REWARDS:
            yield 1, pot, _random_included_updates(rng, group)
    for _ in range(30):
        group = [rng.randint(1, MAX_UPDATE_WEIGHT) for _ in range(rng.randint(1, 20))]
        yield (
            rng.randint(1, MAX_ROUND_NUMBER),
            rng.randrange(2 ** rng.randint(1, 128)),
            _random_included_updates(rng, group),
        )


def _random_included_updates(rng: Random, weights: Sequence[int]) -> tuple[Entry, ...]:
    indexes = rng.sample(range(256), len(weights))
    return tuple(
        Entry(rng.randbytes(20), index, rng.randbytes(32), weight)
        for index, weight in zip(indexes, weights, strict=True)
    )


def check_reward_policy(policy: RewardPolicy) -> None:
    """Check that a Python reward policy follows the rules of `IRewardPolicy` on a fixed set of cases.

    A policy must return one non-negative integer share per update, and the shares must not add up to more than the
    round's reward. It must be deterministic and leave its arguments unchanged. Shares must not depend on the updates'
    digests, or on the order of submission, which would pay members for racing.

    Args:
        policy: The policy to check.

    Raises:
        AssertionError: If a rule is violated. The message names the rule and the case.
    """
    for round_, pot, included in reward_test_cases():
        label = (
            f"Reward policy {policy.name} (round {round_}, round reward {pot}, weights "
            f"{[entry.weight for entry in included][:8]})"
        )
        before = list(included)
        shares = list(policy.shares(round_, pot, before))
        assert before == list(included), f"{label}: shares() modified its input"
        assert len(shares) == len(included), (
            f"{label}: shares() returned {len(shares)} shares for {len(included)} updates"
        )
        assert all(isinstance(share, int) and share >= 0 for share in shares), (
            f"{label}: every share must be a non-negative integer"
        )
        assert sum(shares) <= pot, f"{label}: the shares add up to {sum(shares)}, which exceeds the round reward"
        assert list(policy.shares(round_, pot, included)) == shares, (
            f"{label}: shares() returned different results for the same input"
        )
        reversed_shares = list(policy.shares(round_, pot, included[::-1]))
        assert reversed_shares == shares[::-1], (
            f"{label}: the shares depend on the order in which updates were submitted"
        )
        without_digests = [replace(entry, digest=bytes(32)) for entry in included]
        assert list(policy.shares(round_, pot, without_digests)) == shares, (
            f"{label}: the shares depend on the updates' hashes, which members can manipulate"
        )


async def check_policy_contract(rpc: RpcClient, address: Address, twin: RewardPolicy) -> None:
    """Check that a deployed `IRewardPolicy` returns exactly the same shares as its Python version.

    The contract must never revert, because a round that cannot be settled blocks all later rounds.

    Args:
        rpc: A client for the chain on which the policy is deployed.
        address: The address of the policy contract.
        twin: The Python reference implementation of the policy.

    Raises:
        AssertionError: If the shares differ for a test case, or the contract reverts.
    """
    require_trio("check_policy_contract")
    for round_, pot, included in reward_test_cases():
        label = (
            f"Reward policy {twin.name} (round {round_}, round reward {pot}, weights "
            f"{[entry.weight for entry in included][:8]})"
        )
        try:
            actual = await query_contract_reward_shares(rpc, address, round_, pot, included)
        except JsonRpcResponseError as error:
            raise AssertionError(f"{label}: the contract call failed: {error.message}") from None
        expected = list(twin.shares(round_, pot, included))
        assert actual == expected, (
            f"{label}: the contract returned the shares {actual[:8]}, but the Python policy returned {expected[:8]}"
        )


async def query_contract_reward_shares(
    rpc: RpcClient, address: Address, round_: int, pot: int, included: Sequence[Entry]
) -> list[int]:
    """Return the shares that a deployed reward policy assigns to the included updates.

    Raises:
        NodeError: If the contract reverts.
    """
    function = load_compiled_contract("EqualShares").functions["shares"]
    entries = [("0x" + entry.account.hex(), entry.index, entry.digest, entry.weight) for entry in included]
    data = function.encode(round_, pot, entries)
    output = await rpc.call("eth_call", {"to": "0x" + address.hex(), "data": "0x" + data.hex()}, "latest")
    (shares,) = function.decode(bytes.fromhex(output[2:]))
    return list(shares)
