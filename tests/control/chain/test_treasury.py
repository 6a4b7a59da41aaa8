"""The treasury client and round payouts, against the real contracts on an embedded chain."""

from dataclasses import replace
from pathlib import Path

import pytest

from swarmp2p.common.identity import Key, keccak256
from swarmp2p.control.chain.enrollment import verify_deployed_swarm_contracts
from swarmp2p.control.chain.history import read_swarm_contract_events, read_treasury_history
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.chain.treasury import TreasuryContractClient, deploy_token, deploy_treasury
from swarmp2p.core.config import LATEST_CONTRACT_VERSION
from swarmp2p.core.contract_events import (
    Expelled,
    Left,
    Reopened,
    RolledBack,
    Stopped,
    SwarmContractEvent,
    VoteOutcomeEvent,
)
from swarmp2p.core.eip712 import signing_digest
from swarmp2p.core.errors import ConfigError, TransactionFailed, WrongChain
from swarmp2p.core.messages import Attestation
from swarmp2p.core.treasury_types import (
    Claimed,
    Earned,
    Funded,
    Refunded,
    Settled,
    Slashed,
    Staked,
    Statement,
    TreasuryParameters,
    Unstaked,
    UnstakeRequested,
)
from swarmp2p.core.types import NO_ADDRESS, StopReason, VoteKind
from swarmp2p.money.reward_policy import get_reward_policy
from swarmp2p.money.settlement import (
    RoundPayout,
    UnpaidReason,
    expulsion_events_by_owner,
    payout_rules_for_contract_version,
    pending_settlements,
    predict_payouts,
    split_settlements_into_batches,
)
from tests.control.chain.paid_swarm import SUPPLY, PaidSwarm, paid_swarm
from tests.control.chain.quiet_node import Quiet
from tests.money.ledger import Ledger

pytestmark = pytest.mark.integration


def bare(record: VoteOutcomeEvent | Left) -> SwarmContractEvent:
    """The event without its timestamp and call."""
    timeless = replace(record, block_timestamp=0)
    return timeless if isinstance(timeless, Left) else replace(timeless, call=None)


async def predicted_payouts(swarm: PaidSwarm) -> tuple[RoundPayout, ...]:
    """What the rounds that are not settled will pay."""
    last = await swarm.rpc.block_number()
    records = await read_swarm_contract_events(swarm.rpc, swarm.manifest.contract, last)
    totals = await swarm.treasury(0).totals()
    settlements = pending_settlements(records, totals.settled_round)
    results = {each.round: await swarm.contract(0).result(each.round) for each in settlements}
    terms, policy = await swarm.treasury(0).terms(), get_reward_policy(swarm.rewards.policy)
    return predict_payouts(
        settlements,
        results,
        expulsion_events_by_owner(records),
        terms,
        policy,
        totals.pool,
        payout_rules_for_contract_version(records, LATEST_CONTRACT_VERSION, totals.reopenings),
    )


async def settle(swarm: PaidSwarm, member: int = 0) -> tuple[RoundPayout, ...]:
    """Settle all pending rounds, check the payouts against the prediction, and return them."""
    pays = await predicted_payouts(swarm)
    treasury = swarm.treasury(member)
    before = {key.address: (await treasury.account_of(key.address)).owed for key in swarm.keys}
    records = await read_swarm_contract_events(swarm.rpc, swarm.manifest.contract, await swarm.rpc.block_number())
    settled_round = (await treasury.totals()).settled_round
    for batch in split_settlements_into_batches(pending_settlements(records, settled_round), settled_round):
        await treasury.settle(batch)
    for key in swarm.keys:
        owed = sum(pay.total for each in pays for pay in each.pays if pay.account == key.address)
        assert (await treasury.account_of(key.address)).owed - before[key.address] == owed
    await check_books(swarm)
    return pays


async def check_books(swarm: PaidSwarm) -> None:
    """Events, storage and the token agree to the last unit."""
    treasury = swarm.treasury(0)
    records = await read_treasury_history(swarm.rpc, treasury.address, await swarm.rpc.block_number())
    ledger, totals = Ledger(records), await treasury.totals()
    assert (ledger.pool, ledger.owed, ledger.staked) == (totals.pool, totals.owed, totals.staked)
    assert ledger.taken == totals.taken
    for account in ledger.accounts:
        assert ledger.account(account) == await treasury.account_of(account)
    held = totals.pool + totals.owed + totals.staked + totals.returning + totals.taken
    assert held == await swarm.balance(treasury.address)
    holders = [*(key.address for key in swarm.keys), treasury.address]
    assert sum([await swarm.balance(holder) for holder in holders]) == SUPPLY


def reasons(pay: RoundPayout, swarm: PaidSwarm) -> list[UnpaidReason | None]:
    """By member."""
    found = {each.account: each.why for each in pay.pays}
    return [found.get(key.address) for key in swarm.keys]


