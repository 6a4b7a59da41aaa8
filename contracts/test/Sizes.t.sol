// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

import {ISwarmTypes} from "../src/interfaces/ISwarmTypes.sol";
import {BaseTest} from "./BaseTest.sol";

/// @dev Chain limits on runtime code size, initcode size and gas per transaction.
contract SizesTest is BaseTest {
    uint256 internal constant CODE = 24_576; // EIP-170
    uint256 internal constant CREATION = 49_152; // EIP-3860
    uint256 internal constant GAS = 1 << 24; // EIP-7825

    /// @dev A configuration with the maximum number of founders.
    function longest() private pure returns (ISwarmTypes.Config memory c) {
        c = baseConfig(4);
        c.founders = new address[](128);
        for (uint256 i; i < 128; ++i) {
            // No zero bytes: they would cost less.
            c.founders[i] = address(uint160(uint256(keccak256(abi.encode(i)))));
        }
    }

    function testRuntimeCodeFitsSizeLimit() public {
        vm.assertTrue(address(deploy(longest())).code.length <= CODE, "Swarm");
        uint256[25] memory words;
        address council = vm.deployCode("src/SwarmCouncil.sol:SwarmCouncil", abi.encode(words, bytes32(0)));
        vm.assertTrue(council.code.length <= CODE, "SwarmCouncil");
        // The code size does not depend on the values of the immutables.
        vm.assertTrue(vm.getCode("src/SwarmTreasury.sol:SwarmTreasury").length <= CODE, "SwarmTreasury");
    }

    function testDeploymentFitsInitcodeAndGasLimits() public {
        bytes memory arguments = abi.encode(longest(), keccak256("random"));
        bytes memory code = abi.encodePacked(vm.getCode("src/Swarm.sol:Swarm"), arguments);
        vm.assertTrue(code.length <= CREATION, "Swarm");
        uint256 intrinsic = 21_000 + 32_000 + 2 * ((code.length + 31) / 32);
        for (uint256 i; i < code.length; ++i) {
            intrinsic += code[i] == 0 ? 4 : 16;
        }
        address made;
        uint256 before = gasleft();
        assembly ("memory-safe") {
            made := create(0, add(code, 32), mload(code))
        }
        uint256 used = before - gasleft() + intrinsic - 32_000;
        vm.assertTrue(made != address(0), "not made");
        vm.assertTrue(used <= GAS, string.concat("it takes ", vm.toString(used)));
    }
}
