"""Funding, claiming, staking and refunds on an embedded chain."""

from dataclasses import replace
from pathlib import Path

import pytest

from swarmp2p.control.admin.founding import join
from swarmp2p.core.errors import ConfigError, TransactionFailed, WrongChain
from swarmp2p.core.types import VoteKind
from swarmp2p.money import payments
from swarmp2p.money.earnings import PayStatement
from swarmp2p.money.payments import claim, open_money, read_meter, read_statement, refund, withdraw
from swarmp2p.money.settlement import UnpaidReason
from tests.control.chain.paid_swarm import SUPPLY, PaidSwarm, paid_swarm

pytestmark = pytest.mark.integration


async def statement(swarm: PaidSwarm) -> PayStatement:
    """Read the statement, and check that its accounts add up to its totals."""
    found = await read_statement(swarm.manifest)
    held = [each.held for each in found.accounts]
    assert sum(each.owed for each in held) == found.totals.owed
    assert sum(each.stake for each in held) == found.totals.staked
    for each in found.accounts:
        assert each.earned == each.claimed + each.held.owed
    assert sum(each.unsettled for each in found.accounts) == sum(r.pay.paid for r in found.rounds if not r.settled)
    return found


async def test_lifecycle_from_funding_to_refund_conserves_tokens(tmp_path: Path) -> None:
    async with paid_swarm(
        tmp_path, 4, policy="weight", attester_share=0.1, min_stake=50, unstake_delay=1000, max_rounds=5
    ) as swarm:
        async with open_money(swarm.manifest, swarm.keys[0]) as money:
            assert await payments.pay_in(money, 3100) == 3100
            assert await payments.stake(money, 7) == 7
            assert money.unit.show(10**18) == f"{10**18} (1 SWM)"
            with pytest.raises(TransactionFailed, match="the swarm is still running"):
                await refund(money)
        for member in range(4):
            await swarm.enrol(member)
        await swarm.play([0, 1, 2, 3], [0, 1], without=[3])
        await swarm.vote(VoteKind.EXPEL_AND_SLASH, [0, 1, 2], 3)
        async with open_money(swarm.manifest, swarm.keys[3]) as money:
            with pytest.raises(
                TransactionFailed,
                match=r"stake \(deposit\) of 0x\w+, because the members have voted to confiscate it",
            ):
                await withdraw(money)
        await swarm.play([0, 1, 2], [1, 2])
        await _claim_predicted_rewards(swarm)
        await swarm.contract(2).leave()
        await _ask_for_stakes_back(swarm)
        # Round 3 is settled by the refund.
        await swarm.play([0, 1], [0, 1])
        await swarm.vote(VoteKind.STOP, [0, 1])
        predicted = await refundable(swarm)
        async with open_money(swarm.manifest, swarm.keys[0]) as money:
            assert (await withdraw(money)).wait_until > swarm.wall.now, "misconduct can cost it still"
        swarm.wall.now += 1001
        await (await swarm.treasury(0).token()).approve(swarm.keys[1].address, 1)  # A block of that time.
        assert await _withdraw_remaining_funds(swarm) == predicted

        measured = {row.account: row for row in (await read_meter(swarm.manifest, tmp_path / "none")).totals()}
        members = [measured[key.address] for key in swarm.keys]
        assert [each.submitted for each in members] == [3, 3, 2, 1]
        assert [each.excluded for each in members] == [0, 0, 0, 1]
        assert [each.attestations for each in members] == [2, 3, 1, 0]
        assert members[0].samples == 30


async def _claim_predicted_rewards(swarm: PaidSwarm) -> None:
    """Member 1 claims: that settles two rounds for all, and slashes member 3, who was left out of one and expelled."""
    claimer, expelled = swarm.keys[1], swarm.keys[3].address
    before = await statement(swarm)
    assert [(each.settled, each.pay.pot) for each in before.rounds] == [(False, 1000), (False, 1000)]
    assert [each.why for each in before.rounds[0].pay.pays] == [None, None, None, UnpaidReason.EXCLUDED]
    assert before.account(expelled) is not None
    async with open_money(swarm.manifest, claimer) as money:
        paid = await claim(money)
        assert (paid.rounds, paid.slashed) == (2, (expelled,))
        predicted = before.account(claimer.address)
        assert predicted is not None
        assert paid.amount == predicted.unsettled == await swarm.balance(claimer.address)
        with pytest.raises(TransactionFailed, match=r"The account 0x\w+ has no rewards to claim") as caught:
            await claim(money)
        assert caught.value.error == "NothingOwed"
        with pytest.raises(TransactionFailed, match="Run `swarmp2p leave` first"):
            await withdraw(money)
    after = await statement(swarm)
    assert [replace(each, settled=False) for each in after.rounds] == list(before.rounds)
    for each in after.accounts:
        earlier = before.account(each.account)
        assert earlier is not None
        assert (each.earned, each.unsettled) == (earlier.unsettled, 0)
    slashed = after.account(expelled)
    assert slashed is not None
    assert (slashed.slashed, slashed.held.stake) == (50, 0)