async def slash_after_notice(swarm: PaidSwarm, member: int, voted: float) -> None:
    """The accused has 500 seconds to be heard."""
    address = swarm.keys[member].address
    with pytest.raises(TransactionFailed) as caught:
        await swarm.treasury(1).slash(address)
    assert caught.value.error == "TooEarly"
    swarm.wall.now = voted + 501
    await swarm.treasury(1).slash(address)


async def test_payouts_match_predictions(tmp_path: Path) -> None:
    async with paid_swarm(tmp_path, 3, policy="weight", attester_share=0.1, min_stake=50) as swarm:
        treasury = swarm.treasury(0)
        await treasury.fund(2500)
        for member in range(3):
            await swarm.enrol(member)
        assert (
            await verify_deployed_swarm_contracts(swarm.rpc, swarm.manifest, swarm.contract(1))
            == swarm.manifest.config()
        )
        assert await swarm.play([0, 1, 2], [0, 1]) == 1
        assert await swarm.play([0, 1, 2], [1, 2], without=[2]) == 2
        first, second = await settle(swarm, 2)
        # 100 for the two that attested, the rest by weight 10 : 11 : 12, rounded down.
        assert [(each.share, each.bonus) for each in first.pays] == [(272, 50), (300, 50), (327, 0)]
        assert (first.pot, first.paid) == (1000, 999)
        # Left out of the merge, its attestation earns nothing either.
        assert [(each.share, each.bonus) for each in second.pays] == [(428, 0), (471, 100), (0, 0)]
        assert reasons(second, swarm) == [None, None, UnpaidReason.EXCLUDED]
        # The round does not wait for the excluded member, so it must submit first.
        await swarm.play([2, 0, 1], [0, 1])
        await swarm.play([0, 1, 2], [0, 1])
        with pytest.raises(TransactionFailed) as caught:
            await settle(swarm)
        assert caught.value.error == "PoolTooSmall", "somebody may still pay in"
        await swarm.vote(VoteKind.STOP, [0, 1])
        third, fourth = await settle(swarm)
        assert third.pot == 2500 - 999 - 999
        # What rounding left is too little for anybody to get a unit of it.
        assert (third.paid, fourth.pot, fourth.paid) == (500, 2, 0)
        assert reasons(fourth, swarm) == [UnpaidReason.NO_SHARE] * 3
        for member in (1, 2):
            owed = (await treasury.account_of(swarm.keys[member].address)).owed
            await swarm.treasury(member).claim()
            assert await swarm.balance(swarm.keys[member].address) == owed
        with pytest.raises(TransactionFailed) as caught:
            await swarm.treasury(1).claim()
        assert caught.value.error == "NothingOwed"
        await check_books(swarm)
        records = await read_treasury_history(swarm.rpc, treasury.address, await swarm.rpc.block_number())
        assert records[0] == Funded(swarm.keys[0].address, 2500)
        assert [each for each in records if isinstance(each, Staked)] == [Staked(k.address, 50) for k in swarm.keys]
        assert next(each for each in records if isinstance(each, Settled)) == Settled(1, 1000, 999)
        assert Earned(1, swarm.keys[0].address, 272, 50) in records
        assert len([each for each in records if isinstance(each, Claimed)]) == 2


