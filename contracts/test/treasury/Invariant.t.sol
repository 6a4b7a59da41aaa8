// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

import {IRewardPolicy} from "../../src/interfaces/IRewardPolicy.sol";
import {ISwarmTreasury} from "../../src/interfaces/ISwarmTreasury.sol";
import {ISwarmTypes} from "../../src/interfaces/ISwarmTypes.sol";
import {TreasuryHandler} from "./Handler.sol";
import {TreasuryTest} from "./TreasuryTest.sol";

contract TreasuryInvariantTest is TreasuryTest {
    TreasuryHandler private handler;

    function setUp() public {
        handler = new TreasuryHandler();
        (treasury, swarm, token) = handler.theTreasury();
    }

    function targetContracts() public view returns (address[] memory targets) {
        targets = new address[](1);
        targets[0] = address(handler);
    }

    /// @dev All checks share one invariant, because forge reruns its sequences for each invariant function.
    /// forge-config: accept.invariant.runs = 2000
    function invariant_treasury() public view {
        booksToTheUnit();
        sums();
        pools();
        vm.assertEq(bytes(handler.fault()), "");
        vm.assertTrue(treasury.totals().settledRound <= swarm.round(), "ahead of the swarm");
    }

    /// @dev Invariant (5) in section 10 of the protocol. The balance is exact, because the token is a plain ERC-20.
    function booksToTheUnit() private view {
        ISwarmTreasury.Totals memory t = treasury.totals();
        uint256 held = token.balanceOf(address(treasury));
        vm.assertEq(uint256(t.pool) + t.owed + t.staked + t.returning + t.taken + handler.donated(), held, "books");
        for (uint256 i; i < handler.ACCOUNTS(); ++i) {
            held += balance(i);
        }
        vm.assertEq(held, handler.minted(), "paid in and out");
    }

    function sums() private view {
        ISwarmTreasury.Totals memory t = treasury.totals();
        uint256 owed;
        uint256 staked;
        uint256 refundable;
        for (uint256 i; i < handler.ACCOUNTS(); ++i) {
            ISwarmTreasury.Account memory a = holding(i);
            owed += a.owed;
            staked += a.stake;
            refundable += a.refundable;
            vm.assertEq(treasury.stakeOf(account(i)), a.unstakeAt == 0 ? a.stake : 0, "stakeOf");
        }
        vm.assertEq(owed, t.owed, "owed");
        vm.assertEq(staked, t.staked, "staked");
        vm.assertTrue(refundable <= uint256(t.pool) + t.returning, "refundable");
    }

    /// @dev Rounds between two reopenings are paid only from the deposits of that period.
    function pools() private view {
        for (uint256 i; i < handler.eras(); ++i) {
            vm.assertTrue(handler.paidFrom(i) <= handler.fundedFor(i), "paid from another pool");
        }
    }

    /// @dev After any sequence, all rounds can be settled and all rewards, unslashed stakes and refunds withdrawn.
    function afterInvariant() public {
        vm.warp(START + 60 days);
        swarm.stop();
        vm.warp(START + 60 days + DELAY);
        uint32 last = swarm.round();
        for (uint32 round = treasury.totals().settledRound + 1; round <= last; ++round) {
            ISwarmTreasury.Settlement[] memory s = settlements(round);
            if (swarm.result(round).merged == 0) s[0].entries = new IRewardPolicy.Entry[](0);
            treasury.settle(s);
        }
        for (uint256 i; i < handler.ACCOUNTS(); ++i) {
            ISwarmTreasury.Account memory a = holding(i);
            uint256 before = balance(i);
            uint256 due = uint256(a.owed) + a.refundable;
            if (a.owed != 0) claim(i);
            if (a.refundable != 0) refund(i);
            (, bool slashed,) = swarm.expulsionOf(account(i));
            if (a.stake != 0 && !slashed) {
                swarm.setStatus(account(i), ISwarmTypes.Status.NONE);
                vm.prank(account(i));
                treasury.withdrawStake();
                due += a.stake;
            }
            vm.assertEq(balance(i), before + due, "not all of it");
        }
        vm.assertEq(treasury.totals().owed, 0);
        booksUpToDonations();
    }

    function booksUpToDonations() private view {
        ISwarmTreasury.Totals memory t = treasury.totals();
        uint256 sum = uint256(t.pool) + t.staked + t.returning + t.taken + handler.donated();
        vm.assertEq(sum, token.balanceOf(address(treasury)), "books");
    }
}
