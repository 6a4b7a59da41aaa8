// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

import {SwarmConfig} from "./SwarmConfig.sol";
import {SwarmViews} from "./SwarmViews.sol";
import {SwarmVotes} from "./SwarmVotes.sol";
import {ConfigLib} from "./libraries/ConfigLib.sol";

/// @title SwarmCouncil
/// @notice Implements a swarm's membership, votes and views. Call these functions at the address of the {Swarm}.
/// @dev This code is separate because of the contract size limit (EIP-170). The swarm runs it by `delegatecall`, and
/// both inherit their storage layout from {SwarmStorage}. A direct call affects only this contract's own, unused
/// storage.
contract SwarmCouncil is SwarmVotes, SwarmViews {
    /// @param words The swarm's configuration, as returned by {ConfigLib-toWords}.
    /// @param salt_ The swarm's salt.
    constructor(uint256[25] memory words, bytes32 salt_) SwarmConfig(ConfigLib.fromWords(words), salt_) {}
}
