// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

import {IRewardPolicy} from "../../src/interfaces/IRewardPolicy.sol";
import {ISwarmTreasury} from "../../src/interfaces/ISwarmTreasury.sol";
import {TreasuryTest} from "./TreasuryTest.sol";

/// @dev Returns preset amounts.
contract FixedPolicy is IRewardPolicy {
    uint256[] private _amounts;

    function set(uint256[] memory amounts) external {
        _amounts = amounts;
    }

    function shares(uint32, uint256, Entry[] calldata) external view returns (uint256[] memory) {
        return _amounts;
    }
}

/// @dev Fails in the way that `setHow` selects.
contract BrokenPolicy is IRewardPolicy {
    uint256 private _how;

    function setHow(uint256 how) external {
        _how = how;
    }

    function shares(uint32, uint256, Entry[] calldata) external view returns (uint256[] memory amounts) {
        uint256 how = _how;
        if (how == 0) revert("broken");
        if (how == 1) while (true) {}
        if (how == 2) return new uint256[](1);
        assembly ("memory-safe") {
            // Returns empty data, a malformed array, or more data than the caller can afford to copy.
            if eq(how, 3) { return(0, 0) }
            mstore(0, not(0))
            if eq(how, 4) { return(0, 32) }
            return(0, 2000000)
        }
    }
}

/// @dev Returns equal shares after burning 3 million gas.
contract SlowPolicy is IRewardPolicy {
    function shares(uint32, uint256 pot, Entry[] calldata included) external view returns (uint256[] memory amounts) {
        uint256 gas = gasleft();
        amounts = new uint256[](included.length);
        for (uint256 i; i < amounts.length; ++i) {
            amounts[i] = pot / amounts.length;
        }
        while (gas - gasleft() < 3_000_000) {}
    }
}

/// @dev Reverts with its arguments so that a test can inspect them.
contract AskedPolicy is IRewardPolicy {
    error Asked(uint32 round, uint256 pot, Entry[] included);

    function shares(uint32 round, uint256 pot, Entry[] calldata included) external pure returns (uint256[] memory) {
        revert Asked(round, pot, included);
    }
}

