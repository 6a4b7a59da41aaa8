// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

/// @title CoverageLib
/// @dev Counts the attestations of all slices in parallel. Mirrors `covers_all_slices` in
/// swarmp2p/core/model_slices.py.
library CoverageLib {
    /// @dev Adds one member's `mask` to `levels` in place. The caller must add each member at most once.
    /// @param levels Element i is the bitmap of slices with more than i attestations. The length is the number
    /// required.
    function add(uint256[] memory levels, uint256 mask) internal pure {
        for (uint256 i = levels.length - 1; i > 0; --i) {
            levels[i] |= levels[i - 1] & mask;
        }
        levels[0] |= mask;
    }

    /// @dev Returns the bitmap of slices below `k` that have at least `levels.length` attestations.
    function covered(uint256[] memory levels, uint8 k) internal pure returns (uint256) {
        return levels[levels.length - 1] & all(k);
    }

    /// @dev Returns the bitmap of slices 0 to `k - 1`.
    function all(uint8 k) internal pure returns (uint256) {
        return (1 << k) - 1;
    }
}
