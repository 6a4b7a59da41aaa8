// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

import {TreasuryRewards} from "./TreasuryRewards.sol";
import {TreasuryStakes} from "./TreasuryStakes.sol";
import {TreasuryStorage} from "./TreasuryStorage.sol";
import {ISwarm} from "./interfaces/ISwarm.sol";
import {ISwarmTypes} from "./interfaces/ISwarmTypes.sol";
import {ISwarmTreasury} from "./interfaces/ISwarmTreasury.sol";

/// @title SwarmTreasury
/// @notice Holds the rewards and stakes of one swarm. See {ISwarmTreasury}.
/// @dev The treasury is deployed first, so that the swarm's configuration can name it, and is then linked with {bind}.
/// The swarm calls only {stakeOf}, during enrollment, so a failure here cannot make a round's transactions revert.
contract SwarmTreasury is TreasuryStakes, TreasuryRewards {
    /// @dev The account that may call {bind}. It has no other privilege.
    address private immutable DEPLOYER;

    constructor(Terms memory t) TreasuryStorage(t) {
        DEPLOYER = msg.sender;
    }

    /// @inheritdoc ISwarmTreasury
    function bind(address swarm_) external nonReentrant {
        if (msg.sender != DEPLOYER || address(_swarm) != address(0) || swarm_.code.length == 0) revert CannotBind();
        ISwarmTypes.Config memory c = ISwarm(swarm_).config();
        if (c.treasury != address(this)) revert CannotBind();
        _swarm = ISwarm(swarm_);
        _genesis = c.genesis;
        _salt = ISwarm(swarm_).salt();
        emit Bound(swarm_);
    }

    /// @inheritdoc ISwarmTreasury
    function version() external pure returns (uint256) {
        return 3;
    }

    /// @inheritdoc ISwarmTreasury
    function terms() external view returns (Terms memory) {
        return Terms(address(TOKEN), POLICY, PER_ROUND, ATTESTER_BPS, UNSTAKE_DELAY, NOTICE);
    }

    /// @inheritdoc ISwarmTreasury
    function swarm() external view returns (address) {
        return address(_swarm);
    }

    /// @inheritdoc ISwarmTreasury
    function accountOf(address account) external view returns (Account memory) {
        Holding storage h = _holdings[account];
        bool comesBack = h.funded != 0 && (h.reopenings < _totals.reopenings || _swarm.reopening(h.reopenings) != 0);
        return Account(h.owed, h.stake, _refundable(h), h.unstakeAt, h.forfeit, comesBack);
    }

    /// @inheritdoc ISwarmTreasury
    function totals() external view returns (Totals memory) {
        return _totals;
    }
}
