// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

import {ISwarmTypes} from "../interfaces/ISwarmTypes.sol";

/// @title StopLib
/// @dev The rules for thresholds, sealing and early stopping (section 4 of the protocol). Mirrors
/// swarmp2p/core/round_rules.py and swarmp2p/core/contract_model.py.
///
/// Stopping depends on counts of reports and never on the mean metric, which a single member could skew.
library StopLib {
    uint256 internal constant BPS = 10_000;

    /// @dev Returns the number of updates that starts the grace period: `fracBps` of `waitedFor`, rounded up, and at
    /// least `minUpdates`.
    function threshold(uint16 waitedFor, uint16 minUpdates, uint16 fracBps) internal pure returns (uint16) {
        uint256 part = (uint256(waitedFor) * fracBps + BPS - 1) / BPS;
        return part > minUpdates ? uint16(part) : minUpdates;
    }

    /// @dev Returns whether a collecting round can be sealed at `time`. Either it has `needed` updates and its grace
    /// period is over, or it is complete and has `minUpdates` updates. Round 1 always requires `needed`.
    /// @param sealAt The end of the grace period, or zero if it has not started.
    /// @param complete Whether all awaited members have submitted.
    function sealable(
        uint32 round,
        uint16 count,
        uint16 needed,
        uint16 minUpdates,
        uint40 sealAt,
        uint256 time,
        bool complete
    ) internal pure returns (bool) {
        if (count >= needed && sealAt != 0 && time >= sealAt) return true;
        return complete && count >= (round == 1 ? needed : minUpdates);
    }

    /// @dev Returns whether `votes` is more than half of `reports`.
    function majority(uint16 votes, uint16 reports) internal pure returns (bool) {
        return uint256(votes) * 2 > reports;
    }

    /// @dev Judges a head by the majority of its reports.
    /// @param stale The number of consecutive heads without improvement so far.
    /// @param patience The value of `stale` at which the swarm stops, or zero to disable early stopping.
    /// @return best Whether the head is the new best model.
    /// @return staleNow The new value of `stale`.
    /// @return reason The reason to stop, or NONE.
    function judge(uint16 reports, uint16 reached, uint16 improved, uint32 stale, uint32 patience)
        internal
        pure
        returns (bool best, uint32 staleNow, ISwarmTypes.StopReason reason)
    {
        if (majority(reached, reports)) return (true, 0, ISwarmTypes.StopReason.TARGET);
        if (majority(improved, reports)) return (true, 0, ISwarmTypes.StopReason.NONE);
        staleNow = stale + 1;
        if (patience != 0 && staleNow >= patience) reason = ISwarmTypes.StopReason.PATIENCE;
    }

    /// @dev Returns how many of `count` updates a merge must include: half, rounded up, and at least one.
    function floorOfIncluded(uint16 count) internal pure returns (uint16) {
        return count < 2 ? 1 : (count + 1) / 2;
    }
}
