// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

import {Math} from "@openzeppelin/contracts/utils/math/Math.sol";
import {IRewardPolicy} from "../interfaces/IRewardPolicy.sol";

/// @title WeightShares
/// @notice A reward policy that pays in proportion to each update's weight, usually its number of training examples.
/// @dev Members declare their own weights, and profit from overstating them up to the limit in their invitations. Use
/// this policy only among members that trust each other.
contract WeightShares is IRewardPolicy {
    /// @inheritdoc IRewardPolicy
    function shares(uint32, uint256 pot, Entry[] calldata included) external pure returns (uint256[] memory amounts) {
        uint256 total;
        for (uint256 i; i < included.length; ++i) {
            total += included[i].weight;
        }
        amounts = new uint256[](included.length);
        // Avoid a division by zero. This cannot happen in a settlement, because the swarm rejects a weight of zero.
        if (total == 0) return amounts;
        for (uint256 i; i < included.length; ++i) {
            amounts[i] = Math.mulDiv(pot, included[i].weight, total);
        }
    }
}
