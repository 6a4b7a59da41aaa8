// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

/// @title BitmapLib
/// @dev Sets of member indexes, in which bit i represents index i. See `bitmap_of` in swarmp2p/core/types.py.
library BitmapLib {
    /// @dev Returns the number of indexes in `set`.
    function count(uint256 set) internal pure returns (uint16 n) {
        unchecked {
            // Add adjacent bit fields in parallel, doubling their width at each step.
            set -= (set >> 1) & 0x5555555555555555555555555555555555555555555555555555555555555555;
            set = (set & 0x3333333333333333333333333333333333333333333333333333333333333333)
                + ((set >> 2) & 0x3333333333333333333333333333333333333333333333333333333333333333);
            set = (set + (set >> 4)) & 0x0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f;
            // Widen the fields to 16 bits, because a total of 256 does not fit in a byte.
            set = (set + (set >> 8)) & 0x00ff00ff00ff00ff00ff00ff00ff00ff00ff00ff00ff00ff00ff00ff00ff00ff;
            n = uint16((set * 0x0001000100010001000100010001000100010001000100010001000100010001) >> 240);
        }
    }

    /// @dev Returns the set that contains only `index`.
    function single(uint8 index) internal pure returns (uint256) {
        return 1 << index;
    }

    /// @dev Returns whether `set` contains `index`.
    function has(uint256 set, uint8 index) internal pure returns (bool) {
        return (set >> index) & 1 == 1;
    }

    /// @dev Returns whether `part` is a subset of `set`.
    function covers(uint256 set, uint256 part) internal pure returns (bool) {
        return part & ~set == 0;
    }

    /// @dev Returns the lowest index that is not in `set`. Panics if the set is full.
    function lowestMissing(uint256 set) internal pure returns (uint8 index) {
        while (has(set, index)) ++index;
    }

    /// @dev Returns the indexes in `set` in ascending order.
    function toIndexes(uint256 set) internal pure returns (uint8[] memory indexes) {
        indexes = new uint8[](count(set));
        uint256 at;
        for (uint256 index; set != 0; ++index) {
            if (set & 1 == 1) indexes[at++] = uint8(index);
            set >>= 1;
        }
    }
}