async def _ask_for_stakes_back(swarm: PaidSwarm) -> None:
    """Member 2 has left and has to wait for its stake; member 3 has none any more."""
    async with open_money(swarm.manifest, swarm.keys[2]) as money:
        asked = await withdraw(money)
        assert asked.amount == 50
        again = await withdraw(money)
        assert again == asked
        assert asked.wait_until > swarm.wall.now
    async with open_money(swarm.manifest, swarm.keys[3]) as money:
        with pytest.raises(TransactionFailed, match="has no deposited stake"):
            await withdraw(money)


async def _withdraw_remaining_funds(swarm: PaidSwarm) -> int:
    """Collect rewards and stakes after the stop, and return the refunded amount."""
    async with open_money(swarm.manifest, swarm.keys[2]) as money:
        assert await withdraw(money) == payments.Withdrawal(50, 0)
        await claim(money)
    async with open_money(swarm.manifest, swarm.keys[0]) as money:
        back = await refund(money)
        with pytest.raises(TransactionFailed, match="has no refundable funds"):
            await refund(money)
        await withdraw(money)
        await claim(money)
    last = await statement(swarm)
    assert all(each.settled for each in last.rounds)
    assert (last.totals.taken, last.totals.staked) == (50, 50)
    founder = last.account(swarm.keys[0].address)
    assert founder is not None
    assert (founder.funded, founder.refunded) == (3100, back)
    balances = [await swarm.balance(key.address) for key in swarm.keys]
    assert sum(balances) == SUPPLY - last.totals.pool - last.totals.taken - last.totals.staked - last.totals.owed
    return back


async def test_settlement_waits_until_the_pool_is_funded(tmp_path: Path) -> None:
    """This includes rounds after a reopening, which have a pool of their own."""
    async with paid_swarm(tmp_path, 2) as swarm:
        for member in range(2):
            await swarm.enrol(member)
        await swarm.play([0, 1], [0, 1])
        async with open_money(swarm.manifest, swarm.keys[0]) as money:
            with pytest.raises(TransactionFailed, match=r"pay 1 completed round in full\. Deposit 1000 "):
                await claim(money)
            await payments.pay_in(money, 1300)
            assert (await claim(money)).amount == 500
            await swarm.play([0, 1], [0, 1])
            await swarm.vote(VoteKind.STOP, [0, 1])
            await swarm.vote(VoteKind.REOPEN, [0, 1], arg=9)
            await swarm.play([0, 1], [0, 1])
            # Nobody can pay for round 2 any more: it shares what is left. Round 4 waits.
            paid = await claim(money)
            assert (paid.amount, paid.rounds) == (150, 1)
            assert "pay 1 completed round in full. Deposit 1000 " in paid.waiting
            assert await payments.pay_in(money, 1000) == 1000
            assert (await claim(money)).amount == 500
        assert [each.pay.paid for each in (await statement(swarm)).rounds] == [1000, 300, 1000]


async def test_refund_does_not_affect_rounds_after_a_reopening(tmp_path: Path) -> None:
    async with paid_swarm(tmp_path, 2) as swarm:
        for member in range(2):
            await swarm.enrol(member)
        async with open_money(swarm.manifest, swarm.keys[0]) as money:
            await payments.pay_in(money, 1300)
            await swarm.play([0, 1], [0, 1])
            assert await refundable(swarm) == 299, "rounded down"
            await swarm.vote(VoteKind.STOP, [0, 1])
            await swarm.vote(VoteKind.REOPEN, [0, 1], arg=9)
            await swarm.play([0, 1], [0, 1])
            assert await refundable(swarm) == await refund(money) == 299
            # The next pool began with the reopening.
            await payments.pay_in(money, 2800)
            await payments.pay_in(money, 7)
            left = await refundable(swarm)
            assert (await claim(money)).amount == 1000
            assert await refundable(swarm) == left == 1806
            await swarm.play([0, 1], [0, 1])
            await swarm.vote(VoteKind.STOP, [0, 1])
            left = await refundable(swarm)
            assert await refund(money) == left == 806


