// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

import {ISwarmTreasury} from "../../src/interfaces/ISwarmTreasury.sol";
import {TreasuryTest} from "./TreasuryTest.sol";

contract SlashTest is TreasuryTest {
    event Slashed(address indexed account, uint256 amount, bool proven);

    function setUp() public {
        start();
        stake(0, 100);
        enrol(0);
    }

    /// @dev Votes to slash, waits for the notice period and takes the stake.
    function slash(uint256 i) private {
        swarm.expel(account(i), true);
        vm.warp(START + NOTICE);
        treasury.slash(account(i));
    }

    function testSlashTakesWholeStake() public {
        swarm.expel(account(0), true);
        vm.warp(START + NOTICE);
        vm.expectEmit();
        emit Slashed(account(0), 100, false);
        treasury.slash(account(0));
        takenIs(100);
        vm.assertEq(treasury.totals().staked, 0);
        vm.assertEq(holding(0).stake, 0);
        booksBalance();
    }

    /* NOTICE PERIOD */

    function tooEarly(uint256 i, uint256 until) private {
        refuses(ISwarmTreasury.TooEarly.selector, until);
        treasury.slash(account(i));
    }

    /// @dev The notice period lets the member appeal, but not withdraw.
    function testStakeIsFrozenDuringNoticePeriod() public {
        stake(1, 50);
        vm.prank(account(1));
        treasury.requestUnstake();
        vm.warp(START + DELAY);
        swarm.expel(account(1), true);
        uint256 until = START + DELAY + NOTICE;
        tooEarly(1, until);
        refuses(ISwarmTreasury.StakeForfeit.selector, account(1));
        vm.prank(account(1));
        treasury.withdrawStake();
        vm.warp(until - 1);
        tooEarly(1, until);
        vm.warp(until);
        treasury.slash(account(1));
        takenIs(50);
    }

    function testAcquittalDuringNoticePeriodSavesStake() public {
        swarm.expel(account(0), true);
        vm.warp(START + NOTICE - 1);
        swarm.acquit(account(0));
        vm.warp(START + NOTICE);
        refuses(ISwarmTreasury.NotSlashed.selector, account(0));
        treasury.slash(account(0));
        vm.prank(account(0));
        treasury.requestUnstake();
        vm.warp(START + NOTICE + DELAY);
        vm.prank(account(0));
        treasury.withdrawStake();
        vm.assertEq(balance(0), 100);
        takenIs(0);
    }

    /// @dev A member that is already expelled can still appeal against a later slash.
    function testNoticePeriodStartsAtSlashVote() public {
        swarm.expel(account(0), false);
        vm.warp(START + NOTICE);
        swarm.expel(account(0), true);
        tooEarly(0, START + 2 * NOTICE);
        vm.warp(START + 2 * NOTICE);
        treasury.slash(account(0));
    }

    function testAcquittalAfterSlashAllowsNewStakeButReturnsNothing() public {
        slash(0);
        swarm.acquit(account(0));
        takenIs(100);
        stake(0, 30);
        vm.assertEq(treasury.stakeOf(account(0)), 30);
    }

    /* CONDITIONS AND EFFECTS */

    function testSlashNeedsSlashVote() public {
        refuses(ISwarmTreasury.NotSlashed.selector, account(0));
        treasury.slash(account(0));
        swarm.expel(account(0), false);
        refuses(ISwarmTreasury.NotSlashed.selector, account(0));
        treasury.slash(account(0));
        // A second vote may follow the first.
        slash(0);
        takenIs(100);
    }

    function testSlashedStakeCannotBeSlashedAgainOrWithdrawn() public {
        slash(0);
        refuses(ISwarmTreasury.NothingToSlash.selector, account(0));
        treasury.slash(account(0));
        vm.prank(account(0));
        refuses(ISwarmTreasury.NothingToWithdraw.selector);
        treasury.withdrawStake();
    }

    function testSlashRevertsWithoutStake() public {
        swarm.expel(account(1), true);
        vm.warp(START + NOTICE);
        refuses(ISwarmTreasury.NothingToSlash.selector, account(1));
        treasury.slash(account(1));
    }

    function testCanSlashDuringUnstakeDelay() public {
        stake(1, 50);
        vm.prank(account(1));
        treasury.requestUnstake();
        slash(1);
        takenIs(50);
        vm.assertEq(holding(1).unstakeAt, 0);
    }

    /// @dev Voters must not profit from slashing.
    function testSlashedStakeFundsNeitherRewardsNorRefunds() public {
        fund(9, 1000);
        slash(0);
        poolIs(1000);
        vm.assertEq(holding(9).refundable, 1000);
        submit(1);
        submit(2);
        swarm.merge(0, 0);
        settle(1);
        owedIs(1, 500);
        poolIs(0);
        vm.assertEq(holding(9).refundable, 0);
        swarm.stop();
        refuses(ISwarmTreasury.NothingOwed.selector, account(9));
        refund(9);
        takenIs(100);
        booksBalance();
    }

    function testFundingBeforeSlashGainsNothing() public {
        fund(8, 1);
        slash(0);
        swarm.stop();
        refund(8);
        vm.assertEq(balance(8), 1);
    }
}
