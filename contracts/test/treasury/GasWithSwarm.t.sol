// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

import {IRewardPolicy} from "../../src/interfaces/IRewardPolicy.sol";
import {ISwarmTypes} from "../../src/interfaces/ISwarmTypes.sol";
import {ISwarmTreasury} from "../../src/interfaces/ISwarmTreasury.sol";
import {BaseTest} from "../BaseTest.sol";
import {PlainToken} from "./Tokens.sol";

/// @dev A round too large to settle in one transaction would block all later payouts. This test uses the real swarm,
/// and pays every member for the first time.
contract TreasuryGasWithSwarmTest is BaseTest {
    event Measured(string what, uint256 members, uint256 gas);

    uint256 internal constant GAS = 1 << 24; // EIP-7825

    /// forge-config: default.isolate = true
    function testLargestRoundSettlesWithinTransactionGasLimit() public {
        PlainToken token = new PlainToken();
        address policy = vm.deployCode("src/policies/WeightShares.sol:WeightShares", "");
        ISwarmTreasury.Terms memory t = ISwarmTreasury.Terms(address(token), policy, 1e24, 1000, 1 days, 1 days);
        ISwarmTreasury treasury = ISwarmTreasury(vm.deployCode("src/SwarmTreasury.sol:SwarmTreasury", abi.encode(t)));
        ISwarmTypes.Config memory c = baseConfig(256);
        c.treasury = address(treasury);
        swarm = deploy(c);
        treasury.bind(address(swarm));
        token.mint(address(this), 1e27);
        token.approve(address(treasury), 1e27);
        treasury.fund(1e27);
        ISwarmTreasury.Settlement[] memory s = new ISwarmTreasury.Settlement[](1);
        s[0] = ISwarmTreasury.Settlement(1, new IRewardPolicy.Entry[](256));
        for (uint256 i; i < 256; ++i) {
            // Node keys add one lookup per member.
            nameKey(i, 1000 + i);
            enrol(i);
            submit(1000 + i);
            s[0].entries[i] = IRewardPolicy.Entry(account(1000 + i), uint8(i), digestOf(1, 1000 + i), uint32(1100 + i));
        }
        mergeBy(list(1000, 1001), 0);
        treasury.settle(s);
        uint256 used = vm.lastCallGas().gasTotalUsed;
        emit Measured("first settle", 256, used);
        vm.assertTrue(treasury.accountOf(account(255)).owed > 3e21);
        vm.assertTrue(used <= GAS, string.concat("it takes ", vm.toString(used)));
    }
}
