// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

/// @title SliceLib
/// @dev Divides a model's chunks into slices (section 5 of the protocol). Mirrors swarmp2p/core/model_slices.py.
library SliceLib {
    /// @dev The size of a chunk in bytes.
    uint64 internal constant CHUNK_SIZE = 262_144;

    /// @dev Returns the number of chunks in a file of `size` bytes. An empty file has one chunk.
    function chunkCount(uint64 size) internal pure returns (uint64 chunks) {
        chunks = size / CHUNK_SIZE;
        if (chunks * CHUNK_SIZE < size || chunks == 0) ++chunks;
    }

    /// @dev Returns a round's number of slices, which is the minimum of `kMax`, `members` and `chunks`.
    function sliceCount(uint8 kMax, uint16 members, uint64 chunks) internal pure returns (uint8) {
        uint256 k = kMax;
        if (members < k) k = members;
        if (chunks < k) k = chunks;
        return uint8(k);
    }

    /// @dev Returns the range [`start`, `end`) of the chunks in slice `j` of `k`.
    function range(uint256 j, uint256 k, uint256 chunks) internal pure returns (uint256 start, uint256 end) {
        start = j * chunks / k;
        end = (j + 1) * chunks / k;
    }
}
