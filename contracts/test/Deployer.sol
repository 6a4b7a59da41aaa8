// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

import {Vm} from "./Vm.sol";

/// @dev Wraps deployments that must revert. If a test calls a reverting cheat code directly under expectRevert, the
/// test passes at that point and skips its remaining checks.
contract Deployer {
    Vm private constant vm = Vm(address(uint160(uint256(keccak256("hevm cheat code")))));

    function deploy(string calldata artifact, bytes calldata arguments) external {
        vm.deployCode(artifact, arguments);
    }
}
