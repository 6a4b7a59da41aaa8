// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

import {TreasuryTest} from "./TreasuryTest.sol";

/// @dev Identical updates split one reward regardless of order, so a front-runner earns no more than the author.
contract CopiesTest is TreasuryTest {
    function setUp() public {
        start();
        fund(9, 100_000);
    }

    function hands(uint256 i, bytes32 digest) private {
        swarm.submit(account(i), uint8(i), digest, 100);
    }

    function testIdenticalUpdatesSplitOneShare() public {
        hands(2, "x");
        hands(0, "x");
        hands(1, "y");
        hands(3, "x");
        swarm.merge(0, 0);
        settle(1);
        owedIs(1, 250);
        owedIs(0, 83);
        owedIs(2, 83);
        owedIs(3, 83);
        booksBalance();
    }

    function testExcludedAndExpelledCopiesDoNotDiluteShare() public {
        enrol(1);
        hands(0, "x");
        hands(1, "x");
        hands(2, "x");
        hands(3, "y");
        swarm.expel(account(1), false);
        swarm.merge(1, 0);
        settle(1);
        owedIs(2, 500);
        owedIs(3, 500);
    }

    function testSameDigestInDifferentRoundsIsPaidInFull() public {
        hands(0, "x");
        swarm.merge(0, 0);
        hands(1, "x");
        swarm.merge(0, 0);
        treasury.settle(settlements(1, 2));
        owedIs(0, 1000);
        owedIs(1, 1000);
    }

    function testIdenticalUpdatesAlsoSplitBonus() public {
        startWithBonus(2000);
        fund(9, 100_000);
        hands(0, "x");
        hands(1, "x");
        swarm.merge(0, 3);
        settle(1);
        owedIs(0, 250);
        owedIs(1, 250);
        booksBalance();
    }

    function testHashTableCollisionsDoNotCountAsCopies(uint8 n, uint256 seed) public {
        n = uint8(bound(n, 2, 40));
        uint256 places = 2 * uint256(n) + 1;
        for (uint256 i; i < n; ++i) {
            // Distinct digests that map to three adjacent slots.
            hands(i, bytes32(places * (i + 1) + (seed >> i) % 3));
        }
        swarm.merge(0, 0);
        settle(1);
        for (uint256 i; i < n; ++i) {
            vm.assertEq(treasury.accountOf(account(i)).owed, uint256(1000) / n);
        }
    }
}
