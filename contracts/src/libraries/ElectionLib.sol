// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

import {BitmapLib} from "./BitmapLib.sol";

/// @title ElectionLib
/// @dev Assigns slices to members (section 5 of the protocol). Mirrors swarmp2p/core/model_slices.py.
///
/// The assignment is predictable. It only schedules work: no state-changing function uses {permutation} or {worker}.
library ElectionLib {
    /// @dev Returns a round's seed, which is known when the round opens. It is also the initial value of the `inputs`
    /// hash.
    function seed(bytes32 salt, uint32 round, bytes32 head) internal pure returns (bytes32) {
        return keccak256(abi.encode(salt, round, head));
    }

    /// @dev Returns the indexes in `roster`, sorted by the hash of `roundSeed` and the index.
    function permutation(bytes32 roundSeed, uint256 roster) internal pure returns (uint8[] memory order) {
        order = BitmapLib.toIndexes(roster);
        bytes32[] memory keys = new bytes32[](order.length);
        for (uint256 i; i < order.length; ++i) {
            uint8 index = order[i];
            bytes32 key = keccak256(abi.encode(roundSeed, uint256(index)));
            uint256 at = i;
            for (; at > 0 && keys[at - 1] > key; --at) {
                keys[at] = keys[at - 1];
                order[at] = order[at - 1];
            }
            keys[at] = key;
            order[at] = index;
        }
    }

    /// @dev Returns the index of the member at `rank` for slice `j` of `k`. Rank 0 is the slice's leader.
    /// @param order The {permutation} of a nonempty roster.
    function worker(uint8[] memory order, uint256 j, uint256 k, uint256 rank) internal pure returns (uint8) {
        return order[(j * order.length / k + rank) % order.length];
    }
}
