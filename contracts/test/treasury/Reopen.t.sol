// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

import {IRewardPolicy} from "../../src/interfaces/IRewardPolicy.sol";
import {ISwarmTreasury} from "../../src/interfaces/ISwarmTreasury.sol";
import {TreasuryTest} from "./TreasuryTest.sol";

/// @dev A deposit pays only for the rounds up to the next stop, however often the swarm reopens.
contract ReopenTest is TreasuryTest {
    function setUp() public {
        start();
    }

    function reopened() private {
        swarm.stop();
        swarm.reopen();
    }

    function totalsAre(uint256 pool, uint256 owed, uint256 returning) private view {
        ISwarmTreasury.Totals memory t = treasury.totals();
        vm.assertEq(t.pool, pool, "pool");
        vm.assertEq(t.owed, owed, "owed");
        vm.assertEq(t.returning, returning, "returning");
        booksBalance();
    }

    function refusesFunds(bytes4 selector, uint256 round) private {
        give(8, 10);
        if (round == 0) refuses(selector);
        else refuses(selector, round);
        vm.prank(account(8));
        treasury.fund(10);
    }

    /* REFUNDS */

    function testEarlierPoolIsRefundableWhileReopenedSwarmRuns() public {
        fund(9, 4000);
        playRound(4, 0);
        vm.assertTrue(!holding(9).comesBack);
        reopened();
        vm.assertTrue(holding(9).comesBack);
        vm.assertTrue(!holding(8).comesBack, "who paid nothing in");
        // The rounds before have to be settled first, by anybody.
        refuses(ISwarmTreasury.NotRefundable.selector);
        refund(9);
        settle(1);
        playRound(4, 0);
        refund(9);
        vm.assertEq(balance(9), 3000);
        refuses(ISwarmTreasury.NothingOwed.selector, account(9));
        refund(9);
        totalsAre(0, 1000, 0);
    }

    function testLaterRoundsHaveTheirOwnPool() public {
        fund(9, 4000);
        playRound(4, 0);
        reopened();
        playRound(4, 0);
        ISwarmTreasury.Settlement[] memory s = settlements(1, 3);
        refuses(ISwarmTreasury.PoolTooSmall.selector, 3, 0);
        treasury.settle(s);
        settle(1);
        owedIs(0, 250);
        totalsAre(3000, 1000, 0);
        fund(8, 2500);
        totalsAre(2500, 1000, 3000);
        playRound(4, 0);
        treasury.settle(settlements(3, 4));
        owedIs(0, 750);
        totalsAre(500, 3000, 3000);
        vm.assertEq(holding(9).refundable, 3000);
        refund(9);
        vm.assertEq(balance(9), 3000);
    }

    /// @dev The funder decides whether to pay for more rounds.
    function testFundingAgainDoesNotRollOverEarlierDeposit() public {
        fund(9, 1500);
        playRound(4, 0);
        settle(1);
        reopened();
        fund(9, 700);
        vm.assertEq(holding(9).refundable, 700);
        vm.assertTrue(!holding(9).comesBack);
        // What was left of the first payment is there to be claimed.
        owedIs(9, 499);
        totalsAre(700, 1000 + 499, 1);
        claim(9);
        vm.assertEq(balance(9), 499);
        swarm.stop();
        refund(9);
        vm.assertEq(balance(9), 1199);
        totalsAre(0, 1000, 1);
    }

    function testRefundedFunderCanFundAfterReopening() public {
        fund(8, 100);
        fund(9, 100);
        swarm.stop();
        refund(8);
        swarm.reopen();
        fund(8, 30);
        totalsAre(30, 0, 100);
        refund(9);
        swarm.stop();
        refund(8);
        vm.assertEq(balance(8), 130);
        totalsAre(0, 0, 0);
    }

    /* FUNDING CONDITIONS */

    function testCannotFundWhileStopped() public {
        swarm.stop();
        refusesFunds(ISwarmTreasury.SwarmStopped.selector, 0);
        swarm.reopen();
        fund(8, 10);
        poolIs(10);
    }

    function testFundingAfterReopeningNeedsEarlierRoundsSettled() public {
        playRound(4, 0);
        swarm.abort();
        playRound(4, 0);
        reopened();
        refusesFunds(ISwarmTreasury.WrongSettlement.selector, 1);
        settle(1);
        refusesFunds(ISwarmTreasury.WrongSettlement.selector, 3);
        settle(3);
        fund(8, 10);
        vm.assertEq(treasury.totals().settledRound, 4);
        vm.assertEq(treasury.totals().reopenings, 1);
    }

    /* REPEATED REOPENING */

    function testEachReopeningStartsNewPool() public {
        for (uint256 i; i < 3; ++i) {
            fund(i, 2000);
            playRound(4, 0);
            settle(swarm.round() - 1);
            reopened();
        }
        for (uint256 i; i < 3; ++i) {
            vm.assertEq(holding(i).refundable, 1000);
            refund(i);
            vm.assertEq(balance(i), 1000);
        }
        totalsAre(0, 3000, 0);
    }

    /// @dev If there are too many reopenings for one transaction, they can be processed in batches.
    function testManyReopeningsDoNotBlockRefund() public {
        fund(9, 100);
        for (uint256 i; i < 300; ++i) {
            reopened();
        }
        treasury.settle(settlements(100, 200));
        vm.assertEq(treasury.totals().reopenings, 199);
        refund(9);
        vm.assertEq(balance(9), 100);
        vm.assertEq(treasury.totals().reopenings, 300);
        fund(9, 10);
        poolIs(10);
    }

    function testSettlingInterruptedRoundKeepsPoolsSeparate() public {
        fund(9, 100);
        submit(0);
        swarm.stop();
        ISwarmTreasury.Settlement[] memory s = settlements(1);
        s[0].entries = new IRewardPolicy.Entry[](0);
        treasury.settle(s);
        totalsAre(100, 0, 0);
        swarm.reopen();
        playRound(4, 0);
        fund(8, 1000);
        settle(2);
        totalsAre(0, 1000, 100);
    }

    /// @dev These rounds can no longer be funded, and the next pool waits for their settlement.
    function testEndedPoolPaysUnderfundedRoundPartially() public {
        fund(9, 1200);
        playRound(4, 0);
        playRound(4, 0);
        reopened();
        treasury.settle(settlements(1, 2));
        owedIs(0, 300);
        fund(9, 1000);
        playRound(4, 0);
        settle(4);
        owedIs(0, 550);
    }

    /* CONSERVATION OF FUNDS */

    function testFundsAreConservedAcrossReopenings(uint128[4] memory amounts, uint8 ends) public {
        uint256 paid;
        for (uint256 i; i < 4; ++i) {
            amounts[i] = uint128(bound(amounts[i], 1, 1e30) >> amounts[i] % 90) + 1;
            fund(i, amounts[i]);
            playRound(4, 0);
            uint32 played = swarm.round() - 1;
            bool ended = ends >> i & 1 == 1;
            if (ended) reopened();
            while (treasury.totals().settledRound < played && (ended || treasury.totals().pool >= 1000)) {
                settle(treasury.totals().settledRound + 1);
            }
        }
        uint32 last = swarm.round() - 1;
        swarm.stop();
        settleUpTo(last);
        uint256 sum;
        for (uint256 i; i < 4; ++i) {
            uint256 due = holding(i).refundable;
            vm.assertTrue(due <= amounts[i], "more than it paid in");
            sum += due;
            if (due != 0) refund(i);
            vm.assertEq(balance(i), due);
            paid += holding(i).owed;
        }
        ISwarmTreasury.Totals memory t = treasury.totals();
        vm.assertEq(paid, t.owed);
        vm.assertEq(sum + t.owed + t.pool + t.returning, uint256(amounts[0]) + amounts[1] + amounts[2] + amounts[3]);
        booksBalance();
    }
}