async def test_expelled_member_is_not_paid(tmp_path: Path) -> None:
    async with paid_swarm(tmp_path, 4, min_stake=50, unstake_delay=1000, notice=500) as swarm:
        addresses = [key.address for key in swarm.keys]
        await swarm.treasury(0).fund(10_000)
        for member in range(4):
            await swarm.enrol(member)
        await swarm.submit(0, 1, 2, 3)
        await swarm.vote(VoteKind.EXPEL, [0, 1, 2], 3)  # after the seal: its update stays
        await swarm.merge([0, 1])
        await swarm.submit(2)
        await swarm.vote(VoteKind.EXPEL, [0, 1], 2)  # before the seal: its update is forced out
        await swarm.vote(VoteKind.EXPEL_AND_SLASH, [0, 1], 2)
        voted = swarm.wall.now
        await swarm.submit(0, 1)
        await swarm.merge([0, 1])
        first, second = await settle(swarm)
        assert reasons(first, swarm) == [None, None, None, UnpaidReason.EXPELLED]
        assert [each.total for each in first.pays] == [333, 333, 333, 0]
        assert reasons(second, swarm) == [None, None, UnpaidReason.BANNED, None]
        assert [each.total for each in second.pays] == [0, 500, 500]

        pool = (await swarm.treasury(0).totals()).pool
        await slash_after_notice(swarm, 2, voted)
        totals = await swarm.treasury(0).totals()
        assert (totals.pool, totals.taken) == (pool, 50), "nobody earns what it voted to take"
        with pytest.raises(TransactionFailed) as caught:
            await swarm.treasury(2).withdraw_stake()
        assert caught.value.error == "NothingToWithdraw"
        with pytest.raises(TransactionFailed) as caught:
            await swarm.treasury(1).request_unstake()
        assert caught.value.error == "StillAMember"
        await swarm.treasury(3).request_unstake()
        with pytest.raises(TransactionFailed) as caught:
            await swarm.treasury(3).withdraw_stake()
        assert caught.value.error == "TooEarly"
        swarm.wall.now += 1001
        await swarm.treasury(3).withdraw_stake()
        assert await swarm.balance(addresses[3]) == 50
        await swarm.contract(1).leave()
        await check_books(swarm)

        last = await swarm.rpc.block_number()
        records = await read_swarm_contract_events(swarm.rpc, swarm.manifest.contract, last)
        assert [bare(each) for each in records if isinstance(each, Expelled | Left)] == [
            Expelled(1, addresses[3], False, False),
            Expelled(2, addresses[2], False, True),
            Expelled(2, addresses[2], True, False),
            Left(3, addresses[1]),
        ]
        money = await read_treasury_history(swarm.rpc, swarm.rewards.treasury, last)
        kinds = UnstakeRequested | Unstaked | Slashed
        asked, slashed = swarm.wall.now - 1, [each for each in money if isinstance(each, kinds)]
        assert slashed[0] == Slashed(addresses[2], 50, False)
        assert isinstance(slashed[1], UnstakeRequested)
        assert 0 <= asked - slashed[1].unstake_at <= 10
        assert slashed[2] == Unstaked(addresses[3], 50)


