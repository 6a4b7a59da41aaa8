// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

import {Math} from "@openzeppelin/contracts/utils/math/Math.sol";

/// @title PoolLib
/// @dev Tracks each funder's unspent part of the pool without iterating over the funders.
///
/// Each payout reduces all current parts by the same fraction. If refunds were proportional to total deposits instead,
/// a funder whose deposit was spent would share in later deposits, and could profit from stopping the swarm.
///
/// Invariant: the parts add up to at most the pool, because every step rounds down.
library PoolLib {
    /// @dev The product of the fractions that all payouts have left, as the number `factor / 2^96 / 2^(48 * scale)`.
    struct Level {
        uint128 factor;
        uint64 scale;
    }

    uint128 internal constant ONE = 1 << 96;
    uint128 internal constant STEP = 1 << 48;

    /// @dev Updates `level` in place for a payout.
    /// @param pool The balance before the payout, at most 2^128 - 1.
    /// @param paid The payout, at most `pool`.
    function spend(Level memory level, uint256 pool, uint256 paid) internal pure {
        if (paid == 0) return;
        uint256 left = pool - paid;
        uint256 factor = uint256(level.factor) * left / pool;
        if (factor < STEP) {
            factor = Math.mulDiv(uint256(level.factor) * STEP, left, pool);
            ++level.scale;
        }
        if (factor < STEP) {
            // Less than 2^-48 of the pool remains. The second step of `scale` makes all earlier deposits worth zero.
            factor = ONE;
            ++level.scale;
        }
        level.factor = uint128(factor);
    }

    /// @dev Returns the unspent part of a deposit, rounded down. A remainder below 2^-48 of the deposit may count as
    /// zero.
    /// @param amount The deposit, at most 2^128 - 1.
    /// @param since The level at the time of the deposit.
    /// @param level The current level.
    function worth(uint256 amount, Level memory since, Level memory level) internal pure returns (uint256) {
        if (amount == 0 || level.scale > uint256(since.scale) + 1) return 0;
        uint256 divisor = level.scale == since.scale ? since.factor : uint256(since.factor) * STEP;
        return amount * level.factor / divisor;
    }
}
