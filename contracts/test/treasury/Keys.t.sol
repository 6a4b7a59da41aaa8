// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

import {ISwarmTreasury} from "../../src/interfaces/ISwarmTreasury.sol";
import {TypedLib} from "../../src/libraries/TypedLib.sol";
import {TreasuryTest} from "./TreasuryTest.sol";

/// @dev Funds belong to owners, not to their node keys. Accounts 100 and up are keys.
contract TreasuryKeysTest is TreasuryTest {
    uint256 internal constant KEY = 101;
    uint256 internal constant NEXT = 102;

    function setUp() public {
        start();
        fund(9, 100_000);
        stake(0, 100);
        enrol(0);
        swarm.nameKey(account(0), account(KEY));
    }

    function submitWith(uint256 i) private {
        swarm.submit(account(i), 0, digestOf(swarm.round(), i), 100);
    }

    /* EARNINGS */

    function testRewardsGoToOwnerNotNodeKey() public {
        submitWith(KEY);
        swarm.merge(0, 0);
        settle(1);
        owedIs(0, 1000);
        owedIs(KEY, 0);
        claim(0);
        vm.assertEq(balance(0), 1000);
        refuses(ISwarmTreasury.NothingOwed.selector, account(KEY));
        claim(KEY);
    }

    function testOwnerIsPaidForUpdatesOfReplacedKey() public {
        submitWith(KEY);
        swarm.nameKey(account(0), account(NEXT));
        swarm.merge(0, 0);
        submitWith(NEXT);
        swarm.merge(0, 0);
        treasury.settle(settlements(1, 2));
        owedIs(0, 2000);
    }

    function testExpelledOwnerIsNotPaidForReplacedKey() public {
        submitWith(KEY);
        swarm.nameKey(account(0), account(NEXT));
        swarm.expel(account(0), false);
        swarm.merge(0, 0);
        settle(1);
        owedIs(0, 0);
        poolIs(100_000);
    }

    /* STAKES */

    function testStakeBelongsToOwnerNotNodeKey() public {
        vm.assertEq(treasury.stakeOf(account(0)), 100);
        vm.assertEq(treasury.stakeOf(account(KEY)), 0);
        refuses(ISwarmTreasury.StillAMember.selector, account(0));
        vm.prank(account(0));
        treasury.requestUnstake();
        refuses(ISwarmTreasury.NothingToWithdraw.selector);
        vm.prank(account(KEY));
        treasury.requestUnstake();
    }

    function testSlashingNodeKeyTakesOwnerStake() public {
        swarm.expel(account(0), true);
        vm.warp(START + NOTICE);
        treasury.slash(account(KEY));
        takenIs(100);
        refuses(ISwarmTreasury.NothingToSlash.selector, account(0));
        treasury.slash(account(0));
    }

    /* CONTRADICTIONS */

    function claimBy(uint256 i, uint32 round, bytes32 digest) private view returns (ISwarmTreasury.Statement memory s) {
        (s.round, s.digest) = (round, digest);
        s.signature = signed(i, swarm.domainSeparator(), TypedLib.claim(round, 0, 0, 0, digest));
    }

    function prove(uint256 i) private {
        treasury.proveContradiction(claimBy(i, 1, "x"), claimBy(i, 1, "y"), 0);
    }

    function formerKey(uint256 i, uint32 round) private {
        ISwarmTreasury.Statement memory a = claimBy(i, round, "x");
        ISwarmTreasury.Statement memory b = claimBy(i, round, "y");
        refuses(ISwarmTreasury.FormerKey.selector, account(i));
        treasury.proveContradiction(a, b, 0);
    }

    function testContradictionByCurrentKeySlashesOwner() public {
        prove(KEY);
        takenIs(100);
        vm.assertTrue(holding(0).forfeit);
        vm.assertTrue(!holding(KEY).forfeit);
    }

    /// @dev Rotating the key must not let a member escape a proof.
    function testContradictionByFormerKeySlashesOwner() public {
        swarm.abort();
        swarm.nameKey(account(0), account(NEXT));
        vm.warp(START + DELAY);
        uint256 before = vm.snapshotState();
        prove(KEY);
        takenIs(100);
        vm.assertTrue(holding(0).forfeit);
        vm.revertToState(before);
        // The owner's own address was its key until it named the first.
        prove(0);
        takenIs(100);
    }

    function testFormerKeyIsLiableOnlyThroughRoundOfReplacement() public {
        swarm.abort();
        swarm.nameKey(account(0), account(NEXT));
        formerKey(KEY, 3);
        formerKey(0, 2);
        treasury.proveContradiction(claimBy(KEY, 2, "x"), claimBy(KEY, 2, "y"), 0);
        takenIs(100);
    }

    /// @dev This limits the damage from a leaked old key.
    function testFormerKeyIsNotLiableAfterUnstakeDelay() public {
        swarm.nameKey(account(0), account(NEXT));
        vm.warp(START + DELAY + 1);
        formerKey(KEY, 1);
        formerKey(0, 1);
        takenIs(0);
        vm.assertEq(treasury.stakeOf(account(0)), 100);
        prove(NEXT);
        takenIs(100);
    }
}
