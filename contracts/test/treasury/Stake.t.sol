// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

import {ISwarmTypes} from "../../src/interfaces/ISwarmTypes.sol";
import {ISwarmTreasury} from "../../src/interfaces/ISwarmTreasury.sol";
import {CallbackToken} from "./Tokens.sol";
import {TreasuryTest} from "./TreasuryTest.sol";

contract StakeTest is TreasuryTest {
    event Staked(address indexed account, uint256 amount);
    event UnstakeRequested(address indexed account, uint40 unstakeAt);
    event Unstaked(address indexed account, uint256 amount);

    function setUp() public {
        start();
    }

    function request(uint256 i) private {
        vm.prank(account(i));
        treasury.requestUnstake();
    }

    function withdraw(uint256 i) private {
        vm.prank(account(i));
        treasury.withdrawStake();
    }

    function testStakesAccumulateOutsidePool() public {
        give(0, 70);
        vm.expectEmit();
        emit Staked(account(0), 70);
        vm.prank(account(0));
        treasury.stake(70);
        vm.assertEq(treasury.stakeOf(account(0)), 70);
        stake(0, 30);
        vm.assertEq(treasury.stakeOf(account(0)), 100);
        vm.assertEq(treasury.totals().staked, 100);
        poolIs(0);
        booksBalance();
    }

    function testStakeRejectsZeroAmount() public {
        vm.prank(account(0));
        refuses(ISwarmTreasury.NoAmount.selector);
        treasury.stake(0);
    }

    function testUnstakeReturnsStakeAfterDelay() public {
        stake(0, 100);
        uint40 unstakeAt = uint40(START) + DELAY;
        vm.expectEmit();
        emit UnstakeRequested(account(0), unstakeAt);
        request(0);
        vm.assertEq(treasury.stakeOf(account(0)), 0);
        vm.assertEq(holding(0).stake, 100);
        vm.assertEq(holding(0).unstakeAt, unstakeAt);
        vm.warp(unstakeAt - 1);
        refuses(ISwarmTreasury.TooEarly.selector, unstakeAt);
        withdraw(0);
        vm.warp(unstakeAt);
        vm.expectEmit();
        emit Unstaked(account(0), 100);
        withdraw(0);
        vm.assertEq(balance(0), 100);
        vm.assertEq(treasury.totals().staked, 0);
        vm.assertEq(holding(0).unstakeAt, 0);
        booksBalance();
    }

    function testCannotWithdrawTwice() public {
        stake(0, 100);
        stake(1, 100);
        request(0);
        vm.warp(START + DELAY);
        withdraw(0);
        refuses(ISwarmTreasury.NothingToWithdraw.selector);
        withdraw(0);
        refuses(ISwarmTreasury.NothingToWithdraw.selector);
        request(0);
    }

    function testRepeatedUnstakeRequestKeepsDeadline() public {
        stake(0, 100);
        request(0);
        vm.warp(START + 1 days);
        request(0);
        vm.assertEq(holding(0).unstakeAt, uint40(START) + DELAY);
    }

    function testWithdrawalNeedsUnstakeRequest() public {
        stake(0, 100);
        refuses(ISwarmTreasury.NothingToWithdraw.selector);
        withdraw(0);
    }

    function testMemberCannotRequestUnstake() public {
        stake(0, 100);
        enrol(0);
        refuses(ISwarmTreasury.StillAMember.selector, account(0));
        request(0);
        swarm.setStatus(account(0), ISwarmTypes.Status.IDLE);
        refuses(ISwarmTreasury.StillAMember.selector, account(0));
        request(0);
    }

    function testDepartedMemberCanRequestUnstake() public {
        stake(0, 100);
        enrol(0);
        swarm.setStatus(account(0), ISwarmTypes.Status.NONE);
        request(0);
    }

    function testExpelledButUnslashedMemberCanWithdraw() public {
        stake(0, 100);
        enrol(0);
        swarm.expel(account(0), false);
        request(0);
        vm.warp(START + DELAY);
        withdraw(0);
        vm.assertEq(balance(0), 100);
    }

    function testExpiredMemberCanRequestUnstake() public {
        stake(0, 100);
        swarm.enrol(account(0), 0, uint40(START + 10));
        vm.warp(START + 10);
        refuses(ISwarmTreasury.StillAMember.selector, account(0));
        request(0);
        vm.warp(START + 11);
        request(0);
    }

    function testRejoiningBlocksPendingWithdrawal() public {
        stake(0, 100);
        request(0);
        enrol(0);
        vm.warp(START + DELAY);
        refuses(ISwarmTreasury.StillAMember.selector, account(0));
        withdraw(0);
        stake(0, 1);
        vm.assertEq(treasury.stakeOf(account(0)), 101);
        vm.assertEq(holding(0).unstakeAt, 0);
    }

    function testWithdrawalAfterStopNeedsDelayAndLeaving() public {
        stake(0, 100);
        enrol(0);
        swarm.stop();
        // A request would outlive a reopening.
        refuses(ISwarmTreasury.StillAMember.selector, account(0));
        request(0);
        // The stake can still be slashed for the last rounds.
        refuses(ISwarmTreasury.TooEarly.selector, START + DELAY);
        withdraw(0);
        vm.warp(START + DELAY);
        // Remaining members must stay staked in case the swarm reopens.
        refuses(ISwarmTreasury.StillAMember.selector, account(0));
        withdraw(0);
        swarm.setStatus(account(0), ISwarmTypes.Status.NONE);
        withdraw(0);
        vm.assertEq(balance(0), 100);
        stake(1, 5);
        request(1);
        withdraw(1);
        vm.assertEq(balance(1), 5);
    }

    function testUnstakeDelayRunsFromEarlierOfRequestAndStop() public {
        stake(0, 100);
        stake(1, 50);
        request(0);
        vm.warp(START + DELAY - 1);
        swarm.stop();
        refuses(ISwarmTreasury.TooEarly.selector, START + DELAY);
        withdraw(0);
        vm.warp(START + DELAY);
        withdraw(0);
        request(1);
        refuses(ISwarmTreasury.TooEarly.selector, START + 2 * DELAY - 1);
        withdraw(1);
        vm.warp(START + 2 * DELAY - 1);
        withdraw(1);
        vm.assertEq(balance(0) + balance(1), 150);
    }

    /// @dev Stopping the swarm must not let a cheater escape.
    function testStakeCanBeSlashedAfterStop() public {
        stake(0, 100);
        enrol(0);
        swarm.stop();
        vm.warp(START + DELAY - 1);
        swarm.expel(account(0), true);
        vm.warp(START + DELAY);
        refuses(ISwarmTreasury.StakeForfeit.selector, account(0));
        withdraw(0);
        vm.warp(START + DELAY - 1 + NOTICE);
        treasury.slash(account(0));
        takenIs(100);
    }

    function testReopeningCancelsDelayStartedByStop() public {
        stake(0, 100);
        enrol(0);
        swarm.stop();
        swarm.reopen();
        vm.warp(START + DELAY);
        refuses(ISwarmTreasury.NothingToWithdraw.selector);
        withdraw(0);
        // The second stop restarts the delay.
        swarm.stop();
        refuses(ISwarmTreasury.TooEarly.selector, START + 2 * DELAY);
        withdraw(0);
    }

    function testSlashVoteBlocksWithdrawingAndStaking() public {
        stake(0, 100);
        request(0);
        swarm.expel(account(0), true);
        vm.warp(START + DELAY);
        refuses(ISwarmTreasury.StakeForfeit.selector, account(0));
        withdraw(0);
        swarm.stop();
        refuses(ISwarmTreasury.StakeForfeit.selector, account(0));
        withdraw(0);
        give(0, 10);
        vm.prank(account(0));
        refuses(ISwarmTreasury.StakeForfeit.selector, account(0));
        treasury.stake(10);
    }

    function testStakeIsClearedBeforeTokenCallback() public {
        CallbackToken t = new CallbackToken();
        startWith(address(t));
        stake(0, 100);
        swarm.stop();
        vm.warp(START + DELAY);
        t.arm(address(treasury), abi.encodeCall(treasury.stakeOf, (account(0))));
        withdraw(0);
        vm.assertTrue(t.called() && t.succeeded());
        vm.assertEq(abi.decode(t.returned(), (uint256)), 0);
    }

    function testTotalStakeIsCappedAtUint128Max() public {
        stake(0, type(uint128).max);
        give(1, 1);
        vm.prank(account(1));
        vm.expectRevert();
        treasury.stake(1);
        swarm.stop();
        vm.warp(START + DELAY);
        withdraw(0);
        vm.assertEq(balance(0), type(uint128).max);
    }

    function testWithdrawalSucceedsIffDelayHasPassed(uint128 amount, uint40 wait) public {
        amount = uint128(bound(amount, 1, type(uint128).max));
        wait = uint40(bound(wait, 0, 2 * uint256(DELAY)));
        stake(0, amount);
        request(0);
        vm.warp(START + wait);
        if (wait < DELAY) refuses(ISwarmTreasury.TooEarly.selector, START + DELAY);
        withdraw(0);
        vm.assertEq(balance(0), wait < DELAY ? 0 : amount);
    }
}