async def test_remaining_pool_is_refunded_after_the_swarm_stops(tmp_path: Path) -> None:
    async with paid_swarm(tmp_path, 3, min_stake=50, unstake_delay=1000) as swarm:
        addresses = [key.address for key in swarm.keys]
        await swarm.treasury(0).fund(2000)
        for member in range(3):
            await swarm.enrol(member)
        await swarm.play([0, 1, 2], [0, 1])
        await settle(swarm)
        await (await swarm.treasury(0).token()).transfer(addresses[1], 500)
        await swarm.treasury(1).fund(500)
        await swarm.play([0, 1, 2], [0, 1])
        await swarm.vote(VoteKind.ROLLBACK, [0, 1], arg=1)
        await swarm.vote(VoteKind.STOP, [0, 1])
        with pytest.raises(TransactionFailed) as caught:
            await swarm.treasury(1).refund()
        assert caught.value.error == "NotRefundable"
        await settle(swarm)
        # 1001 and 500 were in the pool, and 999 of it were paid.
        left = [(await swarm.treasury(0).account_of(address)).refundable for address in addresses]
        assert left == [1001 * 502 // 1501, 500 * 502 // 1501, 0]
        await swarm.treasury(1).refund()
        assert await swarm.balance(addresses[1]) == left[1]
        with pytest.raises(TransactionFailed) as caught:
            await swarm.treasury(2).withdraw_stake()
        assert caught.value.error == "TooEarly", "misconduct in the last rounds can cost it still"
        swarm.wall.now += 1001
        with pytest.raises(TransactionFailed) as caught:
            await swarm.treasury(2).withdraw_stake()
        assert caught.value.error == "StillAMember", "it has its stake in if the swarm is reopened"
        await swarm.contract(2).leave()
        await swarm.treasury(2).withdraw_stake()
        await swarm.treasury(2).claim()
        assert await swarm.balance(addresses[2]) == 50 + 333 + 333
        await check_books(swarm)
        await swarm.vote(VoteKind.REOPEN, [0, 1], arg=9)
        await swarm.play([0, 1], [0, 1])
        # What was paid in before is not for the rounds after it: it comes back, whatever the members reopen.
        (pay,) = await predicted_payouts(swarm)
        assert (pay.round, pay.pot) == (5, 0)
        await swarm.treasury(0).fund(400)
        founder = await swarm.treasury(0).account_of(addresses[0])
        assert (founder.owed, founder.refundable) == (333 + 333 + left[0], 400)
        totals = await swarm.treasury(0).totals()
        assert (totals.pool, totals.returning, totals.reopenings) == (400, 502 - left[0] - left[1], 1)
        last = await swarm.rpc.block_number()
        records = await read_swarm_contract_events(swarm.rpc, swarm.manifest.contract, last)
        view = await swarm.contract(0).state()
        first = (await swarm.contract(0).result(1)).merged
        assert [bare(each) for each in records if isinstance(each, RolledBack | Stopped | Reopened)] == [
            RolledBack(3, 1, first),
            Stopped(4, StopReason.VOTE, first, first),
            Reopened(4, first, 9),
        ]
        assert view.round == 6
        money = await read_treasury_history(swarm.rpc, swarm.rewards.treasury, last)
        assert Refunded(addresses[1], left[1]) in money


async def test_expulsion_after_the_stop_does_not_change_payouts(tmp_path: Path) -> None:
    """What a round pays does not depend on who settles it when."""
    async with paid_swarm(tmp_path, 3, max_rounds=1) as swarm:
        await swarm.treasury(0).fund(900)
        for member in range(3):
            await swarm.enrol(member)
        await swarm.play([0, 1, 2], [0, 1])
        before = await predicted_payouts(swarm)
        await swarm.vote(VoteKind.EXPEL, [0, 1], 2)
        assert await settle(swarm) == before
        assert [each.total for each in before[0].pays] == [300, 300, 300]


async def test_proven_equivocation_slashes_the_stake(tmp_path: Path) -> None:
    async with paid_swarm(tmp_path, 2, min_stake=50) as swarm:
        for member in range(2):
            await swarm.enrol(member)
        await swarm.submit(0, 1)
        view = await swarm.contract(0).state()

        def says(merged: bytes) -> Statement:
            slices = (merged,)
            body = Attestation(view.round, view.inputs, 0, merged, slices, 1)
            signature = swarm.keys[1].sign(signing_digest(body, swarm.domain, keccak256))
            return Statement(True, view.round, view.inputs, 0, 0, bytes(32), merged, slices, 1, signature)

        one, other = says(b"\1" * 32), says(b"\2" * 32)
        with pytest.raises(TransactionFailed) as caught:
            await swarm.treasury(0).prove_contradiction(one, one, 0)
        assert caught.value.error == "NoContradiction"
        await swarm.treasury(0).prove_contradiction(one, other, 0)
        account = await swarm.treasury(0).account_of(swarm.keys[1].address)
        assert (account.stake, account.forfeit) == (0, True)
        await check_books(swarm)
        assert (await swarm.treasury(0).totals()).taken == 50, "for good: who proves it earns nothing"
        assert (await swarm.treasury(0).account_of(swarm.keys[0].address)).refundable == 0


async def test_insufficient_balance_and_invalid_treasury_setup_are_reported(tmp_path: Path) -> None:
    async with paid_swarm(tmp_path, 2) as swarm:
        poor = swarm.treasury(1)
        with pytest.raises(
            TransactionFailed,
            match=r"holds less than the required 7 base units of the token .* Transfer more of that token",
        ) as caught:
            await poor.fund(7)
        assert caught.value.error == "InsufficientBalance"
        with pytest.raises(TransactionFailed) as caught:
            await poor.claim()
        assert caught.value.error == "NothingOwed"
        token = await poor.token()
        # An approval that an earlier try left is no obstacle.
        await (await swarm.treasury(0).token()).approve(poor.address, 3)
        await swarm.treasury(0).fund(7)
        assert await token.allowance(swarm.keys[0].address, poor.address) == 0
        assert (await token.symbol(), await token.decimals()) == ("SWM", 18)
        nowhere = TreasuryParameters(Key.from_seed("nobody").address, NO_ADDRESS, 0, 0, 0)
        with pytest.raises(ConfigError, match="No token contract exists"):
            await deploy_treasury(swarm.rpc, swarm.keys[0].secret, nowhere, "equal")
        terms = replace(await poor.terms(), unstake_delay=366 * 86_400)
        with pytest.raises(TransactionFailed, match="BadTerms"):
            await deploy_treasury(swarm.rpc, swarm.keys[0].secret, terms, "equal")
        other = await deploy_token(swarm.rpc, swarm.keys[0].secret, "Other", "O", 5, swarm.keys[1].address)
        with pytest.raises(WrongChain, match=r"Calling totals\(\) on the contract at 0x\w+ failed"):
            await TreasuryContractClient(swarm.rpc, other, swarm.keys[1].secret).totals()


async def test_stake_can_be_withdrawn_on_an_idle_chain(tmp_path: Path) -> None:
    """The delay has passed by the wall clock, but not by the latest block's timestamp."""
    async with paid_swarm(tmp_path, 2, min_stake=50, unstake_delay=1000) as swarm:
        await swarm.enrol(1)
        await swarm.contract(1).leave()
        await swarm.treasury(1).request_unstake()
        until = (await swarm.treasury(1).account_of(swarm.keys[1].address)).unstake_at
        async with RpcClient(swarm.rpc.urls, transport=Quiet("TooEarly", until)) as rpc:
            quiet = TreasuryContractClient(rpc, swarm.rewards.treasury, swarm.keys[1].secret)
            quiet.now = swarm.wall
            with pytest.raises(TransactionFailed, match="TooEarly"):
                await quiet.withdraw_stake()
            swarm.wall.now = until + 3.0
            await quiet.withdraw_stake()
        assert await swarm.balance(swarm.keys[1].address) == 50
