// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

import {ISwarmTypes} from "../interfaces/ISwarmTypes.sol";

/// @title ConfigLib
/// @dev Rejects configurations that cannot work or would allow a takeover. `swarmp2p found` applies further checks.
library ConfigLib {
    /// @dev Reverts with {ISwarmTypes-BadConfig} and the name of the first invalid field, if there is one.
    function check(ISwarmTypes.Config memory c) internal pure {
        // Names are `bytes32` values with a single revert, because strings would use too much of the limited initcode.
        bytes32 field = _wrong(c);
        if (field == 0) return;
        bytes memory text = abi.encodePacked(field);
        uint256 length;
        while (field[length] != 0) ++length;
        assembly ("memory-safe") {
            mstore(text, length)
        }
        revert ISwarmTypes.BadConfig(string(text));
    }

    /// @dev Reinterprets the 25 fields of `c` as an array, so that the council's constructor needs no code to decode
    /// the struct.
    function toWords(ISwarmTypes.Config memory c) internal pure returns (uint256[25] memory words) {
        assembly ("memory-safe") {
            words := c
        }
    }

    /// @dev Reverses {toWords}.
    ///
    /// WARNING: Do not read `founders` from the result. It is a pointer into the memory of the contract that called
    /// {toWords}.
    function fromWords(uint256[25] memory words) internal pure returns (ISwarmTypes.Config memory c) {
        assembly ("memory-safe") {
            c := words
        }
    }

    /// @dev Returns the name of the first invalid field, or zero if all are valid.
    function _wrong(ISwarmTypes.Config memory c) private pure returns (bytes32) {
        if (c.kInvite == 0 || c.kInvite > c.founders.length) return "kInvite";
        // Otherwise, f founders could admit any number of their own accounts. A sole founder is trusted not to.
        if (c.founders.length > 1 && c.kInvite <= c.f) return "kInvite";
        // The list is part of the initcode, whose size is limited (EIP-3860).
        if (c.founders.length > 128) return "founders";
        if (c.minStake != 0 && c.treasury == address(0)) return "minStake";
        // A sum of f + 2 updates contains two honest ones, so f colluding members cannot isolate either.
        if (c.maskGroup != 0 && c.minUpdates < uint256(c.f) + 2) return "minUpdates";
        // Otherwise, anyone could end a closed round as soon as it opens.
        if (c.maskGroup != 0 && c.grace == 0) return "grace";
        if (c.maskGroup > 1 && c.maskGroup < uint256(c.f) + 2) return "maskGroup";
        if (c.genesis == 0) return "genesis";
        if (c.initialMembers == 0 || c.initialMembers > 256 || c.initialMembers <= c.f) return "initialMembers";
        if (c.minUpdates <= c.f || c.minUpdates > 256) return "minUpdates";
        if (c.kMax == 0) return "kMax";
        if (c.fracBps > 10_000) return "fracBps";
        if (c.collectTimeout == 0) return "collectTimeout";
        if (c.mergeTimeout == 0) return "mergeTimeout";
        if (c.maxMissed == 0) return "maxMissed";
        if (c.maxRounds == 0) return "maxRounds";
        if (c.abandonAfter == 0) return "abandonAfter";
        return 0;
    }
}