async def refundable(swarm: PaidSwarm) -> int:
    """The founder's, as `swarmp2p rewards` shows it."""
    founder = (await statement(swarm)).account(swarm.keys[0].address)
    assert founder is not None
    return founder.held.refundable


async def test_member_can_rejoin_after_requesting_its_stake(tmp_path: Path) -> None:
    """The contract ignores a stake with a pending withdrawal. Staking one more unit cancels the request."""
    async with paid_swarm(tmp_path, 2, min_stake=50, unstake_delay=1000) as swarm:
        await swarm.enrol(1)
        await swarm.contract(1).leave()
        async with open_money(swarm.manifest, swarm.keys[1]) as money:
            assert (await withdraw(money)).wait_until
        await (await swarm.treasury(0).token()).transfer(swarm.keys[1].address, 9)
        assert await join(swarm.manifest, swarm.keys[1], await swarm.invitation(1)) == 0
        held = await swarm.treasury(1).account_of(swarm.keys[1].address)
        assert (held.stake, held.unstake_at) == (51, 0)
        # A renewal needs no new stake.
        await join(swarm.manifest, swarm.keys[1], await swarm.invitation(1))
        assert await swarm.balance(swarm.keys[1].address) == 8


async def test_transfer_to_a_swarm_contract_is_rejected(tmp_path: Path) -> None:
    """The tokens could never be recovered."""
    async with paid_swarm(tmp_path, 1, f=0, min_updates=1) as swarm:
        contracts = {
            swarm.rewards.treasury: r"is the swarm's treasury contract, .* Use `swarmp2p fund` to fund the reward pool",
            swarm.manifest.contract: "is the swarm's contract",
            swarm.rewards.token: "is the token's contract",
        }
        async with open_money(swarm.manifest, swarm.keys[0]) as money:
            for address, said in contracts.items():
                with pytest.raises(ConfigError, match=said):
                    await payments.transfer(money, address, 5)
        assert await swarm.balance(swarm.keys[0].address) == SUPPLY


async def test_custom_policy_is_paid_but_not_predicted(tmp_path: Path) -> None:
    async with paid_swarm(tmp_path / "first", 1, f=0, min_updates=1) as other:
        policy = (await other.treasury(0).terms()).policy
        swarm = await _deploy_second_swarm(other, tmp_path / "second", "0x" + policy.hex())
        await swarm.treasury(0).fund(5000)
        await swarm.enrol(0)
        await swarm.play([0], [0])
        found = await read_statement(swarm.manifest)
        assert (found.rounds, found.waiting) == ((), (1,))
        async with open_money(swarm.manifest, swarm.keys[0]) as money:
            assert (await claim(money)).amount == 1000
        found = await statement(swarm)
        assert [each.pay.paid for each in found.rounds] == [1000]
        assert found.waiting == ()


async def _deploy_second_swarm(swarm: PaidSwarm, folder: Path, policy: str) -> PaidSwarm:
    from tests.control.chain.paid_swarm import found_paid

    return await found_paid(swarm.rpc, folder, 1, swarm.wall, policy=policy, f=0, min_updates=1)


async def test_statement_rejects_missing_rewards_or_a_wrong_treasury(tmp_path: Path) -> None:
    async with paid_swarm(tmp_path / "a", 1, f=0, min_updates=1) as swarm:
        with pytest.raises(ConfigError, match=r"does not pay rewards, because its swarm\.toml has no \[rewards\]"):
            await read_statement(replace(swarm.manifest, rewards=None))
        other = await _deploy_second_swarm(swarm, tmp_path / "b", "weight")
        wrong = replace(swarm.manifest, rewards=replace(swarm.rewards, treasury=other.rewards.treasury))
        with pytest.raises(WrongChain, match="configuration does not match the swarm manifest"):
            await read_statement(wrong)
