// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

import {ISwarmTypes} from "./interfaces/ISwarmTypes.sol";
import {SliceLib} from "./libraries/SliceLib.sol";
import {TypedLib} from "./libraries/TypedLib.sol";

/// @title SwarmConfig
/// @dev Holds the salt and the fields of {ISwarmTypes-Config} that the code reads, as immutables. {Swarm} passes its
/// own configuration and salt to the {SwarmCouncil} that it deploys, so both contracts have the same values.
abstract contract SwarmConfig is ISwarmTypes {
    bytes32 internal immutable GENESIS;
    bytes32 internal immutable PURPOSE;
    uint8 internal immutable F;
    uint8 internal immutable K_MAX;
    uint16 internal immutable MIN_UPDATES;
    uint16 internal immutable FRAC_BPS;
    uint32 internal immutable COLLECT_TIMEOUT;
    uint32 internal immutable GRACE;
    uint32 internal immutable MERGE_TIMEOUT;
    uint8 internal immutable MAX_MISSED;
    uint32 internal immutable PATIENCE;
    uint32 internal immutable ABANDON_AFTER;
    uint8 internal immutable K_INVITE;
    address internal immutable TREASURY;
    uint128 internal immutable MIN_STAKE;
    uint8 internal immutable MASK_GROUP;

    /// @dev Binds signatures and seeds to this deployment, even if a reset chain reuses the chain ID and address.
    bytes32 internal immutable SALT;
    /// @dev The number of chunks in the model file.
    uint64 internal immutable CHUNKS;

    constructor(Config memory c, bytes32 salt_) {
        GENESIS = c.genesis;
        PURPOSE = c.purpose;
        F = c.f;
        K_MAX = c.kMax;
        MIN_UPDATES = c.minUpdates;
        FRAC_BPS = c.fracBps;
        COLLECT_TIMEOUT = c.collectTimeout;
        GRACE = c.grace;
        MERGE_TIMEOUT = c.mergeTimeout;
        MAX_MISSED = c.maxMissed;
        PATIENCE = c.patience;
        ABANDON_AFTER = c.abandonAfter;
        K_INVITE = c.kInvite;
        TREASURY = c.treasury;
        MIN_STAKE = c.minStake;
        MASK_GROUP = c.maskGroup;
        CHUNKS = SliceLib.chunkCount(c.size);
        SALT = salt_;
    }

    /// @dev Returns the EIP-712 domain separator. It uses the current chain ID, so signatures are not valid on a fork
    /// with another ID.
    function _domain() internal view returns (bytes32) {
        return TypedLib.domain(block.chainid, address(this), SALT);
    }
}