contract PoliciesTest is TreasuryTest {
    function entries(uint32[] memory weights) private pure returns (IRewardPolicy.Entry[] memory e) {
        e = new IRewardPolicy.Entry[](weights.length);
        for (uint256 i; i < e.length; ++i) {
            e[i] = IRewardPolicy.Entry(account(i), uint8(i), 0, weights[i]);
        }
    }

    function list(uint256 a, uint256 b) private pure returns (uint256[] memory l) {
        l = new uint256[](2);
        (l[0], l[1]) = (a, b);
    }

    /* BUILT-IN POLICIES */

    function testEqualSharesSplitsPotEvenly(uint256 pot, uint8 n) public {
        n = uint8(bound(n, 1, 255));
        uint256[] memory amounts = IRewardPolicy(equalShares()).shares(1, pot, entries(new uint32[](n)));
        vm.assertEq(amounts.length, n);
        for (uint256 i; i < n; ++i) {
            vm.assertEq(amounts[i], pot / n);
        }
    }

    function testWeightSharesSplitsPotByWeight(uint256 pot, uint32[7] memory w) public {
        uint32[] memory weights = new uint32[](7);
        uint256 total;
        for (uint256 i; i < 7; ++i) {
            weights[i] = w[i] | 1;
            total += weights[i];
        }
        uint256[] memory amounts = IRewardPolicy(weightShares()).shares(1, pot, entries(weights));
        uint256 left = pot;
        for (uint256 i; i < 7; ++i) {
            left -= amounts[i];
            if (pot < 1 << 220) vm.assertEq(amounts[i], pot * weights[i] / total);
        }
        vm.assertTrue(left < 7, "dust");
    }

    function testWeightSharesPaysNothingForZeroWeights() public {
        uint256[] memory amounts = IRewardPolicy(weightShares()).shares(1, 100, entries(new uint32[](3)));
        vm.assertEq(amounts.length, 3);
        vm.assertEq(amounts[0] + amounts[1] + amounts[2], 0);
    }

    /* CUSTOM POLICIES */

    function testPolicyReceivesOnlyPayeesAndPotMinusBonus() public {
        ISwarmTreasury.Terms memory t = plainTerms();
        (t.policy, t.attesterBps) = (address(new AskedPolicy()), 1000);
        start(t);
        fund(9, 5000);
        playRound(3, 2, 1);
        ISwarmTreasury.Settlement[] memory s = settlements(1);
        IRewardPolicy.Entry[] memory payees = new IRewardPolicy.Entry[](2);
        (payees[0], payees[1]) = (s[0].entries[0], s[0].entries[2]);
        vm.expectRevert(abi.encodeWithSelector(AskedPolicy.Asked.selector, 1, 900, payees));
        treasury.settle(s);
    }

    function bad(FixedPolicy p, uint256[] memory amounts) private {
        p.set(amounts);
        ISwarmTreasury.Settlement[] memory s = settlements(1);
        refuses(ISwarmTreasury.BadShares.selector, 1);
        treasury.settle(s);
    }

    function testRejectsSharesOfWrongLengthOrAbovePot() public {
        FixedPolicy p = new FixedPolicy();
        startWithPolicy(address(p));
        fund(9, 5000);
        playRound(2, 0);
        bad(p, new uint256[](0));
        bad(p, new uint256[](1));
        bad(p, new uint256[](3));
        bad(p, list(1001, 0));
        bad(p, list(500, 501));
        bad(p, list(type(uint256).max, 2));
        bad(p, list(1, type(uint256).max));
        p.set(list(0, 1000));
        settle(1);
        owedIs(0, 0);
        owedIs(1, 1000);
    }

    function testPolicyCannotSpendAttesterBonus() public {
        FixedPolicy p = new FixedPolicy();
        ISwarmTreasury.Terms memory t = plainTerms();
        (t.policy, t.attesterBps) = (address(p), 1000);
        start(t);
        fund(9, 5000);
        playRound(2, 0, 2);
        bad(p, list(901, 0));
        p.set(list(900, 0));
        settle(1);
        owedIs(0, 900);
        owedIs(1, 100);
    }

    /* FAILING POLICIES */

    /// @dev Settlement reverts while the swarm runs. After it stops, the rounds pay nothing and funders are refunded.
    function testBrokenPolicyDoesNotLockFunds() public {
        BrokenPolicy p = new BrokenPolicy();
        startWithPolicy(address(p));
        fund(9, 50_000);
        for (uint256 i; i < 6; ++i) {
            playRound(2, 0, 3);
        }
        ISwarmTreasury.Settlement[] memory s = settlements(1);
        vm.expectRevert("broken");
        treasury.settle(s);
        swarm.stop();
        refuses(ISwarmTreasury.TooLittleGas.selector, 5_000_000);
        treasury.settle{gas: 4_000_000}(s);
        for (uint256 i; i < 6; ++i) {
            p.setHow(i);
            s = settlements(uint32(i + 1));
            treasury.settle{gas: 30_000_000}(s);
        }
        owedIs(0, 0);
        refund(9);
        vm.assertEq(balance(9), 50_000);
    }

    /// @dev Otherwise anyone could cancel the last rounds' rewards.
    function testInsufficientGasDoesNotCountAsPolicyFailure() public {
        startWithPolicy(address(new SlowPolicy()));
        fund(9, 5000);
        playRound(4, 0);
        swarm.stop();
        bytes memory call = abi.encodeCall(treasury.settle, (settlements(1)));
        for (uint256 gas = 2_000_000; gas < 4_000_000; gas += 50_000) {
            uint256 before = vm.snapshotState();
            (bool done,) = address(treasury).call{gas: gas}(call);
            vm.assertTrue(!done || holding(0).owed == 250, "cancelled");
            vm.revertToState(before);
        }
        settle(1);
        owedIs(0, 250);
    }
}
