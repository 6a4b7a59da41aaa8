// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

import {ISwarmTreasury} from "../../src/interfaces/ISwarmTreasury.sol";
import {TreasuryTest} from "./TreasuryTest.sol";

contract RefundTest is TreasuryTest {
    event Refunded(address indexed account, uint256 amount);

    function setUp() public {
        start();
    }

    function notRefundable(uint256 i) private {
        refuses(ISwarmTreasury.NotRefundable.selector);
        refund(i);
    }

    function testRefundSplitsRemainderProRata() public {
        fund(8, 3000);
        fund(9, 1000);
        playRound(4, 0);
        settle(1);
        swarm.stop();
        vm.expectEmit();
        emit Refunded(account(8), 2250);
        refund(8);
        refund(9);
        vm.assertEq(balance(8), 2250);
        vm.assertEq(balance(9), 750);
        poolIs(0);
        booksBalance();
    }

    function testCannotRefundTwice() public {
        fund(9, 1000);
        fund(8, 1000);
        swarm.stop();
        refund(9);
        refuses(ISwarmTreasury.NothingOwed.selector, account(9));
        refund(9);
    }

    function testRefundNeedsStoppedSwarm() public {
        fund(9, 1000);
        notRefundable(9);
    }

    function testRefundNeedsAllMergedRoundsSettled() public {
        fund(9, 3000);
        playRound(4, 0);
        swarm.abort();
        playRound(4, 0);
        swarm.abort();
        swarm.stop();
        notRefundable(9);
        settle(1);
        notRefundable(9);
        settle(3);
        refund(9);
        vm.assertEq(balance(9), 999);
        vm.assertEq(treasury.totals().settledRound, 5);
    }

    function testRefundNeedsFinalRoundSettled() public {
        fund(9, 3000);
        submit(0);
        swarm.mergeAndStop(0, 0);
        notRefundable(9);
        settle(1);
        refund(9);
    }

    function testNonFunderGetsNoRefund() public {
        fund(9, 1000);
        swarm.stop();
        refuses(ISwarmTreasury.NothingOwed.selector, account(0));
        refund(0);
    }

    function testEmptyPoolGivesNoRefund() public {
        fund(9, 1000);
        playRound(4, 0);
        settle(1);
        swarm.stop();
        refuses(ISwarmTreasury.NothingOwed.selector, account(9));
        refund(9);
    }

    function testRefundExcludesStakesAndOwedRewards() public {
        fund(9, 1500);
        stake(0, 77);
        playRound(4, 0);
        settle(1);
        swarm.stop();
        refund(9);
        vm.assertEq(token.balanceOf(address(treasury)), 1000 + 77 + 1);
        claim(3);
        vm.warp(START + DELAY);
        vm.prank(account(0));
        treasury.withdrawStake();
        booksBalance();
    }

    /// @dev Otherwise an earlier funder could profit by stopping the swarm right after a deposit.
    function testSpentDepositHasNoShareInLaterDeposits() public {
        fund(8, 1000);
        playRound(4, 0);
        settle(1);
        fund(9, 1000);
        swarm.stop();
        refuses(ISwarmTreasury.NothingOwed.selector, account(8));
        refund(8);
        refund(9);
        vm.assertEq(balance(9), 1000);
    }

    function testSecondDepositAddsToUnspentPartOfFirst() public {
        fund(8, 2000);
        playRound(4, 0);
        settle(1);
        fund(8, 500);
        fund(9, 500);
        vm.assertEq(holding(8).refundable, 1500);
        playRound(4, 0);
        settle(2);
        swarm.stop();
        refund(8);
        refund(9);
        vm.assertEq(balance(8), 750);
        vm.assertEq(balance(9), 250);
    }

    function testEarlierDepositsAreNotSpentAfterReopening() public {
        fund(8, 1000);
        fund(9, 1000);
        swarm.stop();
        refund(8);
        swarm.reopen();
        playRound(4, 0);
        ISwarmTreasury.Settlement[] memory s = settlements(2);
        refuses(ISwarmTreasury.PoolTooSmall.selector, 2, 0);
        treasury.settle(s);
        fund(8, 300);
        poolIs(300);
        refund(9);
        vm.assertEq(balance(9), 1000);
        notRefundable(8);
        swarm.stop();
        settle(2);
        owedIs(0, 75);
        refuses(ISwarmTreasury.NothingOwed.selector, account(8));
        refund(8);
        vm.assertEq(balance(8), 1000);
        refuses(ISwarmTreasury.NothingOwed.selector, account(9));
        refund(9);
    }

    /// @dev Only dust remains after all refunds.
    function testRefundAmountsDoNotDependOnOrder(uint128[3] memory amounts, uint128 perRound, uint8 order) public {
        ISwarmTreasury.Terms memory t = plainTerms();
        t.perRound = perRound;
        start(t);
        uint256 sum;
        for (uint256 i; i < 3; ++i) {
            amounts[i] = uint128(bound(amounts[i], 1, type(uint128).max / 3));
            sum += amounts[i];
            fund(i, amounts[i]);
        }
        swarm.submit(account(7), 7, "x", 1);
        swarm.merge(0, 0);
        swarm.stop();
        settle(1);
        uint256[3] memory expected;
        for (uint256 i; i < 3; ++i) {
            expected[i] = holding(i).refundable;
        }
        uint256 paid = sum < perRound ? sum : perRound;
        for (uint256 n; n < 3; ++n) {
            uint256 i = (order + (order & 8 == 0 ? n : 2 * n)) % 3;
            if (expected[i] == 0) continue;
            refund(i);
            vm.assertEq(balance(i), expected[i]);
        }
        uint256 left = treasury.totals().pool;
        vm.assertTrue(left <= 3 + (sum - paid >> 40) || sum - paid < sum >> 47, "more than dust");
        vm.assertEq(expected[0] + expected[1] + expected[2] + paid + left, sum);
        booksBalance();
    }
}
