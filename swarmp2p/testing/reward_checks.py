"""Conformance checks for built-in and custom reward policies, both in Python and as contracts.

If the two versions of a policy agree, anyone can predict what a settlement will pay (see `money.settlement`).
"""

import warnings
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack
from dataclasses import replace
from random import Random

from swarmp2p.common.event_loops import require_trio
from swarmp2p.common.identity import Key
from swarmp2p.common.tracebacks import simplify_user_facing_errors
from swarmp2p.control.chain.abi_codec import load_compiled_contract
from swarmp2p.control.chain.json_rpc import JsonRpcResponseError
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.chain.treasury import deploy_token
from swarmp2p.control.terms.manifest import Manifest, Rewards
from swarmp2p.core.errors import TransactionFailed
from swarmp2p.core.treasury_types import Entry
from swarmp2p.core.types import Address
from swarmp2p.money.payments import claim, open_money, pay_in, read_statement
from swarmp2p.money.reward_policy import RewardPolicy
from swarmp2p.testing.chain_swarm import (
    DEFAULT_CHAIN_TIMEOUT,
    FOUNDER_GAS,
    MEMBER_GAS,
    check_rounds_on_chain,
    open_funded_accounts,
)
from swarmp2p.testing.round_checks import ROUNDS, failing_as_assertion

MAX_ROUND_REWARD = 2**128 - 1
MAX_UPDATE_WEIGHT = 2**32 - 1
MAX_ROUND_NUMBER = 2**32 - 1
SAMPLE_ROUND_REWARDS = (0, 1, 2, 3, 7, 1000, 10**18, MAX_ROUND_REWARD)
_CHECK_ROUND_REWARD = 1_000_003
_GAS_BY_MEMBER = (FOUNDER_GAS + 12_000_000, MEMBER_GAS)
"""The gas for which each member is funded. The founder also deploys a token and a treasury, and settles the rounds."""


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
    digests, or on the order of submission, which would pay members for racing. Peers pay by the policy's
    contract, so `check_policy_contract` is the check that runs a swarm.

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


async def check_policy_contract(
    rpc: RpcClient,
    address: Address,
    twin: RewardPolicy,
    *,
    purse: Key | None = None,
    read_only: bool = False,
    timeout: float = DEFAULT_CHAIN_TIMEOUT,
) -> None:
    """Check that a deployed `IRewardPolicy` returns exactly the same shares as its Python version.

    The contract must never revert, because a round that cannot be settled blocks all later rounds.

    After comparing the shares, the check deploys a token and a swarm that pays by this policy. Two real peers merge a
    round, restart and merge another, and must then be paid what `twin` predicts. These contracts stay on the chain. If
    there is no way to pay for their gas, the check warns and leaves out this part.

    Args:
        rpc: A client for the chain on which the policy is deployed.
        address: The address of the policy contract.
        twin: The Python reference implementation of the policy.
        purse: A funding account, for a chain that has no faucet known to `fund`. It gets the unspent funds back.
        read_only: Whether to compare only the shares, which sends no transaction.
        timeout: The seconds within which the peers must finish.

    Raises:
        AssertionError: If the shares differ for a test case, the contract reverts, or the swarm pays other amounts.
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
    if read_only:
        return
    with simplify_user_facing_errors():
        async with AsyncExitStack() as stack:
            try:
                keys = await stack.enter_async_context(open_funded_accounts(rpc, _GAS_BY_MEMBER, purse))
            except TransactionFailed as error:
                if purse is not None or error.error != "InsufficientFunds":
                    raise
                warnings.warn(
                    "check_policy_contract did not try the policy in a swarm, because the chain has no faucet. Pass a "
                    "funded account as `purse`, or read_only=True.",
                    stacklevel=2,
                )
                return
            await _check_payouts(rpc, keys, address, twin, timeout)


async def _check_payouts(
    rpc: RpcClient, keys: Sequence[Key], policy: Address, twin: RewardPolicy, timeout: float
) -> None:
    founder = keys[0]
    pool = ROUNDS * _CHECK_ROUND_REWARD
    token = await deploy_token(rpc, founder.secret, "Conformance check", "CHECK", pool, founder.address)

    async def fill_pool(manifest: Manifest) -> None:
        async with open_money(manifest, founder) as money:
            await pay_in(money, pool)

    rewards = Rewards(token, f"0x{policy.hex()}", _CHECK_ROUND_REWARD)
    manifest = await check_rounds_on_chain(rpc, keys, timeout, rewards, fill_pool)
    predicted = await read_statement(manifest, twin)
    for key in keys:
        account = predicted.account(key.address)
        expected = 0 if account is None else account.unsettled
        with failing_as_assertion(f"Reward policy {twin.name}: the rounds of a real swarm cannot be paid"):
            paid = await _claim_all(manifest, key)
        assert paid == expected, (
            f"Reward policy {twin.name}: a member of a real swarm was paid {paid}, but the Python policy predicts {expected}"
        )
    assert all(each.settled for each in (await read_statement(manifest, twin)).rounds), (
        f"Reward policy {twin.name}: the rounds of a real swarm cannot be settled"
    )


async def _claim_all(manifest: Manifest, key: Key) -> int:
    async with open_money(manifest, key) as money:
        try:
            await claim(money)
        except TransactionFailed as error:
            if error.error != "NothingOwed":
                raise
        return await (await money.treasury.token()).balance(key.address)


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
